"""Ranks in threads, with a lighthouse and Gloo."""

from contextlib import closing

import pytest

from helpers import LIMIT_S
from lasgd.elastic.lighthouse.client import LighthouseRendezvous
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.sockets import parse_address
from lasgd.network.messaging.store_client import SharedStore, StoreClient
from lasgd.network.messaging.store_server import StoreServer
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.gloo import GlooTransport
from training_runs import wait_until


def connect(
    address: str, secret: Secret, timeout_s: float, rank: int = -1, factory=GlooTransport
) -> RankGroup:
    return RankGroup(LighthouseRendezvous(address, secret, factory, rank), timeout_s)


@pytest.mark.timeout(60)
@pytest.mark.slow
def test_a_restarted_lighthouse_gets_the_startup_values_again():
    secret, address = Secret.generate(), ("127.0.0.1", 0)
    for is_new in (True, False):
        with StoreServer(*address, secret, [MembershipService(1, is_new=is_new)]) as server:
            if is_new:
                group = connect(server.address, secret, 30.0)
                address = parse_address(server.address)
                group.wait_exchange("data", b"digest", LIMIT_S)
                group.rendezvous.mark_synchronized()
            with closing(StoreClient(server.address, secret)) as client:
                assert SharedStore(client, LIMIT_S).get("startup/data") == b"digest"
            if not is_new:
                group.leave()


@pytest.mark.timeout(60)
def test_heartbeats_continue_after_an_unexpected_error(monkeypatch, caplog):
    keep, tries = LighthouseRendezvous._handle_heartbeat_reply, []

    def fails_at_first(self, *arguments):
        tries.append(self)
        if len(tries) <= 2:
            raise MemoryError("for the moment")
        keep(self, *arguments)

    monkeypatch.setattr(LighthouseRendezvous, "_handle_heartbeat_reply", fails_at_first)
    secret = Secret.generate()
    with StoreServer("127.0.0.1", 0, secret, [MembershipService(1, is_new=True)]) as server:
        group = connect(server.address, secret, 30.0)
        wait_until(lambda: len(tries) > 3, "more beats")
        group.leave()
    [record] = caplog.records
    assert record.getMessage().endswith("will retry: MemoryError: for the moment")

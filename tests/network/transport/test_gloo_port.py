"""Gloo's ports are blocked after the rendezvous, and unauthenticated clients before that are
detected.
"""

import socket
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist

from helpers import LIMIT_S, raise_any, wait_all
from lasgd.errors import PeerError
from lasgd.network.messaging import sockets
from lasgd.network.transport import gloo_process_group
from lasgd.network.transport.gloo import GlooTransport
from lasgd.network.transport.gloo_process_group import GlooProcessGroup
from lasgd.system import tcp
from messengers import local_peers, messengers, peers_of

fcntl = pytest.importorskip("fcntl", reason="needs Linux")
pytestmark = pytest.mark.skipif(
    sys.platform != "linux", reason="only Linux closes a port that is in use"
)


def groups(world_size: int = 2) -> list:
    peers = local_peers(world_size)
    return wait_all([lambda each=each: GlooTransport(each, LIMIT_S) for each in peers])


def sums(members: list[GlooTransport]) -> list[float]:
    def total(member: GlooTransport) -> float:
        vector = torch.ones(5)
        member.wait_all_reduce(torch.zeros(1), vector, LIMIT_S)
        return vector[0].item()

    return raise_any(wait_all([lambda member=member: total(member) for member in members]))


@pytest.fixture
def ports(monkeypatch) -> list[int]:
    """Where the ranks' Gloo devices listen."""
    blocked: list[int] = []
    block = tcp.block_connections

    def record(listener):
        blocked.append(listener.getsockname()[1])
        block(listener)

    monkeypatch.setattr(tcp, "block_connections", record)
    return blocked


@pytest.mark.parametrize(("collisions", "is_blocked"), [(1, True), (99, False)])
def test_a_port_opened_by_another_thread_causes_a_retry_and_finally_a_warning(
    ports, monkeypatch, caplog, collisions, is_blocked
):
    create_device, unrelated = dist.ProcessGroupGloo.create_device, []

    def create_with_collision(**binding):
        if len(unrelated) < collisions:
            unrelated.append(sockets.listen("127.0.0.1", 0))
        return create_device(**binding)

    monkeypatch.setattr(dist.ProcessGroupGloo, "create_device", create_with_collision)
    _, block_ports = gloo_process_group.listen("127.0.0.1")
    block_ports()
    for listener in unrelated:
        with listener:
            assert listener.getsockname()[1] not in ports
    assert (len(ports) == 1, "ports stay open" not in caplog.text) == (is_blocked, is_blocked)


def test_looking_for_ports_leaves_the_locks_on_files_alone(tmp_path):
    file = tmp_path / "locked"
    with open(file, "w") as mine:
        fcntl.lockf(mine, fcntl.LOCK_EX)
        assert isinstance(tcp.find_listeners(), dict)
        script = (
            f"import fcntl; fcntl.lockf(open({str(file)!r}, 'w'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
        )
        assert subprocess.run([sys.executable, "-c", script], capture_output=True).returncode, (
            "somebody else has it now"
        )


def test_ports_are_blocked_after_the_rendezvous(ports):
    members = raise_any(groups())
    assert len(ports) == 2
    for number in ports:
        with pytest.raises(TimeoutError):
            socket.create_connection(("127.0.0.1", number), timeout=0.05)
    assert sums(members) == [2.0, 2.0]
    wait_all([member.leave for member in members])


def test_a_peer_without_the_keys_fails_the_start_on_all_ranks(monkeypatch):
    authenticate = GlooProcessGroup._authenticate

    def with_wrong_key(self, keys, timeout_s):
        if self.peers.rank == 1:
            keys = [bytes(16), keys[1]]
        authenticate(self, keys, timeout_s)

    monkeypatch.setattr(GlooProcessGroup, "_authenticate", with_wrong_key)
    with messengers(2) as created:
        joins = [lambda each=each: GlooTransport(each, LIMIT_S) for each in peers_of(created)]
        errors = wait_all(joins)
    for error in errors:
        assert isinstance(error, PeerError) and "a client without this run's secret" in str(error)

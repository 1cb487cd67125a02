"""Gloo's ports are blocked after the rendezvous, and unauthenticated clients before that are
detected.
"""

from __future__ import annotations

import socket
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist

from helpers import LIMIT_S, raise_any, wait_all
from lasgd.library.common.errors import PeerError
from lasgd.library.communication.network import sockets
from lasgd.library.communication.transport import gloo_port, gloo_transport
from lasgd.library.communication.transport.gloo_process_group import GlooProcessGroup
from lasgd.library.communication.transport.gloo_transport import GlooTransport
from lasgd.library.system import listeners

fcntl = pytest.importorskip("fcntl", reason="needs Linux")
pytestmark = pytest.mark.skipif(
    sys.platform != "linux", reason="only Linux closes a port that is in use"
)


def groups(world_size: int = 2) -> list:
    store = dist.HashStore()
    joins = [
        lambda r=r: GlooTransport(dist.PrefixStore("run", store), r, world_size, LIMIT_S)
        for r in range(world_size)
    ]
    return wait_all(joins)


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
    block = listeners.block_connections

    def record(listener):
        blocked.append(listener.getsockname()[1])
        block(listener)

    monkeypatch.setattr(listeners, "block_connections", record)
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
    _, block_ports = gloo_port.listen("127.0.0.1", [])
    block_ports()
    for listener in unrelated:
        with listener:
            assert listener.getsockname()[1] not in ports
    assert (len(ports) == 1, "ports stay open" not in caplog.text) == (is_blocked, is_blocked)


def test_looking_for_ports_leaves_the_locks_on_files_alone(tmp_path):
    file = tmp_path / "locked"
    with open(file, "w") as mine:
        fcntl.lockf(mine, fcntl.LOCK_EX)
        assert isinstance(listeners.find_listeners(), dict)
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


def test_a_peer_without_the_keys_is_detected():
    members = raise_any(groups())
    keys = members[0]._keys
    wrong_keys = [keys[0], bytes(16)]
    found = [
        lambda m=m, k=k: m._process_group.authenticate_peers(k, m.rank, LIMIT_S)
        for m, k in zip(members, (keys, wrong_keys), strict=True)
    ]
    assert wait_all(found) == [True, False]
    found = [
        lambda m=m: m._process_group.authenticate_peers(keys, m.rank, LIMIT_S) for m in members
    ]
    assert wait_all(found) == [True, True]
    wait_all([member.leave for member in members])


@pytest.mark.parametrize("times", [1, 9])
def test_ranks_connect_again_if_an_attacker_replaced_one_and_finally_raise(monkeypatch, times):
    authenticate_peers, finds = GlooProcessGroup.authenticate_peers, []

    def found(self, keys, rank, timeout_s):
        is_sound = authenticate_peers(self, keys, rank, timeout_s)
        if rank == 1:
            finds.append(is_sound)
        return is_sound and (rank == 0 or len(finds) > times)

    monkeypatch.setattr(GlooProcessGroup, "authenticate_peers", found)
    monkeypatch.setattr(gloo_transport, "MAX_CONNECT_ATTEMPTS", 2)
    members = groups()
    assert finds == [True, True]
    if times == 1:
        assert sums(raise_any(members)) == [2.0, 2.0]
        wait_all([member.leave for member in members])
    else:
        for error in members:
            assert isinstance(error, PeerError) and "a client without this run's secret" in str(
                error
            )

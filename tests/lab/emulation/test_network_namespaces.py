import contextlib
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from multiprocessing import Pipe
from multiprocessing.connection import Connection

import pytest
import torch
import torch.distributed as dist
from hypothesis import given
from hypothesis import strategies as st

from lasgd.errors import ConfigurationError
from lasgd.lab.emulation import network_namespaces
from lasgd.lab.emulation.cluster.cost import ring_all_reduce_s
from lasgd.lab.emulation.cluster.network_model import frame_bytes
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.lab.emulation.network_namespaces import (
    ShapedNetwork,
    namespaces_unavailable_reason,
    remove_stale_networks,
    token_bucket_bytes,
)
from warm_python import enter_network, server

LINK_BYTES_PER_S = 2.5e6  # 20 mbit/s
LINK = Link(LINK_BYTES_PER_S, LINK_BYTES_PER_S)
PATH_OF = network_namespaces._path_of


def needs_namespaces():
    reason = namespaces_unavailable_reason()
    if reason is not None:
        pytest.skip(f"links cannot be shaped here: {reason}")


class FakeMachine:
    """Stands in for `ip` and `tc`: knows namespaces and devices, and fails at the command number
    `fails_at`.
    """

    def __init__(self, fails_at: int | None = None) -> None:
        self.fails_at = fails_at
        self.commands: list[str] = []
        self.namespaces: list[str] = []
        self.devices = ["lo", "eth0"]
        self.addresses = [("192.0.2.2", 24)]
        self.routes = ["default", "192.0.2.0/24", "0.0.0.0/1", "not-an-address"]

    def run(self, *command: str) -> str:
        self.commands.append(shlex.join(command))
        if len(self.commands) - 1 == self.fails_at:
            raise ConfigurationError(
                f"emulated network: `{shlex.join(command)}` failed (exit 2): as the test says"
            )
        match command:
            case ("ip", "netns", "list"):
                return "".join(f"{name} (id: {i})\n" for i, name in enumerate(self.namespaces))
            case ("ip", "netns", "add", name):
                assert name not in self.namespaces
                self.namespaces.append(name)
            case ("ip", "netns", "del", name):
                self.namespaces.remove(name)
            case ("ip", "link", "add", "name", name, *_):
                assert len(name) <= 15  # IFNAMSIZ
                self.devices.append(name)
            case ("ip", "link", "del", name):
                self.devices.remove(name)
            case ("ip", "-j", "link", "show"):
                return json.dumps([{"ifname": name} for name in self.devices])
            case ("ip", "-j", "-4", "addr", "show"):
                infos = [{"local": local, "prefixlen": bits} for local, bits in self.addresses]
                return json.dumps([{"ifname": "eth0", "addr_info": infos}, {"ifname": "lo"}])
            case ("ip", "-j", "-4", "route", "show", "table", "all"):
                return json.dumps([{"dst": dst} for dst in self.routes])
        return ""


@pytest.fixture
def machine(monkeypatch, tmp_path):
    fake = FakeMachine()
    monkeypatch.setattr(network_namespaces, "_run", fake.run)
    monkeypatch.setattr(network_namespaces, "_LOCK", tmp_path / "lock")
    monkeypatch.setattr(
        network_namespaces, "_path_of", lambda tool, context="": f"/usr/sbin/{tool}"
    )
    monkeypatch.setattr(ShapedNetwork, "_check_reachable", lambda self: None)
    # /proc decides who is alive: this process has started at tick 77, everybody else is dead
    monkeypatch.setattr(
        network_namespaces, "_start_time", lambda pid: 77 if pid == os.getpid() else None
    )
    return fake


def test_every_rank_has_a_namespace_with_loopback_and_a_link_shaped_on_both_ends(machine):
    with ShapedNetwork([LINK] * 2):
        prefix = f"lasgd-{os.getpid()}-77-0-"
        assert machine.namespaces == [prefix + "hub", prefix + "r0", prefix + "r1"]
        bucket = "root handle 1: tbf rate 20000000bit burst 25000b limit 525000b"
        for rank in range(2):
            assert f"ip -n {prefix}r{rank} link set lo up" in machine.commands
            assert f"tc -n {prefix}r{rank} qdisc add dev link0 {bucket}" in machine.commands
            assert f"tc -n {prefix}hub qdisc add dev r{rank} {bucket}" in machine.commands
            assert f"ip -n {prefix}r{rank} link set link0 mtu 9000 up" in machine.commands
            assert (
                f"ip -n {prefix}hub link set r{rank} mtu 9000 master bridge0 up" in machine.commands
            )
    assert machine.namespaces == []
    assert machine.devices == ["lo", "eth0"]


def test_firewall_rules_and_system_settings_are_not_touched(machine):
    with ShapedNetwork([LINK] * 4):
        pass
    assert {command.split()[0] for command in machine.commands} == {"ip", "tc"}


def test_netem_adds_half_of_the_latency_and_the_loss_on_each_link_in_each_direction(machine):
    with ShapedNetwork([Link(1e6, 1e6, latency_s=0.02, loss=0.19)] * 3):
        delays = [
            command
            for command in machine.commands
            if "netem delay 10000us loss 10.000000%" in command
        ]
    assert sorted(command.split()[6] for command in delays) == [
        "link0",
        "link0",
        "link0",
        "r0",
        "r1",
        "r2",
    ]


def test_the_routers_queues_hold_the_buffer_time_at_the_rate_of_their_direction(machine):
    with ShapedNetwork([Link(125e3, 1e6, buffer_s=2.0)]):
        [up, down] = [command for command in machine.commands if "tbf" in command]
    assert up.endswith(
        "router0 qdisc add dev wan0 root handle 1: tbf rate 1000000bit burst 3028b limit 253028b"
    )
    assert down.endswith(
        "router0 qdisc add dev lan0 root handle 1: tbf rate 8000000bit burst 10000b limit 2010000b"
    )


def test_a_failure_at_any_command_leaves_nothing_behind(machine):
    with ShapedNetwork([LINK] * 2):
        commands = list(machine.commands)
    for fails_at, command in enumerate(commands):
        if "tcp_congestion_control" in command:
            continue  # a wish, see the next test
        machine.commands.clear()
        machine.fails_at = fails_at
        with (
            pytest.raises(ConfigurationError, match="as the test says"),
            ShapedNetwork([LINK] * 2),
        ):
            raise AssertionError("the network must not come up")
        assert (machine.namespaces, machine.devices) == ([], ["lo", "eth0"])


def test_a_system_that_does_not_let_us_choose_how_tcp_finds_its_rate_gets_its_links_all_the_same(
    machine,
):
    with ShapedNetwork([LINK] * 2):
        [fails_at, _] = [
            n for n, command in enumerate(machine.commands) if "tcp_congestion_control" in command
        ]
    machine.commands.clear()
    machine.fails_at = fails_at
    with ShapedNetwork([LINK] * 2):
        assert len(machine.namespaces) == 3


def test_an_exception_inside_leaves_nothing_behind_and_comes_through(machine):
    with pytest.raises(RuntimeError, match="mine"), ShapedNetwork([LINK] * 2):
        raise RuntimeError("mine")
    assert (machine.namespaces, machine.devices) == ([], ["lo", "eth0"])


def test_what_cannot_be_removed_is_reported_and_the_rest_is_removed(machine, monkeypatch):
    def run(*command):
        if command[:3] == ("ip", "netns", "del") and command[3].endswith("-r0"):
            raise ConfigurationError("emulated network: r0 is stuck")
        return machine.run(*command)

    monkeypatch.setattr(network_namespaces, "_run", run)
    shaped = ShapedNetwork([LINK] * 2)
    with pytest.raises(ConfigurationError, match="r0 is stuck"), shaped:
        pass
    assert [name.rsplit("-")[-1] for name in machine.namespaces] == ["r0"]
    with pytest.raises(RuntimeError, match="mine") as raised, ShapedNetwork([LINK] * 2):
        raise RuntimeError("mine")
    assert "r0 is stuck" in raised.value.__notes__[0]


def test_closing_twice_is_harmless(machine):
    with ShapedNetwork([LINK] * 2) as shaped:
        shaped.close()
        assert machine.namespaces == []


def test_networks_beside_each_other_share_neither_names_nor_addresses(machine):
    with ShapedNetwork([LINK] * 2) as first:
        machine.addresses.append((first.host_address, 24))
        with ShapedNetwork([LINK] * 2) as second:
            assert len(machine.namespaces) == 6
            assert first.host_address.rsplit(".", 1)[0] != second.host_address.rsplit(".", 1)[0]
        assert len(machine.namespaces) == 3
    assert machine.namespaces == []


def test_addresses_in_use_are_left_alone(machine):
    machine.routes.append("198.18.0.0/15")
    with ShapedNetwork([LINK] * 64) as shaped:
        addresses = [shaped.host_address, *map(shaped.rank_address, range(64))]
        assert all(address.startswith(("10.192.", "10.193.")) for address in addresses)
        assert len(set(addresses)) == 65


def test_no_free_subnet_is_an_error(machine):
    machine.routes += ["198.18.0.0/15", "10.0.0.0/8"]
    with (
        pytest.raises(ConfigurationError, match="no free subnet"),
        ShapedNetwork([LINK] * 2),
    ):
        pass


def test_leftovers_of_the_dead_are_removed_and_nothing_else_is(machine):
    # the second: an earlier owner of this pid
    dead, reused = "lasgd-4194304-5-0-", f"lasgd-{os.getpid()}-76-1-"
    kept = [f"lasgd-{os.getpid()}-77-3-hub", "lasgd", "lasgd-mine", "other"]
    machine.namespaces += [dead + "hub", dead + "r0", reused + "r1", *kept]
    machine.devices += ["lasgd4194304n0", "lasgd-of-somebody"]
    remove_stale_networks()
    assert machine.namespaces == kept
    assert machine.devices == ["lo", "eth0", "lasgd-of-somebody"]


@given(st.floats(125.0, 1.25e11))
def test_buckets_hold_a_full_frame_and_a_millisecond_and_the_queue_a_window(bandwidth):
    burst, limit = token_bucket_bytes(bandwidth)
    assert burst >= 2 * frame_bytes(bandwidth)
    assert burst >= 0.99e-3 * bandwidth
    assert burst <= max(2 * 1514, 0.011 * bandwidth)  # what a pause lets through stays small
    assert limit - burst >= 64 * 1024 - 1


@pytest.mark.parametrize(
    ("links", "shown"),
    [
        ([], "0 ranks on emulated links; expected 1 to 64"),
        ([LINK] * 65, "65 ranks"),
        ([LINK, Link(0.0, 1e6)], "positive bandwidth"),
    ],
)
def test_senseless_networks_are_refused(links, shown):
    with pytest.raises(ConfigurationError, match=shown):
        ShapedNetwork(links)


def test_a_network_is_used_once_at_a_time_and_only_inside_with(machine):
    shaped = ShapedNetwork([LINK] * 2)
    with pytest.raises(ConfigurationError, match="`with` statement"):
        shaped.command_prefix(0)
    with shaped:
        assert shaped.command_prefix(1) == [
            "/usr/sbin/ip",
            "netns",
            "exec",
            f"lasgd-{os.getpid()}-77-0-r1",
        ]
        assert shaped.environment(1)["GLOO_SOCKET_IFNAME"] == "link0"
        with pytest.raises(ConfigurationError, match="no rank 2 among 2 ranks"):
            shaped.command_prefix(2)
        with pytest.raises(ConfigurationError, match="in use already"), shaped:
            pass
        assert len(machine.namespaces) == 3


def test_without_root_the_reason_says_so(monkeypatch):
    monkeypatch.setattr(network_namespaces, "IS_LINUX", True)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert namespaces_unavailable_reason() == "network namespaces need root"


def test_too_many_ranks_are_a_reason(monkeypatch):
    monkeypatch.setattr(network_namespaces, "IS_LINUX", True)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert "64 ranks at most" in str(namespaces_unavailable_reason([Link(1e6, 1e6)] * 65))


def test_off_linux_the_reason_says_so(monkeypatch):
    monkeypatch.setattr(network_namespaces, "IS_LINUX", False)
    assert "on Linux only" in str(namespaces_unavailable_reason())


def test_a_missing_tool_is_named(monkeypatch):
    monkeypatch.setattr(network_namespaces, "IS_LINUX", True)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(
        network_namespaces.shutil,
        "which",
        lambda tool, path=None: None if tool == "tc" else f"/sbin/{tool}",
    )
    assert "`tc` is not installed" in str(namespaces_unavailable_reason())


def test_without_netem_and_wirefilter_both_are_named_and_the_probe_is_gone(machine, monkeypatch):
    monkeypatch.setattr(network_namespaces, "IS_LINUX", True)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(network_namespaces, "_path_of", PATH_OF)
    monkeypatch.setattr(
        network_namespaces.shutil, "which", lambda tool, path=None: tool if len(tool) == 2 else None
    )
    assert namespaces_unavailable_reason([Link(1e6, 1e6, latency_s=0.02)]) is None
    machine.fails_at = next(i for i, command in enumerate(machine.commands) if "netem" in command)
    for link, shown in [
        (
            Link(1e6, 1e6, loss=0.01),
            "netem, which this kernel lacks, or wirefilter: .* package vde-wirefilter",
        ),
        (Link(1e6, 1e6, latency_s=1e-4), "below 2 ms needs netem"),
        (Link(1e6, 1e6, has_nat=True), "`nft` is not installed .* package nftables"),
    ]:
        machine.commands.clear()
        machine.fails_at = None if link.has_nat else machine.fails_at
        assert re.search(shown, str(namespaces_unavailable_reason([link])))
        assert machine.namespaces == []


@pytest.mark.processes
def test_a_failing_command_is_shown_with_its_output():
    with pytest.raises(
        ConfigurationError, match=r"`/bin/sh -c .*` failed \(exit 2\): no such link"
    ):
        network_namespaces._run("/bin/sh", "-c", "echo no such link >&2; exit 2")


@pytest.mark.processes
def test_a_command_that_hangs_is_given_up(monkeypatch):
    monkeypatch.setattr(network_namespaces, "_COMMAND_TIMEOUT_S", 0.01)
    with pytest.raises(ConfigurationError, match=r"`/bin/cat /dev/zero` did not end within 0.01 s"):
        network_namespaces._run("/bin/cat", "/dev/zero")


# From here on: real namespaces.

N_ELEMENTS = 392_000  # 1.57 MB in float32
RING_S = ring_all_reduce_s(4 * N_ELEMENTS, 4, 0.0, LINK_BYTES_PER_S)
NEAR_S = 1.5 * RING_S
"""Frame headers take 1 % more than the ring's time, and a machine that is busy with others takes
what it likes."""


def all_reduce(network: ShapedNetwork, port: int, rank: int, out: Connection) -> None:
    """In a rank: sends the seconds of each all-reduce, the slowest rank's, until one was near the
    ring's time.
    """
    enter_network(network.command_prefix(rank)[-1])
    os.environ.update(network.environment(rank))
    torch.set_num_threads(1)
    limit = timedelta(seconds=50)
    store = dist.TCPStore(network.host_address, port, is_master=False, timeout=limit)
    group = dist.ProcessGroupGloo(dist.PrefixStore("test", store), rank, 4, limit)
    values = torch.full((N_ELEMENTS,), rank + 1.0)
    group.allreduce([torch.zeros(1)]).wait()  # connects
    slowest_s, seconds = torch.full((1,), torch.inf), []
    # no rest, in which buckets would fill again
    while len(seconds) < 2 or (slowest_s > NEAR_S and len(seconds) < 20):
        sent, begin_s = values.clone(), time.perf_counter()
        group.allreduce([sent]).wait()
        slowest_s = torch.tensor([time.perf_counter() - begin_s])
        assert sent.eq(1 + 2 + 3 + 4).all()
        group.allreduce([slowest_s], dist.ReduceOp.MAX).wait()
        seconds.append(slowest_s.item())
    out.send(seconds)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.root
def test_an_all_reduce_over_shaped_links_takes_the_rings_time():
    needs_namespaces()
    processes = []
    received, sent = Pipe(duplex=False)
    with ShapedNetwork([LINK] * 4) as shaped:
        listening = socket.create_server((shaped.host_address, 0))
        port = listening.getsockname()[1]
        store = dist.TCPStore(
            shaped.host_address, port, is_master=True, master_listen_fd=listening.detach()
        )
        try:
            for rank in range(4):
                processes.append(server.Process(target=all_reduce, args=(shaped, port, rank, sent)))
                processes[-1].start()
            assert received.poll(60), "no rank has measured anything"
            _, *seconds = received.recv()  # the first one may find full buckets
        finally:
            for process in processes:
                process.kill()
                process.join()
            del store
    assert RING_S - 128 * 1024 / LINK_BYTES_PER_S < min(seconds) < NEAR_S, (
        f"{seconds}, and the ring's is {RING_S}"
    )


def namespaces_of(pid: int) -> list[str]:
    return [name for name in network_namespaces._namespaces() if name.startswith(f"lasgd-{pid}-")]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.root
def test_after_an_exception_the_machine_is_as_it_was():
    needs_namespaces()
    with pytest.raises(RuntimeError, match="mine"), ShapedNetwork([LINK] * 3):
        assert len(namespaces_of(os.getpid())) == 4
        raise RuntimeError("mine")
    assert namespaces_of(os.getpid()) == []
    assert not any(
        name.startswith(f"lasgd{os.getpid()}n") for name in network_namespaces._devices()
    )


OWNER_PROGRAM = """
import sys
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.lab.emulation.network_namespaces import ShapedNetwork
with ShapedNetwork([Link(2.5e6, 2.5e6)] * 2):
    print("up", flush=True)
    sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.root
def test_what_a_killed_run_leaves_behind_is_gone_when_the_next_network_is_up():
    needs_namespaces()
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(path for path in sys.path if path)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(
        [sys.executable, "-c", OWNER_PROGRAM], env=environment, text=True, **pipes
    ) as owner:
        try:
            assert owner.stdout is not None and owner.stdout.readline() == "up\n"
            assert len(namespaces_of(owner.pid)) == 3
            remove_stale_networks()  # the owner is alive: nothing happens
            assert len(namespaces_of(owner.pid)) == 3
        finally:
            owner.kill()
    assert owner.returncode == -signal.SIGKILL
    with ShapedNetwork([LINK]):
        assert namespaces_of(owner.pid) == []
        assert f"lasgd{owner.pid}n0" not in network_namespaces._devices()


def socket_of(network: ShapedNetwork, rank: int) -> socket.socket:
    """Returns a UDP socket in a rank's namespace.

    A new thread enters it, so that the test's own thread stays.
    """

    def create() -> socket.socket:
        enter_network(network.namespace(f"r{rank}"))
        return socket.socket(type=socket.SOCK_DGRAM)

    with ThreadPoolExecutor(1) as thread:
        udp = thread.submit(create).result()
    udp.bind(("", 4000))
    udp.settimeout(10)
    return udp


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.root
def test_real_packets_are_delayed_lost_kept_in_order_and_translated():
    plain = Link(1e7, 1e7, latency_s=0.1)
    # 0.75 is 0.5 on each of two links
    links = [plain, replace(plain, has_nat=True), replace(plain, loss=0.75)]
    if reason := namespaces_unavailable_reason(links):
        pytest.skip(reason)
    with ShapedNetwork(links) as network, contextlib.ExitStack() as stack:
        public, private, lossy = (
            stack.enter_context(socket_of(network, rank)) for rank in range(3)
        )
        public.sendto(b"unasked", (network.rank_address(1), 4000))
        time.sleep(0.5)
        private.sendto(b"request", (network.rank_address(0), 4000))
        _, source = public.recvfrom(100)
        assert source[0] == network.rank_address(1)
        begin_s = time.perf_counter()
        public.sendto(b"reply", source)
        assert private.recv(100) == b"reply"
        assert time.perf_counter() - begin_s > 0.098

        public.settimeout(0.02)
        numbers, sent = [], 0
        # address resolution may be lost too, and is repeated each second
        while len(numbers) < 100 and sent < 2000:
            lossy.sendto(b"%d" % (sent := sent + 1), (network.rank_address(0), 4000))
            with contextlib.suppress(TimeoutError):
                numbers.append(int(public.recv(100)))
        assert numbers == sorted(numbers)
        # more than five standard deviations
        assert 0.25 < len(numbers) / (numbers[-1] - numbers[0]) < 0.75

"""Emulates the links between ranks on one machine with Linux network namespaces. Requires root.

    parent's namespace       hub                                     rank 0
    lasgd<pid>n0 ───────── host ─┬─ bridge0                          link0
    host_address                 ├─ r0  tbf: rank 0's download ───── tbf: rank 0's upload
                                 │                   router 1                              rank 1
                                 ├─ r1 ── delay, ─── wan0: upload, NAT   lan0: download ── link0
                                 ...      loss

The kernel's token bucket filter (tbf) limits each link in both directions. A link with latency,
loss, a buffer size or NAT has a router, because TCP keeps a queue on its own host short. Delay and
loss come from the kernel's netem, or else from VDE's `wirefilter`, a process between two TAP
devices. The bridge has its own namespace, so the machine's firewall and forwarding rules do not
affect the ranks and need no change.

Namespaces are named `lasgd-<pid>-<start time>-<number>-<role>`, after the process that created
them. If that process was killed, they are removed when the next network is created.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Interface, IPv4Network, ip_network
from pathlib import Path

import filelock

from lasgd.errors import ConfigurationError
from lasgd.lab.emulation.cluster.network_model import STANDARD_MTU_BYTES, frame_bytes, mtu_bytes
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.system.host import IS_LINUX, NAME

MAX_RANKS = 64
"""The maximum number of ranks in one emulated network."""

_DEVICE = "link0"  # the rank's end of its link, with the same name in every namespace
_COMMAND_TIMEOUT_S = 10.0
_MAX_NETWORKS = 100  # per process
_MIN_WIREFILTER_LATENCY_S = 2e-3  # it delays by whole milliseconds, and each link causes half
_FIRST_ROUTER_HOST = 128  # in the /24 subnet, the parent is host 1 and ranks start at host 2
# The lock file is never removed, because another process may just be opening it.
_LOCK = Path("/run/lasgd-network.lock")
_NAME = re.compile(r"lasgd-(\d+)-(\d+)-(\d+)-\w+")  # pid, start time, number
# 198.18/15 is reserved for benchmarks (RFC 2544) and hardly ever in use; if it is, private
# addresses serve instead.
_BLOCKS = (IPv4Network("198.18.0.0/15"), IPv4Network("10.192.0.0/15"))
# The private addresses are the same behind every router, as in most homes.
_PRIVATE_ADDRESS = "192.168.1.2"
_GATEWAY = "192.168.1.1"
_NAT_RULES = """table ip lasgd {
    chain outbound { type nat hook postrouting priority srcnat; oifname wan0 masquerade; }
    chain inbound { type filter hook input priority filter; iifname wan0 ct state new drop; }
}"""
_PACKAGES = {"nft": "nftables", "wirefilter": "vde-wirefilter"}
_probes = itertools.count()


def namespaces_unavailable_reason(links: Sequence[Link] = ()) -> str | None:
    """Returns why this machine cannot emulate `links` with network namespaces, or None if it can.

    The check creates and removes a trial namespace, which takes about 50 ms.
    """
    if not IS_LINUX:
        return f"network namespaces exist on Linux only, and this is {NAME}"
    if os.geteuid() != 0:
        return "network namespaces need root"
    if len(links) > MAX_RANKS:
        return f"network namespaces support {MAX_RANKS} ranks at most"
    try:
        for tool in ("ip", "tc"):
            _path_of(tool)
        probe = _NamespaceNames(number=0).namespace(f"probe{next(_probes)}")
        with _machine_lock():
            remove_stale_networks()
        try:
            _try_features(probe, links)
        finally:
            _remove([probe])
    except (ConfigurationError, OSError) as error:
        return str(error)
    return None


def _try_features(namespace: str, links: Sequence[Link]) -> None:
    """Creates `namespace` and uses each kernel feature and tool that `links` need in it.

    Raises ConfigurationError if a feature or tool is missing.
    """
    _ip(f"netns add {namespace}")
    _ip(f"-n {namespace} link add name bridge0 type bridge")
    _ip(f"-n {namespace} link add name port0 type veth peer name {_DEVICE}")
    _shape(namespace, _DEVICE, 2.5e6)
    if any(link.has_nat for link in links):
        _enable_nat(namespace)
    has_delay_or_loss = any(link.latency_s or link.loss for link in links)
    if not has_delay_or_loss or _has_netem(namespace, "port0"):
        return
    if any(0 < link.latency_s < _MIN_WIREFILTER_LATENCY_S for link in links):
        raise ConfigurationError("a latency below 2 ms needs netem, which this kernel lacks")
    _path_of("wirefilter", "latency and loss need netem, which this kernel lacks, or wirefilter: ")
    _ip(f"-n {namespace} tuntap add name tap0 mode tap")


class ShapedNetwork:
    """A context manager that gives each local rank a network namespace with an emulated link.

        with ShapedNetwork([Link(2.5e6, 2.5e6)] * 4) as network:
            env = {**os.environ, **network.environment(rank)}
            Popen([*network.command_prefix(rank), ...], env=env)

    Ranks reach each other at `rank_address`, and the parent process at `host_address`, where its
    store must listen. They reach nothing else: no name server, no downloads. The parent's own link
    is not limited. Several networks may exist at the same time, in one process or in many.
    """

    host_address: str
    """The parent's IPv4 address on this network, within the `with` block."""

    def __init__(self, links: Sequence[Link]) -> None:
        """Describes the network, which is created when the `with` block is entered.

        `links` holds the link of each rank. Raises ConfigurationError unless there are 1 to 64
        links, each with a bandwidth.
        """
        self.links = links
        self.world_size = len(links)
        if not 1 <= self.world_size <= MAX_RANKS:
            raise ConfigurationError(
                f"{self.world_size} ranks on emulated links; expected 1 to {MAX_RANKS}."
            )
        if not all(link.up_bytes_per_s > 0 and link.down_bytes_per_s > 0 for link in links):
            raise ConfigurationError(
                f"emulated links {links}; expected each with a positive bandwidth."
            )
        self._wires = contextlib.ExitStack()
        self._names: _NamespaceNames | None = None
        self._subnet = _BLOCKS[0]

    def __enter__(self) -> ShapedNetwork:
        """Creates the namespaces and links.

        On failure, removes what was created and raises ConfigurationError.
        """
        if self._names is not None:
            raise ConfigurationError(
                "this emulated network is in use already; create one ShapedNetwork for each run."
            )
        try:
            # A subnet looks free until a device has its address, so the lock also covers _create.
            with _machine_lock():
                remove_stale_networks()
                self._names = _NamespaceNames(_free_number())
                self._subnet = _free_subnet()
                self._create(self._names)
            self._check_reachable()
        except BaseException:
            with contextlib.suppress(ConfigurationError):  # the first error explains more
                self.close()
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Removes the emulated network. Processes that still run in it lose their links."""
        try:
            self.close()
        except ConfigurationError as cleanup_error:
            if error is None:
                raise
            error.add_note(f"Cleanup also failed: {cleanup_error}")

    def close(self) -> None:
        """Removes the emulated network if it exists.

        Raises ConfigurationError if a namespace or device remains.
        """
        names = self._names
        self._names = None
        self._wires.close()
        if names is not None:
            names.remove()

    def namespace(self, role: str) -> str:
        """Returns the name of the namespace of `hub`, a rank (`r0`) or its router (`router0`)."""
        return self._active_names.namespace(role)

    def command_prefix(self, rank: int) -> list[str]:
        """Returns the prefix that runs a command in the rank's namespace, with the same pid."""
        return [_path_of("ip"), "netns", "exec", self.namespace(f"r{self._check_rank(rank)}")]

    def environment(self, rank: int) -> dict[str, str]:
        """Returns the environment variables that make Gloo and NCCL use the rank's link."""
        self._check_rank(rank)
        # Ranks cannot reach a name server, and torch would warn of that whenever a rank opens its
        # store.
        log_level = os.environ.get("TORCH_CPP_LOG_LEVEL", "ERROR")
        return {
            "GLOO_SOCKET_IFNAME": _DEVICE,
            "NCCL_SOCKET_IFNAME": _DEVICE,
            "TORCH_CPP_LOG_LEVEL": log_level,
        }

    def rank_address(self, rank: int) -> str:
        """Returns the rank's IPv4 address on the emulated network.

        With NAT, it returns the address of the rank's router.
        """
        return str(self._subnet[2 + self._check_rank(rank)])

    @property
    def _active_names(self) -> _NamespaceNames:
        if self._names is None:
            raise ConfigurationError(
                "this emulated network does not exist; use ShapedNetwork in a `with` statement."
            )
        return self._names

    def _check_rank(self, rank: int) -> int:
        if not 0 <= rank < self.world_size:
            raise ConfigurationError(f"there is no rank {rank} among {self.world_size} ranks.")
        return rank

    def _create(self, names: _NamespaceNames) -> None:
        hub = names.namespace("hub")
        bits = self._subnet.prefixlen
        self.host_address = str(self._subnet[1])
        _ip(f"netns add {hub}")
        _ip(f"-n {hub} link set lo up")
        _ip(f"-n {hub} link add name bridge0 type bridge")
        _ip(f"-n {hub} link set bridge0 up")
        _ip(f"link add name {names.device} type veth peer name host netns {hub}")
        _ip(f"-n {hub} link set host master bridge0 up")
        _ip(f"addr add {self.host_address}/{bits} dev {names.device}")
        _ip(f"link set {names.device} up")
        for rank, link in enumerate(self.links):
            namespace = names.namespace(f"r{rank}")
            _ip(f"netns add {namespace}")
            _ip(f"-n {namespace} link set lo up")
            if link.latency_s or link.needs_packets:
                self._connect_through_router(rank, link)
            else:
                self._connect_directly(rank, link)

    def _connect_directly(self, rank: int, link: Link) -> None:
        """Connects a rank to the hub with a veth pair, which limits only the bandwidth."""
        hub = self.namespace("hub")
        host = self.namespace(f"r{rank}")
        port = f"r{rank}"
        mtu = mtu_bytes(min(link.up_bytes_per_s, link.down_bytes_per_s))
        _use_reno(host)
        _ip(f"-n {hub} link add name {port} type veth peer name {_DEVICE} netns {host}")
        _ip(f"-n {hub} link set {port} mtu {mtu} master bridge0 up")
        _ip(f"-n {host} addr add {self.rank_address(rank)}/{self._subnet.prefixlen} dev {_DEVICE}")
        _ip(f"-n {host} link set {_DEVICE} mtu {mtu} up")
        # tbf limits only outgoing traffic, so the download is limited at the hub's end.
        _shape(hub, port, link.down_bytes_per_s)
        _shape(host, _DEVICE, link.up_bytes_per_s)

    def _connect_through_router(self, rank: int, link: Link) -> None:
        """Connects a rank to the hub through a router, which adds delay, loss, a buffer and NAT.

        The link uses the standard MTU and the system's congestion control.
        """
        hub = self.namespace("hub")
        host = self.namespace(f"r{rank}")
        router = self.namespace(f"router{rank}")
        port = f"r{rank}"
        _ip(f"netns add {router}")
        _ip(f"-n {router} link add name lan0 type veth peer name {_DEVICE} netns {host}")

        # A packet between two ranks crosses two links, each of which causes half of the latency
        # and lets the square root of the surviving fraction pass.
        delay_s = link.latency_s / 2
        loss_percent = 100 * (1 - (1 - link.loss) ** 0.5)
        has_delay_or_loss = delay_s > 0 or loss_percent > 0
        if has_delay_or_loss and not _has_netem(router, "lan0"):
            self._start_wirefilter(router, port, delay_s, loss_percent)
            _ip(f"-n {router} link set {port} netns {hub}")
        else:
            _ip(f"-n {router} link add name wan0 type veth peer name {port} netns {hub}")
            if has_delay_or_loss:
                _add_netem(hub, port, delay_s, loss_percent)
                _add_netem(host, _DEVICE, delay_s, loss_percent)

        _ip(f"-n {hub} link set {port} master bridge0 up")
        for namespace, device in ((router, "wan0"), (router, "lan0"), (host, _DEVICE)):
            _ip(f"-n {namespace} link set {device} mtu {STANDARD_MTU_BYTES} up")
        self._set_up_routing(rank, host, router, link.has_nat)
        _shape(router, "wan0", link.up_bytes_per_s, link.buffer_s)
        _shape(router, "lan0", link.down_bytes_per_s, link.buffer_s)

    def _set_up_routing(self, rank: int, host: str, router: str, has_nat: bool) -> None:
        """Assigns the addresses and routes of a rank's namespace `host` and of its router."""
        public = self.rank_address(rank)
        if has_nat:
            host_address = _PRIVATE_ADDRESS
            router_address = public
        else:
            host_address = public
            router_address = self._subnet[_FIRST_ROUTER_HOST + rank]
        _ip(f"-n {router} addr add {_GATEWAY}/24 dev lan0")
        _ip(f"-n {host} addr add {host_address}/32 dev {_DEVICE}")
        _ip(f"-n {host} route add default via {_GATEWAY} dev {_DEVICE} onlink")
        _set_sysctl(router, "ip_forward", "1")
        _ip(f"-n {router} addr add {router_address}/24 dev wan0")
        if has_nat:
            _enable_nat(router)
        else:
            # The rank is not on the bridge, so its router answers ARP requests for it.
            _ip(f"-n {router} route add {public} dev lan0")
            _ip(f"-n {router} neigh add proxy {public} dev wan0")
            _set_sysctl(router, "neigh/wan0/proxy_delay", "0")

    def _start_wirefilter(
        self, router: str, port: str, delay_s: float, loss_percent: float
    ) -> None:
        """Starts a wirefilter process between the new TAP devices `wan0` and `port` in `router`.

        The process exits when its standard input closes.
        """
        options = f"-v :tap://{port} -d {round(delay_s * 1e3)} -l {loss_percent:f}".split()
        command = [_path_of("ip"), "netns", "exec", router, _path_of("wirefilter"), *options]
        with tempfile.TemporaryDirectory() as home:
            # wirefilter splits -v at the first colon, so the first end can be a URL only as the
            # user's default switch.
            Path(home, ".vdeplug").mkdir()
            Path(home, ".vdeplug", "default").write_text("tap://wan0\n")
            # wirefilter has its own session, so that links outlast Ctrl-C while ranks shut down.
            wire = subprocess.Popen(
                command,
                env={"HOME": home},
                start_new_session=True,
                text=True,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
            )
            self._wires.enter_context(wire)
            self._wires.callback(wire.kill)
            assert wire.stderr is not None
            message = wire.stderr.readline()
            if "starting" not in message:
                raise ConfigurationError(
                    f"emulated network: `{shlex.join(command)}` failed: {message.strip()}"
                )

    def _check_reachable(self) -> None:
        """Raises ConfigurationError if rank 0 cannot reach the parent, as ranks would then hang."""
        connect = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), 5)"
        with socket.create_server((self.host_address, 0)) as server:
            port = server.getsockname()[1]
            python = [sys.executable, "-I", "-S", "-c", connect]
            try:
                _run(*self.command_prefix(0), *python, self.host_address, str(port))
            except ConfigurationError as error:
                raise ConfigurationError(
                    f"ranks in network namespaces cannot connect to {self.host_address} on this "
                    "machine. If a firewall drops incoming traffic on the devices lasgd*, allow "
                    "it; or run without root, and links are emulated in user space."
                ) from error


def remove_stale_networks() -> None:
    """Removes the network namespaces that dead processes have left behind.

    Raises ConfigurationError on failure.
    """
    networks = set()
    for name in _namespaces():
        match = _NAME.fullmatch(name)
        if match:
            networks.add(tuple(map(int, match.groups())))
    for pid, start, number in sorted(networks):
        if _start_time(pid) != start:
            _NamespaceNames(number, pid, start).remove()


class _NamespaceNames:
    """The namespace and device names of an emulated network.

    The process's start time guards against pid reuse.
    """

    def __init__(self, number: int, pid: int | None = None, start: int | None = None) -> None:
        if pid is None:
            pid = os.getpid()
        if start is None:
            start = _start_time(pid)
        self.prefix = f"lasgd-{pid}-{start}-{number}-"
        # With pid < 2**22 and number < 100, this stays within the kernel's 15 characters.
        self.device = f"lasgd{pid}n{number}"

    def namespace(self, role: str) -> str:
        return self.prefix + role

    def remove(self) -> None:
        _remove([name for name in _namespaces() if name.startswith(self.prefix)], self.device)


def _start_time(pid: int) -> int | None:
    """Returns a process's start time in clock ticks since boot, or None if it has exited."""
    try:
        # The file reads `pid (name) state ...`. The start time is field 22; the name may contain
        # brackets and spaces.
        fields = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except OSError:
        return None
    if fields[0] in "ZX":  # a zombie, or dead
        return None
    return int(fields[19])


def _namespaces() -> set[str]:
    return {line.split()[0] for line in _ip("netns list").splitlines() if line.strip()}


def _devices() -> set[str]:
    return {device["ifname"] for device in json.loads(_ip("-j link show") or "[]") if device}


def _remove(namespaces: Iterable[str], device: str = "") -> None:
    """Removes network namespaces, the devices in them and the parent's `device`, if they exist.

    Continues after an error, and raises the first error if anything remains.
    """
    namespaces = set(namespaces)

    def cleanup_commands() -> list[str]:
        # The device would disappear with its namespace, but only some time later; deleting it takes
        # effect at once.
        commands = []
        if device and device in _devices():
            commands.append(f"link del {device}")
        for name in sorted(namespaces & _namespaces()):
            commands.append(f"netns del {name}")
        return commands

    errors: list[ConfigurationError] = []
    for command in cleanup_commands():
        try:
            _ip(command)
        except ConfigurationError as error:
            errors.append(error)
    # An error does not matter if its namespace or device is gone anyway.
    if errors and cleanup_commands():
        raise errors[0]


def _free_number() -> int:
    """Returns the lowest index that none of this process's emulated networks uses."""
    devices = _devices()
    namespaces = _namespaces()
    for number in range(_MAX_NETWORKS):
        names = _NamespaceNames(number)
        has_namespace = any(name.startswith(names.prefix) for name in namespaces)
        if names.device not in devices and not has_namespace:
            return number
    raise ConfigurationError(
        f"this process has {_MAX_NETWORKS} emulated networks already; close some of them."
    )


def _free_subnet() -> IPv4Network:
    """Returns a /24 subnet that no device or route of this machine uses."""
    used = []
    for device in json.loads(_ip("-j -4 addr show") or "[]"):
        for address in device.get("addr_info", []):
            used.append(IPv4Interface(f"{address['local']}/{address['prefixlen']}").network)
    for route in json.loads(_ip("-j -4 route show table all") or "[]"):
        with contextlib.suppress(ValueError):  # `default` is not a network
            network = ip_network(route.get("dst", ""), strict=False)
            # Wider routes are ignored, because a tunnel may take half of all addresses.
            if isinstance(network, IPv4Network) and network.prefixlen >= 8:
                used.append(network)
    for block in _BLOCKS:
        subnets = list(block.subnets(new_prefix=24))
        # Containers do not see each other's devices. An offset makes them rarely choose alike.
        first = os.getpid() % len(subnets)
        for subnet in subnets[first:] + subnets[:first]:
            if not any(subnet.overlaps(network) for network in used):
                return subnet
    raise ConfigurationError(
        f"no free subnet for emulated links in {' and '.join(map(str, _BLOCKS))}."
    )


def token_bucket_bytes(
    bandwidth_bytes_per_s: float, buffer_s: float | None = None
) -> tuple[int, int]:
    """Returns the burst size and the queue limit of a link's token bucket filter.

    A burst passes at once after a pause, so it must be small compared to a fragment of 150 kB and
    to the pauses between rounds: at most 128 KiB and 10 ms. It must hold two full frames, or
    nothing passes, and 1 ms, or the kernel wakes up too rarely to reach the rate. The default queue
    holds 200 ms and at least 64 KiB, which TCP sends at once.
    """
    ten_ms = 1e-2 * bandwidth_bytes_per_s
    one_ms = 1e-3 * bandwidth_bytes_per_s
    min_burst = max(2 * frame_bytes(bandwidth_bytes_per_s), one_ms)
    burst = round(max(min_burst, min(128 * 1024, ten_ms)))
    if buffer_s:
        queue = buffer_s * bandwidth_bytes_per_s
    else:
        queue = max(64 * 1024, 0.2 * bandwidth_bytes_per_s)
    limit = min(burst + round(queue), 2**32 - 1)  # the kernel stores it in 32 bits
    return burst, limit


def _shape(
    namespace: str, device: str, bandwidth_bytes_per_s: float, buffer_s: float | None = None
) -> None:
    burst, limit = token_bucket_bytes(bandwidth_bytes_per_s, buffer_s)
    rate_bits_per_s = round(bandwidth_bytes_per_s * 8)
    tbf = f"tbf rate {rate_bits_per_s}bit burst {burst}b limit {limit}b"
    _tc(f"-n {namespace} qdisc add dev {device} root handle 1: {tbf}")


def _add_netem(namespace: str, device: str, delay_s: float, loss_percent: float) -> None:
    """Delays and drops the packets that leave `device`."""
    # With segmentation offload, one loss would drop many segments.
    _ip(f"-n {namespace} link set {device} gso_max_segs 1")
    netem = f"netem delay {round(delay_s * 1e6)}us loss {loss_percent:f}% limit 1000000"
    _tc(f"-n {namespace} qdisc add dev {device} root {netem}")


def _enable_nat(namespace: str) -> None:
    _run("ip", "netns", "exec", namespace, _path_of("nft"), _NAT_RULES)


def _has_netem(namespace: str, device: str) -> bool:
    try:
        _tc(f"-n {namespace} qdisc add dev {device} root netem")
    except ConfigurationError:
        return False
    _tc(f"-n {namespace} qdisc del dev {device} root")
    return True


def _set_sysctl(namespace: str, name: str, value: str) -> None:
    _run("ip", "netns", "exec", namespace, "sh", "-c", f"echo {value} > /proc/sys/net/ipv4/{name}")


def _use_reno(namespace: str) -> None:
    """Selects TCP Reno congestion control in a network namespace, if the system allows it.

    BBR, the default on some systems, sends at the bandwidth that it has measured. It underestimates
    the bandwidth in a ring, where every link waits for another link: all-reduces took longer with
    BBR, and their durations varied.
    """
    with contextlib.suppress(ConfigurationError):
        _set_sysctl(namespace, "tcp_congestion_control", "reno")


def _machine_lock() -> filelock.BaseFileLock:
    """Returns a file lock, so that one process at a time allocates namespace names and subnets."""
    # The lock needs no timeout, because each command that its holder runs has a timeout.
    return filelock.FileLock(_LOCK)


def _path_of(tool: str, context: str = "") -> str:
    path = shutil.which(tool) or shutil.which(tool, path="/usr/sbin:/sbin:/usr/bin:/bin")
    if path is None:
        package = _PACKAGES.get(tool, "iproute2")
        raise ConfigurationError(
            f"{context}the command `{tool}` is not installed (on Debian: package {package})"
        )
    return path


def _ip(arguments: str) -> str:
    return _run("ip", *arguments.split())


def _tc(arguments: str) -> str:
    return _run("tc", *arguments.split())


def _run(*command: str) -> str:
    """Runs `ip` or `tc` and returns its output.

    Raises a ConfigurationError that shows the command and its message.
    """
    path = command[0] if "/" in command[0] else _path_of(command[0])
    context = f"emulated network: `{shlex.join(command)}`"
    try:
        result = subprocess.run(
            [path, *command[1:]],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_COMMAND_TIMEOUT_S,
            env={**os.environ, "LC_ALL": "C"},
        )
    except subprocess.TimeoutExpired as error:
        raise ConfigurationError(
            f"{context} did not end within {_COMMAND_TIMEOUT_S:g} s"
        ) from error
    except OSError as error:
        raise ConfigurationError(f"{context} could not be started: {error}") from error
    if result.returncode != 0:
        message = " ".join((result.stderr or result.stdout).split())
        raise ConfigurationError(
            f"{context} failed (exit {result.returncode}): {message or 'no message'}"
        )
    return result.stdout

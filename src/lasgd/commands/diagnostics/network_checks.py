"""Checks connectivity, bandwidth, package versions and clock skew between two hosts.

One host is the server and the others connect to it. All checks use key-value stores, as ranks do:

1. The client reads the server's `host` key and measures bandwidth by setting and getting a few
   megabytes.
2. It connects to a second store of the server, on an ephemeral port, to detect firewalls.
3. It opens its own store and publishes the address as `client/N`.
4. The server connects to that store and publishes its results as `results/N`.
"""

from __future__ import annotations

import json
import os
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass
from pathlib import Path

from lasgd.commands.diagnostics.host_checks import (
    DiagnosticResult,
    external_address,
    external_hostname,
    failure,
    package_versions,
    resolve_hostname,
)
from lasgd.library.common.protocol import Address, Seconds, decode
from lasgd.library.communication.network.interfaces import configured_interface, local_address
from lasgd.library.communication.network.key_value_service import INT64
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.sockets import parse_address
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.communication.network.store_server import StoreServer

REQUEST_TIMEOUT_S = 4.0
PROBE_SIZES = (2**16, 2**18, 2**20, 2**22)  # bytes
# No larger probe follows one that took this long, because the client resends after one second.
MAX_PROBE_S = 0.2
# Above 1 Gbit/s, the store may be the bottleneck instead of the link.
MAX_MEASURABLE_BYTES_PER_S = 1.25e8
MAX_CLOCK_SKEW_S = 2.0


@dataclass(frozen=True)
class HostInfo:
    """The name, probe address and package versions that two hosts exchange."""

    name: str
    address: Address  # of a store on an ephemeral port
    versions: dict[str, str]

    @staticmethod
    def parse(payload: bytes) -> HostInfo:
        """Parses the JSON description of a host.

        Raises PeerError if it comes from an incompatible lasgd version.
        """
        return decode(payload, "the other host", "its description", schema=HostInfo)


@dataclass(frozen=True)
class _ServerReport:
    results: list[DiagnosticResult]
    time_s: Seconds


def _encode_host_info(address: str) -> bytes:
    return json.dumps(asdict(HostInfo(external_hostname(), address, package_versions()))).encode()


class NetworkCheckServer:
    """The server side of `lasgd doctor --listen`, against which other hosts check their network.

    Close it after use.
    """

    def __init__(self, secret: Secret, port: int):
        """Starts listening on `port` and on an ephemeral port.

        Raises ConfigurationError if `port` is in use.
        """
        host = external_address()
        self._secret = secret
        with ExitStack() as stack:
            self.address = stack.enter_context(StoreServer(host, port, secret)).address
            self._probe_store = stack.enter_context(StoreServer(host, 0, secret))
            self._client = stack.enter_context(closing(StoreClient(self.address, secret)))
            self.close = stack.pop_all().close
        self._num_clients = 0

    def wait_client(self, timeout_s: float) -> tuple[str, list[DiagnosticResult]] | None:
        """Waits for the next client and connects back to it.

        Returns its name and the results, or None on timeout.
        """
        self._client.request(
            "set",
            b"host",
            _encode_host_info(self._probe_store.address),
            timeout_s=REQUEST_TIMEOUT_S,
        )
        key = b"client/%d" % (self._num_clients + 1)
        try:
            [payload] = self._client.request(
                "get", b"%d" % int(1000 * timeout_s), key, timeout_s=timeout_s
            )
        except TimeoutError:
            return None
        self._num_clients += 1
        peer = HostInfo.parse(payload)
        results = _check_peer(peer, self._secret)
        report = asdict(_ServerReport(results, time.time()))
        self._client.request(
            "set",
            b"results/%d" % self._num_clients,
            json.dumps(report).encode(),
            timeout_s=REQUEST_TIMEOUT_S,
        )
        return peer.name, results


def check_network(address: str, secret: Secret) -> Iterator[DiagnosticResult]:
    """Checks both directions between this host and the server at `address`, yielding results."""
    with closing(StoreClient(address, secret)) as client:
        try:
            [payload] = client.request_values(
                1, "get", b"1000", b"host", timeout_s=REQUEST_TIMEOUT_S
            )
        except TimeoutError as error:
            yield _connection_failure(address, error)
            return
        peer = HostInfo.parse(payload)
        yield _check_bandwidth(client, peer)
        yield _check_versions(peer)
        yield from _check_peer(peer, secret)
        yield from _check_reverse_connection(client, address, peer, secret)


def _connection_failure(address: str, error: TimeoutError) -> DiagnosticResult:
    port = parse_address(address)[1]
    remedy = (
        "Run `lasgd doctor --listen` on that host, and allow incoming TCP connections to port "
        f"{port}."
    )
    if "secret" in str(error):
        remedy = "Copy the whole command that the other host has printed; it includes the secret."
    return failure("connection", _timeout_reason(error), remedy)


def _check_bandwidth(client: StoreClient, peer: HostInfo) -> DiagnosticResult:
    def time_request(*request: bytes) -> tuple[float, list[bytes]]:
        begin_s = time.monotonic()
        reply = client.request(request[0].decode(), *request[1:], timeout_s=2 * REQUEST_TIMEOUT_S)
        return time.monotonic() - begin_s, reply

    latency_s = statistics.median(time_request(b"check", b"host")[0] for _ in range(5))
    # Each probe replaces the rates of the smaller one before it. If one times out, those remain.
    rates = []
    try:
        for size in PROBE_SIZES:
            up_s, _ = time_request(b"set", b"load", os.urandom(size))
            down_s, _ = time_request(b"get", b"1000", b"load")
            rates = [size / max(elapsed_s - latency_s, 1e-6) for elapsed_s in (up_s, down_s)]
            if max(up_s, down_s) > MAX_PROBE_S:
                break
    except TimeoutError:
        if not rates:
            remedy = "Check for other traffic on the link: averaging would take minutes."
            return failure(
                "speed",
                f"{PROBE_SIZES[0]:,} bytes did not arrive within {2 * REQUEST_TIMEOUT_S:g} s",
                remedy,
            )
    up, down = map(_format_rate, rates)
    detail = f"{up} to {peer.name}, {down} back; round-trip time {1000 * latency_s:.2g} ms"
    if min(rates) > MAX_MEASURABLE_BYTES_PER_S:
        return DiagnosticResult("speed", detail)
    command = f"lasgd simulate --advise --network {8e-6 * min(rates):.3g}mbit"
    return DiagnosticResult(
        "speed", detail, f"Run `{command}` with your model to choose an algorithm."
    )


def _format_rate(bytes_per_s: float) -> str:
    rate = f"{8e-6 * bytes_per_s:,.3g} Mbit/s"
    if bytes_per_s > MAX_MEASURABLE_BYTES_PER_S:
        return f"at least {rate}"
    return rate


def _check_versions(peer: HostInfo) -> DiagnosticResult:
    local = package_versions()
    differences = {}
    for name in ("lasgd", "torch"):
        remote = peer.versions.get(name)
        # Build tags such as +cpu may differ.
        if remote is None or remote.split("+")[0] != local[name].split("+")[0]:
            differences[name] = f"{name} {local[name]} here and {remote} on {peer.name}"
    if not differences:
        return DiagnosticResult("versions", f"same as on {peer.name}")
    remedy = f"Install the same version of {' and '.join(differences)} on all hosts."
    return failure("versions", ", ".join(differences.values()), remedy)


def _check_reverse_connection(
    client: StoreClient, address: str, peer: HostInfo, secret: Secret
) -> Iterator[DiagnosticResult]:
    """Asks the server to connect back to this host, and yields its results and any clock skew."""
    server_host, _ = parse_address(address)
    own_host = local_address(server_host, configured_interface())
    with StoreServer(own_host, 0, secret) as store:
        # The counter gives each client its own keys, in the order in which the server reads them.
        [number] = client.request_values(
            1, "add", b"clients", INT64.pack(1), timeout_s=REQUEST_TIMEOUT_S
        )
        client.request(
            "set",
            b"client/" + number,
            _encode_host_info(store.address),
            timeout_s=REQUEST_TIMEOUT_S,
        )
        timeout_s = 3 * REQUEST_TIMEOUT_S  # the server may be busy with other clients
        try:
            [payload] = client.request_values(
                1, "get", b"%d" % int(1000 * timeout_s), b"results/" + number, timeout_s=timeout_s
            )
        except TimeoutError as error:
            yield failure(
                "reverse connection",
                _timeout_reason(error),
                f"Start `lasgd doctor --listen` on {peer.name} again.",
            )
            return
    report = decode(payload, "the other host", "its results", schema=_ServerReport)
    yield from report.results
    skew_s = abs(time.time() - report.time_s)
    if skew_s > MAX_CLOCK_SKEW_S:
        yield failure(
            "clocks",
            f"{skew_s:,.0f} s apart",
            "Start a time service, such as chrony, on both hosts.",
        )


def _check_peer(peer: HostInfo, secret: Secret) -> list[DiagnosticResult]:
    """Checks that this host can reach an ephemeral port of the peer and resolve its host name."""
    return [_check_ephemeral_port(peer, secret), *_check_hostname(peer)]


def _check_ephemeral_port(peer: HostInfo, secret: Secret) -> DiagnosticResult:
    client = StoreClient(peer.address, secret)
    route = f"from {external_hostname()} to {peer.name}"
    try:
        client.request("check", b"host", timeout_s=REQUEST_TIMEOUT_S)
    except TimeoutError as error:
        remedy = (
            "The relay is used if both directions are closed. Gloo and gossip need ports "
            f"{ephemeral_ports()} open."
        )
        return DiagnosticResult("ports", f"{route}: {_timeout_reason(error)}", remedy)
    finally:
        client.close()
    return DiagnosticResult("ports", f"{route}: open, tried with {peer.address}")


def _check_hostname(peer: HostInfo) -> Iterator[DiagnosticResult]:
    """Checks that the peer's host name resolves to its address on this host.

    This matters only for torchrun's c10d rendezvous, which puts rank 0 on the host whose name sorts
    first.
    """
    if external_hostname() < peer.name:
        return
    try:
        addresses = resolve_hostname(peer.name)
    except (OSError, ValueError):  # ValueError: it is not even a host name
        addresses = []
    address = parse_address(peer.address)[0]
    detail = (
        f"on {external_hostname()}, {peer.name!r} resolves to "
        f"{', '.join(addresses) or 'no address'}"
    )
    remedy = ""
    if address not in addresses:
        remedy = (
            "If you use torchrun's --rdzv-backend c10d, start it on that host with --local-addr "
            f"{address}."
        )
    yield DiagnosticResult("host name", detail, remedy)


def ephemeral_ports() -> str:
    """Returns the operating system's ephemeral port range, formatted as `first-last`."""
    try:
        return "-".join(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    except OSError:
        return "49152-65535"  # the IANA range, which macOS and Windows use


def _timeout_reason(error: TimeoutError) -> str:
    """Returns the message of a store timeout without its leading request name."""
    return str(error).partition(": ")[2]

"""Whether two hosts reach each other, how fast, and what differs between them.

One host listens, at a port that is the same for every run, and others visit it. Both sides open a store (StoreServer),
as ranks do, and everything goes through these stores:

    visitor                                              host that listens
    reads `host`: who listens, and its second address
    sets and gets some megabytes: bandwidth
    asks the second address, at a port of the system's choice
    opens a store of its own, and sets `visitor/N`  ───▶ asks that store: the way back
    shows `seen/N`                                  ◀─── sets `seen/N`: what it has found
"""

from __future__ import annotations

import json
import os
import statistics
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from lasgd.diagnostics.finding import Finding, wrong
from lasgd.diagnostics.host_checks import address_for_others, addresses_of, name_for_others, versions
from lasgd.errors import PeerError
from lasgd.network.interfaces import configured_interface, local_address
from lasgd.network.key_value_service import INT64
from lasgd.network.secret import Secret
from lasgd.network.sockets import parse_address
from lasgd.network.store_client import StoreClient
from lasgd.network.store_server import StoreServer

PORT = 29500
"""The port at which torchrun's hosts meet, if README's command starts them."""
ANSWER_S = 4.0
"""Longest wait for the first answer of another host."""
SIZES = (2**16, 2**18, 2**20, 2**22)
"""Bytes that are sent both ways, one size after the other."""
LONG_ENOUGH_S = 0.2
"""After a size that took as long there is no larger one. A client that waits for a second sends its request again."""
FAST_BYTES_PER_S = 1.25e8
"""With links of 1 Gbit/s and more, the way to the store may be slower than the link."""
CLOCKS_S = 2.0
"""By how much clocks may differ."""


@dataclass(frozen=True)
class Host:
    """What a host tells the other one about itself."""

    name: str
    address: str
    """`host:port` of a store at a port that the system has chosen."""
    versions: dict[str, str]

    @staticmethod
    def own(address: str) -> Host:
        """This host, with a store at `address`."""
        return Host(name_for_others(), address, versions())

    @staticmethod
    def read(text: bytes) -> Host:
        """Raises PeerError if another version of lasgd has written something else."""
        try:
            return Host(**json.loads(text))
        except (ValueError, TypeError) as error:
            raise PeerError(f"the other host says {text[:80]!r}; install the same version of lasgd on both") from error

    def text(self) -> bytes:
        """For `read`."""
        return json.dumps(asdict(self)).encode()


class Listener:
    """Listens for visitors within a `with` block."""

    def __init__(self, secret: Secret, port: int = PORT):
        """Raises ConfigurationError if the port is in use."""
        host = address_for_others()
        self._secret = secret
        self._meeting = StoreServer(host, port, secret)
        try:
            self._door = StoreServer(host, 0, secret)
        except BaseException:
            self._meeting.close()
            raise
        self.address = self._meeting.address
        """`host:port`, for visitors."""
        self._client = StoreClient(self.address, secret)
        self._met = 0

    def __enter__(self) -> Listener:
        return self

    def __exit__(self, *_: object) -> None:
        self._client.close()
        self._door.close()
        self._meeting.close()

    def wait_visitor(self, timeout_s: float) -> tuple[str, list[Finding]] | None:
        """The next visitor's name, and what was found on the way back to it; None if nobody has come in time."""
        self._client.request("set", b"host", Host.own(self._door.address).text(), timeout_s=ANSWER_S)
        key = b"visitor/%d" % (self._met + 1)
        try:
            [text] = self._client.request("get", b"%d" % int(1000 * timeout_s), key, timeout_s=timeout_s)
        except TimeoutError:
            return None
        self._met += 1
        visitor = Host.read(text)
        found = _look(visitor, self._secret)
        seen = {"found": [asdict(finding) for finding in found], "time_s": time.time()}
        self._client.request("set", b"seen/%d" % self._met, json.dumps(seen).encode(), timeout_s=ANSWER_S)
        return visitor.name, found


def visit(address: str, secret: Secret) -> Iterator[Finding]:
    """Looks at the way to the host that listens at `address`, and has that one look at the way back."""
    client = StoreClient(address, secret)
    try:
        try:
            [text] = client.request("get", b"1000", b"host", timeout_s=ANSWER_S)
        except TimeoutError as error:
            yield _closed(address, error)
            return
        there = Host.read(text)
        yield _speed(client, there)
        yield _versions(there)
        yield from _look(there, secret)
        yield from _way_back(client, address, there, secret)
    finally:
        client.close()


def _closed(address: str, error: TimeoutError) -> Finding:
    port = parse_address(address)[1]
    remedy = f"Run `lasgd doctor --listen` on that host, and let TCP connections to its port {port} in."
    if "secret" in str(error):
        remedy = "Copy the whole command that the other host has printed; it holds the secret."
    return wrong("way there", _reason(error), remedy)


def _speed(client: StoreClient, there: Host) -> Finding:
    def seconds(*request: bytes) -> tuple[float, list[bytes]]:
        begin_s = time.monotonic()
        answer = client.request(request[0].decode(), *request[1:], timeout_s=2 * ANSWER_S)
        return time.monotonic() - begin_s, answer

    latency_s = statistics.median(seconds(b"check", b"host")[0] for _ in range(5))
    rates = []
    try:
        for size in SIZES:
            up_s, _ = seconds(b"set", b"load", os.urandom(size))
            down_s, _ = seconds(b"get", b"1000", b"load")
            rates = [size / max(taken_s - latency_s, 1e-6) for taken_s in (up_s, down_s)]
            if max(up_s, down_s) > LONG_ENOUGH_S:
                break
    except TimeoutError:
        if not rates:
            remedy = "Look for what else uses the link: averages would take minutes."
            return wrong("speed", f"{SIZES[0]:,} bytes did not arrive within {2 * ANSWER_S:g} s", remedy)
    up, down = (f"{'at least ' * (rate > FAST_BYTES_PER_S)}{8e-6 * rate:,.3g} Mbit/s" for rate in rates)
    found = f"{up} to {there.name}, {down} from there; an answer takes {1000 * latency_s:.2g} ms"
    if min(rates) > FAST_BYTES_PER_S:
        return Finding("speed", found)
    advise = f"lasgd simulate --advise --network {8e-6 * min(rates):.3g}mbit"
    return Finding("speed", found, f"`{advise}`, with your own model, says what suits this link.")


def _versions(there: Host) -> Finding:
    own = versions()
    differing = [name for name in own if name != "Python" and _release(own[name]) != _release(there.versions.get(name))]
    if not differing:
        return Finding("versions", f"as on {there.name}")
    found = ", ".join(f"{name} {own[name]} here and {there.versions.get(name)} on {there.name}" for name in differing)
    return wrong("versions", found, f"Install the same version of {' and '.join(differing)} on all hosts.")


def _release(version: str | None) -> str:
    """The version without the kind of build, such as `+cpu`."""
    return (version or "").partition("+")[0]


def _way_back(client: StoreClient, address: str, there: Host, secret: Secret) -> Iterator[Finding]:
    """Has the other host look at this one."""
    with StoreServer(local_address(parse_address(address)[0], configured_interface()), 0, secret) as door:
        [number] = client.request("add", b"visitors", INT64.pack(1), timeout_s=ANSWER_S)
        client.request("set", b"visitor/" + number, Host.own(door.address).text(), timeout_s=ANSWER_S)
        timeout_s = 3 * ANSWER_S  # others may visit, too
        try:
            [text] = client.request("get", b"%d" % int(1000 * timeout_s), b"seen/" + number, timeout_s=timeout_s)
        except TimeoutError as error:
            yield wrong("way back", _reason(error), f"Start `lasgd doctor --listen` on {there.name} again.")
            return
    seen = json.loads(text)
    yield from (Finding(**finding) for finding in seen["found"])
    apart_s = abs(time.time() - seen["time_s"])
    if apart_s > CLOCKS_S:
        yield wrong("clocks", f"{apart_s:,.0f} s apart", "Start a time service, such as chrony, on both hosts.")


def _look(other: Host, secret: Secret) -> list[Finding]:
    """What this host sees of the other one: a port of the system's choice, and its name if that matters."""
    return [_door(other, secret), *_name(other)]


def _door(other: Host, secret: Secret) -> Finding:
    client = StoreClient(other.address, secret)
    way = f"from {name_for_others()} to {other.name}"
    try:
        client.request("check", b"host", timeout_s=ANSWER_S)
    except TimeoutError as error:
        remedy = f"Let TCP connections to the ports {ports()} in, on all hosts and from all hosts."
        return wrong("ports", f"{way}: {_reason(error)}", remedy)
    finally:
        client.close()
    return Finding("ports", f"{way}: open, tried with {other.address}")


def _name(other: Host) -> Iterator[Finding]:
    """Whether this host finds the other one by its name.

    That matters only for torchrun's c10d rendezvous, whose rank 0 is on the host with the name that sorts first.
    """
    if name_for_others() < other.name:
        return
    try:
        known = addresses_of(other.name)
    except OSError:
        known = []
    address = parse_address(other.address)[0]
    seen = f"on {name_for_others()}, {other.name!r} stands for {', '.join(known) or 'no address'}"
    remedy = f"If you use torchrun's --rdzv-backend c10d, start it on that host with --local-addr {address}."
    yield Finding("host name", seen, "" if address in known else remedy)


def ports() -> str:
    """The ports from which the system chooses, `first-last`."""
    try:
        return "-".join(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    except OSError:
        return "49152-65535"


def _reason(error: TimeoutError) -> str:
    """Without the request's name, with which the error begins."""
    return str(error).partition(": ")[2]

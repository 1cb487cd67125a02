"""The kernel's TCP features: blocking new connections, reserving ports, and limiting the rate."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
from collections.abc import Container, Iterator

import psutil

from lasgd.system import host

CAN_BLOCK = host.IS_LINUX

# from <linux/tcp.h>; Python's socket module does not define them
_TCP_MD5SIG_EXT = 32
_FLAG_PREFIX = 1


def block_connections(
    listener: socket.socket, source: str | None = None, is_blocked: bool = True
) -> None:
    """Makes `listener` drop new connections from the IP address `source` (None: from all).

    `is_blocked=False` undoes such a call. Has no effect outside Linux. Raises OSError if the kernel
    rejects it.
    """
    if not CAN_BLOCK:
        return
    address = b""
    if source:
        address = socket.inet_pton(listener.family, source)
    # The option is a `struct tcp_md5sig`: a socket address padded to 128 bytes, then the flags, the
    # prefix length, the key length, the interface and the key. A prefix of 0 bits matches all
    # sources, and a key of 0 bytes removes the entry.
    layout = "H6x16s" if listener.family == socket.AF_INET6 else "H2x4s"
    peer = struct.pack(layout, listener.family, address)
    key_bytes = 16 if is_blocked else 0
    key = struct.pack("BBHi80s", _FLAG_PREFIX, 8 * len(address), key_bytes, 0, os.urandom(16))
    listener.setsockopt(socket.IPPROTO_TCP, _TCP_MD5SIG_EXT, peer.ljust(128, b"\0") + key)


def find_listeners() -> dict[int, tuple]:
    """Returns the addresses of this process's listening sockets by file descriptor.

    The result is empty except on Linux.
    """
    listeners = {}
    if not host.IS_LINUX:
        return listeners
    with contextlib.suppress(OSError):
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with contextlib.suppress(OSError), borrow(descriptor) as candidate:
                if candidate.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    listeners[descriptor] = candidate.getsockname()
    return listeners


@contextlib.contextmanager
def borrow(descriptor: int) -> Iterator[socket.socket]:
    """Wraps a file descriptor in a socket object without taking ownership.

    Raises OSError if it is not a socket.
    """
    # Not os.dup: closing a duplicate of a regular file would release this process's POSIX locks on
    # that file.
    wrapper = socket.socket(fileno=descriptor)
    try:
        yield wrapper
    finally:
        wrapper.detach()


@contextlib.contextmanager
def reserve_port() -> Iterator[int]:
    """Yields a free port for a server that another process starts later.

    The port is free on all local addresses.

    Linux may assign a port again as soon as it is released. There, the port therefore stays bound
    until the context exits. Only a server that names the port and sets SO_REUSEADDR, as TCPStore
    does, can listen on it. On other systems that server could be refused, so the port is released
    at once.

    Raises OSError if no port is free.
    """
    with _socket_for_all_addresses() as reservation:
        reservation.bind(("", 0))
        port = reservation.getsockname()[1]
        if host.IS_LINUX:
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:
            reservation.close()
        yield port


def _socket_for_all_addresses() -> socket.socket:
    """Returns a TCP socket for IPv4 and, if the system has it, for IPv6."""
    if not socket.has_dualstack_ipv6():
        return socket.socket(socket.AF_INET)
    dual_stack = socket.socket(socket.AF_INET6)
    dual_stack.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    return dual_stack


# Limiting the sending rate

_SO_MAX_PACING_RATE = 47  # from <asm-generic/socket.h>; Python's socket module does not define it
_MIN_RTT_BYTES = slice(148, 152)  # tcpi_min_rtt in <linux/tcp.h>, in microseconds

MIN_PACED_RTT_US = 3000
BURST_S = 0.005
"""The size of a rate-limited socket's send buffer, in seconds of data. If the round trip is below
`MIN_PACED_RTT_US`, Linux sends bursts of up to 64 kB at any rate (tcp_tso_rtt_log), and this small
buffer prevents them."""


def limit_sending_rate(addresses: Container[tuple[str, int]], bytes_per_s: float) -> None:
    """Limits the rate of each socket of this process that has one of `addresses` at either end.

    The kernel spaces the packets evenly. Accepted connections inherit the limit of their listening
    socket. Has no effect outside Linux.
    """
    for entry in psutil.Process().net_connections("tcp") if host.IS_LINUX else ():
        ends = filter(None, (entry.laddr, entry.raddr))
        # A dual-stack socket reports an IPv4 address with this prefix.
        if any((ip.removeprefix("::ffff:"), port) in addresses for ip, port in ends):
            with contextlib.suppress(OSError), borrow(entry.fd) as connection:
                connection.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, int(bytes_per_s))
                if 0 < _min_round_trip_us(connection) < MIN_PACED_RTT_US:
                    burst_bytes = int(BURST_S * bytes_per_s)
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, burst_bytes)


def _min_round_trip_us(connection: socket.socket) -> int:
    """Returns the shortest round trip of a connection, or 0 for a listening socket."""
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT_BYTES.stop)
    return int.from_bytes(info[_MIN_RTT_BYTES], sys.byteorder)

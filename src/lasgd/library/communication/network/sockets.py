"""Helpers for listening TCP sockets: parsing addresses, finding listeners, and blocking new connections.

Blocking makes the listening socket require a TCP signature (RFC 2385) with a key that nobody has.
Unlike a socket filter, that needs no privileges. It does not affect established connections, and is
only available on Linux.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
from collections.abc import Iterator

# from <linux/tcp.h>; Python's socket module does not define them
_TCP_MD5SIG_EXT = 32
_FLAG_PREFIX = 1


def parse_address(address: str) -> tuple[str, int]:
    """Splits `HOST:PORT` and removes the brackets around an IPv6 address.

    Raises ValueError if it is malformed.
    """
    host, _, port = address.rpartition(":")
    if not host:
        raise ValueError(f"{address!r} has no port")
    return host.strip("[]"), int(port)


def listen(host: str, port: int) -> socket.socket:
    """Returns a TCP socket that listens on the address `host` only.

    Port 0 selects a free port. Raises OSError.
    """
    try:
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        return socket.create_server((host, port), family=family, backlog=1024)
    except OverflowError as error:
        raise OSError(str(error)) from error


def block_connections(
    listener: socket.socket, source: str | None = None, is_blocked: bool = True
) -> None:
    """Makes `listener` drop new connections from the IP address `source`, or from all addresses if it is None.

    `is_blocked=False` undoes such a call. Has no effect outside Linux. Raises OSError if the kernel
    rejects it.
    """
    if sys.platform != "linux":
        return
    is_ipv6 = listener.family == socket.AF_INET6
    address = socket.inet_pton(listener.family, source) if source else b""
    peer = struct.pack("H6x16s" if is_ipv6 else "H2x4s", listener.family, address)
    key = struct.pack("BBHi80s", _FLAG_PREFIX, 8 * len(address), 16 * is_blocked, 0, os.urandom(16))
    listener.setsockopt(socket.IPPROTO_TCP, _TCP_MD5SIG_EXT, peer.ljust(128, b"\0") + key)


def find_listeners() -> dict[int, tuple]:
    """Returns the addresses of this process's listening sockets by file descriptor.

    Empty without Linux's /proc.
    """
    listeners = {}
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


def format_address(host: str, port: int) -> str:
    """Returns `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

"""Finds listening TCP sockets, and blocks new connections to them.

Blocking makes the listening socket require a TCP signature (RFC 2385) with a key that nobody has.
Unlike a socket filter, that needs no privileges. It does not affect established connections, and is
only available on Linux.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Iterator

from lasgd.library.system import host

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

    It is empty except on Linux.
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

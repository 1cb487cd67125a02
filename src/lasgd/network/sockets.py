"""Helpers for listening TCP sockets: parsing addresses, finding listeners, and blocking new connections.

Blocking attaches a BPF filter to the listening socket, which needs no privileges and does not affect established
connections. It is only available on Linux.
"""

from __future__ import annotations

import contextlib
import ctypes
import ipaddress
import os
import socket
import struct
import sys
from collections.abc import Iterable, Iterator

# Constants from <asm/socket.h> and <linux/filter.h>, which Python's socket module does not define.
_SO_ATTACH_FILTER = 26
_BPF_LOAD_WORD, _BPF_JUMP_IF_EQUAL, _BPF_RETURN = 0x20, 0x15, 0x06
_IP_HEADER_OFFSET = 0xFFF00000


def parse_address(address: str) -> tuple[str, int]:
    """Splits `HOST:PORT` and removes the brackets around an IPv6 address. Raises ValueError if it is malformed."""
    host, _, port = address.rpartition(":")
    if not host:
        raise ValueError(f"{address!r} has no port")
    return host.strip("[]"), int(port)


def listen(host: str, port: int) -> socket.socket:
    """Returns a TCP socket that listens on the address `host` only. Port 0 selects a free port. Raises OSError."""
    try:
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        return socket.create_server((host, port), family=family, backlog=1024)
    except OverflowError as error:
        raise OSError(str(error)) from error


def block_connections(listener: socket.socket, sources: Iterable[str] | None = None) -> None:
    """Makes `listener` drop new connections from the IP addresses `sources`, or from all addresses if None.

    Each call replaces the previous filter. Has no effect outside Linux. Raises OSError if the kernel rejects it.
    """
    if sys.platform != "linux":
        return
    program = []  # (opcode, instructions to skip if true, if false, operand); returns how many bytes to keep
    for source in map(ipaddress.ip_address, sources or ()):
        offset = _IP_HEADER_OFFSET + (12 if source.version == 4 else 8)
        words = struct.unpack(f"!{len(source.packed) // 4}I", source.packed)
        for index, word in enumerate(words):
            to_next_source = 2 * (len(words) - index) - 1
            program += [(_BPF_LOAD_WORD, 0, 0, offset + 4 * index), (_BPF_JUMP_IF_EQUAL, 0, to_next_source, word)]
        program.append((_BPF_RETURN, 0, 0, 0))
    program.append((_BPF_RETURN, 0, 0, 0 if sources is None else 0xFFFFFFFF))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    listener.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(program), ctypes.addressof(code)))


def find_listeners() -> dict[int, tuple]:
    """Returns the addresses of this process's listening sockets by file descriptor. Empty without Linux's /proc."""
    listeners = {}
    with contextlib.suppress(OSError):
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with contextlib.suppress(OSError), borrow(descriptor) as candidate:
                if candidate.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    listeners[descriptor] = candidate.getsockname()
    return listeners


@contextlib.contextmanager
def borrow(descriptor: int) -> Iterator[socket.socket]:
    """Wraps a file descriptor in a socket object without taking ownership. Raises OSError if it is not a socket."""
    # Not os.dup: closing a duplicate of a regular file would release this process's POSIX locks on that file.
    wrapper = socket.socket(fileno=descriptor)
    try:
        yield wrapper
    finally:
        wrapper.detach()


def format_address(host: str, port: int) -> str:
    """Returns `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

"""Helpers for listening TCP sockets: parsing addresses, finding listeners, and blocking new connections.

Blocking attaches a BPF filter to the listening socket, which needs no privileges and does not affect established
connections. It is only available on Linux.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import stat
import struct
import sys

_ATTACH_FILTER, _DETACH_FILTER = 26, 27  # Linux socket options that Python's socket module does not define
_DROP = struct.pack("HBBI", 0x06, 0, 0, 0)  # one instruction of BPF: return 0 bytes of the packet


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


def shut(listener: socket.socket) -> None:
    """Drops whoever wants to connect from now on."""
    if sys.platform == "linux":
        program = ctypes.create_string_buffer(_DROP)
        with contextlib.suppress(OSError):
            listener.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))


def reopen(listener: socket.socket) -> None:
    """Lets others connect again."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            listener.setsockopt(socket.SOL_SOCKET, _DETACH_FILTER, 0)


def find_listeners() -> dict[int, tuple]:
    """Returns the addresses of this process's listening sockets by file descriptor. Empty without Linux's /proc."""
    listeners = {}
    with contextlib.suppress(OSError):
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with contextlib.suppress(OSError):
                if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                    continue  # closing a file's twin would end all locks that this process has on the file
                with twin(descriptor) as candidate:
                    if candidate.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                        listeners[descriptor] = candidate.getsockname()
    return listeners


def twin(descriptor: int) -> socket.socket:
    """The socket that has this number of a file, by a number of its own. Raises OSError if there is none."""
    own = os.dup(descriptor)
    try:
        return socket.socket(fileno=own)
    except OSError:
        os.close(own)
        raise


def format_address(host: str, port: int) -> str:
    """Returns `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

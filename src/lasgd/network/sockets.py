"""Ports at which this process listens, and how they are shut without closing them.

A shut port drops whoever is new, as if nobody listened there; connections that exist do not notice. The system does it
for any process (a socket filter), but only on Linux. Elsewhere ports stay open.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import stat
import struct
import sys

_ATTACH_FILTER, _DETACH_FILTER = 26, 27  # as Linux numbers these options, which Python does not name
_DROP = struct.pack("HBBI", 0x06, 0, 0, 0)  # one instruction of BPF: return 0 bytes of the packet


def parse_address(address: str) -> tuple[str, int]:
    """Takes HOST:PORT apart. An IPv6 address loses its brackets. Raises ValueError."""
    host, _, port = address.rpartition(":")
    if not host:
        raise ValueError(f"{address!r} has no port")
    return host.strip("[]"), int(port)


def listen(host: str, port: int) -> socket.socket:
    """Listens on the one interface that has the address `host`; with port 0 the system chooses the port.

    Raises OSError.
    """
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


def listening() -> dict[int, tuple]:
    """Where this process listens, by the number of the file; empty where Linux's /proc is missing."""
    found = {}
    with contextlib.suppress(OSError):
        for number in map(int, os.listdir("/proc/self/fd")):
            with contextlib.suppress(OSError):
                if not stat.S_ISSOCK(os.fstat(number).st_mode):
                    continue  # closing a file's twin would end all locks that this process has on the file
                with twin(number) as same:
                    if same.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                        found[number] = same.getsockname()
    return found


def twin(number: int) -> socket.socket:
    """The socket that has this number of a file, by a number of its own. Raises OSError if there is none."""
    own = os.dup(number)
    try:
        return socket.socket(fileno=own)
    except OSError:
        os.close(own)
        raise


def in_words(host: str, port: int) -> str:
    """`host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

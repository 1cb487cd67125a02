"""Limits the rate of TCP connections in the kernel, which spaces their packets evenly."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Container

import psutil

from lasgd.library.system import host
from lasgd.library.system.listeners import borrow

_SO_MAX_PACING_RATE = 47  # from <asm-generic/socket.h>; Python's socket module does not define it


def limit_sending_rate(addresses: Container[tuple[str, int]], bytes_per_s: float) -> None:
    """Limits each socket of this process that has one of `addresses` at either end.

    Accepted connections inherit the limit of their listening socket. Has no effect outside Linux.
    """
    for entry in psutil.Process().net_connections("tcp") if host.IS_LINUX else ():
        ends = filter(None, (entry.laddr, entry.raddr))
        # A dual-stack socket reports an IPv4 address with this prefix.
        if any((ip.removeprefix("::ffff:"), port) in addresses for ip, port in ends):
            with contextlib.suppress(OSError), borrow(entry.fd) as connection:
                connection.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, int(bytes_per_s))

"""Limits the rate of TCP connections in the kernel, which spaces their packets evenly."""

from __future__ import annotations

import contextlib
import socket
import sys
from collections.abc import Container

import psutil

from lasgd.library.system import host
from lasgd.library.system.listeners import borrow

_SO_MAX_PACING_RATE = 47  # from <asm-generic/socket.h>; Python's socket module does not define it
_MIN_RTT_BYTES = slice(148, 152)  # tcpi_min_rtt in <linux/tcp.h>, in microseconds

MIN_PACED_RTT_US = 3000
BURST_S = 0.005
"""If the round trip is shorter, Linux sends bursts of up to 64 kB at any rate (tcp_tso_rtt_log). A
send buffer that holds this much time of data prevents them."""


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
                if 0 < _min_round_trip_us(connection) < MIN_PACED_RTT_US:
                    burst_bytes = int(BURST_S * bytes_per_s)
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, burst_bytes)


def _min_round_trip_us(connection: socket.socket) -> int:
    """Returns the shortest round trip of a connection, or 0 for a listening socket."""
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT_BYTES.stop)
    return int.from_bytes(info[_MIN_RTT_BYTES], sys.byteorder)

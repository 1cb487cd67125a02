"""Parses and formats addresses, and opens listening TCP sockets."""

from __future__ import annotations

import socket

MAX_PORT = 65535


def parse_address(address: str) -> tuple[str, int]:
    """Splits `HOST:PORT` and removes the brackets around an IPv6 address.

    Raises ValueError if it is malformed.
    """
    host, _, port = address.rpartition(":")
    if not host:
        raise ValueError(f"{address!r} has no port")
    if not 0 <= int(port) <= MAX_PORT:
        raise ValueError(f"{address!r} has a port above {MAX_PORT} or below 0")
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


def format_address(host: str, port: int) -> str:
    """Returns `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

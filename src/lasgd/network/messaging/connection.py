"""Encrypted outgoing ZeroMQ connections, which are re-established whenever they break.

A machine that joins a run can reach the first machine through the SOCKS5 proxy in ALL_PROXY. Only
connections to the lighthouse take the proxy. A peer that cannot be reached without the proxy gets
its packets through the relay.
"""

from __future__ import annotations

import contextlib
import os
import time
import urllib.parse

import zmq

from lasgd.errors import ConfigurationError
from lasgd.network.messaging import authentication
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.sockets import format_address

PROXIED_ADDRESS = "LASGD_PROXIED_ADDRESS"
"""The environment variable with the one `HOST:PORT` that is reached through the proxy."""
DEFAULT_PROXY_PORT = 1080


def use_proxy_for(address: str) -> None:
    """Makes this process and its children connect to `address` through the proxy, if there is one.

    Raises ConfigurationError if ALL_PROXY names a SOCKS5 proxy that cannot be used.
    """
    from urllib.request import proxy_bypass_environment  # type: ignore[attr-defined]

    if _configured_proxy() and not proxy_bypass_environment(address):  # it reads NO_PROXY
        os.environ[PROXIED_ADDRESS] = address
    else:
        os.environ.pop(PROXIED_ADDRESS, None)


def proxy_for(address: str) -> str:
    """Returns the `HOST:PORT` of the proxy through which `address` is reached, or ""."""
    if address != os.environ.get(PROXIED_ADDRESS):
        return ""
    return _configured_proxy()


def _configured_proxy() -> str:
    text = os.environ.get("all_proxy") or os.environ.get("ALL_PROXY", "")  # noqa: SIM112
    if not text.lower().startswith(("socks5://", "socks5h://")):
        return ""
    with contextlib.suppress(ValueError):
        url = urllib.parse.urlsplit(text)
        # The released builds of ZeroMQ cannot authenticate to a proxy.
        if url.hostname and not url.username:
            return format_address(url.hostname, url.port or DEFAULT_PROXY_PORT)
    raise ConfigurationError(
        "ALL_PROXY should be socks5://HOST:PORT, without a user name or a password. Correct it, or "
        "unset it to connect directly"
    )


class ClientConnection:
    """A DEALER `socket` that connects to `address` (`host:port`) in the background.

    Only one thread may use the connection at a time.
    """

    def __init__(
        self,
        context: zmq.Context,
        address: str,
        secret: Secret,
        max_frame_bytes: int,
        route: bytes = b"",
    ):
        """With a `route`, the server can send to this socket before it has received anything."""
        self.socket = context.socket(zmq.DEALER)
        authentication.configure_client(self.socket, secret)
        authentication.configure_socket(self.socket, max_frame_bytes)
        for option, value in (
            (zmq.IMMEDIATE, 1),  # the socket is writable only after the handshake
            (zmq.RECONNECT_IVL, 20),
            (zmq.RECONNECT_IVL_MAX, 500),
            (zmq.CONNECT_TIMEOUT, 10_000),
        ):
            self.socket.setsockopt(option, value)
        if route:
            self.socket.setsockopt(zmq.ROUTING_ID, route)
        if proxy := proxy_for(address):
            self.socket.setsockopt_string(zmq.SOCKS_PROXY, proxy)
        self.created_s = time.perf_counter()
        self._endpoint = f"tcp://{address}"
        self._retry_s = self.created_s + authentication.HANDSHAKE_TIMEOUT_S
        self.socket.connect(self._endpoint)

    def wait_connected(self, timeout_ms: int = 0) -> bool:
        """Returns whether messages can be sent. Call it regularly.

        ZeroMQ reconnects by itself, except after a protocol error such as modified bytes. This
        method covers that case.
        """
        if timeout_ms:
            is_writable = self.socket.poll(timeout_ms, zmq.POLLOUT)
        else:
            is_writable = self.socket.get(zmq.EVENTS) & zmq.POLLOUT
        if is_writable:
            self._retry_s = 0.0  # if this connection breaks, the next call reconnects at once
            return True
        now_s = time.perf_counter()
        if now_s > self._retry_s:
            self._retry_s = now_s + authentication.HANDSHAKE_TIMEOUT_S
            self.socket.disconnect(self._endpoint)
            self.socket.connect(self._endpoint)
        return False

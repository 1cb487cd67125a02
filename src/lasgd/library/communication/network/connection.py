"""An encrypted outgoing ZeroMQ connection that is re-established whenever it breaks."""

from __future__ import annotations

import time

import zmq

from lasgd.library.communication.network import authentication
from lasgd.library.communication.network.proxy import proxy_for
from lasgd.library.communication.network.secret import Secret


class ClientConnection:
    """A DEALER `socket` that connects to `address` (`host:port`) in the background.

    One thread uses it at a time.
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

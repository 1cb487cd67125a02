"""Point-to-point messages between ranks over ZeroMQ. Each channel of a rank is a PULL socket that its peers push to.

ZeroMQ handles connecting, queueing and fairness between senders. This module does not detect failed ranks. A message
consists of a fixed header and the raw tensor bytes in frames of limited size, so nothing is unpickled. Messages are
encrypted and authenticated with a secret that the receiving rank generates and publishes through the group's store.
"""

from __future__ import annotations

import json
import math
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
import zmq
from torch import Tensor

from lasgd.errors import PeerError
from lasgd.network import sockets
from lasgd.network.authentication import CURVE_BYTES, CurveAuthenticator, configure_client
from lasgd.network.secret import Secret
from lasgd.transport.base import P2PMessage

NUM_CHANNELS = 2
"""Number of independent receive queues of each rank."""

MAX_FRAME_BYTES = 2**20
"""Maximum frame size. ZeroMQ allocates a frame when its size is announced, even by an unauthenticated client."""
MAX_QUEUED_MESSAGES = 1000
"""Maximum number of messages queued for a channel. Algorithms wait for replies, so one or two are typical."""

_HEADER = struct.Struct("<iidqdq")  # source, dtype, weight, tag, due_s, bytes of the values
_DTYPES = (None, torch.float32, torch.float64, torch.bfloat16, torch.float16)


@dataclass(frozen=True)
class _PeerEndpoint:
    """The address, ports and secret that are needed to send messages to a rank."""

    address: str
    ports: list[int]
    secret: str


class ZmqP2PTransport:
    """Sends and receives encrypted point-to-point tensor messages between ranks over ZeroMQ."""

    def __init__(self, rank: int, world_size: int, address: str, exchange: Callable[[bytes], Sequence[bytes]]):
        """Listens on `address` and all-gathers the ranks' endpoints with `exchange`. This is a collective call.

        Raises PeerError if the address cannot be used.
        """
        self.bytes_sent = 0
        self._rank, secret = rank, Secret.generate()
        self._context = zmq.Context(io_threads=1)
        self._authenticator = CurveAuthenticator(self._context, secret)
        self._receivers = [self._create_socket(zmq.PULL) for _ in range(NUM_CHANNELS)]
        self._deferred: list[deque[P2PMessage]] = [deque() for _ in range(NUM_CHANNELS)]
        self._senders: dict[tuple[int, int], zmq.Socket] = {}
        self._send_lock = threading.Lock()
        self._is_closed = False
        try:
            ports = [self._listen(channel, socket, address) for channel, socket in enumerate(self._receivers)]
            self._authenticator.start()
            endpoint = json.dumps({"address": address, "ports": ports, "secret": secret.environment()["LASGD_SECRET"]})
            self._endpoints = [_PeerEndpoint(**json.loads(text)) for text in exchange(endpoint.encode())]
        except BaseException:
            self.leave()
            raise
        if len(self._endpoints) != world_size:
            raise PeerError(f"rank {rank} of {world_size}: only {len(self._endpoints)} ranks have sent their addresses")

    def _create_socket(self, kind: int) -> zmq.Socket:
        socket = self._context.socket(kind)
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.IPV6, 1)
        socket.setsockopt(zmq.MAXMSGSIZE, MAX_FRAME_BYTES + CURVE_BYTES)
        socket.set_hwm(MAX_QUEUED_MESSAGES)
        return socket

    def _listen(self, channel: int, socket: zmq.Socket, address: str) -> int:
        try:
            listener = sockets.listen(address, 0)
        except OSError as error:
            raise PeerError(
                f"rank {self._rank}: cannot listen on {address} for other ranks' messages: {error}. "
                "GLOO_SOCKET_IFNAME names the interface to use"
            ) from error
        port = listener.getsockname()[1]
        self._authenticator.bind(socket, listener)
        socket.bind(f"inproc://channel-{channel}")  # for messages that this rank sends to itself
        return port

    def send(self, peer: int, channel: int, values: Tensor | None, weight: float, tag: int, due_s: float = 0.0) -> None:
        """Queues a copy of `values` for rank `peer` without blocking. Raises PeerError if the send queue is full."""
        dtype_index = 0 if values is None else _DTYPES.index(values.dtype)
        content = memoryview(b"") if values is None else values.contiguous().view(torch.uint8).numpy().data
        header = _HEADER.pack(self._rank, dtype_index, weight, tag, due_s, len(content))
        frames = [
            header,
            *(content[offset : offset + MAX_FRAME_BYTES] for offset in range(0, len(content), MAX_FRAME_BYTES)),
        ]
        with self._send_lock:
            if self._is_closed:
                return
            if peer != self._rank:
                self.bytes_sent += len(header) + len(content)
            try:
                self._socket_to(peer, channel).send_multipart(frames, zmq.NOBLOCK, copy=True)
            except zmq.Again as error:
                raise PeerError(
                    f"rank {self._rank}: rank {peer} has not read the last {MAX_QUEUED_MESSAGES} messages sent to it"
                ) from error

    def _socket_to(self, peer: int, channel: int) -> zmq.Socket:
        if (peer, channel) not in self._senders:
            socket = self._senders[peer, channel] = self._create_socket(zmq.PUSH)
            endpoint = self._endpoints[peer]
            if peer == self._rank:
                socket.connect(f"inproc://channel-{channel}")
            else:
                configure_client(socket, Secret(endpoint.secret))
                socket.connect(f"tcp://{sockets.format_address(endpoint.address, endpoint.ports[channel])}")
        return self._senders[peer, channel]

    def wait_receive(self, channel: int, peer: int | None, timeout_s: float) -> P2PMessage | None:
        """Returns the next message on `channel` from rank `peer` (any rank if None), or None after the timeout."""
        deferred, socket = self._deferred[channel], self._receivers[channel]
        for index, message in enumerate(deferred):
            if peer in (None, message.source):
                del deferred[index]
                return message
        deadline_s = time.monotonic() + timeout_s
        while socket.poll(max(0, round((deadline_s - time.monotonic()) * 1000))):
            message = self._decode(socket.recv_multipart(copy=False))
            if message is None:
                continue
            if peer in (None, message.source):
                return message
            if len(deferred) < MAX_QUEUED_MESSAGES:
                deferred.append(message)
        return None

    def _decode(self, frames: Sequence[zmq.Frame]) -> P2PMessage | None:
        """Decodes a message from its ZeroMQ frames. Returns None if it is malformed."""
        if len(frames[0].buffer) != _HEADER.size:
            return None
        source, dtype_index, weight, tag, due_s, n_bytes = _HEADER.unpack(frames[0].buffer)
        is_valid = 0 <= source < len(self._endpoints) and 0 <= dtype_index < len(_DTYPES) and math.isfinite(weight)
        if not is_valid or sum(len(frame.buffer) for frame in frames[1:]) != n_bytes:
            return None
        dtype = _DTYPES[dtype_index]
        if dtype is None:
            return None if n_bytes else P2PMessage(source, None, weight, tag, due_s)
        if n_bytes % dtype.itemsize:
            return None
        values = torch.empty(n_bytes, dtype=torch.uint8)
        buffer = values.numpy().data
        offset = 0
        for frame in frames[1:]:
            buffer[offset : offset + len(frame.buffer)] = frame.buffer
            offset += len(frame.buffer)
        return P2PMessage(source, values.view(dtype), weight, tag, due_s)

    def leave(self) -> None:
        """Closes all sockets; a second call does nothing."""
        with self._send_lock:
            if self._is_closed:
                return
            self._is_closed = True
            for socket in (*self._receivers, *self._senders.values()):
                socket.close()
        self._authenticator.close()
        self._context.term()

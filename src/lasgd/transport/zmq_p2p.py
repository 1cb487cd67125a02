"""Letters between ranks over ZeroMQ: each box is a socket that all other ranks push into.

ZeroMQ connects the ranks, queues letters and takes turns among the senders. Whether a rank is still alive is for the
group to find out, not for the mail. A letter has a head and the bytes of its values, in frames of a limited size, and
nothing is unpickled. Each rank has a secret for its boxes, which it tells the others through the group's store. Whoever
lacks it gets no letter in, and no byte of a letter can be changed on its way.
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
from lasgd.network import sockets as port
from lasgd.network.authentication import CURVE_BYTES, CurveAuthenticator, configure_client
from lasgd.network.secret import Secret
from lasgd.transport.base import P2PMessage

BOXES = 2
"""Number of boxes of each rank."""

FRAME_BYTES = 2**20
"""Longest frame. ZeroMQ makes room for a frame when it is announced, also by somebody who has yet to prove anything."""
MAX_LETTERS = 1000
"""Letters that wait on the way to a box. Algorithms wait for answers, so only a letter or two should."""

_HEAD = struct.Struct("<iidqdq")  # source, dtype, weight, note, due_s, bytes of the values
_DTYPES = (None, torch.float32, torch.float64, torch.bfloat16, torch.float16)


@dataclass(frozen=True)
class _Entry:
    """What others need to know to write to a rank."""

    address: str
    ports: list[int]
    secret: str


class ZmqP2PTransport:
    """The `P2PTransport` of a GlooTransport."""

    def __init__(self, rank: int, world_size: int, address: str, exchange: Callable[[bytes], Sequence[bytes]]):
        """Listens on `address`. `exchange` takes this rank's value and returns every rank's.

        Raises PeerError if it cannot listen there.
        """
        self.bytes_sent = 0
        self._rank, secret = rank, Secret.generate()
        self._context = zmq.Context(io_threads=1)
        self._authenticator = CurveAuthenticator(self._context, secret)
        self._boxes = [self._socket(zmq.PULL) for _ in range(BOXES)]
        self._waiting: list[deque[P2PMessage]] = [deque() for _ in range(BOXES)]
        self._outgoing: dict[tuple[int, int], zmq.Socket] = {}
        self._sending = threading.Lock()
        self._has_left = False
        try:
            ports = [self._listen(box, socket, address) for box, socket in enumerate(self._boxes)]
            self._authenticator.begin()
            own = json.dumps({"address": address, "ports": ports, "secret": secret.environment()["LASGD_SECRET"]})
            self._directory = [_Entry(**json.loads(text)) for text in exchange(own.encode())]
        except BaseException:
            self.leave()
            raise
        if len(self._directory) != world_size:
            raise PeerError(f"rank {rank} of {world_size}: only {len(self._directory)} ranks have sent their addresses")

    def _socket(self, kind: int) -> zmq.Socket:
        made = self._context.socket(kind)
        made.setsockopt(zmq.LINGER, 0)
        made.setsockopt(zmq.IPV6, 1)
        made.setsockopt(zmq.MAXMSGSIZE, FRAME_BYTES + CURVE_BYTES)
        made.set_hwm(MAX_LETTERS)
        return made

    def _listen(self, box: int, socket: zmq.Socket, address: str) -> int:
        try:
            listener = port.listen(address, 0)
        except OSError as error:
            raise PeerError(
                f"rank {self._rank}: cannot listen on {address} for other ranks' messages: {error}. "
                "GLOO_SOCKET_IFNAME names the interface to use"
            ) from error
        number = listener.getsockname()[1]
        self._authenticator.open(socket, listener)
        socket.bind(f"inproc://box-{box}")  # for letters of this rank to itself
        return number

    def send(self, peer: int, box: int, values: Tensor | None, weight: float, note: int, due_s: float = 0.0) -> None:
        """Copies the values into ZeroMQ's queue and returns at once. Raises PeerError if the peer reads nothing."""
        dtype = 0 if values is None else _DTYPES.index(values.dtype)
        content = memoryview(b"") if values is None else values.contiguous().view(torch.uint8).numpy().data
        head = _HEAD.pack(self._rank, dtype, weight, note, due_s, len(content))
        frames = [head, *(content[begin : begin + FRAME_BYTES] for begin in range(0, len(content), FRAME_BYTES))]
        with self._sending:
            if self._has_left:
                return
            if peer != self._rank:
                self.bytes_sent += len(head) + len(content)
            try:
                self._socket_to(peer, box).send_multipart(frames, zmq.NOBLOCK, copy=True)
            except zmq.Again as error:
                raise PeerError(
                    f"rank {self._rank}: rank {peer} has not read the last {MAX_LETTERS} messages that it was sent"
                ) from error

    def _socket_to(self, peer: int, box: int) -> zmq.Socket:
        if (peer, box) not in self._outgoing:
            made = self._outgoing[peer, box] = self._socket(zmq.PUSH)
            there = self._directory[peer]
            if peer == self._rank:
                made.connect(f"inproc://box-{box}")
            else:
                configure_client(made, Secret(there.secret))
                made.connect(f"tcp://{port.in_words(there.address, there.ports[box])}")
        return self._outgoing[peer, box]

    def wait_receive(self, box: int, peer: int | None, timeout_s: float) -> P2PMessage | None:
        """Takes the next letter out of this rank's box; None after the time-out."""
        waiting, socket = self._waiting[box], self._boxes[box]
        for index, letter in enumerate(waiting):
            if peer in (None, letter.source):
                del waiting[index]
                return letter
        deadline_s = time.monotonic() + timeout_s
        while socket.poll(max(0, round((deadline_s - time.monotonic()) * 1000))):
            letter = self._opened(socket.recv_multipart(copy=False))
            if letter is None:
                continue
            if peer in (None, letter.source):
                return letter
            if len(waiting) < MAX_LETTERS:
                waiting.append(letter)
        return None

    def _opened(self, frames: Sequence[zmq.Frame]) -> P2PMessage | None:
        """The letter in the frames; None if they are none."""
        if len(frames[0].buffer) != _HEAD.size:
            return None
        source, dtype, weight, note, due_s, n_bytes = _HEAD.unpack(frames[0].buffer)
        is_known = 0 <= source < len(self._directory) and 0 <= dtype < len(_DTYPES) and math.isfinite(weight)
        if not is_known or sum(len(frame.buffer) for frame in frames[1:]) != n_bytes:
            return None
        kind = _DTYPES[dtype]
        if kind is None:
            return None if n_bytes else P2PMessage(source, None, weight, note, due_s)
        if n_bytes % kind.itemsize:
            return None
        values = torch.empty(n_bytes, dtype=torch.uint8)
        filled = values.numpy().data
        begin = 0
        for frame in frames[1:]:
            filled[begin : begin + len(frame.buffer)] = frame.buffer
            begin += len(frame.buffer)
        return P2PMessage(source, values.view(kind), weight, note, due_s)

    def leave(self) -> None:
        """Closes all sockets; a second call does nothing."""
        with self._sending:
            if self._has_left:
                return
            self._has_left = True
            for made in (*self._boxes, *self._outgoing.values()):
                made.close()
        self._authenticator.close()
        self._context.term()

"""Point-to-point tensor messages over a `Messenger`, for gossip and parameter servers.

A message consists of a fixed header and the raw tensor bytes, so nothing is unpickled. This module
does not detect failed ranks.
"""

from __future__ import annotations

import math
import struct
import threading
import time
from collections import deque

import torch
from torch import Tensor

from lasgd.errors import PeerError
from lasgd.network.messaging.message_stream import Message
from lasgd.network.transport.base import P2PMessage
from lasgd.network.transport.peers import Peers, as_bytes

MAX_QUEUED_MESSAGES = 1000
"""Maximum number of messages that wait to be sent to a rank. Algorithms wait for replies, so one or
two are typical."""

_HEADER = struct.Struct("<qdqd")  # dtype, weight, tag, due_s
_DTYPES = (None, torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.uint8)


class ZmqP2PTransport:
    """Sends and receives encrypted point-to-point tensor messages between ranks."""

    def __init__(self, peers: Peers):
        """Uses the connections of `peers`. Leave this transport before leaving `peers`."""
        self.bytes_sent = 0
        self._messenger = peers.messenger
        self._names = [contact.name for contact in peers.contacts]
        self._channel = f"{peers.channel} p2p"
        self._rank = peers.rank
        self._queued: list[deque[threading.Event]] = [
            deque(maxlen=MAX_QUEUED_MESSAGES) for _ in self._names
        ]
        self._send_lock = threading.Lock()
        self._has_left = False

    def send(
        self,
        peer: int,
        channel: int,
        values: Tensor | None,
        weight: float,
        tag: int,
        due_s: float = 0.0,
    ) -> None:
        """Queues a copy of `values` for rank `peer` without blocking.

        Raises PeerError if the send queue is full.
        """
        content = _encode(values, weight, tag, due_s)
        with self._send_lock:
            queued = self._queued[peer]
            if len(queued) == queued.maxlen and not queued[0].is_set():
                raise PeerError(
                    f"rank {self._rank}: rank {peer} has not read the last {len(queued)} messages "
                    "sent to it"
                )
            if self._has_left:
                return
            if peer != self._rank:
                self.bytes_sent += len(content)
            is_copied = self._messenger.send(
                self._names[peer], self._channel, str(channel), content
            )
            queued.append(is_copied)

    def wait_receive(self, channel: int, peer: int | None, timeout_s: float) -> P2PMessage | None:
        """Returns the next message on `channel` from `peer` (None: any), or None on timeout."""
        deadline_s = time.perf_counter() + timeout_s
        source = None if peer is None else self._names[peer]
        while True:
            remaining_s = deadline_s - time.perf_counter()
            message = self._messenger.wait_receive(self._channel, str(channel), remaining_s, source)
            if message is None:
                return None
            decoded = self._decode(message)
            if decoded is not None:
                return decoded

    def _decode(self, message: Message) -> P2PMessage | None:
        """Returns the tensor message, or None if it is malformed."""
        if message.size < _HEADER.size or message.source not in self._names:
            return None
        content = torch.empty(message.size, dtype=torch.uint8)
        message.copy_to(as_bytes(content))
        dtype_index, weight, tag, due_s = _HEADER.unpack_from(as_bytes(content))
        payload = content[_HEADER.size :]
        if not (0 <= dtype_index < len(_DTYPES) and math.isfinite(weight) and math.isfinite(due_s)):
            return None
        dtype = _DTYPES[dtype_index]
        if dtype is None and len(payload) == 0:
            values = None
        elif dtype is not None and len(payload) % dtype.itemsize == 0:
            values = payload.view(dtype)
        else:
            return None
        return P2PMessage(self._names.index(message.source), values, weight, tag, due_s)

    def leave(self) -> None:
        """Drops the queued messages. Idempotent."""
        with self._send_lock:
            self._has_left = True
        self._messenger.close_channel(self._channel)


def _encode(values: Tensor | None, weight: float, tag: int, due_s: float) -> bytes:
    if values is None:
        return _HEADER.pack(_DTYPES.index(None), weight, tag, due_s)
    header = _HEADER.pack(_DTYPES.index(values.dtype), weight, tag, due_s)
    return b"".join([header, as_bytes(values.contiguous())])

"""Carries messages between the main program and its helpers, without blocking their training."""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial

import msgspec
import torch
from torch import Tensor

from lasgd.launcher.instrumentation.gain import Gain
from lasgd.launcher.instrumentation.protocol import AnyMessage, Lost, Malformed, Message
from lasgd.launcher.instrumentation.settings import CONTACT_KEY
from lasgd.library.common.errors import PeerError
from lasgd.library.common.protocol import decode, encode, require
from lasgd.library.communication.network.message_stream import Priority
from lasgd.library.communication.network.messenger import Contact, LinkStatus
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.shared_store import SharedStore
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.communication.transport.peers import Peers
from lasgd.library.communication.transport.selection import create_messenger
from lasgd.library.communication.transport.zmq_transport import ZmqTransport

CONTROL = "control"
POLL_INTERVAL_S = 0.25
LOCAL_TIMEOUT_S = 2.0
"""The timeout of the main program's requests to its own launcher."""
SILENT_TIMEOUT_S = 120.0
"""A process is lost after this long without a packet. Work stops flowing to it much sooner."""


class Channel:
    """One process's connection to the others. The training thread calls the methods.

    One background thread sends, and another one receives into `inbox`.
    """

    def __init__(self, lighthouse: str):
        """Connects in the background. Raises ConfigurationError."""
        secret = Secret.from_environment()
        assert secret is not None
        self.inbox: queue.SimpleQueue[tuple[str, Message]] = queue.SimpleQueue()
        """The messages that have arrived, each with the name of its sender."""
        self.round_trips_s: dict[str, float] = {}
        """The round trip to each process that has sent a message and is not lost."""
        self._store = SharedStore(StoreClient(lighthouse, secret))
        self._messenger = create_messenger(lighthouse, secret)
        self.contact = self._messenger.contact
        self._outbox: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        for loop in (self._send_messages, self._receive_messages):
            threading.Thread(target=loop, name="lasgd-channel", daemon=True).start()

    def publish_contact(self) -> None:
        """Tells the helpers how to reach this process, which is the main program."""
        self._outbox.put(partial(self._store.set, CONTACT_KEY, encode(self.contact)))

    def publish_gain(self, gain: Gain) -> None:
        """Tells the main program's launcher what the helpers have gained."""
        self._outbox.put(partial(self.wait_gain_published, gain))

    def wait_gain_published(self, gain: Gain) -> None:
        """Like `publish_gain`, but returns only when the launcher has it, or does not answer."""
        with contextlib.suppress(TimeoutError, PeerError):
            payload = encode(msgspec.to_builtins(gain))
            self._store.client.request("gain", payload, timeout_s=LOCAL_TIMEOUT_S)

    def wait_joined_machines(self) -> dict[str, bool]:
        """Returns for each machine that has joined whether it is worth waiting for."""
        with contextlib.suppress(TimeoutError):
            return self._store.client.request_json(
                "helpers", b"", timeout_s=LOCAL_TIMEOUT_S, schema=dict[str, bool]
            )
        return {}

    def link(self, name: str) -> LinkStatus:
        """Returns the state of the link to the process `name`."""
        return self._messenger.link(name)

    def wait_main_contact(self) -> Contact:
        """Waits for the main program's first step. The launcher ends the wait if there is none."""
        while True:
            with contextlib.suppress(TimeoutError):
                payload = self._store.get(CONTACT_KEY)
                contact = decode(payload, "the main program", "its contact", schema=Contact)
                self._messenger.add(contact)
                return contact

    def send(self, name: str, message: Message) -> None:
        """Queues a message for the process `name`."""

        def send() -> None:
            payload = encode(msgspec.to_builtins(message))
            self._messenger.send(name, CONTROL, "", payload, Priority.CONTROL)

        self._outbox.put(send)

    def send_tensors(self, name: str, generation: int, tensors: Sequence[Tensor]) -> None:
        """Queues contiguous CPU tensors, and takes ownership of them."""
        for tensor in tensors:
            arguments = name, f"weights {generation}", "", _as_bytes(tensor)
            self._outbox.put(partial(self._messenger.send, *arguments))

    def cancel_tensors(self, generation: int) -> None:
        """Discards the tensors of a generation that have not been sent or read."""
        self._outbox.put(partial(self._messenger.close_channel, f"weights {generation}"))

    def wait_tensor(self, generation: int, like: Tensor) -> Tensor:
        """Returns the next tensor, on the CPU.

        Raises PeerError if a message arrives first, which means that the generation has ended.
        """
        tensor = torch.empty(like.shape, dtype=like.dtype, device="cpu")
        while self.inbox.empty():
            message = self._messenger.wait_receive(f"weights {generation}", "", POLL_INTERVAL_S)
            if message is not None:
                require(message.size == tensor.nbytes, "the main program", "a tensor", "its size")
                message.copy_to(_as_bytes(tensor))
                return tensor
        raise PeerError("the generation has ended before its weights arrived")

    def create_transport(self, generation: int, contacts: Sequence[Contact]) -> ZmqTransport:
        """Returns the transport of the members of a generation. It does not block."""
        return ZmqTransport(Peers(self._messenger, contacts, f"generation {generation}"))

    def _send_messages(self) -> None:
        while True:
            # Only the store raises this. If its launcher is gone, this process is about to end.
            with contextlib.suppress(TimeoutError):
                self._outbox.get()()

    def _receive_messages(self) -> None:
        checked_s = 0.0
        while True:
            received = self._messenger.wait_receive(CONTROL, "", POLL_INTERVAL_S)
            if received is not None:
                self.round_trips_s.setdefault(received.source, 0.0)
                try:
                    message = decode(bytes(received), "a process", "a message", schema=AnyMessage)
                except PeerError:
                    message = Malformed()
                self.inbox.put((received.source, message))
            if time.perf_counter() > checked_s + POLL_INTERVAL_S:
                checked_s = time.perf_counter()
                self._check_links()

    def _check_links(self) -> None:
        for name in list(self.round_trips_s):
            link = self._messenger.link(name)
            self.round_trips_s[name] = link.round_trip_s
            if link.is_closed or link.silent_s > SILENT_TIMEOUT_S:
                del self.round_trips_s[name]
                self.inbox.put((name, Lost()))


def _as_bytes(tensor: Tensor) -> memoryview:
    return tensor.view(-1).view(torch.uint8).numpy().data

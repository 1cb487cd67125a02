"""Sends frozen parameters to joining ranks, and detects when an optimizer begins to train them.

Frozen parameters are not averaged, so they cost neither extra memory nor traffic in rounds.

A joining rank needs them, and all other tensors that are not averaged. Before it asks for
admission, it forms a group of two with any member. The transfer has a lower priority than the
rounds, and the other members keep averaging without knowing of it.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import random
import threading
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.averaging.agreement.lifecycle import RunLifecycle
from lasgd.averaging.communicator import BackgroundThread
from lasgd.averaging.interface.status import RankStatusField
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.optimizer.inspection import optimizer_parameters
from lasgd.averaging.tensors.model_reader import ModelReader
from lasgd.elastic.lighthouse.lease import MAX_EVICTION_S
from lasgd.elastic.monitoring.component import RunComponent
from lasgd.elastic.monitoring.stats import RankStatusHistory
from lasgd.errors import ConfigurationError, LasgdError, MalformedMessageError, PeerError
from lasgd.network.messaging.message_stream import Message
from lasgd.network.messaging.messenger import Contact, Messenger
from lasgd.network.messaging.protocol import RandomId, Rank, decode, encode, require
from lasgd.network.rendezvous.broadcast import wait_broadcast, wait_resized
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.peers import POLL_INTERVAL_S, Peers
from lasgd.network.transport.zeromq import ZmqTransport

CHANNEL = "frozen weights"

MIN_QUEUEING_S = 0.04
"""The delay that a transfer may always add to other packets on its link, however short rounds
are."""

MAX_TRANSFERS = 64
"""The maximum number of concurrent transfers from one member. It ignores further requests, whose
senders then try another member."""


class TransferRequest(NamedTuple):
    """A joining rank's request for the frozen weights. In each pair, the member comes first."""

    ranks: tuple[Rank, Rank]
    contacts: tuple[Contact, Contact]
    channel: RandomId


def decode_request(message: Message, own: Contact) -> TransferRequest:
    """Returns the request in a `message` to the messenger `own`. Raises MalformedMessageError."""
    sender = "a joining rank"
    what = "a request for the frozen weights"
    request = decode(bytes(message), sender, what, schema=TransferRequest)
    names = [contact.name for contact in request.contacts]
    has_two_ranks = len(set(names)) == len(set(request.ranks)) == 2
    is_valid = has_two_ranks and names == [own.name, message.source]
    require(is_valid, sender, what, "it is not between its sender and this rank")
    return request


def wait_frozen_weights(group: RankGroup, tensors: Sequence[Tensor], timeout_s: float) -> None:
    """Overwrites `tensors` with their values on a member of the run that this rank is joining.

    Raises PeerError.
    """
    messenger = group.rendezvous.messenger
    contacts = group.rendezvous.contacts
    assert messenger is not None
    if not tensors:
        return
    others = {rank: contact for rank, contact in contacts.items() if rank != group.rank}
    member = _wait_responsive(messenger, others)
    request = TransferRequest(
        ranks=(member, group.rank),
        contacts=(contacts[member], messenger.contact),
        channel=os.urandom(8).hex(),
    )
    messenger.send(contacts[member].name, CHANNEL, "", encode(request))
    pair = _connect(messenger, request)
    try:
        # Half of the timeout leaves time to try another member.
        wait_resized(pair, tensors, may_be_source=False, timeout_s=timeout_s / 2)
        wait_broadcast(pair, tensors, timeout_s / 2, what="frozen weights")
    finally:
        group.record_progress(pair.progress_s)
        pair.leave()


def _wait_responsive(messenger: Messenger, contacts: Mapping[int, Contact]) -> int:
    """Returns a random member that answers.

    `contacts` may include dead members that the lighthouse has not evicted yet. Raises PeerError.
    """
    deadline_s = time.perf_counter() + MAX_EVICTION_S
    for contact in contacts.values():
        messenger.add(contact)
    while time.perf_counter() < deadline_s:
        responsive = []
        for rank, contact in contacts.items():
            if messenger.link(contact.name).route != "none":
                responsive.append(rank)
        if responsive:
            # The global generator belongs to the script, and may have the same seed on all ranks.
            return random.Random(os.urandom(8)).choice(responsive)
        time.sleep(POLL_INTERVAL_S / 10)
    raise PeerError(f"no member of the run has answered within {MAX_EVICTION_S:g} s")


class FrozenWeightServer(BackgroundThread, RunComponent):
    """Answers `wait_frozen_weights` from the first step on, with one thread per joining rank."""

    def __init__(
        self,
        group: RankGroup,
        model: nn.Module,
        tensors: Sequence[Tensor],
        reader: ModelReader,
        lifecycle: RunLifecycle,
        peer_stats: RankStatusHistory,
        *,
        transfer_timeout_s: float,
        close_timeout_s: float,
    ):
        super().__init__("weight-server", None, lifecycle)
        self._group = group
        self._peer_stats = peer_stats
        self._transfer_timeout_s = transfer_timeout_s
        self._close_timeout_s = close_timeout_s
        self._tensors = tensors
        self._reader = reader
        self._buffer_owners: dict[int, tuple[nn.Module, str]] = {}  # by the buffer's `id`
        for module in model.modules():
            for name, buffer in module.named_buffers(recurse=False):
                self._buffer_owners[id(buffer)] = (module, name)

    def _current(self, tensor: Tensor) -> Tensor:
        """Returns the buffer that a module has assigned in place of `tensor`, or else `tensor`."""
        if id(tensor) not in self._buffer_owners:
            return tensor
        module, name = self._buffer_owners[id(tensor)]
        current = getattr(module, name, None)
        if isinstance(current, Tensor) and current.dtype == tensor.dtype:
            return current
        return tensor

    def _run(self) -> None:
        group = self._group
        messenger = self._group.rendezvous.messenger
        transfers: dict[RankGroup, threading.Thread] = {}
        assert messenger is not None
        self._wait_begun()  # until then, the script may still load weights
        while self._is_active() and group.is_open:
            message = messenger.wait_receive(CHANNEL, "", POLL_INTERVAL_S)
            transfers = {pair: thread for pair, thread in transfers.items() if thread.is_alive()}
            if message is None or len(transfers) >= MAX_TRANSFERS:
                continue
            try:
                pair = _connect(messenger, decode_request(message, messenger.contact))
            except MalformedMessageError as error:
                # The sender is no member yet, so the run does not depend on it.
                logging.getLogger("lasgd").warning(f"rank {group.rank}: {error}")
                continue
            transfers[pair] = threading.Thread(
                target=self._serve, args=(pair, messenger, message.source), daemon=True
            )
            transfers[pair].start()
        for pair, thread in transfers.items():
            pair.leave()  # makes its pending collective fail
            thread.join(self._close_timeout_s)

    def _serve(self, pair: RankGroup, messenger: Messenger, name: str) -> None:
        round_s = float(self._peer_stats.headers.latest[:, RankStatusField.ROUND_S].min())
        # A round passes the link's queue twice, so the transfer prolongs it by at most a half.
        messenger.limit_queueing(name, max(MIN_QUEUEING_S, round_s / 4))
        with contextlib.suppress(LasgdError):  # the joining rank retries or reports the error
            timeout_s = self._transfer_timeout_s
            tensors = [self._current(tensor) for tensor in self._tensors]
            if self._reader.needs_training_thread:
                tensors = self._reader.wait_on_host(tensors, timeout_s)
            wait_resized(pair, tensors, may_be_source=True, timeout_s=timeout_s)
            wait_broadcast(pair, tensors, timeout_s, what="frozen weights")
        messenger.limit_queueing(name, math.inf)
        pair.leave()


def _connect(messenger: Messenger, request: TransferRequest) -> RankGroup:
    """Returns the group of two, in which the member comes first."""
    peers = Peers(messenger, request.contacts, request.channel)
    return RankGroup.from_transport(ZmqTransport(peers), request.ranks)


class TrainedParameterMonitor:
    """Detects frozen parameters that an optimizer begins to train during a run."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        replica: Replica,
        lifecycle: RunLifecycle,
        extends: bool,
    ):
        """With `extends`, newly trained parameters join the layout. Otherwise they are an error."""
        self._model = model
        self._optimizers = optimizers
        self._replica = replica
        self._lifecycle = lifecycle
        self._extends = extends
        # `find` examines the optimizers again if they have another number of parameters.
        self._checked = len(optimizer_parameters(optimizers))
        self._initial = {id(parameter): parameter for parameter in model.parameters()}
        self._frozen = replica.layout.frozen
        self._trained: list[str] = []  # the communicator reads it

    def step_done(self) -> None:
        """Looks for frozen parameters that now belong to an optimizer and get gradients."""
        # The communicator could see a parameter unfrozen before the script has loaded its values.
        candidates = {}
        for name, parameter in self._frozen.items():
            if parameter.requires_grad or parameter.grad is not None:
                candidates[name] = id(parameter)
        if candidates:
            optimized = set(map(id, optimizer_parameters(self._optimizers)))
            self._trained = [name for name, key in candidates.items() if key in optimized]

    def find(self) -> list[str]:
        """Returns the parameters to add to the layout. The communicator calls it before each round.

        Raises ConfigurationError for a parameter that cannot be averaged.
        """
        parameters = optimizer_parameters(self._optimizers)
        if len(parameters) != self._checked:
            self._check_added(parameters)
        names = self._trained
        if not self._extends:
            if names:
                raise ConfigurationError(
                    f"{self._lifecycle.where}: {names[0]!r} was frozen when lasgd.attach was "
                    "called and is trainable now. Only the algorithm lasgd without multi-GPU nodes "
                    "supports that. Attach again after unfreezing"
                )
            return []
        self._frozen = self._replica.layout.frozen
        return [name for name in names if name in self._frozen]

    def _check_added(self, parameters: Sequence[Tensor]) -> None:
        # A parameter that has replaced an averaged parameter in its module is averaged instead.
        covered = {*self._initial, *(id(slot.tensor()) for slot in self._replica.layout.slots)}
        for parameter in parameters:
            if parameter.requires_grad and id(parameter) not in covered:
                label = self._describe(parameter)
                raise ConfigurationError(
                    f"{self._lifecycle.where}: the parameter {label} has been given to an "
                    "optimizer, but was not in the model when lasgd.attach was called, and would "
                    "not be averaged. Add it to the model before attach, frozen if necessary"
                )
        self._checked = sum(id(parameter) in covered for parameter in parameters)

    def _describe(self, parameter: Tensor) -> str:
        for name, candidate in tuple(self._model.named_parameters()):
            if candidate is parameter:
                return repr(name)
        return f"of shape {tuple(parameter.shape)}"

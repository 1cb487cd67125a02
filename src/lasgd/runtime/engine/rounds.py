"""One rank's share in the rounds: its header and its contribution go out, the mean of all ranks comes back."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from lasgd.core.codec import Codec, QuantizedAllReduce
from lasgd.core.header import Column
from lasgd.core.health import Health
from lasgd.core.replica import Replica
from lasgd.core.requests import AllReduceMean, Failure, Mean
from lasgd.core.run_state import EndReason, RunState
from lasgd.core.stopwatch import Record
from lasgd.errors import ConfigurationError, PeerError
from lasgd.runtime.engine.mean_collector import MeanCollector
from lasgd.runtime.engine.pinned_staging import PinnedStagingBuffers
from lasgd.runtime.engine.timeouts import AdaptiveTimeout
from lasgd.runtime.lifecycle.phase import Lifecycle
from lasgd.runtime.membership.reconfiguration import Reconfigurer
from lasgd.runtime.monitoring.checksum import checksum_if_cheap
from lasgd.runtime.monitoring.model_changes import LateParameters
from lasgd.runtime.monitoring.stats import PeerStats
from lasgd.transport.base import SupportsAllToAll, Transport


class Averager:
    """Forms the mean of what all ranks contribute: the group adds it up, in the precision of the replica's vector.

    Used by the communicator.
    """

    def __init__(self, group: Transport, replica: Replica):
        self._group, self._replica = group, replica
        self._buffer = torch.empty(0, dtype=replica.layout.dtype)

    def wait_mean(self, request: AllReduceMean, header: Tensor, timeout_s: float) -> tuple[Mean, float]:
        """Returns the mean, and the moment of its arrival in seconds of time.monotonic(). Raises PeerError."""
        sent = request.sent
        vector = self._vector(sent.values.numel()).copy_(sent.values)
        if sent.weight != 1.0:
            vector.mul_(sent.weight)
        _, arrived_s = self._group.wait_all_reduce(header, vector, timeout_s)
        self._replica.counters.received = checksum_if_cheap(vector, header)
        weight = _weight(header)
        return Mean(vector.div_(weight) if weight else None, header), arrived_s

    def state(self) -> dict[str, Any]:
        """Returns copies of what a checkpoint needs."""
        return {}

    def load_state(self, state: dict[str, Any]) -> None:
        """Takes over a `state`, which must be equal on all ranks. To be called before the first round."""

    def enter(self, members: Sequence[int]) -> None:
        """From the next round on, these ranks take part."""
        self._replica.counters.received = 0  # some of them may have missed the latest round
        self._buffer = self._buffer.new_empty(0)  # Gloo may still write into that of a round that has failed

    def _vector(self, size: int) -> Tensor:
        """The round's buffer: as large as the largest fragment, replaced only when the vector is cut anew."""
        if not size:
            return self._buffer[:0]
        if self._buffer.numel() != self._largest:
            self._buffer = self._replica.fences.host_buffer(self._largest, self._replica.layout.dtype)
        return self._buffer[:size]

    @property
    def _largest(self) -> int:
        return max(fragment.size for fragment in self._replica.fragments)


class QuantizedAverager(Averager):
    """The same, but means travel in a wire format while the ranks' pace says so, unless they are asked for exactly."""

    def __init__(self, wire: Codec, group: Transport, replica: Replica, run_state: RunState):
        """Raises ConfigurationError for a group that cannot move pieces."""
        if not isinstance(group, SupportsAllToAll):
            raise ConfigurationError(
                f"wire={wire.name!r} needs a group that moves pieces (lasgd.transport.base), not {type(group).__name__}"
            )
        super().__init__(group, replica)
        self._pieces: SupportsAllToAll = group
        self._run_state, self._twins = run_state, PinnedStagingBuffers(replica.fences)
        replica.fences.trained()  # the others' values may just have been copied into the model
        with replica.fences.communicating():
            replica.fences.before_reading()
            latest = replica.parameters(replica.vector())
        self._coded = QuantizedAllReduce(wire, group.members.index(group.rank), len(group.members), latest)
        replica.sends_from_device = True
        if replica.keeps_mean:
            replica.share_mean(latest)

    def wait_mean(self, request: AllReduceMean, header: Tensor, timeout_s: float) -> tuple[Mean, float]:
        """Sends codes instead of values, and averages this rank's piece."""
        sent, values = request.sent, request.sent.values
        if request.exact or not values.numel() or self._run_state.wire == "fp32":
            mean, arrived_s = super().wait_mean(request, header, timeout_s)
            if mean.values is not None and not request.exact:
                mean = Mean(self._coded.note(mean.values, sent.begin), header)
            return mean, arrived_s
        if self._buffer.numel():  # of averages in fp32, before `auto` has changed its mind
            self._buffer = self._buffer.new_empty(0)
        end_s = time.monotonic() + timeout_s
        self._coded.room(self._largest)  # buffers that grow from fragment to fragment leave holes in the heap
        codes, received = self._coded.outgoing(values, sent.weight, sent.begin)
        arriving = self._twins.room_for(received)
        _, arrived_s = self._pieces.wait_all_to_all(header, self._twins.leaving(codes), arriving, timeout_s)
        weight = _weight(header)
        if not weight:
            return Mean(None, header), arrived_s
        self._twins.arrived(arriving, received)
        piece = self._twins.leaving(self._coded.reduce(values, received, weight))
        arrived_s = self._pieces.wait_all_gather(piece, arriving, max(0.001, end_s - time.monotonic()))
        self._replica.counters.received = checksum_if_cheap(arriving, header)
        self._twins.arrived(arriving, received)
        return Mean(self._coded.finish(values, sent.weight, sent.begin, received), header), arrived_s

    def enter(self, members: Sequence[int]) -> None:
        """From the next round on, these ranks take part."""
        super().enter(members)
        self._twins = PinnedStagingBuffers(self._replica.fences)  # for the same reason as the buffer
        self._coded.enter(members.index(self._group.rank), len(members))

    def state(self) -> dict[str, Any]:
        """Returns a copy (D,), on the CPU, of the latest mean, from which differences are coded."""
        with self._replica.fences.communicating():
            return {"latest_mean": self._coded.latest.to("cpu", copy=True)}

    def load_state(self, state: dict[str, Any]) -> None:
        """Takes over the latest mean."""
        if "latest_mean" in state:
            with self._replica.fences.communicating():
                self._coded.latest.copy_(state["latest_mean"])


class Rounds:
    """One rank's rounds. Used by the communicator."""

    def __init__(
        self,
        group: Transport,
        averager: Averager,
        replica: Replica,
        run_state: RunState,
        lifecycle: Lifecycle,
        means: MeanCollector,
        peer_stats: PeerStats,
        record: Record,
        late_parameters: LateParameters,
        timeout_s: tuple[float, float],
        members: Reconfigurer | None = None,
    ):
        """`timeout_s` holds for the first round, which waits for all ranks to start, and for all others.

        `members` is there where they come and go; else the first round that fails ends the run.
        """
        self._members, self._patience = members, AdaptiveTimeout(timeout_s[1])
        self._group, self._averager, self._replica, self._run_state = group, averager, replica, run_state
        self._lifecycle, self._means, self._peer_stats, self._record = lifecycle, means, peer_stats, record
        self._late_parameters = late_parameters
        self._first_timeout_s, self._timeout_s = timeout_s
        self.arrived_s: float | None = None
        """time.monotonic() when the latest mean arrived."""
        self._due_s: float | None = None
        self._round_s, self._round_parts = 0.0, 0

    def due_s(self, not_before_s: float) -> float:
        """When the next round is due, by time.monotonic(): `not_before_s` after the latest one's end, or after now."""
        self._due_s = (self.arrived_s or time.monotonic()) + not_before_s
        return self._due_s

    def wait_mean(self, request: AllReduceMean, keeps_mean: bool) -> Mean | Failure:
        """Takes part in one round. `keeps_mean`: keeps its mean for evaluation, as no training thread holds it."""
        if self._lifecycle.failure is not None:
            return Failure(self._lifecycle.failure)
        if any(parameter.requires_grad for parameter in self._replica.layout.frozen):
            raise ConfigurationError(
                f"{self._lifecycle.where}: a parameter that was frozen when lasgd.attach was called is trainable now, and "
                "would not be averaged. End this averaging and attach anew after unfreezing"
            )
        self._late_parameters.check()
        try:
            with self._replica.fences.communicating():
                if self._members is not None:
                    return self._members.wait_mean(request, partial(self._carry_out, keeps_mean=keeps_mean))
                return self._carry_out(request, keeps_mean)
        except PeerError as error:
            self._lifecycle.fail_by_peer(error)
            return Failure(error)

    def wait_members(self) -> None:
        """Lets members come and go, if any do. Raises PeerError where the run cannot go on."""
        if self._members is not None:
            self._members.wait_between_rounds()

    def wait_all_done(self) -> None:
        """After the last exact average, where members may have been lost in the middle of it."""
        if self._members is not None and self._run_state.end in (EndReason.SAMPLES, EndReason.LEFT):
            self._members.wait_all_done(partial(self._carry_out, keeps_mean=False))

    def _carry_out(self, request: AllReduceMean, keeps_mean: bool) -> Mean:
        replica, sent = self._replica, request.sent
        header = self._run_state.header(
            self._group.rank,
            replica.counters,
            weight=sent.weight,
            health=replica.health if sent.weight else replica.health or Health.NOT_FINITE,
            round_s=self._round_s,
            parts=self._round_parts,
        )
        begin_s = time.monotonic()
        timeout_s = self._first_timeout_s if self.arrived_s is None else self._timeout_s
        kind = (len(replica.fragments), self._run_state.wire, request.exact)
        if self._members is not None:  # a wrong guess costs a new epoch, not the run
            timeout_s = min(timeout_s, self._patience.limit_s(kind))
        self._peer_stats.round_limit_s = timeout_s
        try:
            mean, arrived_s = self._averager.wait_mean(request, header, timeout_s)
        except PeerError:
            self._patience.forget()
            raise
        self._patience.take(kind, arrived_s - begin_s)
        self._peer_stats.take(header)
        if sent.values.numel():  # else there is nothing but the header
            self._record("round", begin_s, arrived_s)
            if keeps_mean and not request.exact and mean.values is not None:
                self._means.take(sent.begin, mean.values, self._run_state)
        # From when it was due, where a pace was kept: what it takes to wake up and to make the snapshot is part of a
        # round, or rounds would come later than agreed by just that.
        self.arrived_s, self._round_s = arrived_s, arrived_s - (self._due_s or begin_s)
        self._due_s = None
        self._round_parts = len(replica.fragments)
        return mean


def _weight(header: Tensor) -> float:
    """The sum of all contributions' weights."""
    return float(header.numpy()[:, Column.WEIGHT].sum())

"""The two rules for external writes: changes of the model that no optimizer has made.

Under DistributedDataParallel, all ranks load, mask or roll back their weights at the same step.
Here they do so at different moments. Ordinary rounds would mix old and new weights, and outer
momentum and the gain of sparse rounds would amplify the difference.

1. After a single write, all ranks take the leader's values. A rank that has written neither sends
   updates nor takes corrections, and reports the write in its status header. If that rank is the
   leader, its weights become the latest mean, from which all other ranks recover in a cycle of fp32
   rounds. Any other rank that has written recovers from the current mean, which undoes its write.
2. A parameter that the script keeps writing to is no longer watched. Its writes are averaged like
   local steps, and it alone gets no outer momentum and no gain. Only if the first rule keeps
   applying, as for masks in buffers or loads of the model, all parameters lose them.

A write that only shortens the latest step of a few small tensors is a part of that step. A clamp
that is hit now and then would otherwise send the whole model each time.

The first rule also applies to a write that is too late for the rounds. The final average leaves it
out, and the leader then broadcasts the written tensors (elastic/loop/ending.py).

Unfreezing parameters counts as a write. See docs/explanation/external-writes.md.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable

import torch

from lasgd.averaging.agreement.round_plan import WritePlan
from lasgd.averaging.interface.status import Health, RankCounters, RankRequestFlags
from lasgd.averaging.model.fragment_state import ResidualState
from lasgd.averaging.model.fragment_store import FragmentStore
from lasgd.averaging.model.recovery import Recovery
from lasgd.averaging.model.write_detector import Write, WriteDetector
from lasgd.averaging.tensors.flat_layout import Section, TensorSlot

REPEAT_STEPS = 10
"""Two writes to a tensor within this many steps count as recurring."""

WINDOW_STEPS = 400
"""Three writes within this many steps count as recurring. The first rule discards the outer
momentum, which is worth tens of steps, so a run learns faster without one of the two."""


class ExternalWrites:
    """Tracks one rank's external writes, from their detection until all ranks have equal values.

    Call its methods under the replica's lock, unless a method says that it takes the lock.
    """

    def __init__(self, store: FragmentStore, recovery: Recovery, counters: RankCounters):
        self._store = store
        self._recovery = recovery
        self._counters = counters
        self.detector: WriteDetector | None = None
        """The write detector, or None if detection is off. The training thread sets it."""
        self.pending: set[str] = set()
        """The names of the written tensors, which must not be averaged with other ranks' values."""
        self.recurring: deque[TensorSlot] = deque()
        """The tensors whose writes have turned out to recur, for the training thread's warning."""
        self.unmatched: tuple[int, str] | None = None
        """The step and one tensor's name of an undone write that no write of the leader matched."""
        self.too_late: list[str] = []
        """The tensors whose writes were still pending when the final average began."""
        # The part of `pending` that this rank has written or unfrozen, unless `pending` is empty.
        self._own: set[str] = set()
        # The steps of the last two writes to each tensor, and under "" to the model as a whole.
        self._written_steps: dict[str, tuple[float, float]] = {}
        self._undecided_until = -math.inf  # the last step at which the pending write may recur
        self._leader_step = -math.inf  # when this rank learned of the leader's latest write

    @property
    def is_holding(self) -> bool:
        """Whether this rank sends no updates and takes no corrections, because it has written."""
        return bool(self.pending) and self._recovery.is_healthy

    def use_detector(self, detector: WriteDetector) -> None:
        """Collects the writes of `detector` from now on. It needs no lock."""
        self.detector = detector

    def pop_unmatched(self, after_steps: int) -> str:
        """Removes an `unmatched` write of at least this age, and returns its tensor's name or "".

        It needs no lock. At worst, a write that is recorded meanwhile gets no warning of its own.
        """
        unmatched = self.unmatched
        if unmatched is None or self._counters.local_steps < unmatched[0] + after_steps:
            return ""
        self.unmatched = None
        return unmatched[1]

    def collect(self) -> None:
        """Records the writes that the detector has found. Call it before using r or the copies."""
        if self.detector is None:
            return
        for write in self.detector.pop_writes():
            self._record(write, self.detector.ignored)

    def _record(self, write: Write, ignored: set[str]) -> None:
        """Applies the two rules to the tensors of one write."""
        slots = write.slots
        counters = self._counters
        # Averaging would mix old and new values, which is tolerable for a few parameters only.
        elements = sum(slot.end - slot.begin for slot in slots)
        is_partial = 2 * elements < self._store.layout.size
        needs_leader = []
        if not self.pending:
            self._own.clear()
            self._undecided_until = counters.local_steps + REPEAT_STEPS
        has_earlier_write = bool(self._own)
        written = []
        for slot in slots:
            since_previous, since_earlier = self._count_write(slot.name)
            is_buffer = slot.section is Section.BUFFER
            may_be_averaged = is_partial and not is_buffer
            is_frequent = since_previous <= REPEAT_STEPS
            if is_frequent and is_buffer:  # it is a running statistic or a queue
                ignored.add(slot.name)
                self.recurring.append(slot)
                continue
            # While an earlier write is pending, this one must count, to show that it recurs.
            is_part_of_step = may_be_averaged and slot.name in write.shortened and not self.pending
            if not is_part_of_step:
                written.append(slot.name)
            if slot.name in counters.written_parameters and since_previous <= WINDOW_STEPS:
                # Only now have the slower ranks, too, stopped amplifying this parameter.
                if is_frequent or may_be_averaged:
                    ignored.add(slot.name)
            elif is_frequent or (may_be_averaged and since_earlier <= WINDOW_STEPS):
                self._stop_amplifying(slot)
            if not may_be_averaged and not is_frequent:
                needs_leader.append(slot)

        if written:
            self.add(written)
            if has_earlier_write:
                self._cancel_outdated_recovery()
            if is_partial and self._recovery.is_healthy and self._are_all_steps(ignored):
                self.pending.clear()

        if needs_leader:
            self._undecided_until = -math.inf
        if needs_leader and self._count_write("")[1] <= WINDOW_STEPS:
            self._counters.request(RankRequestFlags.RECURRING_WRITES)
            self.recurring.append(needs_leader[0])

    def _stop_amplifying(self, slot: TensorSlot) -> None:
        """Takes the outer momentum and the gain from a parameter, whose next write is a step."""
        if slot.name not in self._counters.written_parameters:
            self._counters.record_written(slot.name)
            self.recurring.append(slot)
        if self._is_undecided:
            self._undecided_until = self._counters.local_steps + REPEAT_STEPS

    def _cancel_outdated_recovery(self) -> None:
        """Stops receiving the leader's values of an earlier write, which would undo a later one."""
        if self._recovery.reason is not Health.WRITTEN or self._store.is_released:
            return
        self._recovery.discard()
        self._undecided_until = self._counters.local_steps + REPEAT_STEPS

    def _are_all_steps(self, ignored: set[str]) -> bool:
        """Returns whether the second rule has taken over every tensor of the pending writes."""
        return self._own <= ignored.intersection(self._counters.written_parameters)

    @property
    def _is_undecided(self) -> bool:
        """Whether the pending write concerns a few parameters, and may turn out to recur.

        It is not reported until then, because the first rule costs all parameters a cycle of steps.
        """
        is_training = self._recovery.is_healthy and not self._store.is_released
        return is_training and self._counters.local_steps <= self._undecided_until

    def _count_write(self, name: str) -> tuple[float, float]:
        """Counts a write, and returns the steps since the previous one and the one before that."""
        step = self._counters.local_steps
        previous, earlier = self._written_steps.get(name, (-math.inf, -math.inf))
        self._written_steps[name] = step, previous
        return step - previous, step - earlier

    @property
    def are_recurring(self) -> bool:
        """Whether this rank's script keeps writing to some parameters or to the whole model."""
        has_requested = self._counters.has_requested(RankRequestFlags.RECURRING_WRITES)
        return has_requested or bool(self._counters.written_parameters)

    def add(self, names: Iterable[str]) -> None:
        """Counts the named tensors as written, so that the current copies are outdated."""
        if not self.pending:
            self._own.clear()
        self._own.update(names)
        self.pending.update(self._own)
        for entry in self._store.states:
            entry.discard_copy()

    def drop_outdated_corrections(self) -> None:
        """Zeroes the residual of the written tensors, on the training thread.

        That residual belongs to the previous weights, and would spoil a rollback after a loss
        spike.
        """
        if not self.is_holding:
            return
        self._store.fences.before_direct_access()
        for entry in self._store.states:
            if entry.state is ResidualState.REPLACEMENT:  # of a recovery that was cancelled
                entry.move("discard")
            elif entry.state is not ResidualState.EMPTY:
                entry.views.zero_residual(self.pending)

    def report(self) -> None:
        """Sets the WRITES flag for the next round, once the model's copies hold a pending write."""
        self.collect()
        is_due = self.is_holding and not self._is_undecided
        self._counters.request(RankRequestFlags.WRITES, is_due and self._has_all_copies())

    def _has_all_copies(self) -> bool:
        store = self._store
        return store.is_released or all(
            entry.copied_step is not None and not entry.is_pending for entry in store.states
        )

    @property
    def has_written_while_rejoining(self) -> bool:
        """Whether a returning rank has written, so that it must copy the mean instead.

        Its corrections may hold the leader's write, which would then count twice.
        """
        return bool(self.pending) and self._recovery.reason is Health.RETURNING

    def end(self) -> None:
        """Moves a pending write to `too_late`, because the final average begins."""
        self.collect()
        if self.is_holding or self.has_written_while_rejoining:
            self.too_late = sorted(self._own)
        self._counters.request(RankRequestFlags.WRITES, bool(self.too_late))
        self.pending.clear()

    def find_late(self) -> list[str]:
        """Returns the written tensors that the final average lacks. Takes the lock."""
        with self._store.lock:
            self.collect()
            since_end = self._own if self.pending else ()
            return sorted({*self.too_late, *since_end})

    def find_pending(self) -> set[str]:
        """Returns the tensors with a write that the latest mean lacks. Takes the lock."""
        with self._store.lock:
            self.collect()
            return set(self.pending)

    def stop_waiting(self) -> None:
        """Reports a pending write now, although it may yet turn out to recur. Takes the lock."""
        with self._store.lock:
            self.collect()
            self._undecided_until = -math.inf

    def record_undone(self, name: str) -> None:
        """Records an undone write as `unmatched`, unless the leader has recently made one too."""
        if not self.has_leader_written:
            self.unmatched = self._counters.local_steps, name

    @property
    def has_leader_written(self) -> bool:
        """Whether the leader has recently reported a write, which this rank may be repeating."""
        return self._counters.local_steps - self._leader_step <= WINDOW_STEPS

    def resolve(self, plan: WritePlan) -> None:
        """Makes this rank take the leader's values after a reported write. Takes the lock."""
        counters = self._counters
        recovery = self._recovery
        is_leader = counters.rank == plan.leader
        if plan.has_leader_written:
            self._leader_step = counters.local_steps
            self.unmatched = None
            self._store.forget_mean()
            if is_leader:
                self._make_weights_the_mean()
                return
        elif is_leader or not counters.has_requested(RankRequestFlags.WRITES):
            return

        with self._store.lock:
            if self.pending:
                self.record_undone(min(self.pending))
            else:
                self._own.clear()
            # If the leader is lost before its values arrive, the next leader's values count.
            self.pending.update(self._store.layout.slot_names)
        recovery.start(Health.WRITTEN if recovery.is_healthy else recovery.reason)

    @torch.no_grad()
    def _make_weights_the_mean(self) -> None:
        """Sets m' <- z, so that the write is not a change of the mean, and is not amplified."""
        store = self._store
        is_finite = True
        with store.fences.side_stream(), store.lock:
            store.fences.before_communicator_access()
            if not self._has_all_copies():  # another write has followed, and is reported again
                return
            for entry in store.states:
                entry.read_copy()
                is_finite = is_finite and store.is_finite(entry.views.sent)
                if is_finite:
                    store.latest_mean_of(entry.views.fragment).copy_(entry.views.sent)
            store.fences.after_communicator_access()
            self.pending.clear()
        self._recovery.start(Health.HEALTHY if is_finite else Health.NOT_FINITE)

"""One rank's copy of the model (x) and its residual (r), the corrections not yet applied to x.

The model is treated as one flat vector, which is cut into fragments. A round averages one fragment,
and a cycle is one round for each fragment. The rank contributes z = x + r to each mean m.
The training thread owns x, and a background thread, the communicator, runs the rounds:

    snapshot        s = copy of x + r          communicator, when a round begins
    correct         r <- r + (m - s)           communicator, when m arrives
    merge           x <- x + r ;  r <- 0       training thread, between two optimizer steps
    hand over       copy x for the next s      training thread, after the merge
    final average   x <- m                     both threads, once training has ended

Why an outdated snapshot s is harmless, even if it is just the latest mean:
 1. The correction adds m - s to r, never s itself, so z changes by exactly m - s whatever s was.
 2. With equal weights sum_i (m - s_i) = 0, so this term does not change the sum of all z. Local
    steps that are missing from s stay in x, and enter a later snapshot.

A rank that has diverged, or has missed rounds, is recovering. It sends zeros of weight 0 for one
cycle, collects the other ranks' means in r, and then merges these means at once.

The two threads share these tensors, under the lock of the replica's `FragmentStore`:

    data                       written by                               needs the lock
    copies of x                training thread                          yes
    r and its states           communicator corrects, training applies  yes
    pending external writes    both                                     yes
    latest mean                communicator                             no
    send and staging buffers   communicator                             no

The copy of a fragment usually lives in the memory of its r, which is free from a merge until the
next correction. That correction overwrites it. Where this is not possible, the copies get their own
memory (`store.copies`). External writes are changes of x that no optimizer has made.

The lock is held for one pass over a fragment. If the communicator holds it at a step boundary, the
training thread leaves the merge and the hand-over to the next boundary.

On a GPU the lock orders only the launches of kernels, and `fences` order their execution. On a CPU
the fences do nothing. They enclose the accesses to shared tensors:

    communicator      before_communicator_access                       ... after_communicator_access
    training thread   before_training_access or before_direct_access   ... after_training_access
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

import torch
from torch import Tensor, nn

from lasgd.averaging.interface.requests import (
    AllReduceInput,
    AllReduceResult,
    FailedResponse,
    Momenta,
)
from lasgd.averaging.interface.status import Health, RankCounters, RankRequestFlags
from lasgd.averaging.model.external_writes import ExternalWrites
from lasgd.averaging.model.final_average import FinalAverage
from lasgd.averaging.model.fragment_cycle import ALL_FRAGMENTS, CopySchedule, FragmentCycle
from lasgd.averaging.model.fragment_state import FragmentState, ResidualState
from lasgd.averaging.model.fragment_store import FragmentStore
from lasgd.averaging.model.outer_optimizer import OuterOptimizer, own_momenta, sparse_gains
from lasgd.averaging.model.recovery import Recovery
from lasgd.averaging.tensors.flat_layout import FlatLayout, ModelFragment
from lasgd.averaging.tensors.fragment_views import FragmentViews
from lasgd.averaging.tensors.model_reader import ModelReader
from lasgd.averaging.tensors.stream_fences import create_fences
from lasgd.averaging.update_rule.latest_mean import LatestMean
from lasgd.averaging.update_rule.scales import UpdateScales, scaled_ranges
from lasgd.system import devices

Outcome = AllReduceResult | FailedResponse

LATE_WRITE_WEIGHT = 2.0**-30
"""The weight in the final average of a rank with a pending write, which must not be mixed with the
values of ranks without it. It is not 0, because all ranks may have written."""


class Replica:
    """Takes snapshots of one rank's model for averaging, and stores and applies the corrections.

    Ordinary training uses four methods: `snapshot_of_copy`, `correct`, `merge` and `hand_over`.
    Everything else is delegated to these attributes:

        store           the shared memory and its lock               fragment_store.py
        outer           the correction, with outer momentum          outer_optimizer.py
        cycle           which fragment is next                       fragment_cycle.py
        copy_schedule   which fragments are handed over              fragment_cycle.py
        scales          how large each parameter's updates are       scales.py
        recovery        divergence, joining and returning            recovery.py
        writes          loads, masks and clamps by the script        external_writes.py
        final           the final average                            final_average.py

    Args:
        model: The module, or a layout that says which of its tensors are averaged.
        counters: This rank's step count and status flags, which the replica reads and updates.
        fragments: The number of fragments.
        keeps_mean: Whether to keep the latest mean, which outer momentum needs.
        averages_on_host: Whether the residual and the latest mean are offloaded to CPU memory.
        may_move: Whether they may soon move to the GPU, so that pinning them is not yet worth it.
        sends_from_device: Whether snapshots stay on the residual's device, because the reducer
            compresses them there.
    """

    def __init__(
        self,
        model: nn.Module | FlatLayout,
        counters: RankCounters,
        fragments: int = 1,
        *,
        keeps_mean: bool = False,
        averages_on_host: bool = False,
        may_move: bool = False,
        sends_from_device: bool = False,
    ):
        layout = model if isinstance(model, FlatLayout) else FlatLayout(model)
        self.counters = counters
        self.merged: set[int] = set()
        """The indices of the fragments that merges have changed. Its reader empties it."""
        self._may_merge = True
        self._is_in_use: Callable[[Tensor], bool] | None = None
        self.sends_from_device = sends_from_device
        self.fences = create_fences(layout.device, averages_on_host)
        self.fences.may_pin = not may_move
        self.store = FragmentStore(layout, self.fences, fragments, keeps_mean)
        self.outer = OuterOptimizer(self.store, counters)
        self.recovery = Recovery(self.store, counters)
        self.reader = ModelReader(self.fences)
        self.writes = ExternalWrites(self.store, self.recovery, counters)
        self.cycle = FragmentCycle(self.store, self.recovery, self.writes, self.reader, fragments)
        self.copy_schedule = CopySchedule()
        self.scales = UpdateScales(counters)
        self.final = FinalAverage(self.store, self.recovery, self.writes)
        self.fences.after_training()  # orders the communicator's first read after all of this

    # 1. Snapshot

    def next_fragment(self) -> ModelFragment:
        """Returns the fragment of the round that begins."""
        return self.cycle.advance()

    @torch.no_grad()
    def snapshot_of_copy(
        self,
        fragment: ModelFragment,
        momentum: float | None = 0.0,
        exponents: Mapping[str, int] | None = None,
    ) -> AllReduceInput:
        """Returns the snapshot s of a fragment, when its round begins. It never waits for a copy.

        There are three cases:

            the fragment has a usable copy   s = copy of x + r
            the fragment has no usable copy  s = m', the latest mean, with `has_update` False
            the rank is recovering           s = 0, with weight 0

        `momentum` is the outer momentum of the round. Unless it is 0, `outer.momentum_of` takes
        precedence. `exponents` are the agreed scales (scales.py). After an external write, no copy
        is usable. The result is valid until the next snapshot.
        """
        store = self.store
        with self.fences.side_stream():
            store.separate_copies_if_needed()  # here, because a step boundary must not allocate
            entry = store.states[fragment.index]
            with store.lock:
                self.fences.before_communicator_access()
                self.writes.report()
                has_copy = entry.is_readable and not self.writes.is_holding
                if has_copy:
                    entry.read_copy()  # s <- copy of x + r
                    self.fences.after_communicator_access()

            self.copy_schedule.count_round(has_copy)
            if self.writes.has_written_while_rejoining:
                self.recovery.start(Health.JOINING)
            is_usable = has_copy and self._check_copy(entry, exponents or {})
            if not is_usable:
                latest = store.latest_mean_of(fragment)
                entry.read_mean(latest, self.counters.local_steps)  # s <- m'

            # A recovering rank sends zeros in both cases (`_create_input`). It counts as having an
            # update, so that it resumes with the same outer momentum as the other ranks.
            has_update = is_usable or self.is_recovering
            return self._create_input(entry.views, momentum, exponents, has_update)

    @torch.no_grad()
    def snapshot(self, fragment: ModelFragment) -> AllReduceInput:
        """Returns the snapshot s = x + r of a fragment, reading x from the model itself.

        Call it on the training thread, unless x has been released (`FinalAverage.release`). The
        final average and the blocking baselines use it. It is valid until the next snapshot.
        """
        entry = self.store.states[fragment.index]
        if not self.store.is_released:
            self.fences.after_training()  # orders the read of x after the latest step
        with self.fences.side_stream():
            with self.store.lock:
                self.fences.before_communicator_access()
                entry.read_model(self.counters.local_steps)
                self.fences.after_communicator_access()
            if not self.is_recovering:
                self.recovery.check_snapshot(entry, self.store.peak(entry.views.sent))
            sent = self._create_input(entry.views, momentum=0.0, exponents=None, has_update=True)
        if self.writes.too_late:
            return replace(sent, weight=LATE_WRITE_WEIGHT * sent.weight)
        return sent

    def empty_contribution(self) -> AllReduceInput:
        """Returns an input without elements, for rounds that send only the status header."""
        return AllReduceInput(self.store.residual[:0], weight=float(not self.is_recovering))

    def _check_copy(self, entry: FragmentState, exponents: Mapping[str, int]) -> bool:
        """Starts a recovery if the snapshot has diverged. Returns whether the copy may be used."""
        if self.is_recovering:  # its values are not sent anyway
            return True
        peak = self.store.peak(entry.views.sent)
        # That has waited for a GPU, so a write that the copy holds has been detected by now.
        with self.store.lock:
            self.writes.collect()
            if self.writes.is_holding:
                return False
        # A script may answer NaN by loading earlier weights, which a recovery would overwrite.
        script_may_write = self.writes.detector is not None and not self.store.is_released
        if peak == math.inf and script_may_write and self.recovery.may_roll_back(entry.sent_step):
            return False
        self.recovery.check_snapshot(entry, peak)
        if self.latest_mean is not None:
            self.scales.measure_if_due(entry.views, self.latest_mean, exponents)
        return True

    def _create_input(
        self,
        views: FragmentViews,
        momentum: float | None,
        exponents: Mapping[str, int] | None,
        has_update: bool,
    ) -> AllReduceInput:
        """Wraps the snapshot in the send buffer for the all-reduce. Call it on the side stream."""
        is_recovering = self.is_recovering
        if is_recovering:
            views.sent.zero_()  # weight 0 alone would not keep NaN out of the sum
        self.counters.request(RankRequestFlags.NO_UPDATE, not has_update)
        values = views.sent if self.sends_from_device else self.store.to_host(views.sent)
        momenta = self.outer.find_momenta(views.fragment, momentum)
        return AllReduceInput(
            values,
            weight=float(not is_recovering),
            begin=views.fragment.begin,
            buffers=views.sent_buffers.numel(),
            momenta=momenta,
            gains=sparse_gains(momenta),
            scales=scaled_ranges(views.fragment.rows, exponents or {}, views.fragment.begin),
            has_update=has_update,
        )

    # 2. Correct

    @torch.no_grad()
    def correct(
        self,
        fragment: ModelFragment,
        sent: AllReduceInput,
        outcome: Outcome,
        momentum: float | None = 0.0,
        updating_share: float = 1.0,
    ) -> None:
        """Turns a round's mean m into a pending correction, which the next `merge` applies.

        outer_optimizer.py has the arithmetic. Call it after each round, before the next snapshot.

        Args:
            fragment: The fragment that the round has averaged.
            sent: This rank's snapshot s. If its weight is 0, the rank recovers from m instead.
            outcome: The round's result, which holds m. A failure changes nothing.
            momentum: As in `snapshot_of_copy`, unless `sent` has its `momenta` already.
            updating_share: The fraction of the contributing ranks that sent an update.
        """
        if isinstance(outcome, FailedResponse):
            return
        if outcome.values is None:  # all weights were 0, or this rank cannot decode the mean yet
            self.recovery.cancel_if_usable()
            return
        entry = self.store.states[fragment.index]
        views = entry.views
        latest = self.latest_mean
        momenta = sent.momenta or self.outer.find_momenta(fragment, momentum)
        entry.record_averaged()

        with self.fences.side_stream():
            mean = devices.to_device(outcome.values, self.store.residual.device)
            is_copy = mean is not outcome.values
            outcome = replace(outcome, values=mean)
            views.round_ones(mean)

            with self.store.lock:
                self.fences.before_communicator_access()
                self.writes.collect()
                if not self.writes.is_holding:  # or m is a mean of the weights before the write
                    self._add_correction(entry, sent, outcome, momenta, updating_share)
                if latest is not None:
                    latest.store(views, outcome)  # m' <- m
                self.fences.after_communicator_access()
            if is_copy:
                self.fences.wait_side_stream()  # the next round overwrites the source of that copy

    def _add_correction(
        self,
        entry: FragmentState,
        sent: AllReduceInput,
        outcome: AllReduceResult,
        momenta: Momenta,
        updating_share: float,
    ) -> None:
        if sent.weight:
            self.outer.step(entry, outcome, own_momenta(momenta, sent, outcome, updating_share))
        elif not self.is_healthy:  # or a write has cancelled the recovery during this round
            largest_momentum = max((beta for _, beta in momenta), default=0.0)
            self.recovery.store_mean(entry, outcome, largest_momentum)
            if not self.recovery.reason.is_joining:  # or this rank's previous mean is outdated
                own = own_momenta(momenta, sent, outcome, updating_share)
                self.outer.add_momentum(entry.views, outcome, own)

    def read_correction(self, sent: AllReduceInput, outcome: AllReduceResult, begin: int) -> Tensor:
        """Returns m - s of the current round, without any gain. Call it before `correct`.

        It covers the fragment's parameters from the offset `begin` on, which may be negative.
        """
        views = self.store.states[self.cycle.position].views
        return self.outer.read_correction(views, sent, outcome, begin)

    # 3. Merge

    def merge(self, waits: bool = False) -> None:
        """Applies all pending corrections to the model: x <- x + r ;  r <- 0.

        Call it on the training thread, between two optimizer steps. Corrections that cannot be
        applied now stay pending for the next call. Only the end of a recovery may allocate tensors.
        A call that `waits` takes the lock in any case, and also merges what was deferred.
        """
        store = self.store
        # Reading this without the lock is safe: a correction that is missed stays pending.
        if not any(entry.is_pending for entry in store.states):
            return
        if not store.lock.acquire(blocking=waits):
            return
        try:
            self.writes.collect()
            if not self._is_ready_to_merge() or not (waits or self._may_merge):
                return
            self.fences.before_training_access()
            self.writes.drop_outdated_corrections()
            replaces_model = all(entry.state is ResidualState.REPLACEMENT for entry in store.states)
            pending = [entry for entry in store.states if entry.is_pending]
            for entry in pending:
                self.merged.add(entry.views.fragment.index)
                self.counters.staleness.add(self.counters.local_steps - entry.pending_since_step)
                # x <- x + r ;  r <- 0, or x <- r at the end of a recovery
                store.apply(entry, skips=self._is_in_use)
            if replaces_model:  # any external writes are gone with the old weights
                self.writes.pending.clear()
            # Copies with their own memory are renewed now, because there may be no latest mean to
            # send in their place. Copies in the memory of r are left to `hand_over`.
            if store.copies is not None and not self._copies_once:
                self._copy(pending)
            self.fences.after_training_access()

            # Any merge can end a recovery, because a returning rank gets ordinary corrections.
            must_reset = replaces_model and self.recovery.reason is not Health.WRITTEN
            self.recovery.finish()
        finally:
            store.lock.release()
        if must_reset:
            self.recovery.on_reset()

    def _is_ready_to_merge(self) -> bool:
        """Returns whether the pending corrections may be applied now. Call it under the lock."""
        if self.store.is_frozen:  # the final average will overwrite the model
            return False
        if self.is_recovering:  # a part of the mean would mix good weights with bad ones
            return False
        # After such a write, the next snapshot starts another recovery.
        return not self.writes.has_written_while_rejoining

    def merge_and_defer(self) -> None:
        """Merges now, and makes `merge` do nothing until the next call of this method."""
        self._may_merge = True
        self.merge()
        self._may_merge = False

    def spare(self, is_in_use: Callable[[Tensor], bool] | None) -> None:
        """Makes merges leave out the tensors that a backward pass may still need, if any."""
        self._is_in_use = is_in_use

    # 4. Hand over

    def hand_over(self) -> None:
        """Copies the fragments that are sent next, after `merge`. It never blocks or allocates."""
        store = self.store
        if not store.uses_copies or store.is_frozen:
            return
        if not store.lock.acquire(blocking=False):
            return
        try:
            schedule = self.copy_schedule
            count = schedule.fragments_due(self.counters)
            current_since = self.counters.local_steps
            self.writes.collect()
            if schedule.wants_all or self.is_recovering or self.writes.pending:
                count = ALL_FRAGMENTS
            elif self._copies_once:
                count = schedule.fragments_imminent(self.counters)
                current_since = 0
            due = [store.states[index] for index in self.cycle.upcoming(count)]
            self._copy(each for each in due if not each.has_copy(current_since))
        finally:
            store.lock.release()

    @property
    def has_next_copy(self) -> bool:
        """Whether the fragment of the next round has been handed over. It takes no lock."""
        states = self.store.states
        return states[(self.cycle.position + 1) % len(states)].is_readable

    @property
    def _copies_once(self) -> bool:
        """Whether a fragment is copied once per round, instead of being kept up to date.

        A copy to the host stalls the training stream, whereas one within a device is cheap.
        """
        return self.fences.is_offloaded and self.latest_mean is not None and len(self.fragments) > 1

    def hand_over_all(self) -> None:
        """Enables copies, and copies the whole model. It may block, so call it before training."""
        self.store.enable_copies()
        self.renew_copies()

    @torch.no_grad()
    def renew_copies(self) -> None:
        """Copies the whole model again, if copies are enabled. It may block."""
        if not self.store.uses_copies:
            return
        with self.store.lock:
            for entry in self.store.states:
                entry.discard_copy()
            self._copy(self.store.states)

    def _copy(self, entries: Iterable[FragmentState]) -> None:
        """Copies these fragments of x. Call it under the lock."""
        self.fences.before_training_access()
        step = self.counters.local_steps
        for entry in entries:
            entry.copy_model(step)
        self.fences.after_training_access()

    # Direct access, on the training thread

    def overwrite(self, fragment: ModelFragment, outcome: Outcome) -> None:
        """Replaces a fragment of the model with `outcome`, unless that is a failure.

        It discards the local steps since the snapshot, so it suits algorithms that block. Call it
        on the training thread.
        """
        self.final.adopt(fragment, outcome)
        self.final.apply()

    def parameters(self, flat: Tensor | None = None) -> Tensor:
        """Returns a flat copy of the averaged tensors, in `flat` or else on the CPU."""
        if flat is None:
            flat = torch.empty(self.layout.size, dtype=self.layout.dtype)
        return self.store.read_model(flat)

    # Properties

    @property
    def layout(self) -> FlatLayout:
        """The averaged tensors, and their places in the flat vector."""
        return self.store.layout

    @property
    def fragments(self) -> list[ModelFragment]:
        """The ranges into which the flat vector is cut. A round averages one fragment."""
        return self.store.fragments

    @property
    def latest_mean(self) -> LatestMean | None:
        """The latest mean of all replicas, if the replica was created with `keeps_mean`."""
        return self.store.latest_mean

    @property
    def is_recovering(self) -> bool:
        """True while this rank contributes nothing, and collects the other ranks' mean."""
        return self.recovery.is_recovering

    @property
    def is_healthy(self) -> bool:
        """False from the start of a recovery until the mean has been applied to the model."""
        return self.recovery.is_healthy

    @property
    def health(self) -> Health:
        """The reason why this rank is recovering, as its status header reports it.

        It is HEALTHY once all means have arrived, which is one merge earlier than `is_healthy`.
        """
        return self.recovery.reason if self.is_recovering else Health.HEALTHY

"""A replica's part in the rounds that average external writes and agree on compression scales.

algorithms/external_writes.py describes these rounds, and calls the methods in this order:

    wait     prepare_reset
    survey   survey_input
    reset    reset_input, classify_buffers and reset_mean for each fragment, and then finish_reset
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from lasgd.library.core.algorithm_requests import AllReduceInput, AllReduceResult, RoundPurpose
from lasgd.library.core.copy_schedule import CopySchedule
from lasgd.library.core.flat_layout import ModelFragment, Section, TensorSlot
from lasgd.library.core.fragment_state import ResidualState
from lasgd.library.core.fragment_store import FragmentStore
from lasgd.library.core.fragment_views import FragmentViews
from lasgd.library.core.masks import is_binary, is_mask
from lasgd.library.core.rank_counters import RankCounters, RankRequestFlags
from lasgd.library.core.replica_health import Health
from lasgd.library.core.replica_recovery import Recovery
from lasgd.library.core.tensor_survey import TensorReport, TensorTreatment
from lasgd.library.core.update_scales import UpdateScales
from lasgd.library.core.write_detector import WriteDetector
from lasgd.library.core.write_reporter import MAX_WAITED_STEPS, WriteReporter

MIN_STEPS_TO_WRITE = 3
"""A rank whose loop ends fewer steps after another rank's write might still have made it too."""


class ResetFactors(NamedTuple):
    """The factors of one rank's difference from the latest mean in a reset."""

    averaged: float
    copied: float  # for the written buffers, which all ranks take from one of them


class WriteRounds:
    """Builds the inputs of surveys and resets, and stores their results."""

    def __init__(
        self,
        store: FragmentStore,
        recovery: Recovery,
        copy_schedule: CopySchedule,
        counters: RankCounters,
    ):
        self._store = store
        self._fences = store.fences
        self._recovery = recovery
        self._copy_schedule = copy_schedule
        self._counters = counters
        self.detector: WriteDetector | None = None
        """The detector of external writes, if they are detected. The training thread replaces it,
        so the communicator reads this attribute only once per method."""
        self._reporter = WriteReporter()
        self._scales = UpdateScales()

    @property
    def has_writes(self) -> bool:
        """Whether the copies contain external writes that the ranks have not averaged yet."""
        return self._counters.has_requested(RankRequestFlags.WRITES)

    # Training thread

    def start_detecting(self) -> None:
        """Starts or restarts detecting external writes, from the model's current values.

        The store must keep the latest mean.
        """
        detector = WriteDetector(self._store.layout)
        if self.detector is not None:
            detector.continue_from(self.detector)
        self.detector = detector

    @torch.no_grad()
    def take_as_mean(self, slots: Iterable[TensorSlot]) -> None:
        """Takes the values of parameters that were written before the first round as their mean.

        A survey then checks that all ranks have written the same values, in which case they need
        not be sent.
        """
        latest = self._store.latest_mean
        assert latest is not None
        slots = list(slots)
        with self._store.lock:
            for slot in slots:
                latest.overwrite(slot.begin, slot.values().reshape(-1))
            self._reporter.add_initialized(slots, latest.values)
            self._fences.after_training()

    def drop_outdated_corrections(self) -> None:
        """Zeroes the residual of the parameters that the script has just written, under the lock.

        It belongs to the previous weights. After a loss spike it is large enough to spoil a
        rollback, whereas a write to a part of a tensor loses only one correction.
        """
        names = set() if self.detector is None else set(self.detector.wait_unreported())
        if not names:
            return
        self._fences.before_direct_access()
        for entry in self._store.states:
            if entry.state in (ResidualState.CORRECTION, ResidualState.REMAINDER):
                for part in entry.views.parameter_parts(names):
                    entry.views.residual[part].zero_()

    def blocks_merge(self) -> bool:
        """Returns whether the pending corrections must wait for `restart_return_if_written`.

        Call it under the lock. It synchronizes, but only on a rank that is returning.
        """
        if self.detector is None or self._recovery.reason is not Health.RETURNING:
            return False
        return bool(self.detector.wait_pending())

    # Communicator thread, in ordinary rounds

    def restart_return_if_written(self) -> None:
        """Makes a returning rank with pending writes copy the mean instead. Takes the lock.

        Its corrections would scale the write like training progress. They may also hold the same
        write by the other ranks, which would then count twice.
        """
        if self._recovery.reason is not Health.RETURNING:
            return
        with self._fences.side_stream(), self._store.lock:
            self._fences.before_communicator_access()
            self.read_writes()
            must_restart = self.has_writes and not self._recovery.is_healthy
        if must_restart:
            self._recovery.start(Health.JOINING)

    def read_writes(self, treatment: TensorTreatment | None = None) -> None:
        """Learns of the external writes that are in the copies, and sets `has_writes`.

        Call it under the lock, on the side stream.
        """
        detector = self.detector
        if detector is None:
            return
        if treatment is not None:
            detector.add_repeated(treatment.repeated)
        self._reporter.update(detector, self._counters.local_steps)
        self._counters.request(RankRequestFlags.WRITES, self._reporter.has_writes)

    def cancel_corrections(self, views: FragmentViews, mean: Tensor) -> frozenset[str]:
        """Makes m - s zero for the parameters with pending writes, and returns the written names.

        The `mean` is one of weights from before those writes. Call it as `read_writes`.
        """
        self.read_writes()
        names = frozenset(self._reporter.first_seen)
        for part in views.parameter_parts(names):
            views.sent[part].copy_(mean[part])
        return names

    def measure_scales(self, views: FragmentViews, treatment: TensorTreatment) -> None:
        """Asks for a survey if the update in a snapshot no longer fits the agreed scales."""
        latest = self._store.latest_mean
        if latest is None:
            return
        if self._scales.measure_if_due(views, latest.of(views.fragment)):
            are_outdated = self._scales.differs_from(treatment.exponents)
            self._counters.request(RankRequestFlags.SURVEY, are_outdated)

    # Communicator thread, in the rounds of a reset

    def prepare_reset(self) -> AllReduceInput:
        """Asks for copies of the whole model, and returns an empty input.

        The status header of the round says whether this rank is ready for the reset.
        """
        store = self._store
        counters = self._counters
        schedule = self._copy_schedule
        schedule.request_all(counters.local_steps)
        assert schedule.wants_all_since is not None

        with self._fences.side_stream(), store.lock:
            self._fences.before_communicator_access()
            self.read_writes()
            # An older copy might lack a write that has been reported since.
            is_current = all(entry.copied_step == schedule.handed_step for entry in store.states)
        has_waited = counters.local_steps - schedule.wants_all_since >= MAX_WAITED_STEPS
        self.restart_return_if_written()
        is_ready = is_current and (self.has_writes or has_waited)
        counters.request(RankRequestFlags.RESET, is_ready or store.is_released)
        return AllReduceInput(store.residual[:0], self._weight(), purpose=RoundPurpose.STATUS)

    def survey_input(self, includes_writes: bool) -> AllReduceInput:
        """Returns this rank's encoded report, or zeros of weight 0 while it is recovering."""
        counters = self._counters
        report = TensorReport()
        with self._fences.side_stream(), self._store.lock:
            detector = self.detector
            if includes_writes and detector is not None:
                self._fences.before_communicator_access()
                self.read_writes()
                report = self._reporter.begin_survey(detector)
                self._fences.after_communicator_access()
        self.restart_return_if_written()
        counters.request(RankRequestFlags.SURVEY, is_wanted=False)
        counters.request(RankRequestFlags.RESET, is_wanted=False)

        counters.request(RankRequestFlags.NO_UPDATE, includes_writes and self._was_absent(report))
        if self.has_writes:
            self._scales = UpdateScales()  # the writes may have changed the sizes of the updates

        report = replace(report, exponents=self._scales.exponents())
        layout = self._store.layout
        values = report.encode(layout.slot_names, layout.dtype)
        weight = self._weight()
        return AllReduceInput(values.mul_(weight), weight, purpose=RoundPurpose.STATUS)

    def _was_absent(self, report: TensorReport) -> bool:
        """Returns whether this rank had no chance to make a write, and so must not dilute it."""
        steps = self._counters.local_steps
        waiting_since = self._copy_schedule.wants_all_since
        if waiting_since is None:  # the run has ended in the round that reported the write
            waiting_since = steps
        has_just_ended = self._store.is_released and steps - waiting_since < MIN_STEPS_TO_WRITE
        has_just_joined = waiting_since - self._recovery.joined_step < MAX_WAITED_STEPS
        written = {*report.written, *report.initialized}
        if has_just_joined and self.detector is not None:
            written -= self.detector.repeated  # its first mask or clamp is reported too
        return not written and (has_just_joined or has_just_ended)

    @torch.no_grad()
    def reset_input(
        self,
        fragment: ModelFragment,
        names: Container[str],
        copied: Container[str],
        factors: ResetFactors,
    ) -> AllReduceInput | None:
        """Returns the shortest range of a fragment that covers the tensors `names`, if it has any.

        This rank's difference from the latest mean is multiplied by the first of the `factors`, or
        for the buffers that are named in `copied` by the second. A rank with the factor 0 has no
        influence on their mean.
        """
        ranges = [rows for rows in fragment.rows if rows.slot.name in names]
        if not ranges:
            return None
        store = self._store
        entry = store.states[fragment.index]
        latest = store.latest_mean_of(fragment)
        averaged_factor, copied_factor = factors

        with self._fences.side_stream():
            with store.lock:
                self._fences.before_communicator_access()
                if entry.is_readable:
                    entry.read_copy()
                else:  # the fragments have been repartitioned since this rank was ready
                    entry.views.sent.copy_(latest)
                self._fences.after_communicator_access()
            if not self._recovery.is_recovering and not store.is_finite(entry.views.sent):
                self._recovery.start(Health.NOT_FINITE)

            # The send buffer keeps the unscaled snapshot, from which `reset_mean` corrects.
            values = entry.views.sent.clone()
            for rows in ranges:
                is_copied = rows.slot.section is Section.BUFFER and rows.slot.name in copied
                factor = copied_factor if is_copied else averaged_factor
                if factor != 1.0:
                    part = slice(rows.begin - fragment.begin, rows.end - fragment.begin)
                    values[part].sub_(latest[part]).mul_(factor).add_(latest[part])
            begin = ranges[0].begin
            end = ranges[-1].end
            values = values[begin - fragment.begin : end - fragment.begin].cpu()

        if self._recovery.is_recovering:
            values.zero_()
        return AllReduceInput(values, self._weight(), begin, purpose=RoundPurpose.RESET)

    @torch.no_grad()
    def classify_buffers(self, sent: AllReduceInput, mean: Tensor, copied: Container[str]) -> None:
        """Learns from the `mean` of a reset which of the `copied` buffers are masks."""
        layout = self._store.layout
        for rows in layout.rows_within(sent.begin, sent.begin + len(mean)):
            if rows.slot.section is not Section.BUFFER or rows.slot.name not in copied:
                continue
            values = mean[rows.begin - sent.begin : rows.end - sent.begin]
            with self._fences.side_stream():
                if is_mask(values):
                    layout.masks.add(rows.slot.name)
                elif not is_binary(values):
                    layout.masks.discard(rows.slot.name)

    @torch.no_grad()
    def reset_mean(
        self, fragment: ModelFragment, sent: AllReduceInput, outcome: AllReduceResult
    ) -> None:
        """Corrects the range in `sent` by its mean.

        That mean also becomes the previous mean, so that outer momentum does not amplify the write.
        """
        latest = self._store.latest_mean
        assert latest is not None and outcome.values is not None
        entry = self._store.states[fragment.index]
        offset = sent.begin - fragment.begin
        with self._fences.side_stream():
            mean = entry.views.sent.clone()  # outside the range, the correction is zero
            mean[offset : offset + outcome.values.numel()].copy_(outcome.values)
            with self._store.lock:
                self._fences.before_communicator_access()
                latest.overwrite(sent.begin, outcome.values)
                if sent.weight:
                    entry.add_correction(mean)
                self._fences.after_communicator_access()
        if not sent.weight:
            # The means that this rank has collected so far lack the write, so it starts over.
            self._recovery.start(self._recovery.reason)

    def finish_reset(self, names: Iterable[str], treatment: TensorTreatment) -> None:
        """Records that the writes to the tensors `names` are now part of the mean."""
        self._recovery.forget_history()
        with self._fences.side_stream(), self._store.lock:
            self._fences.before_communicator_access()
            self._reporter.finish_survey(list(names), self._counters.local_steps)
            self.read_writes(treatment)
            self._fences.after_communicator_access()

    def _weight(self) -> float:
        return float(not self._recovery.is_recovering)

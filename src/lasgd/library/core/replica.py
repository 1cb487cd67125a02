"""One rank's copy of the model (x) and its residual (r), which holds the corrections not yet applied to x.

The rank contributes z = x + r to each mean m. Only the training thread accesses x. At a step
boundary, it applies the pending corrections and hands over a copy of the fragments that are sent
next. This is the only module in which two threads share tensors:

    data                          written by                                      synchronization
    model tensors (x)             training thread                                 none; no other thread reads them
    copies of x                   training thread                                 `_lock`
    residual (r) and its states   communicator corrects, training thread applies  `_lock`
    reported external writes      training thread adds, communicator subtracts    `_lock`
    latest mean                   communicator                                    copied under `_lock` for checkpoints
    send and staging buffers      communicator                                    none

Why an outdated snapshot s is harmless, even if it is just the latest mean:
 1. The correction adds m - s to r, never s itself, so z changes by exactly m - s whatever s was.
 2. With equal weights sum_i (m - s_i) = 0, so only local steps change the sum of all z. Local steps
    that are missing from s stay in x, and enter a later snapshot.

The lock is held for one pass over a fragment. The training thread never blocks on it at a step
boundary: if the lock is taken, corrections are applied and copies are made at the next boundary
instead.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.library.common.errors import ConfigurationError, PeerError
from lasgd.library.core.algorithm_requests import (
    AllReduceInput,
    AllReduceResult,
    FailedResponse,
    RoundPurpose,
)
from lasgd.library.core.copy_schedule import CopySchedule
from lasgd.library.core.flat_layout import (
    FlatLayout,
    FlatTensorEntry,
    ModelFragment,
    TensorCategory,
    real_view,
)
from lasgd.library.core.fragment_state import FragmentState, WeightMergeMode
from lasgd.library.core.fragment_views import FragmentViews
from lasgd.library.core.latest_mean import LatestMean
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica_health import DivergenceDetector, Health, NodeHealth
from lasgd.library.core.replica_hooks import NO_HOOKS, ReplicaHooks
from lasgd.library.core.stream_fences import StagingBuffer, create_fences
from lasgd.library.core.tensor_survey import UNIFORM, TensorReport, TensorTreatment
from lasgd.library.core.update_scales import UpdateScales
from lasgd.library.core.write_detector import WriteDetector
from lasgd.library.core.write_reporter import MAX_WAITED_STEPS, WriteReporter


class Replica:
    """Wraps one rank's model for averaging: copies weights to send, and stores and applies corrections to them.

    The model's tensors are modified in place, and only by `merge`, `apply_final_average` and
    `set_gradient`.
    """

    def __init__(
        self,
        model: nn.Module | FlatLayout,
        counters: RankCounters,
        fragments: int = 1,
        *,
        keeps_mean: bool = False,
        averages_on_host: bool = False,
        sends_from_device: bool = False,
        hooks: ReplicaHooks = NO_HOOKS,
    ):
        """Allocates the residual (unapplied corrections) and, with `keeps_mean`, the latest mean for outer momentum.

        `averages_on_host` offloads both to CPU memory and does the communicator's arithmetic there.
        Only a buffer for one fragment then stays on the GPU.
        """
        self.layout = self.initial_layout = (
            model if isinstance(model, FlatLayout) else FlatLayout(model)
        )
        """The averaged tensors, now and at the start. Checkpoints use the initial layout."""
        self.resumed_additions: Mapping[str, bool] = {}
        """The parameters that had been added to the layout in the run that this one resumes."""
        self.counters = counters
        self.fences = create_fences(self.layout.device, averages_on_host)
        self.hooks = hooks
        self.reset_reason = Health.DIVERGED
        """The reason for the latest recovery."""
        self.sends_from_device = sends_from_device
        """If True, snapshots and means stay on the residual's device, because the averager
        compresses them there."""
        self.deferred_merges = 0
        """The number of merges that were postponed because the communicator held the lock."""
        self.is_frozen = False
        """True once merges are disabled because the final average will overwrite the model. Read
        only."""
        self.is_released = False
        """True once the residual holds all of z, so that neither the model nor its copies are
        needed. Read only."""
        self.writes: WriteDetector | None = None
        """The detector of external writes, once `detect_writes` has been called. The training
        thread replaces it."""
        self._lock = threading.Lock()
        # unless the memory of the residual holds them
        self._copies: dict[str, Tensor] | None = None
        self._copy_schedule = CopySchedule()
        self._uses_copies = False
        self._handed_step = 0
        self._first_invalid_step: int | None = None  # of a copy with NaN or Inf
        self._joined_step = -math.inf
        # the step since which the communicator needs all fragments
        self._wants_all_since: int | None = None
        self._has_remainders = any(
            slot.section is TensorCategory.LOW_PRECISION for slot in self.layout.slots
        )
        self._reporter = WriteReporter()
        self._scales = UpdateScales()
        size = self.layout.size
        dtype = self.layout.dtype
        self._residual = self._allocate(size, dtype).zero_()
        buffers = sum(
            slot.end - slot.begin
            for slot in self.layout.slots
            if slot.section is TensorCategory.BUFFER
        )
        self._floors = torch.zeros(buffers, dtype=dtype, device=self.layout.device)
        self._latest = None
        if keeps_mean:
            self._latest = LatestMean(
                self.parameters(self._allocate(size, dtype)), self.fences.is_on_host
            )
        self._extremes = tuple(self._residual.new_zeros(()) for _ in range(2))
        self._health = Health.HEALTHY  # the reason for a recovery, until the mean is applied to x
        self._divergence = DivergenceDetector()
        self._stage: object = 0
        self._outgoing, self._incoming = (
            StagingBuffer(self.fences.host_buffer),
            StagingBuffer(self._allocate),
        )
        self._set_states(self._create_states(fragments, self.layout, self._residual), fragments)
        self._index = len(self.fragments) - 1
        # orders the communicator's first read after this initialization
        self.fences.after_training()

    def _allocate(self, size: int, dtype: torch.dtype) -> Tensor:
        if self.fences.is_on_host:
            return self.fences.host_buffer(size, dtype)
        return torch.empty(size, dtype=dtype, device=self.layout.device)

    def _to_host(self, values: Tensor) -> Tensor:
        if not self.fences.is_on_host:
            values = self._outgoing.view_like(values, self.max_fragment_size).copy_(
                values, non_blocking=True
            )
            self.fences.wait_side_stream()
        return values

    @property
    def detects_writes(self) -> bool:
        """True if changes of the model that no optimizer has made are averaged separately."""
        return self.writes is not None

    @property
    def latest_mean(self) -> LatestMean | None:
        """The latest mean of all replicas, if the replica was created with `keeps_mean`."""
        return self._latest

    @property
    def is_recovering(self) -> bool:
        """True while this rank contributes nothing and collects the other ranks' mean, one fragment per round."""
        return any(entry.awaits_mean for entry in self._states)

    @property
    def is_healthy(self) -> bool:
        """False from the start of a recovery until the other ranks' mean has been applied to the model."""
        return self._health is Health.HEALTHY

    @property
    def health(self) -> Health:
        """The reason why this rank is recovering, or HEALTHY if it is not."""
        return self._health if self.is_recovering else Health.HEALTHY

    @property
    def lacks_mean(self) -> bool:
        """True after `extend` until every fragment has been averaged."""
        return any(entry.lacks_mean for entry in self._states)

    @property
    def pending(self) -> list[ModelFragment]:
        """The fragments that have a correction which is not applied yet."""
        return [entry.views.fragment for entry in self._states if entry.is_pending]

    # Communicator thread

    def next_fragment(self, fragments: int) -> ModelFragment:
        """Returns the next model slice in round-robin order.

        A new count of `fragments` applies after the last one.
        """
        self._index = (self._index + 1) % len(self.fragments)
        if self._index == 0 and fragments != self._requested_fragments:
            self._repartition(fragments)
        return self.fragments[self._index]

    @torch.no_grad()
    def snapshot_of_copy(
        self, fragment: ModelFragment, momentum: float = 0.0, treatment: TensorTreatment = UNIFORM
    ) -> AllReduceInput:
        """Returns the handed-over copy of a fragment plus its unapplied corrections, without waiting for a new copy.

        If there is none, or the rank has pending external writes, it returns the latest mean
        instead. While the rank is recovering, it returns zeros of weight 0. `momentum` is the outer
        momentum of the round.
        """
        self._copy_schedule.rounds += 1
        self._wants_all_since = None
        self.counters.is_ready_for_reset = False
        with self.fences.side_stream():
            if self._copies is None and self._needs_own_copies(len(self._states)):
                self._separate_copies()
            entry = self._states[fragment.index]
            with self._lock:
                self.fences.before_reading()
                self._read_writes(treatment)
                has_update = entry.is_readable and not self.counters.has_writes
                if has_update:
                    entry.read_copy()
                    self.fences.after_residual_access()
            if has_update and not self.is_recovering:
                is_finite = self._is_finite(entry.views.sent)
                has_update = is_finite or not self._may_roll_back(entry.sent_step)
                if has_update:
                    self._check_health(entry, is_finite)
                    self._measure_scales(entry.views, treatment)
            if not has_update:
                assert self._latest is not None, (
                    "without a latest mean, every fragment always has a copy"
                )
                entry.views.sent.copy_(self._latest.of(fragment))
                entry.sent_step = self.counters.local_steps
            return self._create_input(
                entry.views, momentum, treatment, has_update or self.is_recovering
            )

    @torch.no_grad()
    def snapshot(
        self, fragment: ModelFragment, momentum: float = 0.0, treatment: TensorTreatment = UNIFORM
    ) -> AllReduceInput:
        """Like `snapshot_of_copy`, but reads the model.

        Only the training thread may call it, unless `is_released`.
        """
        entry = self._states[fragment.index]
        with self.fences.side_stream():
            with self._lock:
                self.fences.before_reading()
                entry.read_model(self.counters.local_steps)
                self.fences.after_residual_access()
            if not self.is_recovering:
                self._check_health(entry, self._is_finite(entry.views.sent))
            return self._create_input(entry.views, momentum, treatment, has_update=True)

    def _may_roll_back(self, step: int) -> bool:
        """Returns whether the script may still undo the NaN or Inf in the copy from `step` before its next step."""
        if self.writes is None or self.is_released:
            return False
        if self._first_invalid_step is None:
            self._first_invalid_step = step
        return step == self._first_invalid_step

    def _create_input(
        self, views: FragmentViews, momentum: float, treatment: TensorTreatment, has_update: bool
    ) -> AllReduceInput:
        """Describes the snapshot in the send buffer for the all-reduce.

        Call it on the side stream.
        """
        fragment = views.fragment
        is_recovering = self.is_recovering
        if is_recovering:
            views.sent.zero_()
        if self._latest is not None:
            self._latest.save_previous(views)
        self.counters.has_update = has_update
        scales = [
            (
                rows.begin - fragment.begin,
                rows.end - fragment.begin,
                2.0 ** treatment.exponents[rows.slot.name],
            )
            for rows in fragment.rows
            if rows.slot.name in treatment.exponents
        ]
        return AllReduceInput(
            views.sent if self.sends_from_device else self._to_host(views.sent),
            weight=float(not is_recovering),
            begin=fragment.begin,
            buffers=views.sent_buffers.numel(),
            momenta=self._momenta(fragment, momentum, treatment),
            scales=scales,
            has_update=has_update,
        )

    def _momenta(
        self, fragment: ModelFragment, momentum: float, treatment: TensorTreatment
    ) -> list[tuple[int, float]]:
        """Returns the end offset and the outer momentum of each run of parameters in the fragment."""

        def momentum_of(slot: FlatTensorEntry) -> float:
            if slot.name in treatment.unamplified:
                return 0.0
            return min(momentum, self.hooks.momentum_limit(slot.tensor()))

        parameters = (
            rows
            for rows in fragment.rows
            if momentum and rows.slot.section is not TensorCategory.BUFFER
        )
        runs = groupby(parameters, lambda rows: momentum_of(rows.slot))
        return [(list(run)[-1].end - fragment.begin, beta) for beta, run in runs]

    def _measure_scales(self, views: FragmentViews, treatment: TensorTreatment) -> None:
        if self._latest is not None and self._scales.measure_if_due(
            views, self._latest.of(views.fragment)
        ):
            self.counters.wants_survey = self._scales.differs_from(treatment.exponents)

    @torch.no_grad()
    def correct(
        self,
        fragment: ModelFragment,
        sent: AllReduceInput,
        outcome: AllReduceResult | FailedResponse,
        momentum: float = 0.0,
        boost: float = 0.0,
        treatment: TensorTreatment = UNIFORM,
        updating_share: float = 1.0,
    ) -> None:
        """Turns a round's mean m into a pending correction: r <- r + (m - s) + momentum (m - m').

        r is the sum of unapplied corrections, s the weights `sent`, and m' the previous mean. If s
        had weight 0, m replaces the rank's values. Momentum is skipped for buffers and while m' is
        unknown. Only the `updating_share` of the ranks that sent new weights add it, each that much
        more of it. `boost` is the strength of the boost (an extra whitened step), which shifts m
        and m' first and must be equal on all ranks. A failure changes nothing. If every rank has
        diverged, there is no mean, and each continues with its own values.
        """
        if isinstance(outcome, FailedResponse):
            return
        if outcome.values is None:
            if self._health is Health.DIVERGED:
                self._set_health(Health.HEALTHY)
            return
        entry = self._states[fragment.index]
        views = entry.views
        latest = self._latest
        assert not momentum or latest is not None, "created without keeps_mean"
        entry.lacks_mean = False
        with self.fences.side_stream():
            mean = outcome.values
            if not (self.sends_from_device or self.fences.is_on_host):
                mean = self._incoming.view_like(mean, self.max_fragment_size).copy_(
                    mean, non_blocking=True
                )
            momenta = self._momenta(fragment, momentum, treatment)
            if sent.weight and latest is not None and outcome.is_sparse:
                self.hooks.on_mean(views, partial(latest.without_gain, views, mean, momenta))
            elif sent.weight:
                self.hooks.on_mean(views, mean.detach)
            boost = 0.0 if outcome.is_sparse else boost
            if latest is not None:
                excluded = treatment.unamplified
                mean = latest.apply_boost(
                    views,
                    mean,
                    outcome.shared,
                    strength=boost,
                    momentum=momentum,
                    excluded=excluded,
                )
            # otherwise the next merge would make the training stream wait for the float64 boost
            # kernels
            if boost:
                self.fences.wait_side_stream()
            with self._lock:
                self.fences.before_reading()
                if sent.weight:
                    entry.add_correction(mean, outcome.has_buffers)
                elif self._health is Health.RETURNING and latest is not None:
                    entry.catch_up(mean, latest.previous(views), 1.0 - momentum)
                else:
                    entry.replace(mean)
                entry.awaits_mean &= bool(sent.weight)
                if sent.weight == 0 and self._health.is_joining:
                    momenta = []  # this rank's previous mean is outdated
                if outcome.is_partial or outcome.is_sparse or not sent.has_update:
                    # the other ranks, or the gain, add all of the momentum to the mean
                    momenta = []
                if latest is not None:
                    latest.add_momentum(
                        views, mean, [(end, beta / updating_share) for end, beta in momenta]
                    )
                self.fences.after_residual_access()
            self.fences.wait_side_stream()

    def empty_contribution(self) -> AllReduceInput:
        """Returns an empty all-reduce input, for rounds that send only status.

        Its weight is 0 while recovering.
        """
        return AllReduceInput(self._residual[:0], weight=float(not self.is_recovering))

    def freeze(self) -> None:
        """Stops applying corrections to the model, because the final average will overwrite it."""
        with self._lock:
            self.is_frozen = True

    def request_all_copies(self) -> None:
        """Makes the next step boundaries hand over the whole model, until the next ordinary round."""
        if self._wants_all_since is None:
            self._wants_all_since = self.counters.local_steps

    @torch.no_grad()
    def release_copies(self) -> None:
        """Does what `release` does, unless that has been called, but from the copies.

        Later local steps are discarded.

        A fragment without a copy continues from its latest mean.
        """
        with self.fences.side_stream(), self._lock:
            self.fences.before_reading()
            for entry in self._states if not self.is_released else ():
                if entry.is_readable:
                    entry.read_copy()
                    entry.replace(entry.views.sent)
                else:
                    assert self._latest is not None, (
                        "without a latest mean, every fragment always has a copy"
                    )
                    entry.replace(self._latest.of(entry.views.fragment))
            self.is_frozen = self.is_released = True
            self.fences.after_residual_access()

    @torch.no_grad()
    def adopt(self, fragment: ModelFragment, outcome: AllReduceResult | FailedResponse) -> None:
        """Stores a round's mean for `apply_final_average` to overwrite the model with.

        A failure changes nothing.

        Local steps taken since the weights were sent are discarded, so this suits the final average
        and blocking algorithms.
        """
        if isinstance(outcome, FailedResponse) or outcome.values is None:
            return
        entry = self._states[fragment.index]
        with self.fences.side_stream():
            with self._lock:
                self.fences.before_reading()
                entry.replace(outcome.values)
                entry.awaits_mean = False
            self.fences.wait_side_stream()  # after sparse rounds, this is a copy within the device

    def _check_health(self, entry: FragmentState, is_finite: bool) -> None:
        """Starts a reset to the other ranks' mean if the weights to send hold NaN or Inf, or have drifted too far."""
        if not is_finite:
            self._set_health(Health.NOT_FINITE)
        elif self.hooks.node_health() is NodeHealth.UNHEALTHY and self.is_healthy:
            self._set_health(Health.DIVERGED)
        elif self._latest is not None and not self.is_frozen:
            # divergence must not make the final average fail
            if (stage := self.hooks.training_stage()) != self._stage:
                self._stage = stage
                self._divergence.reset()
            drift = self._latest.drift(entry.views)
            norm = partial(self._latest.norm, entry.views)
            drift /= max(1.0, self.hooks.lr_scale() or 1.0)
            if self._divergence.has_diverged(
                entry.views.fragment.index, drift, entry.sent_step, norm
            ):
                self._set_health(Health.DIVERGED)

    def _set_health(self, health: Health) -> None:
        """Starts a reset to the other ranks' mean for the reason `health`, or cancels it if `health` is HEALTHY."""
        self._divergence.reset()
        self._first_invalid_step = None
        if health is Health.JOINING:
            self._joined_step = self.counters.local_steps
        with self._lock:
            self._health, self.reset_reason = health, health or self.reset_reason
            for entry in self._states:
                entry.awaits_mean = health is not Health.HEALTHY

    def _is_finite(self, values: Tensor) -> bool:
        # Both extremes are NaN if any value is. This is far quicker than a norm, and allocates
        # nothing.
        torch.aminmax(values, out=self._extremes)
        return all(math.isfinite(extreme.item()) for extreme in self._extremes)

    # External writes, on the communicator thread (algorithms/external_writes.py)

    def _read_writes(self, treatment: TensorTreatment | None = None) -> None:
        """Learns of the external writes that are in the copies.

        Call it under the lock, on the side stream.
        """
        if (writes := self.writes) is None:
            return
        if treatment is not None:
            writes.repeated |= treatment.unamplified
        self._reporter.update(writes, self.counters.local_steps)
        self.counters.has_writes = self._reporter.has_writes

    def prepare_reset(self) -> AllReduceInput:
        """Asks for copies of the whole model, and returns an empty input whose status says if this rank is ready."""
        if self.is_released and self._wants_all_since is None:
            self._joined_step = math.inf  # its loop had ended before the others wrote
        self.request_all_copies()
        assert self._wants_all_since is not None
        with self.fences.side_stream(), self._lock:
            self.fences.before_reading()
            self._read_writes()
            is_current = all(entry.copied_step == self._handed_step for entry in self._states)
        has_waited = self.counters.local_steps - self._wants_all_since >= MAX_WAITED_STEPS
        is_ready = is_current and (self.counters.has_writes or has_waited)
        self.counters.is_ready_for_reset = is_ready or self.is_released
        return replace(self.empty_contribution(), purpose=RoundPurpose.STATUS)

    def survey_input(self, includes_writes: bool) -> AllReduceInput:
        """Returns this rank's encoded report for a survey, or zeros of weight 0 while it is recovering."""
        report = TensorReport()
        with self.fences.side_stream(), self._lock:
            if includes_writes and (writes := self.writes) is not None:
                self.fences.before_reading()
                self._read_writes()
                report = self._reporter.begin_survey(writes)
                self.fences.after_residual_access()
        self.counters.wants_survey = self.counters.is_ready_for_reset = False
        # A rank that has just joined or has ended its loop was not there to write, and must not
        # dilute the write.
        was_absent = (self._wants_all_since or 0) - self._joined_step < MAX_WAITED_STEPS
        self.counters.has_update = self.counters.has_writes or not (includes_writes and was_absent)
        if self.counters.has_writes:
            self._scales = UpdateScales()  # the writes may have changed the sizes of the updates
        values = replace(report, exponents=self._scales.exponents()).encode(
            self.layout.slot_names, self.layout.dtype
        )
        weight = float(not self.is_recovering)
        return AllReduceInput(values.mul_(weight), weight, purpose=RoundPurpose.STATUS)

    @torch.no_grad()
    def reset_input(
        self,
        fragment: ModelFragment,
        names: Container[str],
        copied: Container[str],
        factors: tuple[float, float],
    ) -> AllReduceInput | None:
        """Returns the shortest range of a fragment's weights that covers the tensors `names`, or None if it has none.

        This rank's difference from the latest mean is multiplied by the first of the `factors`, or
        for the buffers that are named in `copied` by the second. A rank with the factor 0 has no
        influence on their mean.
        """
        ranges = [rows for rows in fragment.rows if rows.slot.name in names]
        if not ranges:
            return None
        assert self._latest is not None
        entry = self._states[fragment.index]
        latest = self._latest.of(fragment)
        with self.fences.side_stream():
            with self._lock:
                self.fences.before_reading()
                if entry.is_readable:
                    entry.read_copy()
                else:  # the fragments have been repartitioned since this rank was ready
                    entry.views.sent.copy_(latest)
                self.fences.after_residual_access()
            if not self.is_recovering and not self._is_finite(entry.views.sent):
                self._set_health(Health.NOT_FINITE)
            values = entry.views.sent.clone()
            for rows in ranges:
                is_copied = rows.slot.section is TensorCategory.BUFFER and rows.slot.name in copied
                if (factor := factors[is_copied]) != 1.0:
                    part = slice(rows.begin - fragment.begin, rows.end - fragment.begin)
                    values[part].sub_(latest[part]).mul_(factor).add_(latest[part])
            begin = ranges[0].begin
            end = ranges[-1].end
            values = values[begin - fragment.begin : end - fragment.begin].cpu()
        if self.is_recovering:
            values.zero_()
        return AllReduceInput(
            values, float(not self.is_recovering), begin, purpose=RoundPurpose.RESET
        )

    @torch.no_grad()
    def reset_mean(
        self, fragment: ModelFragment, sent: AllReduceInput, outcome: AllReduceResult
    ) -> None:
        """Corrects the range in `sent` by its mean, which also becomes the previous mean and is not amplified."""
        assert self._latest is not None and outcome.values is not None
        entry = self._states[fragment.index]
        offset = sent.begin - fragment.begin
        with self.fences.side_stream():
            mean = entry.views.sent.clone()  # outside the range, the correction is zero
            mean[offset : offset + outcome.values.numel()].copy_(outcome.values)
            with self._lock:
                self.fences.before_reading()
                self._latest.overwrite(sent.begin, outcome.values)
                if sent.weight:
                    entry.add_correction(mean)
                self.fences.after_residual_access()
            self.fences.wait_side_stream()
        if not sent.weight:  # the means that it has collected so far are outdated
            self._set_health(self._health)

    def finish_reset(self, names: Iterable[str], treatment: TensorTreatment) -> None:
        """Records that the writes to the tensors `names` are now part of the mean."""
        self._divergence.reset()
        self._first_invalid_step = None
        with self.fences.side_stream(), self._lock:
            self.fences.before_reading()
            self._reporter.finish_survey(list(names), self.counters.local_steps)
            self._read_writes(treatment)
            self.fences.after_residual_access()

    # Membership changes

    @property
    def cycle_position(self) -> tuple[int, int]:
        """The requested fragment count and the index of the last fragment averaged.

        Equal on all ranks.
        """
        return self._requested_fragments, self._index

    def rejoin(self, position: tuple[int, int], health: Health) -> None:
        """Resumes at another rank's `position` in the order of model slices, and only receives each slice's next mean.

        A RETURNING rank adds the progress that it made while disconnected to the mean. A JOINING
        rank just copies it.
        """
        self.resume_from(position)
        # The others may have averaged the same write meanwhile, which would then count twice.
        self._set_health(
            Health.JOINING if health.is_joining and self.counters.has_writes else health
        )

    def resume_from(self, position: tuple[int, int]) -> None:
        """Sets the number of model slices and the round-robin position to another member's `cycle_position`."""
        fragments, index = position
        if fragments != self._requested_fragments:
            self._repartition(fragments)
        self._index = index

    @torch.no_grad()
    def adopted_mean(self, fragment: ModelFragment) -> AllReduceInput:
        """Returns a copy of the mean stored by `adopt`, to resend it to members that missed it."""
        views = self._states[fragment.index].views
        with self.fences.side_stream():
            with self._lock:
                views.sent.copy_(views.residual)
            return AllReduceInput(self._to_host(views.sent), weight=1.0, begin=fragment.begin)

    # Training thread

    @torch.no_grad()
    def merge(self) -> None:
        """Applies all pending corrections to the model, without blocking or allocating.

        Call it at a step boundary.
        """
        if not any(entry.is_pending for entry in self._states):
            return
        node_health = self.hooks.node_health()
        if not node_health.allows_merge(self.is_healthy):
            return
        if not self._lock.acquire(blocking=node_health is NodeHealth.READY):
            self.deferred_merges += 1
            return
        try:
            if self.is_frozen or self.is_recovering or not self.hooks.may_merge(self.pending):
                return
            has_recovered = all(
                entry.state is WeightMergeMode.REPLACEMENT for entry in self._states
            )
            self.fences.before_merge()
            pending = [entry for entry in self._states if entry.is_pending]
            for entry in pending:
                self.hooks.on_apply(entry.views.fragment)
                self.counters.staleness.add(self.counters.local_steps - entry.pending_since_step)
                entry.apply(self.hooks.tensors_in_use())
                self._has_remainders |= entry.state is WeightMergeMode.REMAINDER
            if has_recovered and self.writes is not None:
                self.writes.discard()
                self.writes.accept()
            # which must stay valid, because there may be no latest mean to send instead
            if self._copies is not None:
                self._copy(pending)
            self.fences.after_merge()
            self._health = Health.HEALTHY
        finally:
            self._lock.release()
        if has_recovered:
            self.hooks.on_recovery()

    @torch.no_grad()
    def hand_over(self) -> None:
        """Copies the fragments that are sent next, without blocking or allocating.

        Call it after `merge`.
        """
        if not self._uses_copies or self.is_frozen or not self._lock.acquire(blocking=False):
            return
        try:
            states = self._states
            step = self.counters.local_steps
            count = min(len(states), self._copy_schedule.fragments_due(step))
            if self._wants_all_since is not None or self.is_recovering:
                count = len(states)
            upcoming = [states[(self._index + 1 + ahead) % len(states)] for ahead in range(count)]
            # `merge` has already renewed the copies that have their own memory.
            self._copy(
                [entry for entry in upcoming if entry.copies is None or entry.copied_step != step]
            )
        finally:
            self._lock.release()

    @torch.no_grad()
    def hand_over_all(self) -> None:
        """Copies the whole model for the communicator.

        It may block and allocate, so call it outside of training.
        """
        self._uses_copies = True
        if self._copies is None and self._needs_own_copies(len(self._states)):
            self._separate_copies()
        self.renew_copies()

    @torch.no_grad()
    def renew_copies(self) -> None:
        """Copies the whole model again, if the algorithm uses copies.

        It may block, so call it before training.
        """
        if self._uses_copies:
            with self._lock:
                for entry in self._states:
                    entry.copied_step = None
                self._copy(self._states)

    def _copy(self, entries: Iterable[FragmentState]) -> None:
        """Copies these fragments, and reports the external writes that they may contain.

        Call it under the lock.
        """
        if self.writes is not None and self.writes.holds_copies:
            return
        self.fences.before_merge()
        self._handed_step = self.counters.local_steps
        for entry in entries:
            entry.copy_model(self._handed_step)
        if self.writes is not None:
            self.writes.publish()
        self.fences.after_merge()

    @torch.no_grad()
    def release(self) -> None:
        """Hands over the whole model after the last local step.

        The model is not read or corrected afterwards.
        """
        repeated = () if self.writes is None else self.writes.repeated
        with self._lock:
            if self.is_released:
                return
            self.fences.before_saving()
            for entry in self._states:
                entry.absorb_model(constrained=repeated)
            if self.writes is not None:
                self.writes.publish()
            self.fences.after_merge()
            self.is_frozen = self.is_released = True

    def take_model_as_mean(self) -> None:
        """Takes the model's values, which must be equal on all ranks, as the latest mean.

        No round may be running.
        """
        if self._latest is not None:
            self.parameters(self._latest.values)
            self.fences.after_training()

    def detect_writes(self) -> None:
        """Starts or restarts detecting external writes, from the model's current values.

        It needs `keeps_mean`.
        """
        self.writes = WriteDetector(self.layout)
        self.fences.after_training()

    @torch.no_grad()
    def take_as_mean(self, slots: Iterable[FlatTensorEntry]) -> None:
        """Takes the values of parameters that were written before the first round as their latest mean.

        A survey then checks that all ranks have written the same values, in which case they need
        not be sent.
        """
        assert self._latest is not None
        slots = list(slots)
        with self._lock:
            for slot in slots:
                self._latest.overwrite(slot.begin, slot.values().reshape(-1))
            self._reporter.add_initialized(slots, self._latest.values)

    @torch.no_grad()
    def restore(self, slots: Iterable[FlatTensorEntry], flat: Tensor) -> None:
        """Overwrites these tensors of the model with their values in an earlier result of `parameters`."""
        for slot in slots:
            slot.values().copy_(flat[slot.begin : slot.end].view(slot.shape))
        for fragment in self.fragments:
            self.hooks.on_apply(fragment)

    @torch.no_grad()
    def apply_final_average(self) -> None:
        """Overwrites the model with the means stored by `adopt`, which are bit-identical on all ranks."""
        with self._lock:
            self.fences.before_merge()
            for entry in self._states:
                if entry.state is WeightMergeMode.REPLACEMENT:
                    entry.apply()
            self.fences.after_merge()
            was_unhealthy = self._health is not Health.HEALTHY
            self._health = Health.HEALTHY
        if was_unhealthy:
            self.hooks.on_recovery()

    @torch.no_grad()
    def parameters(self, flat: Tensor | None = None) -> Tensor:
        """Returns a flat copy of the averaged tensors, in `flat` or else on the CPU.

        Training thread only.
        """
        layout = self.layout
        flat = torch.empty(layout.size, dtype=layout.dtype) if flat is None else flat
        for slot in layout.slots:
            flat[slot.begin : slot.end].view(slot.shape).copy_(slot.values())
        return flat

    @torch.no_grad()
    def gradient(self) -> AllReduceInput:
        """Returns a flat copy of all gradients (zeros for missing ones), followed by the model's buffers.

        Returns zeros of weight 0 if any value is NaN or Inf. Training thread only; requires a
        single fragment.
        """
        (views,) = (entry.views for entry in self._states)
        self.fences.after_training()  # orders the read after the backward pass
        with self.fences.side_stream():
            self.fences.before_reading()
            for group in views.parameter_groups:
                for view, rows in zip(group.sent, group.rows, strict=True):
                    gradient = rows.slot.tensor().grad
                    view.zero_() if gradient is None else view.copy_(real_view(gradient))
            views.read_model(views.buffer_groups)
            is_finite = self._is_finite(views.sent)
            if not is_finite:
                views.sent.zero_()
            values = self._to_host(views.sent)
        return AllReduceInput(values, weight=float(is_finite), is_gradient=True)

    @torch.no_grad()
    def set_gradient(self, outcome: AllReduceResult | FailedResponse) -> None:
        """Writes a round's mean into every parameter's `.grad` and into the buffers.

        A failure changes nothing.
        """
        if isinstance(outcome, FailedResponse) or outcome.values is None:
            return
        (views,) = (entry.views for entry in self._states)
        with self.fences.side_stream():
            views.residual.copy_(outcome.values)  # the host waits for this copy
        for group in views.parameter_groups:
            for mean, rows in zip(group.residual, group.rows, strict=True):
                parameter = rows.slot.tensor()
                if parameter.grad is None:
                    parameter.grad = torch.empty_like(parameter)
                real_view(parameter.grad).copy_(mean)
        for group in views.buffer_groups:
            torch._foreach_copy_(group.tensors(), group.residual)

    # Initialization and checkpoints

    @torch.no_grad()
    def wait_state(self, timeout_s: float) -> dict[str, Any]:
        """Returns a copy of the averaging state that a checkpoint needs.

        Call it at a step boundary.

            residual        corrections not yet applied, (D,) on the CPU; zeros where a replacement is pending
            latest_mean     (D,) on the CPU, all NaN until every fragment has one; only with `keeps_mean`
            is_recovering   whether this rank was collecting the other ranks' mean

        Raises PeerError if the communicator does not release the corrections within `timeout_s`.
        """
        begin_s = time.monotonic()
        if not self._lock.acquire(timeout=timeout_s):
            raise PeerError(
                f"the communicator did not release the residual within {timeout_s:g} s, so its "
                "state cannot be saved. Raise timeout_s if the machine is busy"
            )
        self.counters.waited_s += time.monotonic() - begin_s
        try:
            self.fences.before_saving()
            residual = self._residual.to("cpu", copy=True)
            for entry in self._states:
                fragment = entry.views.fragment
                if entry.state in (WeightMergeMode.EMPTY, WeightMergeMode.REPLACEMENT):
                    residual[fragment.begin : fragment.end].zero_()
                else:
                    residual[fragment.begin + entry.views.parameter_end : fragment.end].zero_()
            state = {"residual": residual, "is_recovering": self.is_recovering}
            return state if self._latest is None else state | {"latest_mean": self._latest.copy()}
        finally:
            self._lock.release()

    @torch.no_grad()
    def load_state(self, state: dict[str, Any]) -> None:
        """Restores the result of `wait_state` before the first round.

        The latest mean must be equal on all ranks.
        """
        if state["residual"].shape != self._residual.shape:
            raise ConfigurationError(
                f"the checkpoint's residual has {state['residual'].numel()} elements, this model's "
                f"has {self._residual.numel()}; resume with the model that the checkpoint was "
                "saved from"
            )
        with self._lock:
            self.resumed_additions = state.get("added", {})
            self._residual.copy_(state["residual"])
            for entry in self._states:
                entry.move("load")
            if self._latest is not None and "latest_mean" in state:
                # saved before the first cycle was complete
                if bool(state["latest_mean"].isnan().all()):
                    self.take_model_as_mean()
                else:
                    self._latest.load(state["latest_mean"])
            self.fences.after_training()
        self.renew_copies()
        if state.get("is_recovering"):
            self._set_health(Health.DIVERGED)

    def share_mean(self) -> Tensor:
        """Returns the flat tensor in which a compressing averager must keep the latest mean, so it is stored only once.

        Call it before the first round. The averager may write to a fragment only between its
        `snapshot` and `correct`.
        """
        if self._latest is None:
            return self._allocate(self.layout.size, self.layout.dtype)
        return self._latest.share(self.max_fragment_size)

    def _create_states(
        self, count: int, layout: FlatLayout, residual: Tensor
    ) -> list[FragmentState]:
        """Partitions the flat vector into `count` fragments without pending corrections, and allocates buffers."""
        fragments = layout.cut(count)
        largest = max(fragment.size for fragment in fragments)
        buffers = [residual, self._floors, self._allocate(largest, self.layout.dtype)]
        if self.fences.is_offloaded:
            buffers.append(torch.empty(largest, dtype=self.layout.dtype, device=self.layout.device))
        return [FragmentState(FragmentViews(fragment, *buffers)) for fragment in fragments]

    def _needs_own_copies(self, fragments: int) -> bool:
        """Returns whether the copies of the model need their own memory, instead of that of the residual.

        A single fragment may be corrected before every snapshot, and a remainder never leaves the
        residual.
        """
        is_usable = fragments > 1 and self._latest is not None and not self._has_remainders
        return self._uses_copies and not is_usable

    def _allocate_copies(self, layout: FlatLayout) -> dict[str, Tensor]:
        return {
            slot.name: self._allocate(slot.end - slot.begin, slot.dtype).view(slot.shape)
            for slot in layout.slots
        }

    def _separate_copies(self) -> None:
        copies = self._allocate_copies(self.layout)
        with self._lock:
            self._copies = copies
            for entry in self._states:
                entry.copies = copies
                entry.copied_step = None

    def _set_states(self, states: list[FragmentState], requested: int) -> None:
        self._states = states
        self._requested_fragments = requested
        self.fragments = [entry.views.fragment for entry in states]
        self.max_fragment_size = max(fragment.size for fragment in self.fragments)
        if self._latest is not None:
            self._latest.set_fragments(self.fragments, self.max_fragment_size)

    def extend(self, added: Mapping[str, bool]) -> None:
        """Sets the parameters that are averaged besides the initial ones (`FlatLayout.added`), between two rounds."""
        self._repartition(self._requested_fragments, self.layout.with_added(added))
        self._index = len(self.fragments) - 1

    @torch.no_grad()
    def _repartition(self, fragments: int, layout: FlatLayout | None = None) -> None:
        """Changes the number of model fragments or their layout, preserving pending corrections."""
        # allocates outside the lock, because pinning memory is slow
        with self.fences.side_stream():
            residual = (
                self._residual
                if layout is None
                else self._allocate(layout.size, layout.dtype).zero_()
            )
            states = self._create_states(fragments, layout or self.layout, residual)
            copies = None
            if self._needs_own_copies(len(states)):
                copies = (
                    self._copies
                    if self._copies and layout is None
                    else self._allocate_copies(layout or self.layout)
                )
            with self._lock:
                self.fences.before_reading()
                old_states = self._states
                is_recovering = self.is_recovering
                if layout is not None:
                    self._move_to(layout, residual)
                self._copies = copies
                self._set_states(states, fragments)
                self._divergence.remap_fragments(
                    [entry.views.fragment for entry in old_states], self.fragments
                )
                for entry in self._states:
                    fragment = entry.views.fragment
                    entry.copies = copies
                    previous = [
                        old for old in old_states if layout or old.views.fragment.overlaps(fragment)
                    ]
                    entry.continue_from(previous)
                    for old in (
                        previous
                        if layout is None and entry.state is not WeightMergeMode.EMPTY
                        else ()
                    ):
                        old.clear_unused(fragment)
                    entry.lacks_mean |= layout is not None
                    # A recovery restarts, and lasts one full cycle.
                    entry.awaits_mean = is_recovering if layout is None else not self.is_healthy
                self.fences.after_residual_access()

    def _move_to(self, layout: FlatLayout, residual: Tensor) -> None:
        """Copies the residual and the latest mean into vectors of another layout.

        Call it under the lock.
        """
        for entry in self._states:
            if entry.state is WeightMergeMode.REPLACEMENT and not self.is_released:
                entry.state = WeightMergeMode.EMPTY  # it lacks the new parameters
            entry.clear_unused(entry.views.fragment)
            entry.copied_step = None
        layout.convert(self._residual, self.layout, residual, from_model=self.is_released)
        if self._latest is not None:
            self._latest.relocate(
                lambda old: layout.convert(old, self.layout, self._allocate(layout.size, old.dtype))
            )
        self.fences.wait_side_stream()  # before the old vectors are freed
        self.layout = layout
        self._residual = residual
        self._divergence.reset()

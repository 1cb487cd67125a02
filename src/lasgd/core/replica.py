"""One rank's copy of the model (x) and its residual (r), which holds the corrections not yet applied to x.

The rank contributes z = x + r to each mean m. This is the only module in which two threads share tensors:

    data                          written by                                      synchronization
    model tensors (x)             training thread                                 none; the communicator only reads
    residual (r) and its states   communicator corrects, training thread applies  `_lock`
    latest mean                   communicator                                    copied under `_lock` for checkpoints
    saved copy of x               training thread, in `swapped_weights`           `_snapshot_lock` and `_lock`
    send and staging buffers      communicator                                    none

Why an unlocked, torn snapshot s of x is harmless:
 1. Each element of s was the element of x at some moment during the snapshot.
 2. The correction adds m - s to r, never s itself, so z changes by exactly m - s whatever s was.
 3. With equal weights sum_i (m - s_i) = 0, so only local steps change the sum of all z. A local step that was taken
    during the snapshot, and is in s half or whole, stays in x.

Why r needs the lock: s = x + r is read in two passes. If the training thread moved r into x between them, r would be
counted twice or not at all. The lock is held for one pass over a fragment. The training thread never blocks on it: if
the lock is taken, the correction is applied at the next step boundary instead.

Why a fragment whose r is EMPTY is read without the lock: s = x is a single pass, and only the communicator could write
a correction to r, but it is busy reading.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import groupby
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.core.algorithm_requests import AllReduceInput, AllReduceResult, FailedResponse
from lasgd.core.flat_layout import FlatLayout, ModelFragment, TensorCategory
from lasgd.core.fragment_state import FragmentState, WeightMergeMode
from lasgd.core.fragment_views import FragmentViews, SavedWeights
from lasgd.core.latest_mean import LatestMean
from lasgd.core.rank_counters import RankCounters
from lasgd.core.replica_health import DivergenceDetector, Health, NodeHealth
from lasgd.core.stream_fences import StagingBuffer, create_fences
from lasgd.errors import ConfigurationError, PeerError


class Replica:
    """Wraps one rank's model for averaging: copies weights to send, and stores and applies corrections to them.

    The model's tensors are modified in place, and only by `merge`, `apply_final_average` and `set_gradient`.
    """

    def __init__(
        self,
        model: nn.Module | FlatLayout,
        counters: RankCounters,
        fragments: int = 1,
        *,
        keeps_mean: bool = False,
        averages_on_host: bool = False,
    ):
        """Allocates the residual (unapplied corrections) and, with `keeps_mean`, the latest mean for outer momentum.

        `averages_on_host` offloads both to CPU memory and does the communicator's arithmetic there. Only a buffer for
        one fragment then stays on the GPU.
        """
        self.layout = self.initial_layout = model if isinstance(model, FlatLayout) else FlatLayout(model)
        """The averaged tensors, now and at the start. Checkpoints use the initial layout."""
        self.resumed_additions: Mapping[str, bool] = {}
        """The parameters that had been added to the layout in the run that this one resumes."""
        self.counters = counters
        self.fences = create_fences(self.layout.device, averages_on_host)
        self.on_recovery: Callable[[], None] = lambda: None
        """Called on the training thread after a diverged model has been overwritten with the other ranks' mean."""
        self.reset_reason = Health.DIVERGED
        """The reason for the latest recovery."""
        self.on_apply: Callable[[ModelFragment], None] = lambda fragment: None
        """Called on the training thread for each fragment whose correction a merge applies to the model."""
        self.lr_scale: Callable[[], float | None] = lambda: None
        """Returns the factor by which weighting by shard lengthens local steps, which is no sign of divergence."""
        self.on_mean: Callable[[FragmentViews, Callable[[], Tensor]], None] = lambda views, get_mean: None
        """Called on the communicator thread with a getter of each mean to which this rank has contributed."""
        self.node_health = NodeHealth.NONE
        """The combined health of the ranks that train this model synchronously within a node."""
        self.may_merge: Callable[[ModelFragment], bool] | None = None
        """If set, a merge is deferred unless it is true for every pending fragment, because a node is not ready."""
        self.is_in_use: Callable[[Tensor], bool] | None = None
        """If set, a merge skips the tensors for which it is true, and their corrections stay in the residual."""
        self.momentum_limit: Callable[[Tensor], float] | None = None
        """If set, it returns the largest outer momentum for a parameter. The communicator calls it."""
        self.training_stage: Callable[[], object] = int
        """Returns a value that changes when earlier drift is no longer comparable, as when more layers are trained."""
        self.sends_from_device = False
        """If True, snapshots and means stay on the residual's device, because the averager compresses them there."""
        self.deferred_merges = 0
        """The number of merges that were postponed because the communicator held the lock."""
        self.is_frozen = False
        """True once merges are disabled because the final average will overwrite the model. Read only."""
        self._lock = threading.Lock()
        self._saved_weights: SavedWeights = {}
        self._snapshot_lock = threading.Lock()  # held by the communicator during a snapshot
        size, dtype = self.layout.size, self.layout.dtype
        self._residual = self._allocate(size, dtype).zero_()
        self._latest = LatestMean(self._allocate(size, dtype).zero_(), self.fences.is_on_host) if keeps_mean else None
        self._extremes = tuple(self._residual.new_zeros(()) for _ in range(2))
        self._health = Health.HEALTHY  # the reason for a recovery, until the mean is applied to x
        self._divergence = DivergenceDetector()
        self._stage: object = 0
        self._outgoing, self._incoming = StagingBuffer(self.fences.host_buffer), StagingBuffer(self._allocate)
        self._set_states(self._create_states(fragments, self.layout, self._residual), fragments)
        self._index = len(self.fragments) - 1
        self.fences.after_training()  # orders the communicator's first read after this initialization

    def _allocate(self, size: int, dtype: torch.dtype) -> Tensor:
        if self.fences.is_on_host:
            return self.fences.host_buffer(size, dtype)
        return torch.empty(size, dtype=dtype, device=self.layout.device)

    def _to_host(self, values: Tensor) -> Tensor:
        if not self.fences.is_on_host:
            values = self._outgoing.view_like(values, self.max_fragment_size).copy_(values, non_blocking=True)
            self.fences.wait_side_stream()
        return values

    @property
    def has_swapped_weights(self) -> bool:
        """True inside a `swapped_weights` block, while the model may hold weights other than the training weights."""
        return bool(self._saved_weights)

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
        """Returns the next model slice in round-robin order. A new count of `fragments` applies after the last one."""
        self._index = (self._index + 1) % len(self.fragments)
        if self._index == 0 and fragments != self._requested_fragments:
            self._repartition(fragments)
        return self.fragments[self._index]

    @torch.no_grad()
    def snapshot(self, fragment: ModelFragment, momentum: float = 0.0) -> AllReduceInput:
        """Returns a copy of a model slice plus its unapplied corrections, or zeros of weight 0 while recovering.

        It does not wait for the optimizer step in progress. The module docstring proves that this is safe.
        `momentum` is the outer momentum of the round.
        """
        entry = self._states[fragment.index]
        views = entry.views
        with self._snapshot_lock, self.fences.side_stream():
            with self._lock:
                self.fences.before_reading()
                is_empty = entry.state is WeightMergeMode.EMPTY
                if not is_empty:
                    entry.read_sum(self._saved_weights, self.counters.local_steps)
                    self.fences.after_residual_access()
                entry.sent_step = self.counters.local_steps
            if is_empty:
                views.read_model(views.groups, self._saved_weights)
            if not self.is_recovering:
                self._check_health(entry)
            is_recovering = self.is_recovering
            if is_recovering:
                views.sent.zero_()
            if self._latest is not None:
                self._latest.save_previous(views)
            values = views.sent if self.sends_from_device else self._to_host(views.sent)
        buffers, momenta = views.sent_buffers.numel(), self._momenta(fragment, momentum)
        return AllReduceInput(values, float(not is_recovering), fragment.begin, buffers=buffers, momenta=momenta)

    def _momenta(self, fragment: ModelFragment, momentum: float) -> list[tuple[int, float]]:
        """Returns the end offset and the outer momentum of each run of parameters in the fragment."""
        limit = self.momentum_limit or (lambda parameter: momentum)
        parameters = (rows for rows in fragment.rows if momentum and rows.slot.section is not TensorCategory.BUFFER)
        runs = groupby(parameters, lambda rows: min(momentum, limit(rows.slot.tensor())))
        return [(list(run)[-1].end - fragment.begin, beta) for beta, run in runs]

    @torch.no_grad()
    def correct(
        self,
        fragment: ModelFragment,
        sent: AllReduceInput,
        outcome: AllReduceResult | FailedResponse,
        momentum: float = 0.0,
        boost: float = 0.0,
    ) -> None:
        """Turns a round's mean m into a pending correction: r <- r + (m - s) + momentum (m - m').

        r is the sum of unapplied corrections, s the weights `sent`, and m' the previous mean. If s had weight 0, m
        replaces the rank's values. Momentum is skipped for buffers and while m' is unknown. `boost` is the strength of
        the boost (an extra whitened step), which shifts m and m' first and must be equal on all ranks. A failure
        changes nothing. If every rank has diverged, there is no mean, and each continues with its own values.
        """
        if isinstance(outcome, FailedResponse):
            return
        if outcome.values is None:
            if self._health is Health.DIVERGED:
                self._set_health(Health.HEALTHY)
            return
        entry = self._states[fragment.index]
        views, entry.lacks_mean = entry.views, False
        with self.fences.side_stream():
            mean = outcome.values
            if not (self.sends_from_device or self.fences.is_on_host):
                mean = self._incoming.view_like(mean, self.max_fragment_size).copy_(mean, non_blocking=True)
            momenta, boost = self._momenta(fragment, momentum), 0.0 if outcome.is_sparse else boost
            if sent.weight and self._latest is not None and outcome.is_sparse:
                self.on_mean(views, partial(self._latest.without_gain, views, mean, momenta))
            elif sent.weight:
                self.on_mean(views, mean.detach)
            if self._latest is not None:
                mean = self._latest.apply_boost(views, mean, outcome.shared, strength=boost, momentum=momentum)
            if boost:  # otherwise the next merge would make the training stream wait for the float64 boost kernels
                self.fences.wait_side_stream()
            with self._lock:
                self.fences.before_reading()
                if sent.weight:
                    entry.add_correction(mean, outcome.has_buffers)
                elif self._health is Health.RETURNING and self._latest and self._latest.is_known(views):
                    entry.catch_up(mean, self._latest.previous(views), 1.0 - momentum, self._saved_weights)
                else:
                    entry.replace(mean)
                if sent.weight == 0 and self._health.is_joining:
                    momenta = []  # this rank's previous mean is outdated
                if outcome.is_partial or outcome.is_sparse:
                    momenta = []  # the other ranks, or the gain, add all of the momentum to the mean
                assert not momentum or self._latest is not None, "created without keeps_mean"
                if self._latest is not None:
                    self._latest.add_momentum(views, mean, momenta)
                self.fences.after_residual_access()
            self.fences.wait_side_stream()

    def empty_contribution(self) -> AllReduceInput:
        """Returns an empty all-reduce input, for rounds that send only status. Its weight is 0 while recovering."""
        return AllReduceInput(self._residual[:0], weight=float(not self.is_recovering))

    def freeze(self) -> None:
        """Stops applying corrections to the model, because the final average will overwrite it."""
        with self._lock:
            self.is_frozen = True

    @torch.no_grad()
    def adopt(self, fragment: ModelFragment, outcome: AllReduceResult | FailedResponse) -> None:
        """Stores a round's mean for `apply_final_average` to overwrite the model with. A failure changes nothing.

        Local steps taken since the weights were sent are discarded, so this suits the final average and blocking
        algorithms.
        """
        if isinstance(outcome, FailedResponse) or outcome.values is None:
            return
        with self.fences.side_stream(), self._lock:
            self._states[fragment.index].replace(outcome.values)  # the host waits for this copy

    def _check_health(self, entry: FragmentState) -> None:
        """Starts a reset to the other ranks' mean if the weights to send hold NaN or Inf, or have drifted too far."""
        if not self._is_finite(entry.views.sent):
            self._set_health(Health.NOT_FINITE)
        elif self.node_health is NodeHealth.UNHEALTHY and self.is_healthy:
            self._set_health(Health.DIVERGED)
        elif self._latest is not None and not self.is_frozen:  # divergence must not make the final average fail
            if (stage := self.training_stage()) != self._stage:
                self._stage = stage
                self._divergence.reset()
            drift, norm = self._latest.drift(entry.views), partial(self._latest.norm, entry.views)
            drift /= max(1.0, self.lr_scale() or 1.0)
            if self._divergence.has_diverged(entry.views.fragment.index, drift, entry.sent_step, norm):
                self._set_health(Health.DIVERGED)

    def _set_health(self, health: Health) -> None:
        """Starts a reset to the other ranks' mean for the reason `health`, or cancels it if `health` is HEALTHY."""
        self._divergence.reset()
        with self._lock:
            self._health, self.reset_reason = health, health or self.reset_reason
            for entry in self._states:
                entry.awaits_mean = health is not Health.HEALTHY

    def _is_finite(self, values: Tensor) -> bool:
        # Both extremes are NaN if any value is. This is far quicker than a norm, and allocates nothing.
        torch.aminmax(values, out=self._extremes)
        return all(math.isfinite(extreme.item()) for extreme in self._extremes)

    # Membership changes

    @property
    def cycle_position(self) -> tuple[int, int]:
        """The requested fragment count and the index of the last fragment averaged. Equal on all ranks."""
        return self._requested_fragments, self._index

    def rejoin(self, position: tuple[int, int], health: Health) -> None:
        """Resumes at another rank's `position` in the order of model slices, and only receives each slice's next mean.

        A RETURNING rank adds the progress that it made while disconnected to the mean. A JOINING rank just copies it.
        """
        self.resume_from(position)
        self._set_health(health)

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

    def merge(self, within_step: bool = False) -> None:
        """Applies all pending corrections to the model, without blocking or allocating.

        Call it at a step boundary or, with `within_step`, between the backward pass and the optimizer step.
        """
        if not any(entry.is_pending for entry in self._states):
            return
        if not self.node_health.allows_merge(self.is_healthy):
            return
        if not self._lock.acquire(blocking=self.node_health is NodeHealth.READY):
            self.deferred_merges += 1
            return
        try:
            if self.is_frozen or self.is_recovering or (self.may_merge and not all(map(self.may_merge, self.pending))):
                return
            has_recovered = all(entry.state is WeightMergeMode.REPLACEMENT for entry in self._states)
            self.fences.before_merge()
            for entry in self._states:
                if entry.is_pending:
                    self.on_apply(entry.views.fragment)
                    self.counters.staleness.add(self.counters.local_steps - entry.pending_since_step)
                    entry.apply(self.counters.local_steps + within_step, self.is_in_use)
            self.fences.after_merge()
            self._health = Health.HEALTHY
        finally:
            self._lock.release()
        if has_recovered:
            self.on_recovery()

    @contextlib.contextmanager
    def swapped_weights(self, only: Tensor | None = None) -> Iterator[None]:
        """Context manager in which the model's weights, or `only` one, may change without affecting the averaging.

        The communicator reads a saved copy meanwhile. Use it between local steps. It waits for a snapshot in progress.
        """
        with torch.no_grad():
            slots = [slot for slot in self.layout.slots if only is None or slot.tensor() is only]
            saved = {slot.name: slot.tensor().detach().clone() for slot in slots}
        self.fences.after_training()
        with self._snapshot_lock, self._lock:
            self._saved_weights = saved
        try:
            yield
        finally:
            self.fences.after_training()
            with self._snapshot_lock, self._lock:
                self._saved_weights = {}

    @torch.no_grad()
    def apply_final_average(self) -> None:
        """Overwrites the model with the means stored by `adopt`, which are bit-identical on all ranks."""
        with self._lock:
            for entry in self._states:
                if entry.state is WeightMergeMode.REPLACEMENT:
                    entry.apply(self.counters.local_steps)
            self.fences.after_merge()
            was_unhealthy, self._health = self._health is not Health.HEALTHY, Health.HEALTHY
        if was_unhealthy:
            self.on_recovery()

    @torch.no_grad()
    def parameters(self, flat: Tensor | None = None) -> Tensor:
        """Returns a flat copy of the averaged tensors, in `flat` or else on the CPU. Training thread only."""
        layout = self.layout
        flat = torch.empty(layout.size, dtype=layout.dtype) if flat is None else flat
        for slot in layout.slots:
            tensor = slot.tensor()
            flat[slot.begin : slot.end].view(tensor.shape).copy_(tensor)
        return flat

    @torch.no_grad()
    def gradient(self) -> AllReduceInput:
        """Returns a flat copy of all gradients (zeros for missing ones), followed by the model's buffers.

        Returns zeros of weight 0 if any value is NaN or Inf. Training thread only; requires a single fragment.
        """
        (views,) = (entry.views for entry in self._states)
        self.fences.after_training()  # orders the read after the backward pass
        with self.fences.side_stream():
            self.fences.before_reading()
            for group in views.parameter_groups:
                for view, parameter in zip(group.sent, group.tensors(), strict=True):
                    view.zero_() if parameter.grad is None else view.copy_(parameter.grad)
            views.read_model(views.buffer_groups, self._saved_weights)
            is_finite = self._is_finite(views.sent)
            if not is_finite:
                views.sent.zero_()
            values = self._to_host(views.sent)
        return AllReduceInput(values, weight=float(is_finite), is_gradient=True)

    @torch.no_grad()
    def set_gradient(self, outcome: AllReduceResult | FailedResponse) -> None:
        """Writes a round's mean into every parameter's `.grad` and into the buffers. A failure changes nothing."""
        if isinstance(outcome, FailedResponse) or outcome.values is None:
            return
        (views,) = (entry.views for entry in self._states)
        with self.fences.side_stream():
            views.residual.copy_(outcome.values)  # the host waits for this copy
        for group in views.parameter_groups:
            for mean, parameter in zip(group.residual, group.tensors(), strict=True):
                if parameter.grad is None:
                    parameter.grad = torch.empty_like(parameter)
                parameter.grad.copy_(mean)
        for group in views.buffer_groups:
            torch._foreach_copy_(group.tensors(), group.residual)

    # Initialization and checkpoints

    @torch.no_grad()
    def wait_state(self, timeout_s: float) -> dict[str, Any]:
        """Returns a copy of the averaging state that a checkpoint needs. Call it at a step boundary.

            residual        corrections not yet applied, (D,) on the CPU; zeros where a replacement is pending
            latest_mean     (D,) on the CPU, all NaN until every fragment has one; only with `keeps_mean`
            is_recovering   whether this rank was collecting the other ranks' mean

        Raises PeerError if the communicator does not release the corrections within `timeout_s`.
        """
        begin_s = time.monotonic()
        if not self._lock.acquire(timeout=timeout_s):
            raise PeerError(
                f"the communicator did not release the residual within {timeout_s:g} s, so its state cannot be saved. "
                "Raise timeout_s if the machine is busy"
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
        """Restores the result of `wait_state` before the first round. The latest mean must be equal on all ranks."""
        if state["residual"].shape != self._residual.shape:
            raise ConfigurationError(
                f"the checkpoint's residual has {state['residual'].numel()} elements, "
                f"this model's has {self._residual.numel()}; resume with the model that the checkpoint was saved from"
            )
        with self._lock:
            self._residual.copy_(state["residual"])
            for entry in self._states:
                entry.move("load")
            if self._latest is not None and "latest_mean" in state:
                self._latest.load(state["latest_mean"])
            self.fences.after_training()
        if state.get("is_recovering"):
            self._set_health(Health.DIVERGED)

    def share_mean(self) -> Tensor:
        """Returns the flat tensor in which a compressing averager must keep the latest mean, so it is stored only once.

        Call it before the first round. The averager may write to a fragment only between its `snapshot` and `correct`.
        """
        if self._latest is None:
            return self._allocate(self.layout.size, self.layout.dtype)
        return self._latest.share(self.max_fragment_size)

    def _create_states(self, count: int, layout: FlatLayout, residual: Tensor) -> list[FragmentState]:
        """Partitions the flat vector into `count` fragments without pending corrections, and allocates buffers."""
        fragments = layout.cut(count)
        largest = max(fragment.size for fragment in fragments)
        buffers = [residual, self._allocate(largest, self.layout.dtype)]
        if self.fences.is_offloaded:
            buffers.append(torch.empty(largest, dtype=self.layout.dtype, device=self.layout.device))
        return [FragmentState(FragmentViews(fragment, *buffers)) for fragment in fragments]

    def _set_states(self, states: list[FragmentState], requested: int) -> None:
        self._states, self._requested_fragments = states, requested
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
        with self.fences.side_stream():  # allocates outside the lock, because pinning memory is slow
            residual = self._residual if layout is None else self._allocate(layout.size, layout.dtype).zero_()
            states = self._create_states(fragments, layout or self.layout, residual)
            with self._lock:
                self.fences.before_reading()
                old_states, is_recovering = self._states, self.is_recovering
                for entry in old_states:
                    views = entry.views
                    if layout is not None and entry.state is WeightMergeMode.REPLACEMENT:
                        entry.state = WeightMergeMode.EMPTY  # it lacks the new parameters
                    if entry.state is WeightMergeMode.EMPTY:
                        views.residual[: views.parameter_end].zero_()
                    if not entry.is_pending:  # a new fragment takes all its buffers from r
                        views.read_model(views.buffer_groups, self._saved_weights, into_residual=True)
                if layout is not None:
                    self._move_to(layout, residual)
                self._set_states(states, fragments)
                self._divergence.remap_fragments([entry.views.fragment for entry in old_states], self.fragments)
                for entry in self._states:
                    fragment = entry.views.fragment
                    entry.continue_from([old for old in old_states if layout or old.views.fragment.overlaps(fragment)])
                    entry.lacks_mean |= layout is not None
                    # A recovery restarts, and lasts one full cycle.
                    entry.awaits_mean = is_recovering if layout is None else not self.is_healthy
                self.fences.after_residual_access()

    def _move_to(self, layout: FlatLayout, residual: Tensor) -> None:
        """Copies the residual and the latest mean into vectors of another layout. Call it under the lock."""
        layout.convert(self._residual, self.layout, residual, from_model=False)
        if self._latest is not None:
            self._latest.relocate(lambda old: layout.convert(old, self.layout, self._allocate(layout.size, old.dtype)))
        self.fences.wait_side_stream()  # before the old vectors are freed
        self.layout, self._residual = layout, residual
        self._divergence.reset()

"""One rank's replica x and its residual r. What the rank contributes to a mean is z = x + r.

Two threads meet here, and nowhere else:

    thing                        written by                                    hands over
    model's tensors (x)          training thread                               never; the communicator only reads
    residual (r), its records    communicator corrects, training thread shows  under `_lock`
    latest mean                  communicator                                  copied under `_lock`, for checkpoints
    copy of x (`other_values`)   training thread, before x holds others        under `_snapshotting` and `_lock`
    flat buffers of a round      communicator                                  never

Why an unlocked, torn snapshot s of x is harmless:
 1. Each element of s was the element of x at some moment during the snapshot.
 2. The correction adds m - s to r, never s itself, so z changes by exactly m - s whatever s was.
 3. With equal weights sum_i (m - s_i) = 0, so only local steps change the sum of all z. A local step that was taken
    during the snapshot, and is in s half or whole, stays in x.

Why r needs the lock: s = x + r is read in two passes. If the training thread moved r into x between them, r would be
counted twice or not at all. The lock is held for one pass over a fragment. The training thread only *tries* it: if the
communicator is in that pass, the correction is shown at the next step boundary instead, and nobody waits.

Why a fragment whose r is EMPTY is read without the lock: s = x is a single pass, and only the communicator could write
a correction to r, but it is busy reading.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.core import merge
from lasgd.core.counters import RankCounters
from lasgd.core.fences import create_fences
from lasgd.core.fragment_state import FragmentState, ResidualState
from lasgd.core.fragment_views import FragmentViews
from lasgd.core.health import DivergenceDetector, Health, NodeHealth
from lasgd.core.latest_mean import LatestMean
from lasgd.core.layout import Fragment, Layout, Section, TensorSlot
from lasgd.core.requests import Contribution, Failure, Mean
from lasgd.core.staging import Staging
from lasgd.errors import ConfigurationError, PeerError


class Replica:
    """A model as the algorithms see it.

    It refers to the model's own tensors, and changes them in `merge`, `apply_final_average` and `set_gradient` only.
    """

    def __init__(
        self,
        model: nn.Module,
        counters: RankCounters,
        fragments: int = 1,
        *,
        keeps_mean: bool = False,
        averages_on_host: bool = False,
    ):
        """With `keeps_mean`, corrections may have momentum. That takes one more vector, the latest mean.

        `averages_on_host`: residual and latest mean take memory of the host, not of the model's GPU. There remains a
        buffer for one fragment, and the communicator's arithmetic is done by the host's processor.
        """
        self.layout = Layout(model)
        self.counters = counters
        self.fences = create_fences(self.layout.device, averages_on_host)
        self.on_recovery: Callable[[], None] = lambda: None
        """The training thread calls this when the model holds the others' mean after NaN, Inf or running away."""
        self.on_apply: Callable[[Fragment], None] = lambda fragment: None
        """The same for each fragment that a merge has changed in x."""
        self.node_health = NodeHealth.NONE
        """The other ranks of this node."""
        self.may_merge = True
        """Whether those hear of it if the next merge changes x. Else what has arrived waits for a later one."""
        self.sends_from_device = False
        """Contributions, and means, stay where the residual is, because the averager encodes them there."""
        self.deferred_merges = 0
        """How often `merge` found the lock taken."""
        self.is_frozen = False
        """Merges show nothing any more, because the last exact average will replace x. Read only."""
        self._lock = threading.Lock()
        self._own: dict[TensorSlot, Tensor] = {}  # copies of x while it holds other values
        self._snapshotting = threading.Lock()  # held by the communicator during a snapshot
        self._residual = self.vector().zero_()
        self._latest = LatestMean(self.vector().zero_()) if keeps_mean else None
        self._extremes = tuple(self._residual.new_zeros(()) for _ in range(2))
        self._sickness = Health.HEALTHY  # why the rank sits out, until x shows the others' mean
        self._watch = DivergenceDetector()
        self._cut(fragments)
        self.fences.after_training()  # orders the communicator's first reading after this set-up

    def vector(self) -> Tensor:
        """Returns a new, uninitialised vector (D,) in the memory in which the residual lies."""
        layout = self.layout
        if self.fences.is_on_host:
            return self.fences.host_buffer(layout.size, layout.dtype)
        return torch.empty(layout.size, dtype=layout.dtype, device=layout.device)

    @property
    def keeps_mean(self) -> bool:
        """The latest mean is kept, so corrections may have momentum."""
        return self._latest is not None

    @property
    def has_swapped_weights(self) -> bool:
        """The training thread is within `other_values`."""
        return bool(self._own)

    @property
    def is_recovering(self) -> bool:
        """This rank is taking the others' mean, for one cycle of fragments, and merges show nothing meanwhile."""
        return any(record.awaits_mean for record in self._records)

    @property
    def is_healthy(self) -> bool:
        """This rank neither takes the others' mean, nor has one that x does not show yet."""
        return self._sickness is Health.HEALTHY

    @property
    def health(self) -> Health:
        """Why this rank is sitting out; HEALTHY if it is not."""
        return self._sickness if self.is_recovering else Health.HEALTHY

    # The communicator's side

    def next_fragment(self, fragments: int) -> Fragment:
        """Returns the fragment whose turn it is. A new number of `fragments` takes effect when a cycle is complete."""
        self._turn = (self._turn + 1) % len(self.fragments)
        if self._turn == 0 and fragments != self._asked_fragments:
            self._recut(fragments)
        return self.fragments[self._turn]

    @torch.no_grad()
    def snapshot(self, fragment: Fragment) -> Contribution:
        """Returns a copy s = z of one fragment, or zeros of weight 0 if this rank sits out.

        Never waits for the training thread's step; the module's docstring proves that this is safe.
        """
        record = self._records[fragment.index]
        window = record.window
        with self._snapshotting, self.fences.side_stream():
            with self._lock:
                self.fences.before_reading()
                if record.holds is not ResidualState.EMPTY:
                    self._copy_sum(record)
                    self.fences.after_residual_access()
                is_empty = record.holds is ResidualState.EMPTY
                record.sent_step = self.counters.local_steps
            if is_empty:
                window.copy_parts(window.sent_views, own=self._own)
            if not self.is_recovering:
                self._examine(record)
            sits_out = self.is_recovering
            if sits_out:
                window.sent.zero_()
            if self._latest is not None:
                self._latest.note(window)
            values = window.sent if self.sends_from_device else self._staging.to_host(fragment.size)
        return Contribution(values, weight=0.0 if sits_out else 1.0, begin=fragment.begin)

    @torch.no_grad()
    def correct(
        self, fragment: Fragment, sent: Contribution, outcome: Mean | Failure, momentum: float = 0.0, boost: float = 0.0
    ) -> None:
        """r <- r + (m - s) + momentum (m - m'), where m' is the mean before m; r <- m + ... if s had weight 0.

        There is no momentum for buffers, or as long as m' is not known. A Failure changes nothing. If every rank ran
        away, there is no mean, and all continue with their own values. `boost` is the strength of the boost (boost.py),
        which moves m and m' first. It must be the same on all ranks.
        """
        if isinstance(outcome, Failure):
            return
        if outcome.values is None:
            if self._sickness is Health.DIVERGED:
                self._set_health(Health.HEALTHY)
            return
        record = self._records[fragment.index]
        window = record.window
        with self.fences.side_stream():
            mean = outcome.values if self.sends_from_device else self._staging.from_host(outcome.values)
            if self._latest is not None:
                mean = self._latest.boosted(window, mean, outcome.shared, strength=boost, momentum=momentum)
            with self._lock:
                self.fences.before_reading()
                if sent.weight == 0 and self._sickness is Health.RETURNING:
                    self._catch_up(record, mean, kept=1.0 - momentum)
                elif sent.weight == 0:
                    self._replace(record, mean)
                else:
                    self._add_difference(record, mean)
                if sent.weight == 0 and self._sickness.is_joining:
                    momentum = 0.0  # the mean that it knows is of long ago
                assert not momentum or self._latest is not None, "created without keeps_mean"
                if self._latest is not None:
                    self._latest.add_momentum(window, mean[: window.parameter_end], momentum)
                self.fences.after_residual_access()
            self.fences.wait_copied()

    def empty_contribution(self) -> Contribution:
        """Returns a contribution without values, of weight 0 if this rank sits out. For rounds of the header alone."""
        return Contribution(self._staging.sent[:0], weight=float(not self.is_recovering))

    def freeze(self) -> None:
        """Makes merges show nothing from now on, because the last exact average will replace x."""
        with self._lock:
            self.is_frozen = True

    @torch.no_grad()
    def adopt(self, fragment: Fragment, outcome: Mean | Failure) -> None:
        """r <- m, which `apply_final_average` will move into x. A Failure changes nothing.

        For rounds during which no local step counts: at the agreed end, and in algorithms that wait.
        """
        if isinstance(outcome, Failure) or outcome.values is None:
            return
        with self.fences.side_stream(), self._lock:
            self._replace(self._records[fragment.index], outcome.values)  # the host waits for this copy

    def _copy_sum(self, record: FragmentState) -> None:
        """s <- x + r, or s <- r if r will replace x. For buffers, s is the newer of the two."""
        window = record.window
        if record.holds is ResidualState.REPLACEMENT:
            window.sent.copy_(window.residual)
            return
        window.copy_parts(window.sent_views, (Section.EXACT, Section.LOW_PRECISION), own=self._own)
        window.sent_parameters.add_(window.residual_parameters)
        if record.holds is ResidualState.CORRECTION:
            window.sent_buffers.copy_(window.residual_buffers)
        else:
            window.copy_parts(window.sent_views, (Section.BUFFER,), own=self._own)

    def _add_difference(self, record: FragmentState, mean: Tensor) -> None:
        """r <- r + (m - s) for parameters, r <- m for buffers."""
        window = record.window
        of_parameters = mean[: window.parameter_end] if window.has_buffers else mean
        if record.holds is ResidualState.EMPTY:
            torch.sub(of_parameters, window.sent_parameters, out=window.residual_parameters)
        else:
            window.residual_parameters.add_(of_parameters).sub_(window.sent_parameters)
        if window.has_buffers:
            window.residual_buffers.copy_(mean[window.parameter_end :])
        record.move("correct")

    def _replace(self, record: FragmentState, mean: Tensor) -> None:
        """r <- m, which will replace x."""
        record.window.residual.copy_(mean)
        record.move("replace")
        record.awaits_mean = False

    def _catch_up(self, record: FragmentState, mean: Tensor, kept: float) -> None:
        """z <- m + kept (z - m'), where m' is the latest mean that this rank knows: what it has learnt since then.

        The mean's momentum beta makes 1 / (1 - beta) of whatever the mean takes in. What was learnt far from it shall
        count once, so `kept` is 1 - beta (docs/experiments.md). Without a latest mean, z <- m.
        """
        assert self._latest is not None, "created without keeps_mean"
        before = self._latest.before(record.window)
        if before is None:
            self._replace(record, mean)
            return
        window = record.window
        if record.holds is ResidualState.EMPTY:
            window.residual_parameters.zero_()
        window.copy_parts(window.sent_views, (Section.EXACT, Section.LOW_PRECISION), own=self._own)
        window.sent_parameters.add_(window.residual_parameters)  # s = z; may be torn, as in a snapshot
        window.residual_parameters.add_(mean[: window.parameter_end]).sub_(before, alpha=kept)
        window.residual_parameters.sub_(window.sent_parameters, alpha=1.0 - kept)
        if window.has_buffers:
            window.residual_buffers.copy_(mean[window.parameter_end :])
        record.move("correct")
        record.awaits_mean = False

    def _examine(self, record: FragmentState) -> None:
        """Makes the rank sit out if the snapshot is not finite, or has drifted too far."""
        if not self._is_finite(record.window.sent):
            self._set_health(Health.NOT_FINITE)
        elif self.node_health is NodeHealth.UNHEALTHY and self.is_healthy:
            self._set_health(Health.DIVERGED)
        elif self._latest is not None and not self.is_frozen:  # the last average must not fail because all ran away
            drift = self._latest.drift(record.window)
            if self._watch.has_diverged(record.window.fragment.index, drift, record.sent_step):
                self._set_health(Health.DIVERGED)

    def _set_health(self, health: Health) -> None:
        """Begins to sit out, or ends it if `health` is HEALTHY."""
        self._watch.forget()
        with self._lock:
            self._sickness = health
            for record in self._records:
                record.awaits_mean = health is not Health.HEALTHY

    def _is_finite(self, values: Tensor) -> bool:
        # Both extremes are NaN if any value is. This is far quicker than a norm, and allocates nothing.
        torch.aminmax(values, out=self._extremes)
        return all(math.isfinite(extreme.item()) for extreme in self._extremes)

    # Where members come and go

    @property
    def cycle_position(self) -> tuple[int, int]:
        """The number of fragments that was asked for, and the fragment of the latest round: equal on all ranks."""
        return self._asked_fragments, self._turn

    def rejoin(self, turn: tuple[int, int], health: Health) -> None:
        """Goes on from another member's `turn`, and sits out a cycle first, because this rank has missed rounds.

        With RETURNING it then has the others' mean and what it has learnt alone, with JOINING the mean only.
        """
        self.resume_from(turn)
        self._set_health(health)

    def resume_from(self, turn: tuple[int, int]) -> None:
        """Takes the fragments' next turn to be what it is on the other members."""
        fragments, latest = turn
        if fragments != self._asked_fragments:
            self._recut(fragments)
        self._turn = latest

    @torch.no_grad()
    def adopted_mean(self, fragment: Fragment) -> Contribution:
        """Returns a copy of the mean that `adopt` has taken, for members that have missed it."""
        window = self._records[fragment.index].window
        with self.fences.side_stream(), self._lock:
            window.sent.copy_(window.residual)
            return Contribution(self._staging.to_host(fragment.size), weight=1.0, begin=fragment.begin)

    # The training thread's side

    def merge(self) -> None:
        """Shows in x, at a step boundary, what has arrived since the last one. Never waits, and allocates nothing."""
        if not any(record.is_unseen for record in self._records):
            return
        if not self.may_merge or not self.node_health.allows_merge(self.is_healthy):
            return
        if not self._lock.acquire(blocking=self.node_health is NodeHealth.READY):
            self.deferred_merges += 1
            return
        try:
            if self.is_frozen or self.is_recovering:
                return
            has_recovered = all(record.holds is ResidualState.REPLACEMENT for record in self._records)
            self.fences.before_merge()
            for record in self._records:
                if record.is_unseen:
                    self._show(record)
            self.fences.merged()
            self._sickness = Health.HEALTHY
        finally:
            self._lock.release()
        if has_recovered:
            self.on_recovery()

    @contextlib.contextmanager
    def swapped_weights(self) -> Iterator[None]:
        """Within the block x may hold anything, because the communicator reads a copy of what it held before.

        For the time between two local steps. Waits for a snapshot that is under way.
        """
        with torch.no_grad():
            own = {place: place.tensor().detach().clone() for place in self.layout.slots}
        self.fences.after_training()
        with self._snapshotting, self._lock:
            self._own = own
        try:
            yield
        finally:
            self.fences.after_training()
            with self._snapshotting, self._lock:
                self._own = {}

    @torch.no_grad()
    def apply_final_average(self) -> None:
        """x <- r ; r <- 0 for all that `adopt` has taken. x is then the exact average, bit for bit."""
        with self._lock:
            for record in self._records:
                if record.holds is ResidualState.REPLACEMENT:
                    record.window.bring()
                    record.window.show_parts(record.window.shown_views)
                    record.move("show")
            self.fences.merged()
            was_sick, self._sickness = self._sickness is not Health.HEALTHY, Health.HEALTHY
        if was_sick:
            self.on_recovery()

    @torch.no_grad()
    def _show(self, record: FragmentState) -> None:
        window = record.window
        self.on_apply(window.fragment)
        self.counters.staleness.add(self.counters.local_steps - record.unseen_since_step)
        window.bring()
        if record.holds is ResidualState.REPLACEMENT:
            window.show_parts(window.shown_views)
            record.move("show")
            return
        if window.rows[Section.EXACT]:
            merge.show(window.live(Section.EXACT), window.shown_views[Section.EXACT])
        if window.rows[Section.LOW_PRECISION]:
            merge.show_coarse(window.live(Section.LOW_PRECISION), window.shown_views[Section.LOW_PRECISION])
            window.shown[: window.exact_end].zero_()
            window.take_back()
        window.show_parts(window.shown_views, (Section.BUFFER,))
        record.move("show in part" if window.rows[Section.LOW_PRECISION] else "show")

    @torch.no_grad()
    def parameters(self, flat: Tensor | None = None) -> Tensor:
        """Returns a copy (D,) of x, in `flat` or else on the CPU. For the training thread."""
        flat = torch.empty(self.layout.size, dtype=self.layout.dtype) if flat is None else flat
        for place in self.layout.slots:
            tensor = place.tensor()
            flat[place.begin : place.end].view(tensor.shape).copy_(tensor)
        return flat

    @torch.no_grad()
    def gradient(self) -> Contribution:
        """Returns a copy (D,) of all gradients, with zeros for missing ones, and of the buffers behind them.

        If anything is NaN or Inf, returns zeros of weight 0. For the training thread, and an uncut vector.
        """
        window = self._whole_views()
        self.fences.after_training()  # orders the reading after the backward pass
        with self.fences.side_stream():
            self.fences.before_reading()
            for section in (Section.EXACT, Section.LOW_PRECISION):
                for view, parameter in zip(window.sent_views[section], window.live(section), strict=True):
                    view.zero_() if parameter.grad is None else view.copy_(parameter.grad)
            window.copy_parts(window.sent_views, (Section.BUFFER,), own=self._own)
            is_finite = self._is_finite(window.sent)
            if not is_finite:
                window.sent.zero_()
            values = self._staging.to_host(window.fragment.size)
        return Contribution(values, weight=float(is_finite), is_gradient=True)

    @torch.no_grad()
    def set_gradient(self, outcome: Mean | Failure) -> None:
        """Puts the mean into the model's gradients, missing ones too, and buffers. A Failure changes nothing."""
        if isinstance(outcome, Failure) or outcome.values is None:
            return
        window = self._whole_views()
        with self.fences.side_stream():
            window.residual.copy_(outcome.values)  # the host waits for this copy
        for section in (Section.EXACT, Section.LOW_PRECISION):
            for mean, parameter in zip(window.residual_views[section], window.live(section), strict=True):
                if parameter.grad is None:
                    parameter.grad = torch.empty_like(parameter)
                parameter.grad.copy_(mean)
        window.show_parts(window.residual_views, (Section.BUFFER,))

    def _whole_views(self) -> FragmentViews:
        (record,) = self._records
        return record.window

    # Before the first round, and for checkpoints

    @torch.no_grad()
    def wait_state(self, timeout_s: float) -> dict[str, Any]:
        """Returns a copy of what a checkpoint needs beside x, for `load_state`. Call it at a step boundary.

        residual         z - x, (D,) on the CPU; zeros where r will replace x
        latest_mean      (D,) on the CPU, all NaN until every fragment has one; only with `keeps_mean`
        is_recovering   this rank was taking the others' mean

        Raises PeerError if the communicator does not release the residual within `timeout_s`.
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
            for record in self._records:
                fragment = record.window.fragment
                if record.holds in (ResidualState.EMPTY, ResidualState.REPLACEMENT):
                    residual[fragment.begin : fragment.end].zero_()
                else:
                    residual[fragment.begin + record.window.parameter_end : fragment.end].zero_()
            state = {"residual": residual, "is_recovering": self.is_recovering}
            return state if self._latest is None else state | {"latest_mean": self._latest.copy()}
        finally:
            self._lock.release()

    @torch.no_grad()
    def load_state(self, state: dict[str, Any]) -> None:
        """Copies what `wait_state` returned, with the same latest mean on all ranks. Before the first round only."""
        if state["residual"].shape != self._residual.shape:
            raise ConfigurationError(
                f"the checkpoint's residual has {state['residual'].numel()} elements, "
                f"this model's has {self._residual.numel()}; resume with the model that the checkpoint was saved from"
            )
        with self._lock:
            self._residual.copy_(state["residual"])
            for record in self._records:
                record.move("load")
            if self._latest is not None and "latest_mean" in state:
                self._latest.load(state["latest_mean"])
            self.fences.after_training()
        if state.get("is_recovering"):
            self._set_health(Health.DIVERGED)

    def share_mean(self, latest: Tensor) -> None:
        """Uses the averager's copy `latest` (D,), which lies where the residual does, as the latest mean.

        Call it before the first round. The averager may change a fragment of it only between that fragment's `snapshot`
        and `correct`.
        """
        assert self._latest is not None, "created without keeps_mean"
        self._latest.share(latest, self._staging.sent.numel())

    def _cut(self, fragments: int) -> None:
        """Cuts the vector into `fragments`, whose records begin as EMPTY."""
        self._asked_fragments = fragments
        self.fragments = self.layout.cut(fragments)
        largest = max(fragment.size for fragment in self.fragments)
        self._staging = Staging(largest, self.layout.dtype, self.layout.device, self.fences)
        buffers = self._residual, self._staging.sent, self._staging.shown
        self._records = [FragmentState(FragmentViews(fragment, *buffers)) for fragment in self.fragments]
        if self._latest is not None:
            self._latest.cut(self.fragments, largest)
        self._turn = len(self.fragments) - 1

    @torch.no_grad()
    def _recut(self, fragments: int) -> None:
        """Cuts the vector anew between two cycles, and keeps what the residual holds."""
        with self.fences.side_stream(), self._lock:
            self.fences.before_reading()
            before, sits_out = self._records, self.is_recovering
            for record in before:
                window = record.window
                if record.holds is ResidualState.EMPTY:
                    window.residual[: window.parameter_end].zero_()
                if not record.is_unseen:  # a new fragment takes all its buffers from r
                    window.copy_parts(window.residual_views, (Section.BUFFER,), own=self._own)
            self._cut(fragments)
            self._watch.remap_fragments([record.window.fragment for record in before], self.fragments)
            self._turn = 0
            for record in self._records:
                record.continue_from([old for old in before if old.window.fragment.overlaps(record.window.fragment)])
                record.awaits_mean = sits_out  # the rank sits out a whole cycle
            self.fences.after_residual_access()

"""The state machine and the arithmetic of one model slice's residual (averaging corrections not yet applied).

                 correct                 apply
    empty     ────────────> correction ─────────> empty, or remainder if low-precision parameters cannot absorb all of r
    remainder ────────────> correction
    any       ──replace───> replacement ─apply──> empty

x is the rank's parameters, r the residual, z the value that the rank contributes to a mean, s a snapshot of z, and m
the mean. The communicator thread corrects and replaces, and the training thread applies, each under the replica's lock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum

import torch
from torch import Tensor

from lasgd.core.fragment_views import FragmentViews, SavedWeights
from lasgd.errors import InternalError


class WeightMergeMode(Enum):
    """What a model slice's residual (unapplied update) holds: nothing, a correction, rounding error or new weights."""

    EMPTY = "r counts as 0, whatever its memory contains"
    CORRECTION = "z = x + r, and the latest correction has not been applied to x yet"
    REMAINDER = "z = x + r, and r is what x could not take: rounding error, or the corrections of tensors in use"
    REPLACEMENT = "z = r, and x will become r"


MOVES: dict[tuple[WeightMergeMode, str], WeightMergeMode] = {
    (WeightMergeMode.EMPTY, "correct"): WeightMergeMode.CORRECTION,
    (WeightMergeMode.CORRECTION, "correct"): WeightMergeMode.CORRECTION,
    (WeightMergeMode.REMAINDER, "correct"): WeightMergeMode.CORRECTION,
    (WeightMergeMode.REPLACEMENT, "correct"): WeightMergeMode.REPLACEMENT,
    **{(state, "replace"): WeightMergeMode.REPLACEMENT for state in WeightMergeMode},
    (WeightMergeMode.CORRECTION, "apply"): WeightMergeMode.EMPTY,
    (WeightMergeMode.CORRECTION, "apply partially"): WeightMergeMode.REMAINDER,
    (WeightMergeMode.REPLACEMENT, "apply"): WeightMergeMode.EMPTY,
    (WeightMergeMode.EMPTY, "load"): WeightMergeMode.REMAINDER,
    (WeightMergeMode.REMAINDER, "load"): WeightMergeMode.REMAINDER,
}
"""The legal transitions of a residual: (state, event) -> next state."""

_PENDING = (WeightMergeMode.CORRECTION, WeightMergeMode.REPLACEMENT)


@dataclass(slots=True)
class FragmentState:
    """One slice of a model: its residual (averaging corrections not yet applied) and the operations on it."""

    views: FragmentViews
    state: WeightMergeMode = WeightMergeMode.EMPTY
    sent_step: int = 0
    """The local step count when the latest snapshot was taken."""
    pending_since_step: int = 0
    """The local step count at the snapshot of the oldest correction that has not been applied yet."""
    overwritten_step: int = -1
    """The local step count when a mean last overwrote the model's buffers."""
    awaits_mean: bool = False
    """True while the rank is recovering and has not yet received the other ranks' mean of this fragment."""
    lacks_mean: bool = False
    """True from an extension of the layout to the next mean, while ranks have no common reference for quantization."""

    @property
    def is_pending(self) -> bool:
        """True if averaging has produced an update that can be applied to the model after the next optimizer step."""
        return self.state in _PENDING

    def move(self, event: str) -> None:
        """Makes the state transition for `event`. An illegal one raises InternalError and leaves the state
        unchanged."""
        next_state = MOVES.get((self.state, event))
        if next_state is None:
            index = self.views.fragment.index
            raise InternalError(f"fragment {index}: {event!r} cannot happen when its residual is {self.state.name}")
        if next_state in _PENDING and not self.is_pending:
            self.pending_since_step = self.sent_step
        self.state = next_state

    def read_sum(self, saved: SavedWeights, step: int) -> None:
        """Writes parameters plus unapplied corrections into the send buffer, after `step` local steps.

        For model buffers it writes the pending mean, unless they have local updates that were not sent yet.
        """
        views = self.views
        if self.state is WeightMergeMode.REPLACEMENT:
            views.sent.copy_(views.residual)
            return
        views.read_model(views.parameter_groups, saved)
        views.sent_parameters.add_(views.residual_parameters)
        if self.state is WeightMergeMode.CORRECTION and step <= max(self.sent_step, self.overwritten_step):
            views.sent_buffers.copy_(views.residual_buffers)
        else:
            views.read_model(views.buffer_groups, saved)

    def add_correction(self, mean: Tensor, has_buffers: bool = True) -> None:
        """Adds `mean` minus the sent parameters to the pending corrections.

        Model buffers will be set to `mean` if it `has_buffers`, and otherwise to their values in the snapshot.
        """
        views = self.views
        parameter_mean = mean[: views.parameter_end] if views.buffer_groups else mean
        if self.state is WeightMergeMode.EMPTY:
            torch.sub(parameter_mean, views.sent_parameters, out=views.residual_parameters)
        else:
            views.residual_parameters.add_(parameter_mean).sub_(views.sent_parameters)
        if views.buffer_groups:
            views.residual_buffers.copy_(mean[views.parameter_end :] if has_buffers else views.sent_buffers)
        self.move("correct")

    def replace(self, mean: Tensor) -> None:
        """Stores `mean` in the residual (the pending update), to overwrite the model's values when applied."""
        self.views.residual.copy_(mean)
        self.move("replace")
        self.awaits_mean = False

    def catch_up(self, mean: Tensor, previous_mean: Tensor, fraction: float, saved: SavedWeights) -> None:
        """Moves a returning rank to the current `mean`, plus a `fraction` of its progress since `previous_mean`.

        The weights z, with pending corrections, become mean + fraction (z - previous_mean). Outer momentum beta
        amplifies every change of the mean by 1 / (1 - beta), so a fraction of 1 - beta makes the progress made while
        disconnected count exactly once (docs/experiments.md).
        """
        views = self.views
        if self.state is WeightMergeMode.EMPTY:
            views.residual_parameters.zero_()
        views.read_model(views.parameter_groups, saved)
        views.sent_parameters.add_(views.residual_parameters)  # s = z; may be torn, as in a snapshot
        views.residual_parameters.add_(mean[: views.parameter_end]).sub_(previous_mean, alpha=fraction)
        views.residual_parameters.sub_(views.sent_parameters, alpha=1.0 - fraction)
        views.residual_buffers.copy_(mean[views.parameter_end :])
        self.move("correct")
        self.awaits_mean = False

    @torch.no_grad()
    def apply(self, step: int, skips: Callable[[Tensor], bool] | None = None) -> None:
        """Applies the pending correction or replacement in place, after `step` local steps.

        A correction omits tensors that `skips` selects. It also omits the model's buffers until a snapshot has included
        one of their local updates. Otherwise frequent means would keep BatchNorm statistics at their first values.
        """
        replace = self.state is WeightMergeMode.REPLACEMENT
        buffers = replace or not self.sent_step <= self.overwritten_step < step
        has_remainder = self.views.write_model(replace=replace, buffers=buffers, skips=None if replace else skips)
        self.overwritten_step = step if buffers else self.overwritten_step
        self.move("apply partially" if has_remainder else "apply")

    def continue_from(self, previous: Sequence[FragmentState]) -> None:
        """Inherits the pending-update state of the model slices that covered these elements before a repartition."""
        states = {old.state for old in previous}
        # If only some fragments hold a replacement, the rank is recovering and will receive the mean of every new
        # fragment anyway. An empty fragment can be combined with others because its r has been zeroed.
        order = (
            WeightMergeMode.REPLACEMENT,
            WeightMergeMode.CORRECTION,
            WeightMergeMode.REMAINDER,
            WeightMergeMode.EMPTY,
        )
        self.state = next(state for state in order if state in states)
        self.lacks_mean = any(old.lacks_mean for old in previous)
        self.pending_since_step = min((old.pending_since_step for old in previous if old.is_pending), default=0)

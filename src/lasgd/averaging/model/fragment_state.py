"""The state machine and the arithmetic of one fragment's residual.

The residual holds the corrections from averaging that have not been applied to the model yet.

                 correct                 apply
    empty     ────────────> correction ─────────> empty, or remainder if x cannot absorb all of r
    remainder ────────────> correction
    any       ──replace───> replacement ─apply──> empty

x is the rank's parameters, r the residual, z the value that the rank contributes to a mean, s a
snapshot of z, and m the mean. The communicator thread corrects and replaces, and the training
thread applies, each under the replica's lock.

The training thread also hands over a copy of x, from which the communicator takes its snapshot.
While r is empty, its memory is free and holds that copy, so the copy costs no memory. The next
correction then overwrites it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

import torch
from torch import Tensor

from lasgd.averaging.tensors.fragment_views import FragmentViews, add_to_buffers
from lasgd.errors import InternalError


class ResidualState(Enum):
    """What a fragment's residual holds: nothing, a correction, a remainder or new weights."""

    EMPTY = "r counts as 0, whatever its memory contains"
    CORRECTION = "z = x + r, and the latest correction has not been applied to x yet"
    REMAINDER = (
        "z = x + r, and r is what x could not take: rounding error, or the corrections of tensors "
        "in use"
    )
    REPLACEMENT = "z = r, and x will become r"


MOVES: dict[tuple[ResidualState, str], ResidualState] = {
    (ResidualState.EMPTY, "correct"): ResidualState.CORRECTION,
    (ResidualState.CORRECTION, "correct"): ResidualState.CORRECTION,
    (ResidualState.REMAINDER, "correct"): ResidualState.CORRECTION,
    (ResidualState.REPLACEMENT, "correct"): ResidualState.REPLACEMENT,
    **{(state, "replace"): ResidualState.REPLACEMENT for state in ResidualState},
    (ResidualState.CORRECTION, "apply"): ResidualState.EMPTY,
    (ResidualState.CORRECTION, "apply partially"): ResidualState.REMAINDER,
    (ResidualState.REPLACEMENT, "apply"): ResidualState.EMPTY,
    (ResidualState.REPLACEMENT, "discard"): ResidualState.EMPTY,
}
"""The legal transitions of a residual: (state, event) -> next state."""

_PENDING = (ResidualState.CORRECTION, ResidualState.REPLACEMENT)


@dataclass(slots=True)
class FragmentState:
    """One fragment of a model: its residual, its latest copy, and the operations on them."""

    views: FragmentViews
    copies: Mapping[str, Tensor] | None = None
    """The tensors that hold the copy of x, by name, or None if the residual's memory holds it."""
    state: ResidualState = ResidualState.EMPTY
    copied_step: int | None = None
    """The local step count at which x was copied, or None if there is no valid copy."""
    sent_step: int = 0
    """The local step count of the weights in the latest snapshot."""
    pending_since_step: int = 0
    """The local step count at the snapshot of the oldest correction that is not applied yet."""
    awaits_mean: bool = False
    """True while the rank is recovering and has not yet received the other ranks' mean of this
    fragment."""
    lacks_mean: bool = False
    """True from an extension of the layout or an external write until the fragment's next mean.
    Meanwhile, the ranks have no common reference for quantization."""

    @property
    def is_pending(self) -> bool:
        """True if the residual has an update to apply at the next step boundary."""
        return self.state in _PENDING

    @property
    def is_readable(self) -> bool:
        """True if a snapshot can be taken without reading the model."""
        return self.copied_step is not None or self.state is ResidualState.REPLACEMENT

    def has_copy(self, since_step: int) -> bool:
        """Returns whether there is a valid copy of x that has at least `since_step` local steps."""
        return self.copied_step is not None and self.copied_step >= since_step

    def move(self, event: str) -> None:
        """Makes the state transition for `event`.

        An illegal transition raises InternalError and changes nothing.
        """
        next_state = MOVES.get((self.state, event))
        if next_state is None:
            index = self.views.fragment.index
            raise InternalError(
                f"fragment {index}: {event!r} cannot happen when its residual is {self.state.name}"
            )
        if next_state in _PENDING and not self.is_pending:
            self.pending_since_step = self.sent_step
        # A copy in its own memory stays valid as long as z = copy + r.
        if self.copies is None or event != "correct":
            self.copied_step = None
        self.state = next_state

    def discard_copy(self) -> None:
        """Marks the copy of x as invalid."""
        self.copied_step = None

    def keep_copy_in(self, copies: Mapping[str, Tensor] | None) -> None:
        """Discards the copy of x, and keeps later copies in `copies`, or else in the residual."""
        self.copies = copies
        self.discard_copy()

    def replace_memory(self, views: FragmentViews, copies: Mapping[str, Tensor] | None) -> None:
        """Uses other memory, which has the same contents."""
        self.views = views
        self.copies = copies

    def await_mean(self, is_needed: bool) -> None:
        """Sets whether the rank needs the next mean of this fragment to recover."""
        self.awaits_mean = is_needed

    # Training thread

    def copy_model(self, step: int) -> None:
        """Copies x after `step` local steps, if there is room for it and z depends on x."""
        is_occupied = self.copies is None and self.state is not ResidualState.EMPTY
        if is_occupied or self.state is ResidualState.REPLACEMENT:
            return
        self.views.copy_model(self.copies)
        self.copied_step = step

    def read_model(self, step: int) -> None:
        """Writes z into the send buffer after `step` local steps, reading x from the model."""
        if self.state is not ResidualState.REPLACEMENT:
            self.views.read_model(self.views.groups)
        self._add_residual()
        self.sent_step = step

    def absorb_model(self) -> None:
        """Stores z in the residual, so that x is no longer needed."""
        if self.state is ResidualState.REPLACEMENT:
            return
        for group in self.views.groups:
            for index, (rows, residual) in enumerate(zip(group.rows, group.residual, strict=True)):
                values = rows.live().to(residual.device)
                if group.floors and self.state is ResidualState.CORRECTION:
                    values = values.to(residual, copy=True)
                    add_to_buffers([values], [residual], [group.floors[index].to(residual)])
                elif not group.floors and self.state is not ResidualState.EMPTY:
                    residual.add_(values)
                    continue
                residual.copy_(values)
        self.move("replace")

    def apply(self, skips: Callable[[Tensor], bool] | None = None) -> None:
        """Applies the pending correction or replacement in place.

        A correction omits tensors that `skips` selects.
        """
        if self.state is ResidualState.REPLACEMENT:
            has_remainder = self.views.write_model(replace=True)
        else:
            has_remainder = self.views.write_model(replace=False, skips=skips)
        event = "apply partially" if has_remainder else "apply"
        self.move(event)

    # Communicator thread

    def read_copy(self) -> None:
        """Writes z into the send buffer, reading x from its copy.

        The fragment must be `is_readable`.
        """
        views = self.views
        if self.copied_step is not None:
            self.sent_step = self.copied_step
            if self.copies is None:
                views.sent.copy_(views.residual)
            else:
                for group in views.groups:
                    torch._foreach_copy_(group.sent, group.views_in(self.copies))
        self._add_residual()

    def read_mean(self, latest_mean: Tensor, step: int) -> None:
        """Writes the `latest_mean` into the send buffer in place of z, after `step` local steps."""
        self.views.sent.copy_(latest_mean)
        self.sent_step = step

    def forget_mean(self) -> None:
        """Records that the ranks have no common mean of this fragment until its next round."""
        self.lacks_mean = True

    def record_averaged(self) -> None:
        """Records that a round has given all ranks a common mean of this fragment."""
        self.lacks_mean = False

    def _add_residual(self) -> None:
        """Turns x in the send buffer into z."""
        views = self.views
        if self.state is ResidualState.REPLACEMENT:
            views.sent.copy_(views.residual)
        elif self.state is not ResidualState.EMPTY:
            views.sent_parameters.add_(views.residual_parameters)
        if self.state is ResidualState.CORRECTION and views.buffer_groups:
            # `add_to_buffers` overwrites the floors, which the merge still needs.
            floors = views.scratch_floors.copy_(views.floors)
            add_to_buffers([views.sent_buffers], [views.residual_buffers], [floors])

    def add_correction(self, mean: Tensor, has_buffers: bool = True) -> None:
        """Adds `mean` minus the sent values to the pending corrections.

        Without `has_buffers`, the model's buffers get no correction.
        """
        views = self.views
        if not has_buffers and not self.is_pending:
            # This memory may hold a copy of x or an applied correction.
            views.residual_buffers.zero_()
        end = len(mean) if has_buffers else views.parameter_end
        residual = views.residual[:end]
        sent = views.sent[:end]
        if self.state is ResidualState.EMPTY:
            torch.sub(mean[:end], sent, out=residual)
        elif self.state is ResidualState.REPLACEMENT:
            # In this order, a rank that is alone gets no rounding error.
            residual.sub_(sent.sub_(mean[:end]))
        else:
            residual.add_(mean[:end]).sub_(sent)
        if has_buffers and views.buffer_groups:
            views.set_floors(mean[views.parameter_end :])
        self.move("correct")

    def replace(self, mean: Tensor) -> None:
        """Stores `mean` in the residual, so that the next merge overwrites the model with it."""
        self.views.residual.copy_(mean)
        self.move("replace")

    def catch_up(self, mean: Tensor, previous_mean: Tensor, fraction: float) -> None:
        """Moves a returning rank to the current `mean`, plus a `fraction` of its own progress.

        The weights z, with pending corrections, become mean + fraction (z - previous_mean). Outer
        momentum beta amplifies every change of the mean by 1 / (1 - beta), so with a fraction of
        1 - beta the progress made while disconnected counts exactly once.
        Steps that have not been handed over are kept whole.
        """
        views = self.views
        if self.is_readable:
            self.read_copy()
            views.sent_parameters.lerp_(previous_mean, fraction)
        else:
            views.sent_parameters.copy_(previous_mean)
        self.add_correction(mean, has_buffers=self.is_readable)

    def continue_from(self, previous: Sequence[FragmentState]) -> None:
        """Inherits the state of all `previous` fragments, any of which it may overlap."""
        states = {old.state for old in previous}
        # If only some fragments hold a replacement, the rank is recovering and will receive the
        # mean of every new fragment anyway.
        order = (
            ResidualState.REPLACEMENT,
            ResidualState.CORRECTION,
            ResidualState.REMAINDER,
            ResidualState.EMPTY,
        )
        self.state = next(state for state in order if state in states)
        self.lacks_mean = True
        pending_since = [old.pending_since_step for old in previous if old.is_pending]
        self.pending_since_step = min(pending_since, default=0)
        self.sent_step = min(old.sent_step for old in previous)

    def clear_unused(self) -> None:
        """Zeroes the memory of an empty residual, which may hold anything."""
        if self.state is ResidualState.EMPTY:
            self.views.residual.zero_()

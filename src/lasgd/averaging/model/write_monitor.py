"""Tells the write detector which changes of the model come from an optimizer, and warns the user.

Any other change is an external write (averaging/model/external_writes.py). The monitor runs on the
training thread.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import torch
from torch import Tensor

from lasgd.averaging.model.buffer_probe import BufferProbe, is_mask
from lasgd.averaging.model.external_writes import WINDOW_STEPS
from lasgd.averaging.model.write_detector import WriteDetector
from lasgd.averaging.tensors.flat_layout import Section, TensorSlot
from lasgd.runtime.engine.rank_context import RankContext


class WriteMonitor:
    """Checks for external writes before each optimizer step, and accepts the values after it."""

    def __init__(self, context: RankContext, is_enabled: bool):
        """Creates a monitor, which does nothing unless `is_enabled` is set."""
        self._context = context
        self._replica = context.replica
        self._writes = context.replica.writes
        self._buffers = BufferProbe()
        self._steps = 0
        self._has_warned_of_recurrence = False
        # A CPU copy of the run's model, which exists from `continue_run` to the first step.
        self._run_weights: tuple[tuple[TensorSlot, ...], Tensor] | None = None
        self._detector: WriteDetector | None = None  # while it is in use
        if is_enabled:
            self._detector = self._writes.detector = WriteDetector(self._replica.layout)

    def accept(self) -> None:
        """Records the model's current values as the result of training."""
        if self._detector is not None:
            self._detector.accept()

    def check(self) -> None:
        """Counts the tensors that have changed since the latest `accept` as written."""
        if self._detector is not None:
            self._detector.check()

    def before_step(self) -> None:
        """Checks for writes at the start of a local step. The first two calls sync the GPU."""
        self._steps += 1
        self.undo_initial_writes()
        self._buffers.before_step()
        # A running statistic changes before the first step, or else before the second.
        if self._steps <= 2:
            self._find_initial_writes()
        self.check()
        if self._steps == 1:
            self._replica.renew_copies()  # the script may have loaded weights since the start

    def step_done(self) -> None:
        """Accepts the model's values at the end of a step boundary."""
        detector = self._detector
        if detector is None:
            return
        if detector.layout is self._replica.layout:
            detector.accept()
        else:  # parameters have been unfrozen
            detector = WriteDetector(self._replica.layout, detector.ignored)
            self._detector = self._writes.detector = detector
        while self._writes.recurring:
            slot = self._writes.recurring.popleft()
            if slot.section is Section.BUFFER and slot.name in detector.ignored:
                self._buffers.add(slot)
            else:
                self._warn_of_recurrence(slot)
        self._buffers.step_done()
        self._warn_if_undone(after_steps=WINDOW_STEPS)

    def changed_parameters(self) -> list[str]:
        """Returns the watched parameters changed since the latest step. Synchronizes the GPU."""
        if self._detector is None:
            return []
        changed = self._detector.wait_changed()
        return [slot.name for slot in changed if slot.section is not Section.BUFFER]

    def copy_late_writes(self) -> dict[str, Tensor]:
        """Returns CPU copies of the written tensors that the final average would overwrite."""
        if self._detector is None:
            return {}
        self._detector.wait_changed()  # after which a GPU has completed all checks
        names = self._writes.find_late()
        slots = [slot for slot in self._replica.layout.slots if slot.name in names]
        return {slot.name: slot.values().detach().to("cpu", copy=True) for slot in slots}

    # Before the first step

    def continue_run(self) -> None:
        """Declares that the model now holds the weights of a run that was joined or resumed."""
        if self._detector is not None:
            self._detector.accept()
            self._run_weights = self._replica.layout.slots, self._replica.parameters()

    @torch.no_grad()
    def undo_initial_writes(self) -> None:
        """Restores the weights of a joined or resumed run if the script has overwritten them.

        The run's model already contains whatever the script does to its weights before training.
        This method has an effect only once after `continue_run`.
        """
        run_weights = self._run_weights
        self._run_weights = None
        if run_weights is None or not (written := self._find_initial_writes()):
            return
        slots, weights = run_weights
        for slot in slots:
            slot.values().copy_(weights[slot.begin : slot.end].view(slot.shape))
        for fragment in self._replica.fragments:
            self._replica.hooks.on_apply(fragment)
        self.accept()
        logging.getLogger("lasgd").warning(
            f"{self._context.lifecycle.where}: the script has overwritten {written[0]!r} after "
            "this rank had joined or resumed the run. The run's weights have been restored. Load "
            "initial weights before lasgd.attach"
        )

    def _find_initial_writes(self) -> list[str]:
        """Returns the written tensors, and stops watching changed buffers other than masks."""
        if self._detector is None:
            return []
        written = []
        for slot in self._detector.wait_changed():
            if slot.section is Section.BUFFER and not is_mask(slot):
                self._detector.ignored.add(slot.name)
                self._buffers.add(slot)
            else:
                written.append(slot.name)
        return written

    # Warnings

    def _warn_of_recurrence(self, slot: TensorSlot) -> None:
        if self._has_warned_of_recurrence:
            return
        self._has_warned_of_recurrence = True
        if slot.name in self._replica.counters.written_parameters:
            consequence = (
                "such changes are averaged like steps, and those parameters get no outer momentum. "
                "Apply a mask or a clamp again after the run, and do not load into such tensors"
            )
        else:
            consequence = (
                "the whole model is sent each time, and the run continues without outer momentum, "
                "which costs accuracy on slow links"
            )
        self._context.warn(
            f"the script keeps changing {slot.name!r} outside of optimizer.step(), so {consequence}"
        )

    def warn_at_end(self, undone: Sequence[str]) -> None:
        """Warns of the writes that the final model lacks, such as the late ones to `undone`."""
        if undone:
            self._writes.record_undone(undone[0])
        self._warn_if_undone(after_steps=0)

    def _warn_if_undone(self, after_steps: int) -> None:
        """Warns if the leader has not matched a write of this rank within `after_steps` steps."""
        unmatched = self._writes.unmatched
        counters = self._replica.counters
        if unmatched is None or counters.local_steps < unmatched[0] + after_steps:
            return
        self._writes.unmatched = None
        if not self._writes.are_recurring:
            self._context.warn(
                f"this rank's change of {unmatched[1]!r} outside of optimizer.step() was undone, "
                "because only the leader's changes count. Make it on every rank at the same point "
                "of training, such as the end of an epoch"
            )

"""Tells the write detector which changes of the model come from an optimizer, and warns the user.

Any other change is an external write (averaging/model/external_writes.py). The monitor runs on the
training thread.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from lasgd.averaging.model.external_writes import REPEAT_STEPS, WINDOW_STEPS
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.model.write_detector import WriteDetector
from lasgd.averaging.tensors.flat_layout import Section, TensorSlot


class WriteMonitor:
    """Checks for external writes before each optimizer step, and accepts the values after it."""

    def __init__(self, replica: Replica, warn: Callable[[str], None], is_enabled: bool):
        """Creates a monitor, which does nothing unless `is_enabled` is set."""
        self._warn = warn
        self._replica = replica
        self._writes = replica.writes
        self._buffers = BufferProbe()
        self._steps = 0
        self._has_warned_of_recurrence = False
        # A CPU copy of the run's model, which exists from `continue_run` to the first step.
        self._run_weights: tuple[tuple[TensorSlot, ...], Tensor] | None = None
        self._detector: WriteDetector | None = None  # while it is in use
        if is_enabled:
            self._use_detector(WriteDetector(self._replica.layout))

    def _use_detector(self, detector: WriteDetector) -> None:
        self._detector = detector
        self._writes.use_detector(detector)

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
            self._use_detector(detector)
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
            slot.values().detach().copy_(weights[slot.begin : slot.end].view(slot.shape))
        self._replica.merged.update(range(len(self._replica.fragments)))
        self.accept()
        logging.getLogger("lasgd").warning(
            f"rank {self._replica.counters.rank}: the script has overwritten {written[0]!r} after "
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
                "Under lasgd.attach, apply a mask or a clamp again after the run, and do not load "
                "into such tensors"
            )
        else:
            consequence = (
                "the whole model is sent each time, and the run continues without outer momentum, "
                "which costs accuracy on slow links"
            )
        self._warn(
            f"the script keeps changing {slot.name!r} outside of optimizer.step(), so {consequence}"
        )

    def warn_at_end(self, undone: Sequence[str]) -> None:
        """Warns of the writes that the final model lacks, such as the late ones to `undone`."""
        if undone:
            self._writes.record_undone(undone[0])
        self._warn_if_undone(after_steps=0)

    def _warn_if_undone(self, after_steps: int) -> None:
        """Warns if the leader has not matched a write of this rank within `after_steps` steps."""
        name = self._writes.pop_unmatched(after_steps)
        if name and not self._writes.are_recurring:
            self._warn(
                f"this rank's change of {name!r} outside of optimizer.step() was undone, "
                "because only the leader's changes count. Make it on every rank at the same point "
                "of training, such as the end of an epoch"
            )


MIN_KEPT_SHARE = 1 / 3
"""A buffer is no statistic if a change keeps this share of its nonzero values. A queue that began
empty keeps about half of them at its second change."""


@dataclass
class _Observation:
    slot: TensorSlot
    remaining_steps: int = REPEAT_STEPS
    before: Tensor | None = None  # a CPU copy from the end of the latest step


class BufferProbe:
    """Finds out whether a buffer that keeps changing may be averaged.

    A step gives all elements of a running statistic new values, and the mean of such statistics is
    a statistic too. A queue, a memory bank or a mask keeps most of its values, and the mean of
    unrelated entries is no valid entry. Each rank therefore keeps its own values of such a buffer.

    It observes one change of each buffer that is added, and synchronizes a GPU until then.
    """

    def __init__(self) -> None:
        self._observations: list[_Observation] = []

    def add(self, slot: TensorSlot) -> None:
        """Begins to observe a buffer that the script has changed."""
        if is_mask(slot):  # a single correction would spoil it for good
            slot.keep_local()
        else:
            self._observations.append(_Observation(slot))

    def step_done(self) -> None:
        """Records the buffers at the end of a step boundary, after any correction."""
        for observation in self._observations:
            observation.before = _read(observation.slot)

    def before_step(self) -> None:
        """Judges the buffers that the script has changed since `step_done`."""
        self._observations = [each for each in self._observations if not _judge(each)]


def _judge(observation: _Observation) -> bool:
    """Makes a buffer local if it is no statistic. Returns whether the observation has ended."""
    before = observation.before
    if before is None:
        return False
    after = _read(observation.slot)
    if torch.equal(before, after):
        observation.remaining_steps -= 1
        return observation.remaining_steps == 0
    if _keeps_values(before, after):
        observation.slot.keep_local()
    return True


def _keeps_values(before: Tensor, after: Tensor) -> bool:
    # Zeros say nothing, because they also stay in a statistic of something that has not occurred.
    is_nonzero = after != 0
    min_kept = max(1.0, MIN_KEPT_SHARE * int(is_nonzero.sum()))
    if int((is_nonzero & (after == before)).sum()) >= min_kept:
        return True
    # A queue may shift its entries. In 16 bits, values would recur by chance.
    return after.element_size() > 2 and int(torch.isin(after[is_nonzero], before).sum()) >= min_kept


def _read(slot: TensorSlot) -> Tensor:
    return slot.values().detach().to("cpu", copy=True)


def is_mask(buffer: TensorSlot) -> bool:
    """Returns whether a buffer holds zeros, ones and nothing else. Synchronizes the GPU."""
    is_zero = buffer.values() == 0
    is_one = buffer.values() == 1
    return bool((is_zero | is_one).all() & is_zero.any() & is_one.any())

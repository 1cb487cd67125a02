"""Tells the replica's write detector which changes of the model come from an optimizer.

Any other change is an external write, such as loading weights or pruning
(docs/design/0037-external-writes.md). The monitor runs on the training thread.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable

from torch import Tensor

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.core.flat_layout import FlatLayout, Section, TensorSlot, memory_key
from lasgd.library.core.write_detector import NamesGetter
from lasgd.library.core.write_reporter import REPEAT_COUNT
from lasgd.library.runtime.engine.rank_context import RankContext


class WriteMonitor:
    """Checks for external writes before each optimizer step, and accepts the values after it."""

    def __init__(self, context: RankContext, is_enabled: bool, checks_steps: bool = True):
        """Creates a monitor, which does nothing unless it `is_enabled`.

        Without `checks_steps`, it checks only before the first step.
        """
        self._context = context
        self._replica = context.replica
        self._checks_steps = checks_steps
        self._has_stepped = False
        # A CPU copy of the run's model, which exists from `continue_run` to the first step.
        self._run_weights: tuple[FlatLayout, Tensor] | None = None
        if is_enabled:
            self._replica.write_rounds.start_detecting()

    @property
    def checks_steps(self) -> bool:
        """Whether writes are detected at every step."""
        return self._replica.writes is not None and self._checks_steps

    def continue_run(self) -> None:
        """Declares that the model now holds the weights of a run that was joined or resumed."""
        if self._replica.writes is not None:
            self.accept()
            self._run_weights = self._replica.layout, self._replica.parameters()

    def accept(self) -> None:
        """Records the model's current values as the result of training."""
        if self._replica.writes is not None and (self._checks_steps or not self._has_stepped):
            self._replica.writes.accept()

    def check(self) -> None:
        """Counts the tensors that have changed since the latest `accept` as written."""
        if self._replica.writes is not None and self._checks_steps:
            self._replica.writes.check()

    def mark_repeated(self, parameters: Iterable[Tensor]) -> None:
        """Counts the `parameters` as written repeatedly, although an optimizer has done that."""
        writes = self._replica.writes
        keys = set(map(memory_key, parameters))
        if writes is None or not keys:
            return
        names = {slot.name for slot in writes.slots if memory_key(slot.tensor()) in keys}
        writes.mark(names - writes.repeated, REPEAT_COUNT)

    def before_step(self, have_rounds_begun: bool) -> None:
        """Checks for writes at the start of a local step.

        Before the first one, it synchronizes with the device.
        """
        if not self._has_stepped:
            self.undo_initial_writes()
            self._handle_initial_writes(have_rounds_begun)
            self._replica.renew_copies()  # the script may have loaded weights since the start
            self._has_stepped = True
        self.check()

    def step_done(self) -> None:
        """Accepts the model's values at the end of a step boundary."""
        writes = self._replica.writes
        if writes is None:
            return
        writes.count_step()
        if writes.layout is not self._replica.layout:  # parameters have been unfrozen
            self._replica.write_rounds.start_detecting()
        else:
            self.accept()

    def start_changed(self) -> NamesGetter:
        """Like `changed_tensors`, but only its result waits for the device."""
        writes = self._replica.writes
        if writes is None or not self._checks_steps:
            return list
        return writes.start_changed()

    def changed_tensors(self) -> list[TensorSlot]:
        """Returns the tensors that have changed since the latest step. Synchronizes."""
        writes = self._replica.writes
        if writes is None or not self._checks_steps:
            return []
        return writes.wait_changed()

    def changed_parameters(self, ignored: Collection[str] = ()) -> list[str]:
        """Returns the parameters that have changed since the latest step, unless `ignored`."""
        changed = _parameters(self.changed_tensors())
        return [slot.name for slot in changed if slot.name not in ignored]

    def undo_initial_writes(self) -> None:
        """Restores the weights of a joined or resumed run if the script has overwritten them.

        The run's model already contains whatever the script does to its weights before training.
        This has an effect only once after `continue_run`.
        """
        writes = self._replica.writes
        run_weights = self._run_weights
        self._run_weights = None
        if writes is None or run_weights is None:
            return
        changed = writes.wait_changed()
        parameters = _parameters(changed)
        if not parameters:
            return
        message = (
            f"{self._context.lifecycle.where}: the script has overwritten {parameters[0].name!r} "
            "after this rank had joined or resumed the run"
        )
        if not self._checks_steps:  # the replica holds only a copy of the model
            raise ConfigurationError(
                f"{message}, which would roll the run back. Load weights before lasgd.attach"
            )
        layout, weights = run_weights
        names = {slot.name for slot in changed}
        self._replica.restore([slot for slot in layout.slots if slot.name in names], weights)
        writes.accept()
        logging.getLogger("lasgd").warning(
            f"{message}. The run's weights have been restored. Load initial weights before "
            "lasgd.attach"
        )

    def _handle_initial_writes(self, have_rounds_begun: bool) -> None:
        """Handles what the script has written between `attach` and the first step."""
        writes = self._replica.writes
        if writes is None:
            return
        writes.layout.find_masks()
        changed = writes.wait_changed()
        parameters = _parameters(changed)
        if parameters and not have_rounds_begun:
            # Nothing has been averaged yet, so these values are simply the start of the run.
            self._replica.write_rounds.take_as_mean(parameters)
            writes.accept()
            writes.mark([slot.name for slot in changed if slot.section is Section.BUFFER])
        has_changed_buffers = len(parameters) < len(changed)
        if has_changed_buffers:
            writes.hold_until_calibrated()


def _parameters(slots: list[TensorSlot]) -> list[TensorSlot]:
    return [slot for slot in slots if slot.section is not Section.BUFFER]

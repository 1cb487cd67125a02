"""Saves the checkpoints of `attach(run=...)`, without any call in the training loop."""

from __future__ import annotations

from lasgd.library.checkpoint.checkpointer import Checkpointer
from lasgd.library.core.run_state import EndReason
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.rank_runtime import RankRuntime


class AutomaticCheckpoints(RuntimeComponent):
    """Calls a Checkpointer between the iterations of the training loop and at its end."""

    def __init__(self, checkpointer: Checkpointer, runtime: RankRuntime):
        self._checkpointer = checkpointer
        self._runtime = runtime
        self._has_checked_scheduler = False
        runtime.loop.on_iteration(self._after_iteration)

    def _after_iteration(self) -> None:
        # The script may create and register its scheduler at any time before the first step.
        if not self._has_checked_scheduler and self._checkpointer.lacks_scheduler:
            self._runtime.metrics_logger.warn(
                "the optimizer has a learning rate scheduler that checkpoints do not include, so a "
                "resumed run would restart its schedule. Call "
                "averaging.register_state(scheduler=scheduler) before the first step"
            )
        self._has_checked_scheduler = True
        self._checkpointer.save_if_due()

    def wait_finalized(self) -> None:
        """Saves the checkpoint of a run that has finished or stopped, and waits for the disk."""
        self._checkpointer.save_if_due()
        self._checkpointer.save_final()
        self._checkpointer.close()

    def wait_closed(self, timeout_s: float) -> None:
        """Saves the checkpoint of a rank that has left the run, and waits for the disk."""
        # Any other close may follow an exception in the middle of a step.
        if self._runtime.run_state.end is EndReason.DEPARTED:
            self._checkpointer.save_if_due()
        self._checkpointer.close()

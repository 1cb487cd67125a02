"""Copies the leader's state when a checkpoint is due, and writes it in a background thread.

Saving needs no communication between nodes. Hosts that do not share the run folder each have a
leader of their own, and a resumed run takes the newest of their checkpoints.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from pathlib import Path

from torch import Tensor

from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.interface.status import RankRequestFlags
from lasgd.elastic.checkpoint.file_format import Contents, write_checkpoint
from lasgd.elastic.checkpoint.script_state import ScriptState
from lasgd.elastic.loop.training_run import TrainingRun
from lasgd.elastic.monitoring.component import RunComponent
from lasgd.errors import ConfigurationError
from lasgd.system.devices import HostCopies

FIRST_CHECKPOINT_S = 15.0
"""The seconds until the first time-based checkpoint. The interval then doubles up to
`checkpoint_every_s`."""

WRITE_TIMEOUT_S = 600.0
"""How long the end of a run waits for a checkpoint to reach the disk."""


class CheckpointSaver(RunComponent):
    """Saves checkpoints between the iterations of the training loop, and at its end."""

    def __init__(
        self,
        folder: Path,
        runtime: TrainingRun,
        state: ScriptState,
        leads_folder: Callable[[], bool],
        warn: Callable[[str], None],
    ):
        """`warn` is called, on any thread, for each checkpoint that is not saved."""
        self._folder = folder
        self._runtime = runtime
        self._progress = runtime.loop_state
        self._config = runtime.config
        self._state = state
        self._leads_folder = leads_folder
        self._warn = warn
        self._writer: threading.Thread | None = None
        self._has_saved_last = False
        self._schedule_next()
        runtime.loop.on_iteration(self._after_iteration)
        # A stopped run saves before the interrupted epoch counts as complete, and resumes in it.
        runtime.loop.on_last_batch(self._save_if_due)

    def wait_finalized(self) -> None:
        """Saves a stopped run, or the final average, from which a larger budget continues."""
        if self._progress.end is not EndReason.STOP:  # the rank may have saved while leaving
            self._has_saved_last = False
        self._save_last()
        self._wait_written()

    def wait_closed(self, timeout_s: float) -> None:
        """Saves the state of a rank that has left, because it may be the run's last rank."""
        # Any other close may follow an exception in the middle of a step. A node has saved when
        # its ranks agreed to leave.
        if self._progress.end is EndReason.DEPARTED and self._runtime.role.is_alone:
            self._save_last()
        self._wait_written()

    def _after_iteration(self) -> None:
        self._state.step_done()
        self._save_if_due()

    def _save_if_due(self) -> None:
        progress = self._progress
        if progress.end is EndReason.STOP or self._runtime.counters.is_leaving:
            self._save_last()
            return
        is_due = self._intervals() > self._saved_intervals or progress.elapsed_s >= self._due_s
        # A checkpoint that cannot be taken now stays due.
        if is_due and progress.end is None and self._try_saving():
            self._schedule_next()

    def _intervals(self) -> int:
        progress = self._progress
        intervals = self._config.checkpoints
        return progress.budget.completed_intervals(progress.samples, progress.elapsed_s, intervals)

    def _schedule_next(self) -> None:
        self._saved_intervals = self._intervals()
        self._due_s = math.inf
        if every_s := self._config.checkpoint_every_s:
            elapsed_s = self._progress.elapsed_s
            self._due_s = elapsed_s + min(every_s, max(FIRST_CHECKPOINT_S, elapsed_s))

    def _save_last(self) -> None:
        if self._has_saved_last:
            return
        self._has_saved_last = True
        self._wait_written()
        if not self._try_saving():
            self._warn(
                "the last checkpoint was not saved: this rank is recovering, or is still writing "
                "the previous checkpoint"
            )

    def _try_saving(self) -> bool:
        """Starts writing if this rank leads its folder. Returns False if it cannot do so now."""
        runtime = self._runtime
        if not runtime.role.is_member or not self._leads_folder():
            return True
        is_writing = self._writer is not None and self._writer.is_alive()
        is_ready = runtime.replica.is_healthy and not is_writing
        if is_ready:
            try:
                self._start_writing()
            except ConfigurationError as error:  # which must not end the training
                self._warn(f"a checkpoint was not saved: {error}")
        return is_ready

    def _start_writing(self) -> None:
        """Copies the state to the host, without waiting for a GPU, and starts the writer thread."""
        runtime = self._runtime
        state = self._state
        copies = HostCopies()
        tensors: dict[str, Tensor] = {}

        def add_tensor(name: str, tensor: Tensor) -> None:
            if name in tensors:
                raise ConfigurationError(f"two tensors would have the name {name}")
            tensors[name] = copies.add(tensor)

        states = state.encode(add_tensor)
        samples, position = runtime.position()
        contents = Contents(
            samples=samples,
            elapsed_s=self._progress.elapsed_s,
            round=self._progress.round,
            position=position,
            budget=state.budget,
            hyperparameters=state.hyperparameters,
            has_joined=runtime.has_joined or state.is_from_late_joiner,
            has_unlike_data=runtime.counters.has_requested(RankRequestFlags.BY_SHARD),
            shapes=state.shapes,
            states=states,
        )
        # Other tensors, such as an attention mask, may hold infinity on purpose.
        layout = runtime.replica.layout
        averaged = {f"model/{key}" for key in layout.names(runtime.role.module)}
        trained = [name for name in tensors if name in averaged or name.startswith("optimizer")]

        def write() -> None:
            try:
                copies.wait()
                _check_finite({name: tensors[name] for name in trained})
                write_checkpoint(self._folder, contents, tensors)
            except Exception as error:  # a full disk raises many types, and none may end training
                self._warn(f"a checkpoint was not saved, and the earlier ones are kept: {error}")

        self._writer = threading.Thread(target=write, name="lasgd-checkpoint", daemon=True)
        self._writer.start()

    def _wait_written(self) -> None:
        if self._writer is None:
            return
        self._writer.join(WRITE_TIMEOUT_S)
        if self._writer.is_alive():
            self._warn(f"a checkpoint was not written within {WRITE_TIMEOUT_S:g} s")


def _check_finite(tensors: dict[str, Tensor]) -> None:
    for name, tensor in tensors.items():
        if not tensor.isfinite().all():
            raise ValueError(f"{name} holds NaN or Inf")

"""Implements the arguments `run` and `trackers` of `attach`: records, metrics and checkpoints."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from lasgd.library.checkpoint.automatic import AutomaticCheckpoints
from lasgd.library.checkpoint.checkpointer import Checkpointer
from lasgd.library.common.errors import PeerError
from lasgd.library.common.extras import require
from lasgd.library.recording.trackers import Tracker, TrackerSink, check_trackers
from lasgd.library.run_folder.file_utils import find_paths
from lasgd.library.runtime.averaging import Averaging
from lasgd.library.runtime.rank_runtime import RankRuntime
from lasgd.library.runtime.run_plan import RunPlan

if TYPE_CHECKING:
    from lasgd.library.recording.recorder import Recorder


class RunFiles:
    """The outputs of a run without a folder, which only logs to its trackers."""

    kind: bool | Literal["checkpoints"] = False
    """What is written. It must be equal on all ranks, because saving is collective."""
    is_recorded = False
    saves_checkpoints = False

    def __init__(self, trackers: Sequence[str | Tracker]):
        check_trackers(trackers)
        self.warn: Callable[[str], None] = logging.getLogger("lasgd").warning
        """Receives the problems that do not end the run."""
        self._trackers = trackers
        self._folder: Path | None = None
        self._settings: Mapping[str, Any] = {}

    def open(self, plan: RunPlan, shared_settings: Mapping[str, Any]) -> None:
        """Prepares the outputs, before the ranks synchronize. Raises ConfigurationError."""
        lr = plan.optimizers[0].param_groups[0].get("lr")  # may be None, as in Adafactor
        self._settings = {
            "model": type(plan.role.module).__name__,
            "optimizer": ", ".join(type(optimizer).__name__ for optimizer in plan.optimizers),
            "lr": None if lr is None else float(lr),
            "batch_size": plan.batch_size,
            **shared_settings,
        }

    def release(self, reason: str | None = None) -> None:
        """Undoes `open`, because attaching has failed."""

    def has_checkpoint(self) -> bool:
        """Returns whether this rank has a checkpoint from which the run would resume."""
        return False

    def bind(self, runtime: RankRuntime) -> None:
        """Subscribes the outputs to the metrics of `runtime`."""
        for tracker in self._trackers:
            sink = TrackerSink(tracker, runtime.leadership, self._folder, self._settings)
            runtime.metrics_logger.add_sink(sink)

    def wait_resumed(self, runtime: RankRuntime, must_resume: bool) -> Checkpointer | None:
        """Resumes from the newest checkpoint of any rank, and returns the checkpointer, if any."""
        return None


class RecordedRunFiles(RunFiles):
    """The outputs of a run that has a `Recorder`."""

    kind = True
    is_recorded = True

    def __init__(self, trackers: Sequence[str | Tracker], recorder: Recorder):
        super().__init__(trackers)
        self.warn = recorder.warn
        self._recorder = recorder
        self._folder = recorder.folder

    def open(self, plan: RunPlan, shared_settings: Mapping[str, Any]) -> None:
        """Registers this rank in the run folder. Raises ConfigurationError if it is in use."""
        super().open(plan, shared_settings)
        rank = plan.role.rank_in(plan.group)
        self._recorder.open(plan.group, rank, plan.config.lighthouse or "", self._settings)

    def release(self, reason: str | None = None) -> None:
        """Releases the run folder."""
        self._recorder.release()

    def bind(self, runtime: RankRuntime) -> None:
        """Subscribes the recorder and the trackers to the metrics of `runtime`."""
        self._recorder.bind(runtime)
        runtime.add_component(self._recorder)
        super().bind(runtime)


class CheckpointedRunFiles(RecordedRunFiles):
    """The outputs of a run that has a folder for its records and its checkpoints."""

    kind = "checkpoints"
    saves_checkpoints = True

    def open(self, plan: RunPlan, shared_settings: Mapping[str, Any]) -> None:
        """Registers this rank in the run folder. A larger budget reopens a finished run."""
        self._recorder.extend(plan.samples, plan.seconds)
        super().open(plan, shared_settings)

    def has_checkpoint(self) -> bool:
        """Returns whether the run folder has a checkpoint shard."""
        return any(find_paths(self._recorder.folder, "checkpoints/*/rank-*-of-*.pt"))

    def wait_resumed(self, runtime: RankRuntime, must_resume: bool) -> Checkpointer | None:
        """Makes the run save checkpoints, and resumes from the newest of any rank. Collective."""
        recorder = self._recorder
        objects: dict[str, Any] = {"model": runtime.role.module}
        for index, optimizer in enumerate(runtime.workers.optimizers):
            name = f"optimizer {index}" if index else "optimizer"
            objects[name] = optimizer
        folder = recorder.folder / "checkpoints"
        checkpointer = Checkpointer(
            folder, Averaging(runtime), objects, is_leader=recorder.is_leader, warn=self.warn
        )
        # It precedes the recorder, so that the checkpoint of a stopped run is complete when
        # run.json says so.
        runtime.add_component(AutomaticCheckpoints(checkpointer, runtime), before=recorder)

        # Of the ranks of a node, only the leader has heard from the other members.
        must_resume = runtime.role.wait_first("must resume", must_resume)
        if not must_resume and not runtime.has_joined:
            checkpointer.start_new_run()
        elif checkpointer.resume():
            runtime.workers.write_monitor.continue_run()
            if recorder.is_leader():
                progress = runtime.loop_state.progress
                message = f"{recorder.folder}: resuming at {progress:.1%} of the budget"
                logging.getLogger("lasgd").warning(message)
        elif must_resume:  # the ranks' weights may differ
            raise PeerError(
                f"{folder}: the only checkpoint was lost while the ranks resumed. Start them again"
            )
        return checkpointer


def create_run_files(
    run: str | os.PathLike[str] | Recorder | None, trackers: Sequence[str | Tracker]
) -> RunFiles:
    """Returns the outputs for these arguments of `attach`. Raises ConfigurationError."""
    if run is None:
        return RunFiles(trackers)
    require("record", "recording a run")
    from lasgd.library.recording.recorder import Recorder  # which needs that extra

    if isinstance(run, Recorder):
        return RecordedRunFiles(trackers, run)
    return CheckpointedRunFiles(trackers, Recorder(run))

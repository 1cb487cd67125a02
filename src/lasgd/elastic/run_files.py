"""Implements the arguments `run` and `trackers` of `attach`: records, metrics and checkpoints."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from lasgd.averaging.interface.status import RankRequestFlags
from lasgd.elastic.checkpoint.file_format import Checkpoint, read_checkpoint, read_newest
from lasgd.elastic.checkpoint.saving import CheckpointSaver
from lasgd.elastic.checkpoint.script_state import ScriptState
from lasgd.elastic.checkpoint.transfer import wait_newest
from lasgd.elastic.loop.role import Role
from lasgd.elastic.loop.run_plan import RunPlan
from lasgd.elastic.loop.training_run import TrainingRun
from lasgd.elastic.membership.initial_sync import unique_state
from lasgd.records.folder.versions import find_checkpoints
from lasgd.records.trackers import Tracker, TrackerSink, check_trackers

if TYPE_CHECKING:
    from lasgd.elastic.recording.recorder import Recorder


class RunFiles:
    """The outputs of a run without a folder, which only logs to its trackers."""

    kind: bool | Literal["checkpoints"] = False
    """Which files the run writes: none (False), its records (True), or also "checkpoints". The
    value must be equal on all ranks, because resuming is collective."""
    is_recorded = False
    saves_checkpoints = False

    def __init__(self, trackers: Sequence[str | Tracker]):
        check_trackers(trackers)
        self.warn: Callable[[str], None] = logging.getLogger("lasgd").warning
        """The function that reports problems that do not end the run."""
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

    def wait_checkpoint(self, plan: RunPlan) -> None:
        """Gets the newest checkpoint of any member, if some member has a checkpoint. Collective."""

    def wait_restored(self, plan: RunPlan) -> None:
        """Loads the newest checkpoint into the model and optimizers, before the runtime exists."""

    def bind(self, runtime: TrainingRun) -> None:
        """Subscribes the outputs to the metrics of `runtime`."""
        for tracker in self._trackers:
            preceding_ranks = runtime.leadership.preceding_ranks
            sink = TrackerSink(tracker, preceding_ranks, self._folder, self._settings)
            runtime.metrics_logger.add_sink(sink)

    def wait_resumed(self, runtime: TrainingRun) -> ScriptState | None:
        """Restores the run's progress, and starts to save checkpoints, if the run has any.

        Returns the objects that checkpoints hold, or None if the run saves no checkpoints.
        """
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

    def bind(self, runtime: TrainingRun) -> None:
        """Subscribes the recorder and the trackers to the metrics of `runtime`."""
        self._recorder.bind(runtime)
        runtime.add_component(self._recorder)
        super().bind(runtime)


class CheckpointedRunFiles(RecordedRunFiles):
    """The outputs of a run that has a folder for its records and its checkpoints."""

    kind = "checkpoints"
    saves_checkpoints = True

    def __init__(self, trackers: Sequence[str | Tracker], recorder: Recorder):
        super().__init__(trackers, recorder)
        self._checkpoints = recorder.folder / "checkpoints"
        self._newest: Checkpoint | None = None

    def open(self, plan: RunPlan, shared_settings: Mapping[str, Any]) -> None:
        """Registers this rank in the run folder. A larger budget reopens a finished run."""
        self._state = ScriptState(plan, self.warn)
        self._recorder.extend(plan.samples, plan.seconds)
        super().open(plan, shared_settings)
        for name, _ in plan.role.averaged.named_parameters():
            if name in plan.layout.local:
                self.warn(
                    f"{name!r} differs between ranks, but checkpoints hold only the leader's "
                    "values, which all ranks get when the run resumes. Save the values of the "
                    "other ranks yourself"
                )

    def has_checkpoint(self) -> bool:
        """Returns whether the run folder has a checkpoint, even a damaged one."""
        return bool(find_checkpoints(self._checkpoints))

    def wait_checkpoint(self, plan: RunPlan) -> None:
        """Gets the newest checkpoint of any member. Raises ConfigurationError and PeerError."""
        known = unique_state(plan.role.averaged).values()
        timeout_s = plan.config.start_timeout_s
        self._newest = wait_newest(plan.group, self._checkpoints, known, timeout_s, self.warn)

    def wait_restored(self, plan: RunPlan) -> None:
        """Loads the checkpoint, if there is one, so that the replica starts from its model."""
        if plan.group.is_joining:  # the run may have resumed while this rank was disconnected
            return
        self._newest = _wait_shared(plan.role, self._newest)
        if self._newest is not None:
            self._state.restore(self._newest, restores_model=True)

    def wait_resumed(self, runtime: TrainingRun) -> ScriptState:
        """Restores the run's progress, starts saving checkpoints, and returns their objects."""
        recorder = self._recorder
        if runtime.has_joined:
            self._wait_restored_after_joining(runtime)
        elif self._newest is not None:
            contents = self._newest.contents
            if contents.has_unlike_data and runtime.plan.chooses_weighting:
                runtime.counters.request(RankRequestFlags.BY_SHARD)
            runtime.wait_resumed(
                contents.round, contents.samples, contents.elapsed_s, contents.position
            )
            if recorder.is_leader():
                progress = runtime.loop_state.progress
                message = (
                    f"{recorder.folder}: resuming at {progress:.1%} of the budget. If the data or "
                    "the script has changed, use another folder"
                )
                logging.getLogger("lasgd").warning(message)
        self._newest = None  # which closes the file

        saver = CheckpointSaver(
            self._checkpoints, runtime, self._state, recorder.is_leader, self.warn
        )
        # The saver precedes the recorder, so that the checkpoint of a stopped run is complete when
        # run.json says so.
        runtime.add_component(saver, before=recorder)
        return self._state

    def _wait_restored_after_joining(self, runtime: TrainingRun) -> None:
        """Restores the state that joining does not transfer, such as a scheduler, from disk."""
        own = read_newest(self._checkpoints)[0] if runtime.role.is_member else None
        samples = runtime.run_state.samples
        if own is not None and own.contents.samples > samples:
            self.warn(
                f"this rank has joined a run at {samples:,} samples, although {own.path} has "
                f"{own.contents.samples:,}. That checkpoint is kept until the run has caught up. "
                "To resume from it, stop all ranks and start them together: give `lasgd run` on "
                "the first machine the option --machines"
            )
            own = None
        checkpoint = _wait_shared(runtime.role, own)
        if checkpoint is not None:
            self._state.restore(checkpoint, restores_model=False)
            runtime.loop.resume_epochs(checkpoint.contents.position)


def _wait_shared(role: Role, checkpoint: Checkpoint | None) -> Checkpoint | None:
    """Returns the `checkpoint` of a node's first rank on all its ranks, which read that file."""
    own_path = None if checkpoint is None else str(checkpoint.path.absolute())
    path = role.wait_first("resume", own_path)
    if role.is_member or path is None:
        return checkpoint
    return read_checkpoint(Path(path))


def create_run_files(
    run: str | os.PathLike[str] | Recorder | None, trackers: Sequence[str | Tracker]
) -> RunFiles:
    """Returns the outputs for these arguments of `attach`. Raises ConfigurationError."""
    if run is None:
        return RunFiles(trackers)
    from lasgd.elastic.recording.recorder import Recorder  # pydantic is slow to import

    if isinstance(run, Recorder):
        return RecordedRunFiles(trackers, run)
    return CheckpointedRunFiles(trackers, Recorder(run))

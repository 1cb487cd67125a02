"""The process of one rank of `lasgd train`.

    python -m lasgd.recipe.rank OUT [--resume DIR] [--link-emulation X] [--trackers X Y]

It uses `lasgd.attach`, `lasgd.Recorder` and `lasgd.Checkpointer` like any other script. The
settings are read from OUT/settings.json. setup.py builds the model, connection.py connects to the
other ranks, loop.py trains, and evaluation.py evaluates the model and writes the results.
"""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import torch

from lasgd.emulation.slow_steps import SlowStepEmulator
from lasgd.launcher.processes.rank_process import SUPERVISOR_PID_VARIABLE
from lasgd.launcher.processes.safe_output import fail_safe_output, print_line
from lasgd.library.checkpoint.checkpointer import Checkpointer
from lasgd.library.common import devices
from lasgd.library.common.errors import ConfigurationError, LasgdError, PeerError
from lasgd.library.common.rank_state_file import INTERRUPTED
from lasgd.library.common.signals import graceful_stop
from lasgd.library.core.run_state import EndReason
from lasgd.library.recording.rank_reports import RankReport, health_events
from lasgd.library.recording.recorder import Recorder
from lasgd.library.run_folder.disk_space import DiskSpaceMonitor
from lasgd.library.run_folder.records import (
    LinkEmulation,
    RunRecord,
    is_finished,
    read_json,
    write_json_atomically,
)
from lasgd.library.run_folder.timeline import Timeline
from lasgd.library.system.signals import STOP_SIGNALS, hold_sigint
from lasgd.recipe import intra_node_ddp, setup
from lasgd.recipe.connection import on_exit, wait_connection
from lasgd.recipe.data.batches import TrainingLoader
from lasgd.recipe.display.live import ProgressDisplay, format_health_event, print_summary
from lasgd.recipe.eval_snapshots import EvalSnapshotSaver
from lasgd.recipe.evaluation import ResultWriter, recorded_settings
from lasgd.recipe.loop import TrainingLoop
from lasgd.recipe.moving_average import MovingAverage
from lasgd.recipe.resume import RecipeCheckpointState
from lasgd.recipe.settings import TrainSettings

WRITE_TIMEOUT_S = 600.0
"""How long a rank waits for its evaluation snapshots to reach the disk."""

KEPT_CHECKPOINTS = 2
"""A checkpoint is deleted only after the next one has been written."""

MODELS_PER_SHARD = 4
"""A shard contains the model, the momentum, the residual and the latest mean."""


def run_rank(
    settings: TrainSettings,
    out: Path,
    resume: Path | None,
    link_emulation: LinkEmulation,
    trackers: Sequence[str] = (),
) -> int:
    """Trains the rank given by the RANK environment variable.

    Returns 0, or 130 if interrupted. Raises LasgdError.
    """
    stop_signals = [signal.SIGINT] if _is_supervised() else STOP_SIGNALS
    with ExitStack() as stack:
        run = RankTrainingRun(settings, out, resume, link_emulation, trackers, stack)
        stack.enter_context(graceful_stop(run.stop, stop_signals))
        run.train()
        code = run.finish()
        # If Ctrl-C killed this finished rank, the supervisor would terminate the leader too.
        if _is_supervised():
            hold_sigint()
        return code


class RankTrainingRun:
    """Sets up, trains and finishes one rank of an image classification run.

    `stack` releases its resources.
    """

    def __init__(
        self,
        settings: TrainSettings,
        out: Path,
        resume: Path | None,
        link_emulation: LinkEmulation,
        trackers: Sequence[str],
        stack: ExitStack,
    ):
        self.out = out
        self.begin_s = time.perf_counter()
        self.stop_requested = False
        self.link_emulation: LinkEmulation = link_emulation
        self.padding: SlowStepEmulator | None = None
        self.stdout = stack.enter_context(fail_safe_output())
        self.title = (
            f"{settings.algorithm}: {settings.model} on {Path(settings.data).name}, condition "
            f"{settings.condition}"
        )
        self.display = ProgressDisplay(self.title)  # prints nothing unless it is entered
        if int(os.environ.get("RANK", "0")) == 0 and not settings.elastic:
            stack.enter_context(self.display)

        self.display.status("opening data and model")
        self._build_model(settings)
        samples = setup.budget(settings, self.data)

        self.display.status("waiting for the other ranks")
        for topic in ("transport", "hyperparameters"):
            logging.getLogger(f"lasgd.{topic}").filters = [_print_choice]
        transport = setup.transport_factory(settings, link_emulation)
        self.connection = wait_connection(settings, self.data, transport, resume is not None, stack)
        self.settings = self.connection.settings
        self._wait_attached(samples, trackers, stack)
        group = self.connection.group
        if self.settings.nodes != settings.nodes and group.rank == 0:
            self.warn(
                "the machines have different numbers of ranks or GPUs, so every rank trains by "
                "itself"
            )
        if is_finished(out):  # the command has checked only the disk of rank 0
            raise ConfigurationError(
                f"--out: {out} on this host holds a finished run. Choose another folder."
            )

        self._wait_restored(resume)
        if self.recorder.is_leader():
            self._prepare_folder()
        if group.is_elastic:
            stack.enter_context(graceful_stop(self.leave, [signal.SIGTERM]))

    # Setting up

    def _build_model(self, settings: TrainSettings) -> None:
        self.device = devices.select_device(settings.device)
        self.data = setup.open_dataset(settings)
        # The launcher of supervised ranks has printed this line already.
        if os.environ.get("RANK") == "0" and not _is_supervised():
            print_line(self.data.describe())
        self.model = setup.make_model(settings, self.data).to(self.device)
        self.optimizer = setup.make_optimizer(settings, self.model)

    def _wait_attached(
        self, samples: int | None, trackers: Sequence[str], stack: ExitStack
    ) -> None:
        # The recorder is managed, because run.json is written only after the evaluation.
        self.recorder = Recorder(
            self.out,
            title=self.title,
            settings=recorded_settings(self.settings, samples),
            group=self.connection.report_group,
            managed=True,
            on_warning=self._print_warning,
            on_progress=self._show_progress,
            extend_report=self._extend_report,
        )
        self.warn = self.recorder.warnings.add
        self.averaging = setup.wait_attached(
            self.connection, self.model, self.optimizer, samples, self.recorder, trackers
        )
        self.connection.adopt_group(self.averaging)
        stack.callback(self.recorder.release)
        on_exit(stack, self.averaging.close)

    def _wait_restored(self, resume: Path | None) -> None:
        settings = self.settings
        averaging = self.averaging
        # Seeding comes first, so that a checkpoint's random state replaces it.
        torch.manual_seed(setup.rank_seed(settings, averaging.rank))
        state = RecipeCheckpointState(settings, averaging)
        objects = {"recipe": state, "model": self.model, "optimizer": self.optimizer}
        self.moving_average = None
        if settings.ema is not None:
            self.moving_average = MovingAverage(self.model, settings.ema)
            objects["moving_average"] = self.moving_average
        folder = self.out / "checkpoints"
        self.checkpointer = Checkpointer(
            folder, averaging, objects, is_leader=self.recorder.is_leader, warn=self.warn
        )
        if resume is not None and not averaging.has_joined:
            state.wait_restored(self.checkpointer, resume)
        self.snapshots = EvalSnapshotSaver(averaging, self.recorder, state.earlier_wall_s)

    def _prepare_folder(self) -> None:
        self.snapshots.discard_stale()
        # A host with its own disk needs its own copy of the settings to resume.
        try:
            write_json_atomically(self.out / "settings.json", self.settings.model_dump(mode="json"))
        except LasgdError as error:
            self.warn(f"this host cannot resume by itself: {error}")
        monitor = DiskSpaceMonitor(self.out, self._planned_bytes(), self.warn)
        self.averaging.runtime.metrics_logger.add_sink(monitor)

    def _planned_bytes(self) -> dict[str, int]:
        """Returns how much disk space the ranks of this host will need, by purpose."""
        settings = self.settings
        ranks = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        values = self.model.state_dict().values()
        model_bytes = sum(value.nbytes for value in values if isinstance(value, torch.Tensor))
        checkpoint_bytes = 0
        if settings.checkpoints > 0 or settings.checkpoint_every_s > 0:
            checkpoint_bytes = KEPT_CHECKPOINTS * MODELS_PER_SHARD * model_bytes * ranks
        return {
            "the model": model_bytes,
            "checkpoints": checkpoint_bytes,
            # Each evaluation saves every replica and their mean.
            "evaluations": model_bytes * settings.evaluations * (ranks + 1),
        }

    # Signal handlers

    def stop(self) -> None:
        """Requests that all ranks stop training early.

        After training, it stops the evaluation instead.
        """
        self.stop_requested = True
        self.averaging.stop()

    def leave(self) -> None:
        """Makes this rank leave the run while the others continue.

        After training, it stops the evaluation instead.
        """
        if self.averaging.finished:
            self.stop_requested = True
        else:
            self.averaging.leave()

    # Training

    def train(self) -> None:
        """Trains until the end of the run, and waits for the final average and for the disk."""
        settings = self.settings
        self.padding = self._create_padding()
        pins = devices.has_streams(self.device)
        batches = TrainingLoader(
            self.data, settings.seed, settings.batch_size, settings.workers, pins, self.warn
        )
        with closing(batches):
            self._subscribe_to_evaluations()
            loop = TrainingLoop(
                settings,
                self.model,
                self.optimizer,
                batches,
                self.averaging,
                padding=self.padding,
                checkpointer=self.checkpointer,
                notes=self.recorder.warnings,
                moving_average=self.moving_average,
            )
            batches.wait_ready()
            if not self.averaging.has_joined:
                self._wait_started()
            self.display.status("")
            loop.run()

        if settings.checkpoints:
            self.checkpointer.save_final()
        self.checkpointer.close()
        if not self.snapshots.writer.wait_written(WRITE_TIMEOUT_S):
            self.warn(f"an evaluation snapshot was not written within {WRITE_TIMEOUT_S:g} s")

    def _create_padding(self) -> SlowStepEmulator:
        # A restarted rank has a new number, but emulates the same machine as the one it replaces.
        machine = int(os.environ["LOCAL_RANK"]) if _is_supervised() else self.averaging.rank
        return SlowStepEmulator(
            self.settings.condition,
            machine,
            self.settings.world_size,
            self.settings.seed,
            local_step=self.averaging.runtime.counters.local_steps,
            waited_s=self._ddp_waited_s,
        )

    def _ddp_waited_s(self) -> float:
        ddp = self.averaging.runtime.workers.ddp
        if ddp is None:
            return 0.0
        return ddp.waited_s

    def _subscribe_to_evaluations(self) -> None:
        runtime = self.averaging.runtime
        if self.settings.nodes is None:
            runtime.on_replica(self.snapshots.save_replica)
        # Point-to-point algorithms never compute the mean. It is derived from the saved replicas.
        if self.recorder.can_lead() and not runtime.algorithm.uses_p2p:
            runtime.on_evaluation(self.snapshots.save_mean)

    def _wait_started(self) -> None:
        # The clock starts when every rank can load, so that a slowly starting data loader does not
        # count as a straggler.
        group = self.connection.group
        try:
            group.wait_exchange("ready", b"", self.settings.start_timeout_s)
        except PeerError as error:
            group.handle_failure(error)
        self.averaging.start()

    # Finishing

    def finish(self) -> int:
        """Disconnects, writes the results if this rank is the leader, and returns the exit code."""
        if self.averaging.runtime.run_state.end is EndReason.DEPARTED:
            return 0
        record, timelines = self.recorder.wait_results()
        # The evaluation needs no other rank, so they may exit and free their GPUs meanwhile.
        self.averaging.close()
        self.connection.group.leave()
        intra_node_ddp.destroy_process_groups()
        if self.recorder.wait_leadership():
            self._write_results(record, timelines)
        return INTERRUPTED if record.status == "interrupted" else 0

    def _write_results(self, record: RunRecord, timelines: list[Timeline]) -> None:
        runtime = self.averaging.runtime
        record.condition = str(self.settings.condition)
        record.link_emulation = self.link_emulation
        # Unlike the recorder's value, this includes opening the data and building the model.
        record.start_s = (runtime.counters.started_s or self.begin_s) - self.begin_s
        if record.status == "finished":
            try:
                self.snapshots.reduce_replicas()
            except LasgdError as error:  # the disk is full, and the model is more important
                record.notes.append(str(error))

        models = [self.model]
        if self.moving_average is not None:
            models.append(self.moving_average.model)
        writer = ResultWriter(
            self.out, self.settings, self.data, models, self.display, lambda: self.stop_requested
        )
        last_round_s = runtime.workers.rounds.arrived_s or 0.0
        end_agreed_s = runtime.end_agreed_s or time.perf_counter()
        wall_s = self.snapshots.wall_s(max(last_round_s, end_agreed_s))
        wall_s = max(wall_s, runtime.run_state.elapsed_s)  # another rank may have started earlier
        writer.write(record, timelines, wall_s=wall_s)
        print_summary(record.model_dump(mode="json"), out=str(self.out))

    # Called by the recorder, on any thread

    def _show_progress(self, lines: Sequence[Mapping[str, Any]]) -> None:
        events = health_events(self.averaging.runtime.run_state)
        health = [format_health_event(event.model_dump()) for event in events]
        self.display.show_lines(lines, [*health, *self.recorder.warnings.lines])

    def _print_warning(self, message: str) -> None:
        rank = self.connection.group.rank
        if rank != 0 or self.settings.elastic:  # otherwise the display shows it
            print(f"rank {rank}: {message}", flush=True)

    def _extend_report(self, report: RankReport) -> None:
        if self.padding is None:  # a joining rank already saves reports within `attach`
            return
        report.padded_steps = self.padding.steps
        report.overruns = self.padding.overruns
        # All ranks of a static node report, and each has counted the samples of the whole node.
        if not self.settings.elastic:
            report.record.samples //= self.settings.world_size // self.settings.replicas
        if self.stdout is not None and self.stdout.lost:
            report.notes.append(
                f"standard output could not be written ({self.stdout.lost}); training continued"
            )


def _is_supervised() -> bool:
    """Returns whether `lasgd train` has started this rank, and not torchrun."""
    return SUPERVISOR_PID_VARIABLE in os.environ


def _print_choice(record: logging.LogRecord) -> bool:
    """Prints a logged choice as ordinary output, without the advice for scripts, and drops it."""
    print(record.getMessage().partition(". Pass ")[0], flush=True)
    return False


def main(argv: list[str]) -> int:
    """Parses the command line of a rank process, trains the rank, and returns the exit code."""
    parser = argparse.ArgumentParser(prog="lasgd.recipe.rank")
    parser.add_argument("out", type=Path)
    parser.add_argument("--resume", type=Path)
    parser.add_argument("--link-emulation", default="none")
    parser.add_argument("--trackers", nargs="+", default=())
    arguments = parser.parse_args(argv)
    settings = TrainSettings.model_validate(read_json(arguments.out / "settings.json"))
    return run_rank(settings, **vars(arguments))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

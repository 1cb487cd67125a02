"""The process of one rank of `lasgd train`, built on `lasgd.attach`, `lasgd.Recorder` and `lasgd.Checkpointer`.

    python -m lasgd.recipe.rank OUT [--resume DIR] [--link-emulation X] [--trackers X Y]

The settings are read from OUT/settings.json. setup.py builds the model, loop.py trains it, and
evaluation.py evaluates it and writes the results.
"""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import torch

from lasgd.emulation.fault_injection import RankFaultInjector
from lasgd.emulation.slow_steps import SlowStepEmulator
from lasgd.launcher.processes.rank_process import SUPERVISOR_PID_VARIABLE
from lasgd.launcher.processes.safe_output import fail_safe_output, print_line
from lasgd.library.api import connect
from lasgd.library.checkpoint.checkpointer import Checkpointer
from lasgd.library.common.errors import ConfigurationError, LasgdError, PeerError
from lasgd.library.common.rank_state_file import INTERRUPTED
from lasgd.library.common.signals import STOP_SIGNALS, graceful_stop
from lasgd.library.config.averaging_config import AveragingConfig
from lasgd.library.core.run_state import EndReason
from lasgd.library.recording.rank_reports import RankReport, health_events
from lasgd.library.recording.recorder import Recorder
from lasgd.library.run_folder.disk_space import DiskSpaceMonitor
from lasgd.library.run_folder.records import (
    LinkEmulation,
    is_finished,
    read_json,
    write_json_atomically,
)
from lasgd.recipe import intra_node_ddp, setup
from lasgd.recipe.data.batches import TrainingLoader
from lasgd.recipe.display.live import ProgressDisplay, format_health_event, print_summary
from lasgd.recipe.eval_snapshots import EvalSnapshotSaver
from lasgd.recipe.evaluation import ResultWriter, recorded_settings
from lasgd.recipe.loop import TrainingLoop
from lasgd.recipe.moving_average import MovingAverage
from lasgd.recipe.resume import RecipeCheckpointState
from lasgd.recipe.settings import TrainSettings

WRITE_TIMEOUT_S = 600.0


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
    is_supervised = SUPERVISOR_PID_VARIABLE in os.environ
    with ExitStack() as stack:
        run = RankTrainingRun(settings, out, resume, link_emulation, trackers, stack)
        stack.enter_context(
            graceful_stop(run.stop, [signal.SIGINT] if is_supervised else STOP_SIGNALS)
        )
        run.train()
        code = run.finish()
        # if Ctrl-C killed this finished rank, the supervisor would terminate the leader too
        if is_supervised:
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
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
        self.begin_s = time.monotonic()
        self.stop_requested = False
        self.link_emulation: LinkEmulation = link_emulation
        self.stdout = stack.enter_context(fail_safe_output())
        title = (
            f"{settings.algorithm}: {settings.model} on {Path(settings.data).name}, condition "
            f"{settings.condition}"
        )
        self.display = ProgressDisplay(title)  # prints nothing unless it is entered
        if int(os.environ.get("RANK", "0")) == settings.policy.display_rank:
            stack.enter_context(self.display)

        self.display.status("opening data and model")
        self.device = setup.pick_device(settings.device)
        self.data = setup.open_dataset(settings)
        # else the launcher has
        if os.environ.get("RANK") == "0" and SUPERVISOR_PID_VARIABLE not in os.environ:
            print_line(self.data.describe())
        self.model = setup.make_model(settings, self.data).to(self.device)
        self.optimizer, samples = (
            setup.make_optimizer(settings, self.model),
            setup.budget(settings, self.data),
        )

        self.display.status("waiting for the other ranks")
        for topic in ("transport", "hyperparameters"):
            logging.getLogger(f"lasgd.{topic}").filters = [_print_choice]
        transport = setup.transport_factory(settings, link_emulation, self.model)
        node_group = None
        if settings.elastic_node_size > 1:  # only its first rank connects to the lighthouse
            node_group = connect(
                AveragingConfig(lighthouse="", start_timeout_s=settings.start_timeout_s)
            )
            stack.push(lambda _, error, __: node_group.leave(_describe(error)))
        if node_group is None or node_group.rank == 0:
            self.group, self.settings = setup.wait_connected(
                settings, self.data, transport, resumes=resume is not None
            )
        else:
            self.group = node_group
            self.settings = settings
        stack.push(lambda _, error, __: self.group.leave(_describe(error)))
        recorded = recorded_settings(self.settings, samples)
        report_group = None if node_group else self.group
        self.recorder = Recorder(
            out, title=title, settings=recorded, group=report_group, managed=True
        )
        self.warn, self.recorder.progress_hook = self.recorder.warnings.add, self._show_progress
        self.recorder.warnings.emit = self._print_warning
        self.averaging = setup.wait_attached(
            self.settings,
            samples,
            self.group,
            self.model,
            self.optimizer,
            self.recorder,
            trackers,
            node_group,
        )
        self.group = report_group or self.averaging.runtime.group
        stack.callback(self.recorder.release)
        stack.push(lambda _, error, __: self.averaging.close(_describe(error)))
        if self.settings.nodes != settings.nodes and self.group.rank == 0:
            self.warn(
                "the machines have different numbers of ranks or GPUs, so every rank trains by "
                "itself"
            )
        if is_finished(out):  # the command has checked only the disk of rank 0
            raise ConfigurationError(
                f"--out: {out} on this host holds a finished run. Choose another folder."
            )
        self._wait_restore(resume)
        if self.recorder.is_leader():
            self._prepare_folder()
        if self.group.policy.survives_lost_rank:
            stack.enter_context(graceful_stop(self.leave, [signal.SIGTERM]))

    def _wait_restore(self, resume: Path | None) -> None:
        settings = self.settings
        averaging = self.averaging
        torch.manual_seed(setup.rank_seed(settings, averaging.rank))
        self.state = RecipeCheckpointState(settings, averaging)
        objects = {"recipe": self.state, "model": self.model, "optimizer": self.optimizer}
        self.moving_average = (
            None if settings.ema is None else MovingAverage(self.model, settings.ema)
        )
        if self.moving_average is not None:
            objects["moving_average"] = self.moving_average
        folder = self.out / "checkpoints"
        is_leader = self.recorder.is_leader
        self.checkpointer = Checkpointer(
            folder, averaging, objects, is_leader=is_leader, warn=self.warn
        )
        self.start = self.state.wait_restore(self.checkpointer, resume)
        self.snapshots = EvalSnapshotSaver(averaging, self.recorder, self.start.wall_s)

    def _prepare_folder(self) -> None:
        """Saves the settings, so that a host with its own disk can resume, and starts monitoring the disk space."""
        settings = self.settings
        ranks = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        self.snapshots.discard_stale()
        try:
            write_json_atomically(self.out / "settings.json", settings.model_dump(mode="json"))
        except LasgdError as error:
            self.warn(f"this host cannot resume by itself: {error}")
        size = sum(
            tensor.nbytes
            for tensor in self.model.state_dict().values()
            if isinstance(tensor, torch.Tensor)
        )
        planned = {
            "the model": size,
            # Two checkpoints exist at a time, and a shard has the model, momentum, residual and
            # latest mean.
            "checkpoints": 2
            * 4
            * size
            * ranks
            * (settings.checkpoints > 0 or settings.checkpoint_every_s > 0),
            "evaluations": size * settings.evaluations * (ranks + 1),
        }
        self.averaging.runtime.metrics_logger.add_sink(
            DiskSpaceMonitor(self.out, planned, self.warn)
        )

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

    def train(self) -> None:
        """Trains until the end of the run, then waits for the final average and for pending disk writes."""
        settings = self.settings
        averaging = self.averaging
        self.padding = SlowStepEmulator(
            settings.condition,
            # A restarted rank has a new number, but emulates the same machine as the rank that it
            # replaces.
            int(os.environ["LOCAL_RANK"])
            if SUPERVISOR_PID_VARIABLE in os.environ
            else averaging.rank,
            settings.world_size,
            settings.seed,
            local_step=averaging.runtime.counters.local_steps,
            waited_s=self._ddp_waited_s,
        )
        self.recorder.report_hook = self._extend_report
        pins = self.device.type == "cuda"
        batches = TrainingLoader(
            self.data, settings.seed, settings.batch_size, settings.workers, pins, self.warn
        )
        with closing(batches):
            trainer = TrainingLoop(
                settings,
                self.model,
                self.optimizer,
                batches,
                averaging,
                padding=self.padding,
                checkpointer=self.checkpointer,
                notes=self.recorder.warnings,
                moving_average=self.moving_average,
                at_boundary=self._register_callbacks(),
            )
            batches.wait_ready()
            if not averaging.has_joined:
                # Start the clock when every rank can load, so that a slow data loader start is not
                # a straggler.
                try:
                    self.group.wait_exchange("ready", b"", settings.start_timeout_s)
                except PeerError as error:
                    self.group.policy.on_lost_rank(error)
                averaging.start()
            self.display.status("")
            trainer.run()
        if settings.checkpoints:
            self.checkpointer.save_final()
        self.checkpointer.close()
        if not self.snapshots.writer.wait_written(WRITE_TIMEOUT_S):
            self.warn(f"an evaluation snapshot was not written within {WRITE_TIMEOUT_S:g} s")

    def _ddp_waited_s(self) -> float:
        ddp = self.averaging.runtime.workers.ddp
        return 0.0 if ddp is None else ddp.waited_s

    def _register_callbacks(self) -> list[Callable[[], None]]:
        """Subscribes to the evaluation snapshots, and returns the callbacks to run after each local step."""
        settings = self.settings
        averaging = self.averaging
        callbacks = []
        if settings.nodes is None:
            averaging.runtime.on_replica(self.snapshots.save_replica)
        if self.recorder.can_lead() and not averaging.runtime.algorithm.uses_p2p:
            averaging.runtime.on_evaluation(self.snapshots.save_mean)
        if settings.faults:
            injector = RankFaultInjector(settings.faults, averaging.rank, self.out)
            callbacks.append(
                lambda: injector.at_boundary(
                    self.model, averaging.runtime.run_state.round, averaging.runtime.counters
                )
            )
        return callbacks

    def finish(self) -> int:
        """Disconnects from the other ranks, writes the results if this is the leader, and returns the exit code."""
        averaging = self.averaging
        if averaging.runtime.run_state.end is EndReason.DEPARTED:
            return 0
        record, timelines = self.recorder.wait_results()
        averaging.close()
        self.group.leave()
        intra_node_ddp.destroy_process_groups()
        if self.recorder.wait_leadership():
            record.condition, record.link_emulation = (
                self.settings.condition.canonical,
                self.link_emulation,
            )
            record.start_s = (averaging.runtime.counters.started_s or self.begin_s) - self.begin_s
            if record.status == "finished":
                try:
                    self.snapshots.reduce_replicas()
                except LasgdError as error:  # the disk is full, and the model is more important
                    record.notes.append(str(error))
            models = (
                [self.model]
                if self.moving_average is None
                else [self.model, self.moving_average.model]
            )
            writer = ResultWriter(
                self.out,
                self.settings,
                self.data,
                models,
                self.display,
                lambda: self.stop_requested,
            )
            averaged_s = max(
                averaging.runtime.workers.rounds.arrived_s or 0.0,
                averaging.runtime.end_agreed_s or time.monotonic(),
            )
            writer.write(record, timelines, wall_s=self.snapshots.wall_s(averaged_s))
            print_summary(record.model_dump(mode="json"), out=str(self.out))
        return INTERRUPTED if record.status == "interrupted" else 0

    def _show_progress(self, lines: Sequence[Mapping[str, Any]]) -> None:
        health = [
            format_health_event(event.model_dump())
            for event in health_events(self.averaging.runtime.run_state)
        ]
        self.display.show_lines(lines, [*health, *self.recorder.warnings.lines])

    def _print_warning(self, message: str) -> None:
        # which shows its warnings in the display
        if self.group.rank != self.settings.policy.display_rank:
            print(f"rank {self.group.rank}: {message}", flush=True)

    def _extend_report(self, report: RankReport) -> None:
        report.padded_steps, report.overruns = self.padding.steps, self.padding.overruns
        # all ranks of a node report, and each has counted the samples of all
        if not self.settings.elastic:
            report.record.samples //= self.settings.world_size // self.settings.replicas
        if self.stdout is not None and self.stdout.lost:
            report.notes.append(
                f"standard output could not be written ({self.stdout.lost}); training continued"
            )


def _print_choice(record: logging.LogRecord) -> bool:
    """Prints the transport or the local hyperparameters as ordinary output, without the advice for scripts."""
    print(record.getMessage().partition(". Pass ")[0], flush=True)
    return False


def _describe(error: BaseException | None) -> str | None:
    return None if error is None else f"{type(error).__name__}: {error}"


def main(argv: list[str]) -> int:
    """Parses the command line of a rank process, trains the rank, and returns the exit code."""
    parser = argparse.ArgumentParser(prog="lasgd.recipe.rank")
    parser.add_argument("out", type=Path)
    parser.add_argument("--resume", type=Path)
    parser.add_argument("--link-emulation", default="none")
    parser.add_argument("--trackers", nargs="+", default=())
    arguments = parser.parse_args(argv)
    return run_rank(
        TrainSettings.model_validate(read_json(arguments.out / "settings.json")), **vars(arguments)
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

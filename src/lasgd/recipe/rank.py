"""Trains one rank, from set-up to results, with the settings in OUT/settings.json.

    python -m lasgd.recipe.rank OUT [--resume DIR] [--link-emulation X] [--trackers X Y]

Reading order: setup.py makes what a rank needs, resume.py restores an earlier state, loop.py trains, results.py writes.
Rank 0 also shows the display, evaluates the model and prints the summary. In an elastic run rank 0 may be lost. So the
first of those who are there writes (recording/shared_folder.py), and the process that has started them shows.
"""

from __future__ import annotations

import argparse
import functools
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import cast

import torch
from torch import nn

from lasgd import Checkpointer
from lasgd.core.layout import Layout
from lasgd.core.run_state import EndReason
from lasgd.errors import LasgdError, PeerError
from lasgd.lab.emulation.fault_injection import RankFaultInjector
from lasgd.lab.emulation.step_padding import StepPadding
from lasgd.processes.output import FailSafeStream, escape_controls, fail_safe_output
from lasgd.processes.rank_process import INTERRUPTED, SUPERVISOR_PID_VARIABLE
from lasgd.processes.signals import STOP_SIGNALS, graceful_stop
from lasgd.recipe import nodes
from lasgd.recipe.data.batches import training_batches
from lasgd.recipe.display.display_sink import Shown
from lasgd.recipe.display.live import ProgressDisplay, print_summary
from lasgd.recipe.eval_snapshots import KeptModels
from lasgd.recipe.loop import Notes, Trainer
from lasgd.recipe.moving_average import MovingAverage
from lasgd.recipe.nodes import NodeMeanGatherer
from lasgd.recipe.results import Results
from lasgd.recipe.resume import RecipeState
from lasgd.recipe.settings import Settings
from lasgd.recipe.setup import (
    budget,
    make_model,
    make_optimizer,
    open_dataset,
    pick_device,
    rank_seed,
    transport_factory,
    wait_attached,
    wait_connected,
)
from lasgd.recording.leader_only import LeaderOnlySink
from lasgd.recording.rank_recorder import GatheredReports, ProgressOutput, RankRecorder, RankReport
from lasgd.recording.shared_folder import SharedFolder
from lasgd.recording.trackers import Tracked
from lasgd.run_folder.background_writer import BackgroundWriter
from lasgd.run_folder.disk_space import DiskSpaceMonitor
from lasgd.run_folder.model_file import save_model
from lasgd.run_folder.records import LinkEmulation, RunRecord, read_json, write_json_atomically
from lasgd.run_folder.status import read_status

WRITE_TIMEOUT_S = 600.0


def run_rank(
    settings: Settings, out: Path, resume: Path | None, link_emulation: LinkEmulation, trackers: Sequence[str] = ()
) -> int:
    """Trains the rank that the environment names (RANK, WORLD_SIZE ...). Returns 0, or 130 if it was interrupted.

    Raises LasgdError.
    """
    begin_s = time.monotonic()
    rank = int(os.environ.get("RANK", "0"))
    with ExitStack() as stack:
        output = stack.enter_context(fail_safe_output())
        shows = rank == 0 and not settings.elastic
        display = stack.enter_context(ProgressDisplay(_title(settings))) if shows else None
        if display:
            display.status("opening data and model")
        # Opened before the ranks meet: one that does not work ends the run before it begins.
        tracked = [functools.partial(Tracked.opened, name, out, settings.model_dump(mode="json")) for name in trackers]
        opened = [open_tracker() for open_tracker in tracked if shows]
        run = _Run(settings, out, resume, link_emulation, begin_s, display, output)
        for tracker in opened:
            run.averaging.metrics_logger.add_sink(tracker)
        if run.shared is not None:
            for open_tracker in tracked:
                run.averaging.metrics_logger.add_sink(LeaderOnlySink(run.is_first, open_tracker))
        if settings.elastic:
            stack.enter_context(graceful_stop(run.leave, [signal.SIGTERM]))
        with graceful_stop(run.stop, [signal.SIGINT] if SUPERVISOR_PID_VARIABLE in os.environ else STOP_SIGNALS):
            run.train()
            code = run.finish()
            if SUPERVISOR_PID_VARIABLE in os.environ:
                # This rank is done. If Ctrl-C ended it from here on, the others would seem to be unable to finish.
                signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            return code


class _Run:
    """One rank's run."""

    def __init__(
        self,
        settings: Settings,
        out: Path,
        resume: Path | None,
        link_emulation: LinkEmulation,
        begin_s: float,
        display: ProgressDisplay | None,
        output: FailSafeStream | None,
    ):
        self.out, self.output = out, output
        self.link_emulation: LinkEmulation = link_emulation
        self.begin_s, self.display = begin_s, display
        self.device = pick_device(settings.device)
        self.data = open_dataset(settings)
        self.model = make_model(settings, self.data).to(self.device)
        self.optimizer = make_optimizer(settings, self.model)
        self.budget = budget(settings, self.data)
        if display:
            display.status("waiting for the other ranks")
        self.everyone, self.settings = wait_connected(
            settings, self.data, transport_factory(settings, link_emulation, self.model), resumes=resume is not None
        )
        machines_differ, settings = self.settings.nodes != settings.nodes, self.settings
        try:
            self.averaging = wait_attached(settings, self.budget, self.everyone, self.model, self.optimizer)
        except BaseException as error:
            self.everyone.leave(f"{type(error).__name__}: {error}")
            raise
        self.rank = self.averaging.rank
        self.notes = Notes(say=None if display else self._print_note)
        if machines_differ and self.rank == 0:
            self.notes.add("the machines have different numbers of ranks or GPUs, so every rank trains by itself")
        if (self.rank or machines_differ) and os.environ.get("LOCAL_RANK") == "0" and not settings.elastic:
            self._keep_settings()
        torch.manual_seed(rank_seed(settings, self.rank))
        self.state = RecipeState(settings, self.averaging)
        objects = {"recipe": self.state, "model": self.model, "optimizer": self.optimizer}
        self.moving_average = None if settings.ema is None else MovingAverage(self.model, settings.ema)
        if self.moving_average is not None:
            objects["moving_average"] = self.moving_average
        self.checkpointer = Checkpointer(
            out / "checkpoints",
            self.averaging,
            objects,
            group=self.everyone,
            is_leader=self.is_first,
            warn=self.notes.add,
        )
        try:
            self.before = self.state.wait_restore(self.checkpointer, resume)
        except BaseException as error:
            self.close(str(error))  # the other ranks may still be using rank 0's store
            raise
        self.writer = BackgroundWriter(self.notes.add)
        self.kept = KeptModels(
            out,
            self.everyone,
            self.averaging,
            self.writer,
            self.notes,
            earlier_wall_s=self.before.wall_s,
            is_first=self.is_first,
        )
        if self.before.samples is not None and self.rank == self.everyone.members[0]:
            self.kept.forget_later()
        self.rank_recorder = RankRecorder(self.averaging, self.everyone, Layout(self.model))
        self.averaging.metrics_logger.warn = self.notes.add
        if display:
            self.averaging.metrics_logger.add_sink(ProgressOutput(out, _title(settings), self.averaging))
            self.averaging.metrics_logger.add_sink(Shown(display, self.averaging.run_state, self.notes.lines))
        if os.environ.get("LOCAL_RANK", "0") == "0":
            local_ranks = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
            planned = planned_bytes(settings, self.model, local_ranks)
            self.averaging.metrics_logger.add_sink(DiskSpaceMonitor(out, planned, self.notes.add))
        self.asked_to_stop = False
        if settings.nodes is None:
            self.averaging.on_replica(self.kept.save_replica)
        if settings.nodes is None and (self.rank == 0 or settings.elastic) and not self.averaging.uses_p2p:
            self.averaging.on_evaluation(self.kept.save_mean)
        self.padding = StepPadding(
            settings.condition,
            int(os.environ["LOCAL_RANK"]) if settings.elastic else self.rank,
            settings.world_size,
            settings.seed,
            local_step=self.averaging.counters.local_steps,
            waited_s=lambda: self.averaging.ddp_waited_s,
        )
        self.shared: SharedFolder | None = None
        if settings.elastic:
            self.shared = SharedFolder.logged(out, _title(settings), self.averaging, self._report)

    def stop(self) -> None:
        """Asks all ranks to end their local steps early, or rank 0 to end its evaluations early."""
        self.asked_to_stop = True
        self.averaging.stop()

    def leave(self) -> None:
        """Leaves the run to the others; after its end, leaves the evaluations to them."""
        if self.averaging.finished:
            self.asked_to_stop = True
        else:
            self.averaging.leave()

    def train(self) -> None:
        """Takes local steps until the agreed end, and waits for the last exact average."""
        batches = training_batches(
            self.data,
            seed=self.settings.seed,
            rank=self.rank,
            batch_size=self.settings.batch_size,
            position=self.state.position,
            workers=self.settings.workers,
            pin_memory=self.device.type == "cuda",
            note=self.notes.add,
        )
        trainer = Trainer(
            self.settings,
            self.model,
            self.optimizer,
            batches,
            self.averaging,
            padding=self.padding,
            checkpointer=self.checkpointer,
            notes=self.notes,
            state=self.state,
            moving_average=self.moving_average,
            at_boundary=self._at_boundary(),
        )
        with closing(batches):
            try:
                trainer.fetch()
                if not self.settings.elastic:
                    # The clock starts when every rank has a batch, so that slowly starting workers make no straggler.
                    self.everyone.wait_exchange("ready", b"", self.settings.start_timeout_s)
                if self.display:
                    self.display.status("")
                if self.averaging.first_step_s is None:  # else this rank has joined a run that goes on
                    self.averaging.start()
                trainer.run()
                self.averaging.wait_end()
            except BaseException as error:
                self.close(f"{type(error).__name__}: {error}")
                raise
        self.checkpointer.close()
        if not self.writer.wait_written(WRITE_TIMEOUT_S):
            self.notes.add(f"an evaluation snapshot was not written within {WRITE_TIMEOUT_S:g} s")

    def _at_boundary(self) -> list[Callable[[], None]]:
        """What this rank does after each local step, beside training."""
        calls: list[Callable[[], None]] = []
        if self.settings.nodes is not None and self.rank < self.settings.world_size // self.settings.nodes:
            calls.append(NodeMeanGatherer(self.averaging, self.model, self.kept.save_mean).save_if_due)
        if self.settings.faults:
            tried = RankFaultInjector(self.settings.faults, self.rank, self.out)
            calls.append(lambda: tried.at_boundary(self.model, self.averaging.run_state.round, self.averaging.counters))
        return calls

    def close(self, reason: str | None = None) -> None:
        """Leaves the others, and tells them the `reason`."""
        self.averaging.close(reason)
        self.everyone.leave(reason)
        if self.settings.nodes is not None and reason is None:  # else the others may be waiting in a collective
            nodes.destroy_process_groups()

    def finish(self) -> int:
        """Collects the reports of all ranks, which one of them turns into the results. Returns the exit code."""
        was_interrupted = self.averaging.run_state.end is EndReason.STOP
        if self.averaging.run_state.end is EndReason.DEPARTED:  # the others have what this rank has learnt, and go on
            self.close()
            return 0
        told = self._wait_told()
        self.close()
        if self.shared is not None:
            self.shared.wait_written(
                lambda: read_status(self.out).run is not None, lambda: self._write_results(told, was_interrupted)
            )
            was_interrupted = (read_status(self.out).run or {}).get("status") == "interrupted"
        elif self.rank == 0:
            record = self._write_results(told, was_interrupted)
            if self.display:
                self.display.status("")
                self.display.close()
            print_summary(record.model_dump(mode="json"), out=str(self.out))
            was_interrupted = record.status == "interrupted"
        elif not (self.out / "logs").exists():  # which rank 0's host has from the beginning, so this is another disk
            self.kept.forget_replicas()
        return INTERRUPTED if was_interrupted else 0

    def _wait_told(self) -> GatheredReports:
        """What all ranks tell each other; in an elastic run also what those who are gone had noted here."""
        own = self._report()
        try:
            told = self.rank_recorder.wait_told(own, self.settings.timeout_s)
        except PeerError as error:
            if self.shared is None:
                if self.rank == 0 and self.averaging.run_state.end is not EndReason.STOP:
                    save_model(self.out, self.model.state_dict())  # the last average is there, whoever is lost
                raise
            self.notes.add(f"not all ranks could tell what they have done: {error}")
            told = GatheredReports([own], [self.rank_recorder.timeline], None)
        if self.shared is None:
            return told
        return replace(told, reports=self.shared.with_lost(told.reports, self.averaging.run_state.samples_by_rank))

    def _write_results(self, told: GatheredReports, was_interrupted: bool) -> RunRecord:
        if not was_interrupted:
            try:
                self.kept.compare_replicas()
            except LasgdError as error:  # a full disk: the model matters more
                told.reports[0].notes.append(str(error))
        first_step_s = self.averaging.first_step_s or self.begin_s
        end_s = self.averaging.end_agreed_s or first_step_s
        without_s = self.before.wall_s if self.before.samples is None else 0.0  # of the run before this rank has joined
        return Results(
            out=self.out,
            settings=self.settings,
            link_emulation=self.link_emulation,
            budget=self.budget,
            data=self.data,
            model=self.model,
            moving_average=None if self.moving_average is None else self.moving_average.model,
            device=self.device,
            layout=Layout(self.model),
            run_state=self.averaging.run_state,
            fragments=len(self.averaging.replica.fragments),
            means=self.kept.means,
            before=replace(self.before, wall_s=self.before.wall_s - without_s),
            start_s=first_step_s - self.begin_s,
            wall_s=without_s + end_s - first_step_s,
            end_s=end_s,
            average_s=max(0.0, (self.averaging.arrived_s or end_s) - end_s),
            display=self.display,
            asked_to_stop=lambda: self.asked_to_stop,
        ).write(told.reports, told.timelines, told.identical, was_interrupted)

    def is_first(self) -> bool:
        """Whether this rank saves what one rank saves for all; where all ranks stay, each has a part of it."""
        return self.shared is None or self.shared.is_first()

    def _keep_settings(self) -> None:
        """On other hosts than rank 0's, which may have disks of their own and then resume from these."""
        try:
            self.out.mkdir(parents=True, exist_ok=True)
            write_json_atomically(self.out / "settings.json", self.settings.model_dump(mode="json"))
        except (OSError, LasgdError) as error:
            self.notes.add(f"this host cannot resume by itself: {error}")

    def _print_note(self, note: str) -> None:
        # Into logs/rank-N.log, unless torchrun started the rank.
        print(escape_controls(f"rank {self.rank}: {note}"), flush=True)

    def _report(self) -> RankReport:
        if self.output is not None and self.output.lost:
            self.notes.add(f"standard output could not be written ({self.output.lost}); the run continued without it")
            self.output = None
        record = self.rank_recorder.record()
        if self.settings.nodes is not None:  # which counts the samples of the whole node
            record.samples //= self.settings.world_size // self.settings.nodes
        return RankReport(
            record=record,
            padded_steps=self.padding.steps,
            overruns=self.padding.overruns,
            skipped_images=list(self.notes.skipped_images),
            notes=self.notes.troubles,
        )


def planned_bytes(settings: Settings, model: nn.Module, ranks: int) -> dict[str, int]:
    """What `ranks` ranks may write into a run folder at most, by purpose."""
    size = sum(tensor.nbytes for tensor in model.state_dict().values() if isinstance(tensor, torch.Tensor))
    # A part of a checkpoint holds model, momentum, residual and latest mean; the checkpoint before goes after the next.
    saves = settings.checkpoints > 0 or settings.checkpoint_every_s > 0
    evaluations = settings.evaluations * (ranks + 1)  # every replica, and the mean
    return {"the model": size, "checkpoints": 2 * 4 * size * ranks * saves, "evaluations": size * evaluations}


def _title(settings: Settings) -> str:
    return f"{settings.algorithm}: {settings.model} on {Path(settings.data).name}, condition {settings.condition}"


def main(argv: list[str]) -> int:
    """Runs the command line above and returns its exit code."""
    parser = argparse.ArgumentParser(prog="lasgd.recipe.rank")
    parser.add_argument("out", type=Path)
    parser.add_argument("--resume", type=Path)
    parser.add_argument("--link-emulation", default="none")
    parser.add_argument("--trackers", nargs="+", default=())
    arguments = parser.parse_args(argv)
    settings = Settings.model_validate(read_json(arguments.out / "settings.json"))
    return run_rank(
        settings,
        arguments.out,
        arguments.resume,
        link_emulation=cast(LinkEmulation, arguments.link_emulation),
        trackers=arguments.trackers,
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

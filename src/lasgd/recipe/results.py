"""Writes the results of a run: the averaged model, its evaluations, the timeline and run.json.

Rank 0 does this when all ranks have reported. It writes the model first, because that is what the run was for, and
run.json last, so that a folder whose run.json says `finished` is complete.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from torch import nn

from lasgd.core.layout import Layout
from lasgd.core.run_state import RunState
from lasgd.errors import LasgdError
from lasgd.processes.cores import usable_cores
from lasgd.recipe.data.dataset import ImageData
from lasgd.recipe.display.live import ProgressDisplay
from lasgd.recipe.evaluation import EvalSnapshotStore, evaluate
from lasgd.recipe.resume import StartingPoint
from lasgd.recipe.settings import Settings
from lasgd.recipe.setup import make_model
from lasgd.recording.rank_recorder import RankReport, health_events, member_events
from lasgd.run_folder.disk_space import FallbackWriter
from lasgd.run_folder.model_file import MOVING_AVERAGE, save_model
from lasgd.run_folder.records import (
    EvalResult,
    FaultRecord,
    LinkEmulation,
    RunRecord,
    append_metrics,
    environment,
    write_run,
)
from lasgd.run_folder.timeline import Timeline, write_chrome_trace

METRICS = "metrics.jsonl"
MEANS_AT_ONCE = 5
MEANS_BYTES_AT_ONCE = 64 * 2**20
"""Most saved means, and most bytes of them, that are evaluated together, so that each image is read only once."""


@dataclass(frozen=True)
class Results:
    """All that rank 0 needs to evaluate the run and write its results."""

    out: Path
    settings: Settings
    link_emulation: LinkEmulation
    budget: int | None  # in samples; None if the budget is in seconds
    data: ImageData | None
    model: nn.Module | None  # None, like data and layout, after a simulation without gradients
    device: torch.device
    layout: Layout | None
    run_state: RunState
    fragments: int
    means: EvalSnapshotStore
    before: StartingPoint
    start_s: float  # seconds from the start of this process to the first local step
    wall_s: float  # seconds from the first local step to the agreed end
    end_s: float  # time.monotonic() of the agreed end
    average_s: float  # seconds from then until the last exact average had arrived; virtual ones in a simulated run
    display: ProgressDisplay | None
    asked_to_stop: Callable[[], bool]
    moving_average: nn.Module | None = None
    """Another model to save and evaluate."""
    virtual_s: float | None = None  # like `wall_s`, on the virtual clock of a simulated run
    consensus: float | None = None  # how far the replicas are apart at the end, if that was measured
    faults: Sequence[FaultRecord] = ()  # of a simulated run; the supervisor adds those of real ranks
    settings_beside: Mapping[str, Any] = field(default_factory=dict)
    """Further entries for the settings in run.json, which replace those of the same name."""

    def write(
        self,
        reports: Sequence[RankReport],
        timelines: Sequence[Timeline],
        identical: bool | None,
        was_interrupted: bool,
    ) -> RunRecord:
        """Writes everything and returns the content of run.json. Raises LasgdError, naming the file.

        What the run folder cannot take, because its disk is full, goes elsewhere, and a note says where.

        If `was_interrupted`, there is no averaged model, and the saved means stay for the resumed run. A run that is
        interrupted only now, while it is evaluated, becomes `interrupted` too, but keeps its model.
        """
        skipped = dict.fromkeys(name for report in reports for name in report.skipped_images)
        notes = [f"rank {report.record.rank}: {note}" for report in reports for note in report.notes]
        folder = FallbackWriter(self.out, lambda note: notes.insert(0, note))  # first, because the first ones are shown
        samples, final, of_average = self._samples(reports), None, None
        if not was_interrupted and self.model is not None:
            self._save(self.model, folder, notes)
            self._save_moving_average(folder)
            final, of_average, unreadable = self._evaluate(self.model, samples, folder)
            skipped.update(dict.fromkeys(unreadable))
            was_interrupted = self.asked_to_stop()
        try:
            folder.write(lambda out: write_chrome_trace(out / "timeline.json.gz", timelines))
        except LasgdError as error:  # the other results matter more
            notes.append(str(error))
        padded = sum(report.padded_steps for report in reports)
        record = RunRecord(
            status="interrupted" if was_interrupted else "finished",
            algorithm=self.settings.algorithm,
            condition=self.settings.condition.canonical,
            settings=self.settings.model_dump(mode="json")
            | {"samples": self.budget, "epochs": None}
            | dict(self.settings_beside),
            environment=environment(),
            world_size=len(reports),
            samples=samples,
            wall_s=self.wall_s,
            virtual_s=self.virtual_s,
            start_s=self.start_s,
            finish_s=time.monotonic() - self.end_s,
            final=final,
            moving_average=of_average,
            replicas_identical=identical,
            link_emulation=self.link_emulation,
            padding_overrun=sum(report.overruns for report in reports) / padded if padded else 0.0,
            fragments=self.fragments,
            wire=self.run_state.wire,
            ranks=[report.record for report in reports],
            health=health_events(self.run_state),
            counted=self.run_state.samples_by_rank,
            faults=list(self.faults),
            members=member_events(self.run_state),
            skipped_images=list(skipped),
            notes=notes,
            resumed_from_samples=self.before.samples,
        )
        folder.write_last(lambda out: write_run(out, record))
        return record.model_copy(update={"notes": notes})

    def _save(self, model: nn.Module, folder: FallbackWriter, notes: list[str]) -> None:
        try:
            save_model(self.out, model.state_dict())
        except LasgdError:
            if len(self.means):
                self.means.remove()  # makes room for the model, which matters more
                notes.insert(0, "the disk was full: the saved means were removed to make room for model.safetensors")
            folder.write(lambda out: save_model(out, model.state_dict()))

    def _save_moving_average(self, folder: FallbackWriter) -> None:
        if (average := self.moving_average) is not None:
            folder.write(lambda out: save_model(out, average.state_dict(), MOVING_AVERAGE))

    def _samples(self, reports: Sequence[RankReport]) -> int:
        if self.settings.algorithm == "independent":  # its ranks do not tell each other their samples
            return sum(report.record.samples for report in reports)
        return self.run_state.samples

    def _evaluate(
        self, model: nn.Module, end_samples: int, folder: FallbackWriter
    ) -> tuple[EvalResult | None, EvalResult | None, tuple[str, ...]]:
        """Evaluates the final model, with its moving average, then the saved means, so that the user may interrupt
        these."""
        torch.set_num_threads(usable_cores())  # the other ranks are done
        total = len(self.means) + 1
        self._say(f"1 of {total}")
        assert self.data is not None and self.layout is not None
        judged = [model] if self.moving_average is None else [model, self.moving_average]
        found, unreadable = evaluate(judged, self.data, self.device, self.settings.workers, self.asked_to_stop)
        if not found:
            return None, None, unreadable
        final, of_average = found[0], found[1] if len(found) > 1 else None
        (self.out / METRICS).unlink(missing_ok=True)
        judges = [make_model(self.settings, self.data).to(self.device) for _ in range(self._at_once(total - 1))]
        means, number = iter(self.means), 2
        while some := list(islice(means, len(judges))):
            self._say(f"{number} to {number + len(some) - 1} of {total}" if len(some) > 1 else f"{number} of {total}")
            number += len(some)
            for judge, mean in zip(judges, some, strict=False):
                state = self.layout.state_dict(model, mean.vector.to(self.device))
                judge.load_state_dict(model.state_dict() | state)
            used = judges[: len(some)]
            found, _ = evaluate(used, self.data, self.device, self.settings.workers, self.asked_to_stop)
            if not found:
                break
            for mean, result in zip(some, found, strict=True):
                _append(folder, result, mean.samples, mean.wall_s, mean.virtual_s, mean.consensus)
        else:
            self.means.remove()
        wall_s, virtual_s = self.before.wall_s + self.wall_s, self.virtual_s
        if virtual_s is None:
            wall_s += self.average_s
        else:
            virtual_s += self.average_s
        _append(folder, final, end_samples, wall_s, virtual_s, self.consensus)
        return final, of_average, unreadable

    def _at_once(self, means: int) -> int:
        """How many of the saved means are evaluated in one pass over the images."""
        assert self.layout is not None
        bytes_each = self.layout.size * self.layout.dtype.itemsize
        return min(means, MEANS_AT_ONCE, max(1, MEANS_BYTES_AT_ONCE // bytes_each))

    def _say(self, which: str) -> None:
        if self.display:
            self.display.status("evaluating the averaged models", which)


def _append(
    folder: FallbackWriter,
    result: EvalResult,
    samples: int,
    wall_s: float,
    virtual_s: float | None,
    consensus: float | None,
) -> None:
    figures = {"virtual_s": virtual_s, "consensus": consensus, "top1": result.top1, "loss": result.loss}
    folder.write(lambda out: append_metrics(out / METRICS, samples=samples, wall_s=wall_s, **figures))

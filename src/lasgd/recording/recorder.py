"""`attach(run=...)`: the run folder of somebody's own loop, with the same files as those of `lasgd train`.

Rank 0 writes it. The other ranks tell it at the agreed end what they have done; if the run fails before that, the
folder has what rank 0 knew of them. Where ranks come and go, see shared_recording.py.
"""

from __future__ import annotations

import functools
import logging
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from torch import nn

from lasgd.core.run_state import EndReason
from lasgd.errors import LasgdError, PeerError
from lasgd.recording.rank_recorder import (
    GatheredReports,
    ProgressOutput,
    RankRecorder,
    RankReport,
    health_events,
    member_events,
)
from lasgd.run_folder.model_file import save_model
from lasgd.run_folder.records import (
    EvalResult,
    RankRecord,
    RunRecord,
    StalenessSteps,
    Status,
    append_metrics,
    environment,
    read_metrics,
    write_run,
)
from lasgd.run_folder.timeline import write_chrome_trace
from lasgd.runtime.averaging import Averaging
from lasgd.runtime.lifecycle.component import Component
from lasgd.runtime.monitoring.metrics_logger import LogEntry
from lasgd.runtime.monitoring.stats import RankStats

TELL_S = 60.0
"""Longest wait for the other ranks' timelines at the end."""


class Recording(Component):
    """One rank's part in the recording; on rank 0 it writes the run folder and is an output of the logbook."""

    def __init__(
        self,
        out: Path | None,
        claim: ExitStack,
        model: nn.Module,
        averaging: Averaging,
        settings: Mapping[str, Any],
    ):
        """`out`: None on all ranks but 0. `claim` reserves it, and is given back at the end."""
        self._out, self._claim, self._model, self._averaging = out, claim, model, averaging
        self._settings = dict(settings)
        self._made_s = time.monotonic()
        self._rank_recorder = RankRecorder(averaging)
        self._notes: list[str] = []
        self._record: RunRecord | None = None  # what is in run.json
        self._has_begun = False
        self._writing = threading.Lock()  # the logbook's thread and the training thread both change the folder
        if out is not None:
            self._add_outputs(out, f"{settings['algorithm']}: {settings['model']}")
        averaging.metrics_logger.warn = self._note

    def _add_outputs(self, out: Path, title: str) -> None:
        self._averaging.metrics_logger.add_sink(ProgressOutput(out, title, self._averaging))
        self._averaging.metrics_logger.add_sink(self)

    # The logbook's thread

    def add(self, entry: LogEntry) -> None:
        """Writes evaluations to metrics.jsonl; one of the final model goes to run.json, too."""
        if not entry.evaluations:
            return
        assert self._out is not None
        with self._writing:
            self._begin(self._out)
            for found in entry.evaluations:
                append_metrics(
                    self._out / "metrics.jsonl",
                    wall_s=found.elapsed_s,
                    samples=found.samples,
                    top1=found.top1,
                    loss=found.val_loss,
                )
            latest = entry.evaluations[-1]
            if self._record is not None and latest.samples >= self._record.samples:
                final = EvalResult(top1=latest.top1, top5=None, loss=latest.val_loss)
                self._record = self._record.model_copy(update={"final": final})
                write_run(self._out, self._record)

    def _begin(self, out: Path) -> None:
        """Removes what an earlier, unfinished run has left; what this one continues stays."""
        if self._has_begun:
            return
        self._has_begun = True
        self._keep_metrics(out, self._averaging.run_state.resumed_samples)

    def _keep_metrics(self, out: Path, samples: int) -> None:
        """Removes the evaluations of more than `samples`."""
        metrics = out / "metrics.jsonl"
        kept = [line for line in read_metrics(metrics) if line["samples"] <= samples] if samples else []
        metrics.unlink(missing_ok=True)
        for line in kept:
            append_metrics(metrics, **line)

    # The training thread

    def wait_recorded(self) -> None:
        """After the agreed end, on all ranks: gathers what they have done; rank 0 writes the results."""
        told = None
        try:
            told = self._rank_recorder.wait_told(self._report(), TELL_S)
        except PeerError as error:
            self._note(f"not all ranks could tell what they have done: {error}")
        if self._out is not None:
            self._write_results(self._out, told)

    def _report(self) -> RankReport:
        return RankReport(record=self._rank_recorder.record(), notes=self._notes)

    def _write_results(self, out: Path, told: GatheredReports | None) -> None:
        was_stopped = self._averaging.run_state.end is EndReason.STOP
        if not was_stopped:
            self._try(functools.partial(save_model, out, self._model.state_dict()))
        self._write("interrupted" if was_stopped else "finished", None, told)

    def wait_closed(self, timeout_s: float) -> None:
        """Writes the run.json of a run that has failed or was interrupted, and gives the folder back."""
        reason = self._why_unfinished()
        if self._out is not None and reason is not None:
            self._write_unfinished(reason)
        self._claim.close()

    def _why_unfinished(self) -> str | None:
        if self._record is not None:
            return None
        reason = self._averaging.close_reason
        return (
            "closed without the last exact average" if not reason and self._averaging.counters.local_steps else reason
        )

    def _write_unfinished(self, reason: str) -> None:
        self._write("interrupted" if reason.startswith("KeyboardInterrupt") else "failed", reason, None)

    def _write(self, status: Status, error: str | None, told: GatheredReports | None) -> None:
        assert self._out is not None
        averaging, stats, rank = self._averaging, self._averaging.stats(), self._averaging.rank
        now_s = time.monotonic()
        timelines = [self._rank_recorder.timeline] if told is None else told.timelines
        reports = [RankReport(record=self._known_of(row)) for row in stats.ranks] if told is None else told.reports
        reports = self._with_lost(reports)
        with self._writing:
            self._begin(self._out)
            self._try(functools.partial(write_chrome_trace, self._out / "timeline.json.gz", timelines))
            self._record = RunRecord(
                status=status,
                algorithm=self._settings["algorithm"],
                condition="fast",
                settings=self._settings,
                environment=environment(),
                world_size=len(reports),
                samples=stats.samples,
                wall_s=stats.elapsed_s,
                start_s=(averaging.first_step_s or now_s) - self._made_s,
                finish_s=now_s - (averaging.end_agreed_s or now_s),
                replicas_identical=None if told is None else told.identical,
                fragments=stats.fragments,
                wire=stats.wire,
                ranks=[report.record for report in reports],
                error=error,
                health=health_events(averaging.run_state),
                counted=averaging.run_state.samples_by_rank,
                members=member_events(averaging.run_state),
                notes=self._notes + [note for report in reports if report.record.rank != rank for note in report.notes],
            )
            self._try(functools.partial(write_run, self._out, self._record))

    def _with_lost(self, reports: list[RankReport]) -> list[RankReport]:
        """The reports, and those of ranks that were lost, where a run goes on without them."""
        return reports

    def _known_of(self, row: RankStats) -> RankRecord:
        """What rank 0 knows of a rank that could not tell it."""
        if row.rank == self._averaging.rank:
            return self._rank_recorder.record()
        return RankRecord(
            rank=row.rank,
            local_steps=row.local_steps,
            samples=row.samples,
            rounds=self._averaging.run_state.round,
            compute_s=max(0.0, self._averaging.run_state.elapsed_s - row.waited_s),
            waited_s=row.waited_s,
            staleness_steps=StalenessSteps(mean=row.staleness_steps, max=None),
            bytes_sent=self._averaging.bytes_sent,  # as many, in all-reduces
        )

    def _try(self, act: Callable[[], None]) -> None:
        try:
            act()
        except LasgdError as error:
            self._note(str(error))

    def _note(self, trouble: str) -> None:
        self._notes.append(f"rank {self._averaging.rank}: {trouble}")
        logging.getLogger("lasgd").warning(self._notes[-1])

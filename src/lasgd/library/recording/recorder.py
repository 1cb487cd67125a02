"""`lasgd.Recorder`, which writes the run folder.

See docs/design/0020-one-recorder.md for the design.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from lasgd.library.common.errors import ConfigurationError, LasgdError
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.core.run_state import EndReason
from lasgd.library.recording.rank_reports import RankReport, WarningLog, build_record, rank_record
from lasgd.library.run_folder.extension import has_smaller_budget, reopen_finished
from lasgd.library.run_folder.lock import RankFolderLock
from lasgd.library.run_folder.model_file import save_model
from lasgd.library.run_folder.progress import ProgressWriter, progress_line
from lasgd.library.run_folder.records import (
    DEPARTED_MESSAGE,
    EvalResult,
    RankSummary,
    RunRecord,
    StalenessSummary,
    Status,
    append_metrics,
    truncate_metrics,
    write_run,
)
from lasgd.library.run_folder.timeline import Timeline, write_chrome_trace
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.monitoring.metrics_logger import LogEntry
from lasgd.library.runtime.rank_runtime import RankRuntime

MAX_TIMELINE_INTERVALS = 200_000
"""Limit on the timeline intervals of all ranks together. They take about 1 MB, which every rank
downloads."""
REPORT_TIMEOUT_S = 700.0
"""Timeout for gathering the final reports. It is long because a rank may still be writing its last
checkpoint."""
REPORT_INTERVAL_S = 2.0
"""Interval at which each rank saves its report in the run folder, so that the report survives a
crash."""


class Recorder(RuntimeComponent):
    """Records a run in a folder that `lasgd watch` and `lasgd report` can read.

    Needs the `record` extra.

    `lasgd.attach(run="runs/a")` is short for `lasgd.attach(run=lasgd.Recorder("runs/a"))`. Every
    rank has a recorder, but only the leader, the lowest live rank that shares the folder, writes
    the progress, the evaluations, the final model, the timeline and run.json. A file that cannot be
    written causes a warning and does not stop training.

    Args:
        folder: The run folder. It must be new, empty, or contain an unfinished run of the same
            kind.
        title: The heading in `lasgd watch`. Defaults to the names of the algorithm and the model.
        settings: The settings to store in run.json, including "algorithm". Defaults to the
            arguments of `attach`.
        group: The ranks to gather reports from. Defaults to the ranks that this rank averages with.
        managed: If True, the caller validates and locks the folder, and writes the final results
            itself, for example after an evaluation. It calls `wait_results`, writes if
            `wait_leadership` returns True, and calls `release`.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        *,
        title: str | None = None,
        settings: Mapping[str, Any] | None = None,
        group: RankGroup | None = None,
        managed: bool = False,
    ):
        if not isinstance(folder, str | os.PathLike) or not str(folder):
            raise ConfigurationError(f"run should be the path of a folder, got {folder!r}")
        self.folder = Path(folder)
        self.settings = dict(settings or {})
        self.warnings = WarningLog(
            lambda text: logging.getLogger("lasgd").warning(f"rank {self._group.rank}: {text}")
        )
        """This rank's non-fatal problems, which are listed under `notes` in run.json."""
        self.report_hook: Callable[[RankReport], None] = lambda report: None
        """Called with this rank's report before it is saved or sent. It may modify the report in
        place."""
        self.progress_hook: Callable[[Sequence[Mapping[str, Any]]], None] = lambda lines: None
        """Called once a second on a background thread of the leader, with the lines of
        progress.jsonl."""
        self._title = title
        self._report_group = group
        self._managed = managed
        self._created_s = time.monotonic()
        self._started_at = time.time()
        self._compute_s = self._reported_s = 0.0
        self._progress: ProgressWriter | None = None
        self._record: RunRecord | None = None  # the run.json that this rank has written
        self._is_complete = False
        # the logging thread and the training thread both write to the folder
        self._write_lock = threading.Lock()

    @property
    def model_file(self) -> Path | None:
        """Where this recorder writes the final model, or None if it is managed."""
        if self._managed:
            return None
        return self.folder / "model.safetensors"

    def extend(self, samples: int | None, seconds: float | None) -> None:
        """Reopens a finished run in the folder if this budget exceeds its own.

        `attach` calls it before `open`.
        """
        if has_smaller_budget(self.folder, samples, seconds) and (
            subfolder := reopen_finished(self.folder)
        ):
            logging.getLogger("lasgd").warning(
                f"{self.folder}: extending the finished run to the larger budget. Its model is "
                f"kept in {subfolder}"
            )

    def open(self, group: RankGroup, rank: int, run_id: str, settings: Mapping[str, Any]) -> None:
        """Registers this rank in the run folder.

        `attach` calls it before the ranks synchronize their models.

        Raises ConfigurationError if the folder is used by another run or contains files that must
        not be overwritten.
        """
        self._group, self.settings = self._report_group or group, self.settings or dict(settings)
        self._registration = RankFolderLock(self.folder, rank, run_id, validate=not self._managed)

    def bind(self, runtime: RankRuntime) -> None:
        """Subscribes to the metrics, warnings and timeline events of `runtime`.

        `attach` calls it.
        """
        self._runtime = runtime
        self._model = runtime.role.whole
        self._timeline = Timeline(runtime.rank, MAX_TIMELINE_INTERVALS // self._group.world_size)
        # a later leader continues the files of this run instead
        self._must_truncate = self.is_leader()
        runtime.on_record(self._add_interval)
        runtime.metrics_logger.add_sink(self)

    def is_leader(self) -> bool:
        """Returns whether this rank comes first in the order of leaders, among those that share the run folder."""
        return not any(
            map(self._registration.shares_folder_with, self._runtime.leadership.lower_ranks())
        )

    def can_lead(self) -> bool:
        """Returns whether this rank is the leader of the run folder or would take over from a lost leader."""
        # unlike the followers of a multi-GPU node
        is_member = self._runtime.rank == self._runtime.group.rank
        return is_member and (self._group.policy.survives_lost_rank or self.is_leader())

    def add(self, entry: LogEntry) -> None:
        """Writes the latest metrics to metrics.jsonl and progress.jsonl on the leader rank.

        Raises LasgdError.
        """
        if time.monotonic() - self._reported_s >= REPORT_INTERVAL_S:
            self._save_report()
        if self._record is None and not self.is_leader():
            return
        with self._write_lock:
            for evaluation in entry.evaluations:
                self._open_files()
                scores = {"top1": evaluation.top1, "loss": evaluation.val_loss}
                path = self.folder / "metrics.jsonl"
                append_metrics(
                    path, wall_s=evaluation.elapsed_s, samples=evaluation.samples, **scores
                )
                if (
                    self._record is not None
                    and evaluation.samples >= self._runtime.run_state.samples
                ):
                    self._record.final = EvalResult(top5=None, **scores)
                    write_run(self.folder, self._record)
            # before the first step, a checkpoint may still be loaded
            if self._runtime.counters.local_steps:
                title = self._title or f"{self.settings['algorithm']}: {type(self._model).__name__}"
                header = {"title": title, "started_at": self._started_at, "logged": entry.logged}
                progress = self._open_files()
                line = progress_line(asdict(entry.stats)) | header
                self.progress_hook([*progress.history, line])
                progress.write(line)

    def wait_results(self) -> tuple[RunRecord, list[Timeline]]:
        """Gathers the reports of all ranks, and returns the contents of run.json and the ranks' timelines.

        Call it on every rank, after `Averaging.wait_end` and before `close`. If a rank is lost
        meanwhile, the results contain what has arrived until then, and a warning.
        """
        runtime = self._runtime
        group = self._group
        timeout_s = self._runtime.config.start_timeout_s
        was_stopped = runtime.run_state.end is EndReason.STOP
        layout = runtime.replica.layout if self._report_group is None else FlatLayout(self._model)
        self._timeline.start_s = runtime.counters.started_s
        reports, timelines, identical = [], [self._timeline], None

        def senders() -> list[str]:
            return [f"rank {rank}" for rank in group.members]

        def gather() -> None:
            nonlocal reports, identical
            report = self._report().model_dump_json().encode()
            payloads = group.wait_exchange(
                "report",
                report,
                REPORT_TIMEOUT_S + runtime.context.peer_stats.stall_detector.limit_s,
            )
            reports = list(map(RankReport.from_bytes, payloads, senders()))
            digests = group.wait_exchange(
                "final digest", layout.content_digest().encode(), timeout_s
            )
            identical = None if was_stopped else len(set(digests)) == 1

        with self._warn_on_error("could not gather the reports of all ranks: "):
            group.wait_retrying(gather, REPORT_TIMEOUT_S)
            with self._warn_on_error("timeline.json.gz contains only this rank: "):
                payloads = group.wait_exchange("timeline", self._timeline.to_bytes(), timeout_s)
                timelines = list(map(Timeline.from_bytes, payloads, senders()))
        record = self._build_record("interrupted" if was_stopped else "finished", reports)
        record.replicas_identical = identical
        return record, timelines

    def wait_leadership(self) -> bool:
        """Returns whether this rank must write the final results of the run.

        A rank that can take over from the leader blocks until run.json is written or all lower
        ranks have exited.
        """
        return self.can_lead() and self._registration.wait_turn(self._group.members)

    def release(self) -> None:
        """Releases this rank's locks on the run folder. Calling it twice is harmless."""
        self._registration.close()

    def wait_finalized(self) -> None:
        """Gathers and writes the final results, unless the recorder is managed.

        `Averaging.wait_end` calls it.
        """
        if self._managed:
            return
        record, timelines = self.wait_results()
        if self.wait_leadership():
            self._write_results(record, timelines)
        self._is_complete = True
        self.release()

    def wait_closed(self, timeout_s: float) -> None:
        """Records why an incomplete run has ended, and releases the run folder.

        `Averaging.close` calls it.
        """
        runtime = self._runtime
        reason = self._runtime.close_reason
        if self._managed or self._is_complete:
            return
        if runtime.run_state.end is EndReason.DEPARTED:
            reason = DEPARTED_MESSAGE
        elif not reason and runtime.counters.local_steps:
            reason = "closed before the final average"
        self._save_report(None if reason == DEPARTED_MESSAGE else reason)
        self.release()
        # If the other ranks continue without this one, only the last rank to leave the folder ends
        # the record.
        if reason and (
            self._registration.is_last()
            if self._group.policy.survives_lost_rank
            else self.is_leader()
        ):
            was_interrupted = reason.startswith(("KeyboardInterrupt", DEPARTED_MESSAGE))
            record = self._build_record("interrupted" if was_interrupted else "failed", [])
            record.error = reason
            self._write_results(record, [self._timeline])

    def _open_files(self) -> ProgressWriter:
        """Returns the progress writer.

        The first call discards what an earlier attempt logged after its checkpoint.
        """
        if self._progress is None:
            run_state = self._runtime.run_state
            starts_run = self._must_truncate and not self._runtime.has_joined
            samples = run_state.resumed_samples if starts_run else run_state.samples
            self._progress = ProgressWriter(self.folder, samples)
            if self._must_truncate:
                truncate_metrics(self.folder / "metrics.jsonl", samples)
        return self._progress

    def _add_interval(self, kind: str, begin_s: float, end_s: float) -> None:
        self._timeline.add(kind, begin_s, end_s)
        if kind in ("compute", "update"):
            self._compute_s += end_s - begin_s

    def _report(self) -> RankReport:
        runtime = self._runtime
        rounds = (
            runtime.counters.exchanges if runtime.algorithm.uses_p2p else runtime.run_state.round
        )
        report = RankReport(
            record=rank_record(
                runtime.rank, runtime.counters, rounds, self._compute_s, runtime.bytes_sent
            ),
            skipped_images=list(self.warnings.skipped_images),
            notes=list(self.warnings.messages),
        )
        self.report_hook(report)
        return report

    def _save_report(self, error: str | None = None) -> None:
        self._reported_s, report = time.monotonic(), self._report()
        report.notes += [error] if error else []
        self._registration.save_report(report.model_dump_json())

    def _complete_reports(self, gathered: Sequence[RankReport]) -> list[RankReport]:
        """Adds reports for the ranks that sent none, from their files in the run folder or from the latest round."""
        runtime = self._runtime
        run_state = self._runtime.run_state
        reports = {report.record.rank: report for report in [*gathered, self._report()]}
        for rank in run_state.samples_by_rank.keys() - reports.keys():
            with contextlib.suppress(OSError, ValueError):
                reports[rank] = RankReport.model_validate_json(self._registration.read_report(rank))
        for row in runtime.workers.stats().ranks:
            if row.rank not in reports or reports[row.rank].record.local_steps < row.local_steps:
                record = RankSummary(
                    rank=row.rank,
                    local_steps=row.local_steps,
                    samples=row.samples,
                    rounds=run_state.round,
                    compute_s=max(0.0, run_state.elapsed_s - row.waited_s),
                    waited_s=row.waited_s,
                    staleness_steps=StalenessSummary(mean=row.staleness_steps, max=None),
                    # all ranks send the same amount in an all-reduce
                    bytes_sent=runtime.bytes_sent,
                )
                reports.setdefault(row.rank, RankReport(record=record)).record = record
        return [reports[rank] for rank in sorted(reports)]

    def _build_record(self, status: Status, gathered: Sequence[RankReport]) -> RunRecord:
        runtime = self._runtime
        run_state = self._runtime.run_state
        now_s = time.monotonic()
        first_step_s = runtime.counters.started_s or now_s
        end_s = runtime.end_agreed_s or now_s
        return build_record(
            self._complete_reports(gathered),
            run_state,
            status=status,
            condition="fast",
            settings=self.settings,
            start_s=first_step_s - self._created_s,
            wall_s=run_state.elapsed_s if runtime.has_joined else end_s - first_step_s,
            finish_s=now_s - end_s,
            fragments=len(runtime.replica.fragments),
            resumed_from_samples=None if runtime.has_joined else run_state.resumed_samples or None,
        )

    def _write_results(self, record: RunRecord, timelines: Sequence[Timeline]) -> None:
        with self._write_lock:
            num_warnings = len(self.warnings.messages)
            if record.status == "finished" or self._runtime.run_state.is_aborted:
                with self._warn_on_error():
                    self._save_model()
            with self._warn_on_error():
                self._open_files()
                write_chrome_trace(self.folder / "timeline.json.gz", timelines)
            record.notes += self.warnings.messages[num_warnings:]
            self._record = record
            with self._warn_on_error():
                write_run(self.folder, record)

    def _save_model(self) -> None:
        save_model(self.folder, self._model.state_dict())

    @contextlib.contextmanager
    def _warn_on_error(self, prefix: str = "") -> Iterator[None]:
        try:
            yield
        except LasgdError as error:
            self.warnings.add(f"{prefix}{error}")

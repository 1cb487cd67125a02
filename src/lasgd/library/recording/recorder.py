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
from lasgd.library.runtime.monitoring.metrics_logger import LogEntry, LoggedEvaluation
from lasgd.library.runtime.monitoring.stats import RankStats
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
    """Records a run in a folder that `lasgd watch` can read.

    It needs the `record` extra.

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
        on_warning: Called with each of this rank's warnings, from any thread. Defaults to the
            "lasgd" logger.
        on_progress: Called with the lines of progress.jsonl, once a second on a background thread
            of the leader.
        extend_report: Called with this rank's report, from any thread, before it is saved or sent.
            It may modify the report in place.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        *,
        title: str | None = None,
        settings: Mapping[str, Any] | None = None,
        group: RankGroup | None = None,
        managed: bool = False,
        on_warning: Callable[[str], None] | None = None,
        on_progress: Callable[[Sequence[Mapping[str, Any]]], None] | None = None,
        extend_report: Callable[[RankReport], None] | None = None,
    ):
        if not isinstance(folder, str | os.PathLike) or not str(folder):
            raise ConfigurationError(f"run should be the path of a folder, got {folder!r}")
        self.folder = Path(folder)
        self.settings = dict(settings or {})
        self.warnings = WarningLog(on_warning or self._log_warning)
        """This rank's non-fatal problems, which are listed under `notes` in run.json."""
        self._on_progress = on_progress
        self._extend_report = extend_report
        self._title = title
        self._report_group = group
        self._managed = managed
        self._created_s = time.perf_counter()
        self._started_s = time.perf_counter()
        self._compute_s = 0.0
        self._reported_s = 0.0
        self._progress: ProgressWriter | None = None
        self._record: RunRecord | None = None  # the run.json that this rank has written
        self._is_complete = False
        # The logging thread and the training thread both write to the folder.
        self._write_lock = threading.Lock()

    def extend(self, samples: int | None, seconds: float | None) -> None:
        """Reopens a finished run in the folder if this budget exceeds its own.

        `attach` calls it before `open`.
        """
        if not has_smaller_budget(self.folder, samples, seconds):
            return
        subfolder = reopen_finished(self.folder)
        if subfolder:
            logging.getLogger("lasgd").warning(
                f"{self.folder}: extending the finished run to the larger budget. Its model is "
                f"kept in {subfolder}"
            )

    def open(self, group: RankGroup, rank: int, run_id: str, settings: Mapping[str, Any]) -> None:
        """Registers this rank in the run folder.

        `attach` calls it before the ranks synchronize their models, so that all are registered
        when one asks whether it is the leader. Raises ConfigurationError if the folder is used by
        another run or contains files that must not be overwritten.
        """
        self._group = self._report_group or group
        self.settings = self.settings or dict(settings)
        self._registration = RankFolderLock(self.folder, rank, run_id, validate=not self._managed)

    def bind(self, runtime: RankRuntime) -> None:
        """Subscribes to the metrics, warnings and timeline events of `runtime`.

        `attach` calls it.
        """
        self._runtime = runtime
        self._model = runtime.role.whole
        self._timeline = Timeline(runtime.rank, MAX_TIMELINE_INTERVALS // self._group.world_size)
        # Only the first leader discards lines of an earlier attempt. Later ones append.
        self._must_truncate = self.is_leader()
        runtime.on_record(self._add_interval)
        runtime.metrics_logger.add_sink(self)

    def is_leader(self) -> bool:
        """Returns whether this rank precedes all live ones that share its run folder."""
        preceding = self._runtime.leadership.preceding_ranks()
        return not any(self._registration.shares_folder_with(rank) for rank in preceding)

    def can_lead(self) -> bool:
        """Returns whether this rank leads the run folder or would take over from a lost leader."""
        # The followers of a multi-GPU node never do.
        is_member = self._runtime.rank == self._runtime.group.rank
        return is_member and (self._group.is_elastic or self.is_leader())

    def add(self, entry: LogEntry) -> None:
        """Writes the latest metrics to metrics.jsonl and progress.jsonl on the leader rank.

        Raises LasgdError.
        """
        if time.perf_counter() - self._reported_s >= REPORT_INTERVAL_S:
            self._save_report()
        # A rank that has written run.json still adds the evaluations that the script logs later.
        if self._record is None and not self.is_leader():
            return
        with self._write_lock:
            for evaluation in entry.evaluations:
                self._write_evaluation(evaluation)
            # Before the first step, a checkpoint may still be loaded.
            if self._runtime.counters.local_steps:
                self._write_progress(entry)

    def wait_results(self) -> tuple[RunRecord, list[Timeline]]:
        """Returns the contents of run.json and the timelines of all ranks.

        Call it on every rank, after `Averaging.wait_end` and before `close`. If a rank is lost
        meanwhile, the results contain what has arrived until then, and a warning.
        """
        runtime = self._runtime
        timeout_s = runtime.config.start_timeout_s
        was_stopped = runtime.run_state.end is EndReason.STOP
        layout = runtime.replica.layout
        if self._report_group is not None:
            # That group may include followers, whose replica holds only a placeholder.
            layout = FlatLayout(self._model)
        # The clocks of different hosts are unrelated, so the trace aligns the ranks' starts.
        self._timeline = self._timeline.with_start(runtime.counters.started_s)

        # Each result replaces its default as soon as it arrives, and survives a later failure.
        reports: list[RankReport] = []
        are_identical = None
        timelines = [self._timeline]

        def gather() -> None:
            nonlocal reports, are_identical
            reports = self._wait_reports()
            dtypes = sorted({str(slot.dtype) for slot in layout.slots})
            digest = " ".join([*dtypes, layout.content_digest()]).encode()
            digests = self._group.wait_exchange("final digest", digest, timeout_s)
            if not was_stopped:  # otherwise they need not be equal
                are_identical = _are_identical(digests)

        with self._warn_on_error("could not gather the reports of all ranks: "):
            self._group.wait_retrying(gather, REPORT_TIMEOUT_S)
            with self._warn_on_error("timeline.json.gz contains only this rank: "):
                payload = self._timeline.to_bytes()
                payloads = self._group.wait_exchange("timeline", payload, timeout_s)
                timelines = list(map(Timeline.from_bytes, payloads, self._senders()))

        status = "interrupted" if was_stopped else "finished"
        record = self._build_record(status, reports)
        record.replicas_identical = are_identical
        return record, timelines

    def wait_leadership(self) -> bool:
        """Returns whether this rank must write the final results of the run.

        A rank that can take over from the leader blocks until run.json is written or all lower
        ranks have exited.
        """
        lower_ranks = [rank for rank in self._group.members if rank < self._runtime.rank]
        return self.can_lead() and self._registration.wait_turn(lower_ranks)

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
        if self._managed or self._is_complete:
            return
        reason = self._close_reason()
        # A departure is no problem of the run, so it is not noted in the report.
        self._save_report(None if reason == DEPARTED_MESSAGE else reason)
        # The lock is released before those of the other ranks are checked. Of several ranks that
        # leave at the same time, at least one therefore finds that it is the last.
        self.release()
        if not reason or not self._must_end_record():
            return
        was_interrupted = reason.startswith(("KeyboardInterrupt", DEPARTED_MESSAGE))
        status = "interrupted" if was_interrupted else "failed"
        record = self._build_record(status, [])
        record.error = reason
        self._write_results(record, [self._timeline])

    def _close_reason(self) -> str | None:
        runtime = self._runtime
        if runtime.run_state.end is EndReason.DEPARTED:
            return DEPARTED_MESSAGE
        if not runtime.close_reason and runtime.counters.local_steps:
            return "closed before the final average"
        return runtime.close_reason

    def _must_end_record(self) -> bool:
        """Returns whether this rank writes the run.json of a run that it leaves early."""
        if self._group.is_elastic:  # the other ranks continue without this one
            return self._registration.is_last()
        return self.is_leader()

    def _log_warning(self, message: str) -> None:
        logging.getLogger("lasgd").warning(f"rank {self._group.rank}: {message}")

    # During training

    def _write_evaluation(self, evaluation: LoggedEvaluation) -> None:
        self._open_files()  # which may truncate the file, and so must come first
        scores = {"top1": evaluation.top1, "loss": evaluation.val_loss}
        path = self.folder / "metrics.jsonl"
        append_metrics(path, wall_s=evaluation.elapsed_s, samples=evaluation.samples, **scores)
        # A script evaluates its final model after the loop, when run.json has been written.
        if self._record is not None and evaluation.samples >= self._runtime.run_state.samples:
            self._record.final = EvalResult(top5=None, **scores)
            write_run(self.folder, self._record)

    def _write_progress(self, entry: LogEntry) -> None:
        title = self._title or f"{self.settings['algorithm']}: {type(self._model).__name__}"
        attempt_s = time.perf_counter() - self._started_s
        header = {"title": title, "attempt_s": attempt_s, "logged": entry.logged}
        progress = self._open_files()
        line = progress_line(asdict(entry.stats)) | header
        if self._on_progress is not None:
            self._on_progress([*progress.history, line])
        progress.write(line)

    def _open_files(self) -> ProgressWriter:
        """Returns the progress writer.

        The first call discards what an earlier attempt logged after its checkpoint.
        """
        if self._progress is not None:
            return self._progress
        run_state = self._runtime.run_state
        samples = run_state.samples
        if self._must_truncate and not self._runtime.has_joined:
            samples = run_state.resumed_samples
        self._progress = ProgressWriter(self.folder, samples)
        if self._must_truncate:
            truncate_metrics(self.folder / "metrics.jsonl", samples)
        return self._progress

    def _add_interval(self, kind: str, begin_s: float, end_s: float) -> None:
        self._timeline.add(kind, begin_s, end_s)
        if kind in ("compute", "update"):
            self._compute_s += end_s - begin_s

    # The reports of the ranks

    def _report(self) -> RankReport:
        runtime = self._runtime
        rounds = runtime.run_state.round
        if runtime.algorithm.uses_p2p:
            rounds = runtime.counters.exchanges
        summary = rank_record(
            runtime.rank, runtime.counters, rounds, self._compute_s, runtime.bytes_sent
        )
        report = RankReport(
            record=summary,
            skipped_images=list(self.warnings.skipped_images),
            notes=list(self.warnings.messages),
        )
        if self._extend_report is not None:
            self._extend_report(report)
        return report

    def _save_report(self, error: str | None = None) -> None:
        self._reported_s = time.perf_counter()
        report = self._report()
        if error:
            report.notes.append(error)
        self._registration.save_report(report.model_dump_json())

    def _wait_reports(self) -> list[RankReport]:
        payload = self._report().model_dump_json().encode()
        stall_limit_s = self._runtime.context.peer_stats.stall_detector.limit_s
        payloads = self._group.wait_exchange("report", payload, REPORT_TIMEOUT_S + stall_limit_s)
        return list(map(RankReport.from_bytes, payloads, self._senders()))

    def _senders(self) -> list[str]:
        return [f"rank {rank}" for rank in self._group.members]

    def _complete_reports(self, gathered: Sequence[RankReport]) -> list[RankReport]:
        """Returns the reports of all ranks of the run, including those that have sent none."""
        runtime = self._runtime
        reports = {report.record.rank: report for report in [*gathered, self._report()]}
        # A lost rank has left its latest report in the run folder, if it shared this one.
        for rank in runtime.run_state.membership.samples_by_rank.keys() - reports.keys():
            with contextlib.suppress(OSError, ValueError):
                reports[rank] = RankReport.model_validate_json(self._registration.read_report(rank))
        # The header of the latest round has fewer details, but may be newer than that file.
        for row in runtime.workers.stats().ranks:
            report = reports.get(row.rank)
            if report is None:
                reports[row.rank] = RankReport(record=self._estimate_summary(row))
            elif report.record.local_steps < row.local_steps:
                report.record = self._estimate_summary(row)
        return [reports[rank] for rank in sorted(reports)]

    def _estimate_summary(self, row: RankStats) -> RankSummary:
        run_state = self._runtime.run_state
        return RankSummary(
            rank=row.rank,
            local_steps=row.local_steps,
            samples=row.samples,
            rounds=run_state.round,
            compute_s=max(0.0, run_state.elapsed_s - row.waited_s),
            waited_s=row.waited_s,
            staleness_steps=StalenessSummary(mean=row.staleness_steps, max=None),
            # All ranks send the same amount in an all-reduce.
            bytes_sent=self._runtime.bytes_sent,
        )

    # The final results

    def _build_record(self, status: Status, gathered: Sequence[RankReport]) -> RunRecord:
        runtime = self._runtime
        run_state = runtime.run_state
        now_s = time.perf_counter()
        first_step_s = runtime.counters.started_s or now_s
        end_s = runtime.end_agreed_s or now_s
        reports = self._complete_reports(gathered)
        # Another rank may have taken its first step earlier. The run's clock is that rank's.
        shared_wall_s = run_state.elapsed_s - runtime.counters.earlier_s
        wall_s = max(end_s - first_step_s, shared_wall_s)
        resumed_from_samples = run_state.resumed_samples or None
        if runtime.has_joined:  # this rank has not seen the start of the run
            wall_s = run_state.elapsed_s
            resumed_from_samples = None
        return build_record(
            reports,
            run_state,
            status=status,
            condition="fast",
            settings=self.settings,
            start_s=first_step_s - self._created_s,
            wall_s=wall_s,
            finish_s=now_s - end_s,
            fragments=len(runtime.replica.fragments),
            resumed_from_samples=resumed_from_samples,
        )

    def _write_results(self, record: RunRecord, timelines: Sequence[Timeline]) -> None:
        # The model comes first and run.json last, so a folder with the status "finished" is
        # complete. A failure to write one file does not prevent the others.
        with self._write_lock:
            num_warnings = len(self.warnings.messages)
            if record.status == "finished":
                with self._warn_on_error():
                    self._save_model()
            with self._warn_on_error():
                self._open_files()
                write_chrome_trace(self.folder / "timeline.json.gz", timelines)
            # The reports in the record predate the warnings about these files.
            record.notes += self.warnings.messages[num_warnings:]
            self._record = record
            with self._warn_on_error():
                write_run(self.folder, record)

    def _save_model(self) -> None:
        state = self._model.state_dict()
        try:
            save_model(self.folder, state)
        except LasgdError as error:
            # Windows cannot replace the model of an earlier run while a program has it mapped.
            name = f"model-{time.strftime('%Y%m%d-%H%M%S')}.safetensors"
            with contextlib.suppress(LasgdError):
                save_model(self.folder, state, name)
            if not (self.folder / name).exists():
                raise
            raise LasgdError(f"{error} The final model is in {name} instead") from error

    @contextlib.contextmanager
    def _warn_on_error(self, prefix: str = "") -> Iterator[None]:
        try:
            yield
        except LasgdError as error:
            self.warnings.add(f"{prefix}{error}")


def _are_identical(digests: Sequence[bytes]) -> bool | None:
    """Compares the final weights of the ranks, given the dtypes and the digest of each.

    Returns None if they differ only between ranks of different precisions.
    """
    versions = set(digests)
    if len(versions) == 1:
        return True
    precisions = {digest.rpartition(b" ")[0] for digest in versions}
    if len(precisions) == len(versions):
        return None
    return False

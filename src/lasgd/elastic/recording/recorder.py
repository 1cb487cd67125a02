"""`lasgd.Recorder`, which writes the run folder.

See docs/explanation/elastic-state.md#the-run-folder for the design.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from lasgd.averaging.agreement.run_state import EndReason
from lasgd.elastic.loop.training_run import TrainingRun
from lasgd.elastic.monitoring.component import RunComponent
from lasgd.elastic.recording.rank_reports import RankReport, build_record, rank_record
from lasgd.errors import ConfigurationError, LasgdError, escape_controls
from lasgd.network.rendezvous.group import RankGroup
from lasgd.records.folder.model_file import save_model
from lasgd.records.folder.run_info import (
    DEPARTED_MESSAGE,
    PROGRESS_FILE,
    EvalResult,
    RunRecord,
    Status,
    append_metrics,
    has_smaller_budget,
    reopen_finished,
    truncate_lines,
    update_run,
    write_run,
)
from lasgd.records.folder.timeline import Timeline, write_chrome_trace
from lasgd.records.metrics_logger import LogEntry
from lasgd.records.progress_recorder import ProgressRecorder

MAX_TIMELINE_INTERVALS = 100_000
"""Limit on the timeline intervals of all ranks together. They take about 1 MB, which every rank
downloads."""

REPORT_TIMEOUT_S = 700.0
"""Timeout for gathering the final reports. It is long because a rank may still be writing its last
checkpoint."""


class Recorder(ProgressRecorder, RunComponent):
    """Records a run in a folder that `lasgd watch` can read.

    `lasgd.attach(run="runs/a")` creates a recorder and also saves checkpoints, whereas
    `lasgd.attach(run=lasgd.Recorder("runs/a"))` saves no checkpoints.

    Every rank has a recorder, but only the lowest live rank that shares the folder writes the
    progress, the evaluations, the final model, the timeline and run.json. A file that cannot be
    written causes a warning and does not stop training.

    Args:
        folder: The run folder. It must be new, empty, or contain an unfinished run.
    """

    def __init__(self, folder: str | os.PathLike[str]):
        if not isinstance(folder, str | os.PathLike) or not str(folder):
            raise ConfigurationError(f"run should be the path of a folder, got {folder!r}")
        super().__init__(folder)
        self._compute_s = 0.0
        self._has_written_record = False
        self._is_complete = False
        # The logging thread and the training thread both write to the folder.
        self._write_lock = threading.Lock()

    # Called by `attach`, in this order

    def extend(self, samples: int | None, seconds: float | None) -> None:
        """Reopens a finished run in the folder if the given budget exceeds that run's budget."""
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

        It is called before the models are synchronized, so that all ranks are registered when a
        rank asks whether it is the leader. Raises ConfigurationError if the folder is used by
        another run or contains files that must not be overwritten.
        """
        self._group = group
        self.register(rank, run_id, settings)

    def bind(self, runtime: TrainingRun) -> None:
        """Subscribes to the metrics and the timeline events of `runtime`."""
        self._runtime = runtime
        self._timeline = Timeline(runtime.rank, MAX_TIMELINE_INTERVALS // self._group.world_size)
        self._registration.find_moved(self._group.members)
        # Only the first leader discards lines of an earlier attempt. Later leaders append.
        self._must_truncate = self.is_leader()
        runtime.on_record(self._add_interval)
        runtime.metrics_logger.add_sink(self)

    # During training

    def is_leader(self) -> bool:
        """Returns whether this rank precedes all live ranks that share its run folder."""
        preceding = self._runtime.leadership.preceding_ranks()
        return not any(self._registration.shares_folder_with(rank) for rank in preceding)

    def warn(self, message: str) -> None:
        """Logs a problem that does not end the run, and keeps it for run.json. Thread-safe."""
        message = escape_controls(f"rank {self._group.rank}: {message}")
        self._notes.append(message)
        logging.getLogger("lasgd").warning(message)

    def add(self, entry: LogEntry) -> None:
        """Writes the latest metrics on the leader. Raises OSError or LasgdError."""
        # A rank that has written run.json still adds the evaluations that the script logs later.
        if not self._has_written_record and not self.is_leader():
            return
        runtime = self._runtime
        # Before the first step, the run may not have its progress from a checkpoint yet.
        if not runtime.counters.local_steps and not entry.evaluations:
            return
        with self._write_lock:
            self._discard_earlier_attempt()
            for point in entry.evaluations:
                append_metrics(self.folder / "metrics.jsonl", **point)
                # A script evaluates its final model after the loop, when run.json is written.
                if self._has_written_record and point["samples"] >= entry.stats.samples:
                    final = EvalResult(top1=point["top1"], top5=None, loss=point["loss"])
                    update_run(self.folder, final=final)
            super().add(entry)

    def _discard_earlier_attempt(self) -> None:
        """Removes the lines that were written after the checkpoint from which this run resumed."""
        if not self._must_truncate:
            return
        self._must_truncate = False
        run_state = self._runtime.run_state
        samples = run_state.samples if self._runtime.has_joined else run_state.resumed_samples
        for name in ("metrics.jsonl", PROGRESS_FILE):
            truncate_lines(self.folder / name, samples)

    def _add_interval(self, kind: str, begin_s: float, end_s: float) -> None:
        self._timeline.add(kind, begin_s, end_s)
        if kind in ("compute", "update"):
            self._compute_s += end_s - begin_s

    # The end of the run

    def wait_finalized(self) -> None:
        """Gathers the results of all ranks, and writes them unless a preceding rank does.

        In an elastic run, a rank therefore waits until run.json is written or all preceding ranks
        have exited.
        """
        runtime = self._runtime
        was_stopped = runtime.run_state.end is EndReason.STOP
        reports = [self._report()]
        own_timeline = self._serialize_timeline()
        try:
            reports = self._group.wait_retrying(self._wait_reports, REPORT_TIMEOUT_S)
            timeout_s = runtime.config.start_timeout_s
            payloads = self._group.wait_exchange("timeline", own_timeline, timeout_s)
            timelines = list(map(Timeline.from_bytes, payloads, self._senders()))
        except LasgdError as error:
            self.warn(f"could not gather the results of all ranks: {error}")
            timelines = [Timeline.from_bytes(own_timeline)]
        record = self._build_record("interrupted" if was_stopped else "finished", reports)
        if not was_stopped and len(reports) == self._group.world_size:
            record.replicas_identical = _are_identical(reports)

        is_member = runtime.rank == self._group.rank  # unlike the followers of a node
        can_lead = is_member and (self._group.is_elastic or self.is_leader())
        lower_ranks = [rank for rank in self._group.members if rank < runtime.rank]
        if can_lead and self._registration.wait_turn(lower_ranks):
            self._write_results(record, timelines)
        self._is_complete = True
        self.release()

    def wait_closed(self, timeout_s: float) -> None:
        """Records why an incomplete run has ended, and releases the run folder."""
        if self._is_complete:
            return
        # This rank releases its lock before it checks the other ranks' locks. Of several ranks that
        # leave at the same time, at least one therefore finds that it is the last.
        self.release()
        runtime = self._runtime
        reason = runtime.close_reason
        if runtime.run_state.end is EndReason.DEPARTED:
            reason = DEPARTED_MESSAGE
        elif not reason and runtime.counters.local_steps:
            reason = "closed before the final average"
        # The other ranks of an elastic run continue without this rank.
        is_last = self._registration.is_last() if self._group.is_elastic else self.is_leader()
        if not reason or not is_last:
            return
        was_interrupted = reason.startswith(("KeyboardInterrupt", DEPARTED_MESSAGE))
        record = self._build_record(
            "interrupted" if was_interrupted else "failed", [self._report()]
        )
        record.error = reason
        self._write_results(record, [Timeline.from_bytes(self._serialize_timeline())])

    def _report(self) -> RankReport:
        runtime = self._runtime
        counters = runtime.counters
        rounds = runtime.rounds
        summary = rank_record(runtime.rank, counters, rounds, self._compute_s, runtime.bytes_sent)
        return RankReport(record=summary, notes=list(self._notes))

    def _wait_reports(self) -> list[RankReport]:
        layout = self._runtime.replica.layout
        report = self._report()
        report.dtypes = sorted({str(slot.dtype) for slot in layout.slots})
        report.digest = layout.content_digest()
        payload = report.model_dump_json().encode()
        payloads = self._group.wait_exchange("report", payload, REPORT_TIMEOUT_S)
        return list(map(RankReport.from_bytes, payloads, self._senders()))

    def _serialize_timeline(self) -> bytes:
        # The clocks of different hosts are unrelated, so the trace aligns the ranks' starts.
        return self._timeline.to_bytes(self._runtime.counters.started_s or 0.0)

    def _senders(self) -> list[str]:
        return [f"rank {rank}" for rank in self._group.members]

    def _build_record(self, status: Status, reports: Sequence[RankReport]) -> RunRecord:
        runtime = self._runtime
        run_state = runtime.run_state
        now_s = time.perf_counter()
        own_wall_s = (runtime.end_agreed_s or now_s) - (runtime.counters.started_s or now_s)
        # Another rank may have taken its first step earlier. The run's time starts there.
        wall_s = max(own_wall_s, run_state.elapsed_s - runtime.counters.earlier_s)
        resumed_from_samples = run_state.resumed_samples or None
        if runtime.has_joined:  # this rank has not seen the start of the run
            wall_s = run_state.elapsed_s
            resumed_from_samples = None
        return build_record(
            reports,
            run_state,
            status=status,
            settings=self._settings,
            wall_s=wall_s,
            fragments=len(runtime.replica.fragments),
            resumed_from_samples=resumed_from_samples,
        )

    def _write_results(self, record: RunRecord, timelines: Sequence[Timeline]) -> None:
        # The model comes first and run.json last, so a folder with the status "finished" has both.
        # A failure to write one file does not prevent writing the other files.
        runtime = self._runtime
        with self._write_lock:
            if record.status == "finished":
                try:
                    save_model(self.folder, runtime.role.module.state_dict())
                except LasgdError as error:
                    self.warn(str(error))
                    record.status = "failed"
                    record.error = record.error or str(error)
            with self._warn_on_error():
                write_chrome_trace(self.folder / "timeline.json.gz", timelines)
            record.notes += [note for note in self._notes if note not in record.notes]
            self._has_written_record = True
            with self._warn_on_error():
                write_run(self.folder, record)

    @contextlib.contextmanager
    def _warn_on_error(self) -> Iterator[None]:
        try:
            yield
        except LasgdError as error:
            self.warn(str(error))


def _are_identical(reports: Sequence[RankReport]) -> bool | None:
    """Returns whether the final weights are equal, or None if they differ only between dtypes."""
    digests = {report.digest for report in reports}
    if len(digests) == 1:
        return True
    if len(digests) == len({tuple(report.dtypes) for report in reports}):
        return None
    return False

"""Records a DDP run in the folder LASGD_RUN, and logs it to the trackers in LASGD_TRACKERS."""

from __future__ import annotations

import importlib.util
import os

from lasgd.ddp.reporting.monitor import DdpStats, Monitor
from lasgd.errors import LasgdError
from lasgd.network.backend.rank_environment import Launch
from lasgd.records.folder.reuse import set_aside_earlier_run
from lasgd.records.folder.run_info import RunRecord, Status, environment, write_run
from lasgd.records.metrics_logger import MetricsLogger
from lasgd.records.progress_recorder import ProgressRecorder
from lasgd.records.trackers import TrackerSink, check_trackers
from lasgd.system.user_input import split_choices, trim


class DdpRecorder(ProgressRecorder):
    """Writes the statistics of rank 0 once a second, on a background thread.

    It never raises an error. The first problem causes a warning.
    """

    def __init__(self, folder: str, monitor: Monitor, model: str, world_size: int):
        super().__init__(os.path.expanduser(trim(folder)))
        self._monitor = monitor
        launch = Launch.from_environment()
        self._earlier = launch and launch.earlier
        self._notes = monitor.notes
        if self._earlier:
            self._notes[:0] = self._earlier.notes
        self._world_size = world_size
        self._has_warned = False
        self._logger: MetricsLogger | None = None
        settings = {"algorithm": "lasgd", "model": model, "axis": "steps"}
        logger = MetricsLogger(self._read_stats, self._warn_once)
        try:
            if not self._earlier:
                set_aside_earlier_run(self.folder)
            self.register(0, str(os.getpid()), settings)
            self._logger = logger
            logger.add_sink(self)
            default = "tensorboard" if importlib.util.find_spec("tensorboard") else ""
            for name in split_choices(os.environ.get("LASGD_TRACKERS", default)):
                check_trackers([name])
                logger.add_sink(TrackerSink(name, list, self.folder, settings))
        except LasgdError as error:
            reason = str(error).removeprefix("run: ").rstrip(".")  # `run` is an option of `attach`
            self._warn_once(f"{reason}. Training continues")
        logger.start()

    def _read_stats(self) -> DdpStats:
        """Counts from the beginning of the job, so that the curves of its starts do not overlap."""
        stats = self._monitor.stats()
        if self._earlier:
            stats.steps += self._earlier.steps
            stats.elapsed_s += self._earlier.elapsed_s
        return stats

    def stop_logging(self) -> None:
        """Writes the last statistics, and closes the trackers."""
        if self._logger is not None:
            self._logger.close()
            self._logger.wait_closed(0.0)

    def write_result(self, status: Status, error: str) -> None:
        """Writes run.json, and releases the folder."""
        if self._logger is None:
            return
        if self._earlier:  # only the launcher knows whether the job has ended
            self.release()
            return
        record = RunRecord(
            status=status,
            algorithm="lasgd",
            settings=self._settings,
            environment=environment(),
            world_size=self._world_size,
            wall_s=self._monitor.totals.elapsed_s,
            error=error or None,
            notes=self._notes,
        )
        try:
            write_run(self.folder, record)
        except LasgdError as failure:
            self._warn_once(str(failure))
        self.release()

    def _warn_once(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            if self._logger is None:
                self._monitor.say(f"nothing is recorded in LASGD_RUN: {message}")
            else:
                self._monitor.say(f"the run cannot be recorded completely: {message}")

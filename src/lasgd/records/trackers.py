"""Logs a run to experiment trackers: TensorBoard, Weights & Biases, or a user-defined one."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from lasgd.errors import ConfigurationError, LasgdError, format_error, unknown_name_error
from lasgd.records.metrics_logger import LogEntry
from lasgd.system.extras import require


@runtime_checkable
class Tracker(Protocol):
    """The interface of an experiment tracker.

    A tracker's methods run on a background thread and never block training.
    """

    def log(self, metrics: Mapping[str, float], samples: int, /) -> None:
        """Logs named metrics, about once a second.

        `samples` is the number of samples that all ranks together have processed.
        """

    def close(self) -> None:
        """Flushes and closes the tracker when this rank stops logging."""


class TensorBoardTracker:
    """Writes TensorBoard event files to `folder`/tensorboard."""

    def __init__(self, folder: Path, settings: Mapping[str, Any]):
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        self._writer = EventFileWriter(str(folder / "tensorboard"))

    def log(self, metrics: Mapping[str, float], samples: int) -> None:
        """Writes the metrics to the event file."""
        from tensorboard.compat.proto.event_pb2 import Event  # pyright: ignore[reportAttributeAccessIssue]

        # One event for all metrics is about 20 times faster than one event per metric.
        values = [{"tag": name, "simple_value": value} for name, value in metrics.items()]
        event = Event(wall_time=time.time(), step=samples, summary={"value": values})
        self._writer.add_event(event)
        self._writer.flush()

    def close(self) -> None:
        """Flushes and closes the event file."""
        self._writer.close()


class WandbTracker:
    """Logs to Weights & Biases, or to files in `folder`/wandb if WANDB_MODE=offline.

    If the script has already called `wandb.init`, the metrics go to that run, which stays open at
    the end.
    """

    def __init__(self, folder: Path, settings: Mapping[str, Any]):
        import wandb

        self._run: Any = wandb.run
        self._owns_run = self._run is None
        if self._owns_run:
            project = os.environ.get("WANDB_PROJECT", "lasgd")
            # Without the folder, wandb warns and uses another one.
            folder.mkdir(parents=True, exist_ok=True)
            self._run = wandb.init(
                dir=folder, project=project, name=folder.name, config=dict(settings)
            )
        self._axis = settings.get("axis", "samples")
        self._run.define_metric("*", step_metric=self._axis)

    def log(self, metrics: Mapping[str, float], samples: int) -> None:
        """Logs the metrics with the number of samples as the x-axis."""
        self._run.log({**metrics, self._axis: samples})

    def close(self) -> None:
        """Finishes the W&B run if this tracker has created it, and waits for pending uploads."""
        if self._owns_run:
            self._run.finish()


BUILTIN_TRACKERS = {"tensorboard": TensorBoardTracker, "wandb": WandbTracker}
"""The built-in trackers by name. Each name is also the pip extra that installs the library."""


def check_trackers(trackers: Sequence[str | Tracker]) -> None:
    """Raises ConfigurationError if a tracker is unknown, is not installed, or lacks a method."""
    if isinstance(trackers, str) or not isinstance(trackers, Sequence):
        raise ConfigurationError(
            f"trackers should be a list, such as ['tensorboard'], got {trackers!r}"
        )
    for tracker in trackers:
        if isinstance(tracker, str):
            if tracker not in BUILTIN_TRACKERS:
                raise unknown_name_error("tracker", tracker, BUILTIN_TRACKERS)
            require(tracker, f"the tracker {tracker!r}")
        elif not isinstance(tracker, Tracker):
            raise ConfigurationError(
                f"a tracker is one of {', '.join(BUILTIN_TRACKERS)}, or an object with "
                f"log(metrics, samples) and close(); got {tracker!r}"
            )


class TrackerSink:
    """Forwards logged metrics to an experiment tracker while this rank is the leader of the run.

    The leader opens the tracker immediately, so that a broken tracker raises ConfigurationError
    before training.
    """

    def __init__(
        self,
        spec: str | Tracker,
        preceding_ranks: Callable[[], Sequence[int]],
        folder: Path | None,
        settings: Mapping[str, Any],
    ):
        self._spec = spec
        self._preceding_ranks = preceding_ranks
        self._settings = settings
        if folder is None:
            folder = Path("runs", f"{settings['model']}-{time.strftime('%Y%m%d-%H%M%S')}")
        self._folder = folder
        self._is_closed = False
        self._tracker: Tracker | None = None
        if not preceding_ranks():
            self._tracker = self._open()

    def add(self, entry: LogEntry) -> None:
        """Logs the run's statistics and the user's metrics, if this rank is the leader."""
        # In an elastic run, the leader can change between any two entries.
        if self._preceding_ranks():
            self._close_tracker()
            return
        if self._is_closed:
            return
        if self._tracker is None:
            self._tracker = self._open()
        metrics = {**entry.stats.flat(), **entry.logged}
        _call_tracker(self._tracker, "log", metrics, entry.stats.samples)

    def close(self) -> None:
        """Closes the experiment tracker. Metrics that are logged later are ignored."""
        self._is_closed = True
        self._close_tracker()

    def _open(self) -> Tracker:
        if not isinstance(self._spec, str):
            return self._spec
        try:
            return BUILTIN_TRACKERS[self._spec](self._folder, self._settings)
        except Exception as error:  # each library has its own exception types
            raise ConfigurationError(
                f"the tracker {self._spec!r} cannot be opened: {error}"
            ) from error

    def _close_tracker(self) -> None:
        tracker = self._tracker
        self._tracker = None
        if tracker is not None:
            _call_tracker(tracker, "close")


def _call_tracker(tracker: Tracker, method: str, *args: Any) -> None:
    try:
        getattr(tracker, method)(*args)
    except Exception as error:
        cause = format_error(error)
        raise LasgdError(f"the tracker {type(tracker).__name__} has failed ({cause})") from error

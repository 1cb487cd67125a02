"""Experiment trackers, which draw a run's numbers in a browser: TensorBoard, Weights & Biases, or one of your own.

Rank 0 opens them before the training and is the only rank that logs to them.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from lasgd.errors import ConfigurationError, LasgdError, unknown
from lasgd.extras import require
from lasgd.runtime.monitoring.metrics_logger import LogEntry


@runtime_checkable
class Tracker(Protocol):
    """What a tracker of your own has to have. Both methods are called by a thread that nobody waits for."""

    def log(self, numbers: Mapping[str, float], samples: int) -> None:
        """Takes numbers by their names, about once a second; `samples` have been processed by all ranks together."""
        ...

    def close(self) -> None:
        """Nothing more will be logged."""
        ...


class TensorBoard:
    """Writes event files, which `tensorboard --logdir FOLDER` shows."""

    def __init__(self, folder: Path, settings: Mapping[str, Any]):
        """The files go to `folder`/tensorboard."""
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        self._writer = EventFileWriter(str(folder / "tensorboard"))

    def log(self, numbers: Mapping[str, float], samples: int) -> None:
        """Adds a point to each number's curve; in a single event, which takes a twentieth of the time of many."""
        from tensorboard.compat.proto import event_pb2

        made: Any = event_pb2  # whose names are made when it is imported
        values = [{"tag": name, "simple_value": value} for name, value in numbers.items()]
        self._writer.add_event(made.Event(wall_time=time.time(), step=samples, summary={"value": values}))
        self._writer.flush()

    def close(self) -> None:
        """Writes the rest."""
        self._writer.close()


class WeightsAndBiases:
    """Logs to Weights & Biases, or with WANDB_MODE=offline to files that `wandb sync` uploads later.

    If the script has called `wandb.init`, its run gets the numbers and stays open at the end.
    """

    def __init__(self, folder: Path, settings: Mapping[str, Any]):
        """Offline files go to `folder`/wandb. WANDB_PROJECT and the like name the project."""
        import wandb

        self._is_own = wandb.run is None
        if self._is_own:
            project = os.environ.get("WANDB_PROJECT", "lasgd")
            folder.mkdir(parents=True, exist_ok=True)  # else wandb takes another one, with a warning
            self._run: Any = wandb.init(dir=folder, project=project, name=folder.name, config=dict(settings))
        else:
            self._run = wandb.run
        self._run.define_metric("*", step_metric="samples")

    def log(self, numbers: Mapping[str, float], samples: int) -> None:
        """Logs the numbers over `samples`."""
        self._run.log({**numbers, "samples": samples})

    def close(self) -> None:
        """Waits for what is still on its way."""
        if self._is_own:
            self._run.finish()


KNOWN = {"tensorboard": TensorBoard, "wandb": WeightsAndBiases}
"""By the name of the extra that installs the library."""


def check_trackers(trackers: Sequence[str | Tracker]) -> None:
    """Raises ConfigurationError for a tracker that is not known, not installed, or has no `log` and `close`."""
    if isinstance(trackers, str) or not isinstance(trackers, Sequence):
        raise ConfigurationError(f"trackers should be a list, such as ['tensorboard'], got {trackers!r}")
    for tracker in trackers:
        if isinstance(tracker, str):
            if tracker not in KNOWN:
                raise unknown("tracker", tracker, KNOWN)
            require(tracker, f"the tracker {tracker!r}")
        elif not isinstance(tracker, Tracker):
            raise ConfigurationError(
                f"a tracker is one of {', '.join(KNOWN)}, or an object with log(numbers, samples) and close(); "
                f"got {tracker!r}"
            )


class Tracked:
    """Hands the logbook's entries to one tracker."""

    def __init__(self, tracker: Tracker):
        self._tracker = tracker
        self._is_open = True

    @classmethod
    def opened(cls, tracker: str | Tracker, folder: Path, settings: Mapping[str, Any]) -> Tracked:
        """Opens a tracker that is known by its name. Raises ConfigurationError if that does not work."""
        if not isinstance(tracker, str):
            return cls(tracker)
        try:
            return cls(KNOWN[tracker](folder, settings))
        except Exception as error:  # each library has errors of its own
            raise ConfigurationError(f"the tracker {tracker!r} cannot be opened: {error}") from error

    def add(self, entry: LogEntry) -> None:
        """Logs the run's figures and what the training loop has logged."""
        if self._is_open:
            self._try(lambda: self._tracker.log({**entry.stats.flat(), **entry.logged}, entry.stats.samples))

    def close(self) -> None:
        """Closes the tracker."""
        self._is_open = False
        self._try(self._tracker.close)

    def _try(self, act: Callable[[], None]) -> None:
        try:
            act()
        except Exception as error:  # each library has errors of its own
            what = f"{type(error).__name__}: {error}"
            raise LasgdError(f"the tracker {type(self._tracker).__name__} has failed ({what})") from error

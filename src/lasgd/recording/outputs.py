"""What `attach(run=..., trackers=...)` opens before the training, on rank 0: the run folder and trackers.

elastic_outputs.py does the same for runs that rank 0 may leave.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer

from lasgd.errors import ConfigurationError, LasgdError
from lasgd.extras import require
from lasgd.recording.trackers import Tracked, Tracker, check_trackers
from lasgd.runtime.averaging import Averaging
from lasgd.runtime.lifecycle.component import Component


def check_outputs(run: str | os.PathLike[str] | None, trackers: Sequence[str | Tracker]) -> None:
    """Raises ConfigurationError for trackers that do not work, and if a package is missing."""
    if run is not None:
        if not isinstance(run, str | os.PathLike) or not str(run):
            raise ConfigurationError(f"run should be the path of a folder, got {run!r}")
        require("record", "attach(run=...)")
    check_trackers(trackers)


def about(model: nn.Module, optimizers: Sequence[Optimizer], batch_size: int) -> dict[str, Any]:
    """What a run folder and trackers say of a training loop's own settings."""
    lr = optimizers[0].param_groups[0].get("lr")  # None if the optimizer finds its own, as Adafactor may
    return {
        "model": type(model).__name__,
        "optimizer": ", ".join(type(optimizer).__name__ for optimizer in optimizers),
        "lr": None if lr is None else float(lr),
        "batch_size": batch_size,
    }


class Outputs:
    """What has been opened."""

    def __init__(
        self,
        run: str | os.PathLike[str] | None,
        trackers: Sequence[str | Tracker],
        rank: int,
        settings: Mapping[str, Any],
    ):
        """Raises ConfigurationError if the folder holds what must stay, or a tracker cannot be opened."""
        self._is_recorded, self._settings = run is not None, settings
        self._claim = ExitStack()
        self._trackers: list[Tracked] = []
        if rank != 0:
            return
        name = f"{settings['model']}-{time.strftime('%Y%m%d-%H%M%S')}"
        self._folder = Path("runs", name) if run is None else Path(run)
        try:
            if run is not None:
                from lasgd.run_folder.lock import claimed_for_loop  # needs the extra `record`

                self._claim.enter_context(claimed_for_loop(self._folder))
            for tracker in trackers:
                self._trackers.append(Tracked.opened(tracker, self._folder, settings))
        except BaseException:
            self.close()
            raise

    def parts(self, model: nn.Module, averaging: Averaging) -> list[Component]:
        """Sends the logbook's entries to the outputs, and returns the parts that record the run."""
        for tracker in self._trackers:
            averaging.metrics_logger.add_sink(tracker)
        if not self._is_recorded:
            return []
        from lasgd.recording.recorder import Recording  # needs the extra `record`

        out = self._folder if averaging.rank == 0 else None
        return [Recording(out, self._claim, model, averaging, settings=self._settings)]

    def close(self) -> None:
        """Gives everything back, where no training follows."""
        for tracker in self._trackers:
            with suppress(LasgdError):  # the reason why there is no training matters more
                tracker.close()
        self._claim.close()

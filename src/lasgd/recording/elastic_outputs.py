"""What `attach(run=..., trackers=...)` opens where ranks come and go.

Each rank is ready to write, and the first of those who are there does.
"""

from __future__ import annotations

import functools
import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import nn

from lasgd.recording.leader_only import LeaderOnlySink, who_is_in
from lasgd.recording.trackers import Tracked, Tracker
from lasgd.runtime.averaging import Averaging
from lasgd.runtime.lifecycle.component import Component


class ElasticOutputs:
    """See `lasgd.recording.outputs.Outputs`. Trackers are opened when the first rank has something for them."""

    def __init__(
        self,
        run: str | os.PathLike[str] | None,
        trackers: Sequence[str | Tracker],
        address: str,
        settings: Mapping[str, Any],
    ):
        """`address`: the lighthouse's. Raises ConfigurationError if the folder holds what must stay."""
        self._trackers, self._settings, self._claim = trackers, settings, None
        self._folder = Path("runs", f"{settings['model']}-{time.strftime('%Y%m%d-%H%M%S')}")
        if run is not None:
            from lasgd.run_folder.lock import SharedClaim  # needs the extra `record`

            self._folder = Path(run)
            self._claim = SharedClaim(self._folder, address)

    def parts(self, model: nn.Module, averaging: Averaging) -> list[Component]:
        """Sends the logbook's entries to the outputs, and returns the parts that record the run."""
        parts: list[Component] = []
        is_first = functools.partial(_is_lowest, averaging)
        if self._claim is not None:
            from lasgd.recording.shared_recording import SharedRecording  # needs the extra `record`

            recording = SharedRecording(self._folder, self._claim, model, averaging, self._settings)
            parts.append(recording)
            is_first = recording.is_first
        for tracker in self._trackers:
            opened = functools.partial(Tracked.opened, tracker, self._folder, self._settings)
            averaging.metrics_logger.add_sink(LeaderOnlySink(is_first, opened))
        return parts

    def close(self) -> None:
        """Gives everything back, where no training follows."""
        if self._claim is not None:
            self._claim.close()


def _is_lowest(averaging: Averaging) -> bool:
    return all(averaging.rank <= other for other in who_is_in(averaging))

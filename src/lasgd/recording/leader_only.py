"""An output that only one rank has at a time, because ranks come and go: a file, or an experiment tracker."""

from __future__ import annotations

from collections.abc import Callable, Collection

from lasgd.runtime.averaging import Averaging
from lasgd.runtime.monitoring.metrics_logger import LogEntry, MetricsSink


def who_is_in(averaging: Averaging) -> Collection[int]:
    """The members. While this rank is still joining them, it lets whoever came before it write."""
    group = averaging.group
    if group.is_joining and not averaging.counters.local_steps:
        return range(group.rank)
    return averaging.run_state.members


class LeaderOnlySink:
    """An output of every rank's logbook. It opens the real one while this rank is the first."""

    def __init__(self, is_first: Callable[[], bool], make: Callable[[], MetricsSink]):
        """`is_first` says whether this rank is to write; `make` opens the output."""
        self._is_first, self._make = is_first, make
        self._output: MetricsSink | None = None
        self._is_over = False

    def add(self, entry: LogEntry) -> None:
        """Hands the entry on if this rank is the first."""
        if self._is_over:  # an evaluation of the final model
            if self._output is not None:
                self._output.add(entry)
            return
        if not self._is_first():
            self._close()
            self._output = None
            return
        if self._output is None:
            self._output = self._make()
        self._output.add(entry)

    def close(self) -> None:
        """Closes the output, if this rank has it."""
        self._is_over = True
        self._close()

    def _close(self) -> None:
        if self._output is not None:
            self._output.close()

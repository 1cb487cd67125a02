"""Forwards run statistics and the script's metrics to files and experiment trackers.

The training thread only queues values. A background thread reads them once per second, and passes
them to the sinks, which may be slow or fail without affecting training.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from torch import Tensor

from lasgd.errors import ConfigurationError
from lasgd.system.devices import HostCopy

LOG_INTERVAL_S = 1.0
"""The seconds between two log entries."""

MAX_QUEUED = 100_000
"""The maximum number of queued `log` calls while a sink is slow. Beyond that, the oldest calls are
dropped."""

CLOSE_TIMEOUT_S = 30.0
"""The timeout for writing the last log entry and closing the sinks at the end of a run."""

EVALUATION_METRICS = {"top1": "top1", "val_loss": "loss"}
"""The validation metrics, with their names in metrics.jsonl. Each logged value is recorded
individually instead of only being averaged."""


@dataclass(frozen=True)
class LogEntry:
    """The run statistics and logged metrics of one logging interval."""

    stats: Any
    """A dataclass with the attribute `samples` and the method `flat`."""
    logged: Mapping[str, float]
    """The mean of each metric that was logged since the previous entry."""
    evaluations: Sequence[Mapping[str, Any]] = ()
    """The lines for metrics.jsonl: one for each call of `log` with a validation metric."""


class MetricsSink(Protocol):
    """A destination for logged metrics.

    The logger's thread calls the sink, whose errors only cause a warning.
    """

    def add(self, entry: LogEntry) -> None:
        """Writes the metrics of one logging period.

        Evaluation results may still arrive after `close`.
        """
        ...

    def close(self) -> None:
        """Flushes and closes the sink at the end of training."""
        ...


class MetricsLogger:
    """Writes the means of one rank's logged metrics to the sinks, once per second."""

    def __init__(
        self,
        stats: Callable[[], Any],
        warn: Callable[[str], None],
        on_loss: Callable[[float], None] = lambda loss: None,
    ):
        """Creates a logger without sinks. `on_loss` receives each mean of the metric `loss`."""
        self.warn = warn
        """The function that receives warnings, such as the first failure of each sink."""
        self._stats = stats
        self._on_loss = on_loss
        self._sinks: list[MetricsSink] = []
        self._failed: set[int] = set()  # the ids of the objects whose failure has been reported

        # The training thread appends and the logging thread pops, which needs no lock on a deque.
        # Each entry has the run's samples and seconds, and metrics as floats or copies from a GPU.
        self._logged: deque[tuple[int, float, dict[str, Any]]] = deque(maxlen=MAX_QUEUED)
        self._thread: threading.Thread | None = None
        self._closing = threading.Event()
        self._has_ended = False

    def add_sink(self, sink: MetricsSink) -> None:
        """Registers `sink` to receive all metrics that are logged from now on.

        Call it before `start`.
        """
        self._sinks.append(sink)

    # Training thread

    def log(self, metrics: dict[str, Any], samples: int, elapsed_s: float) -> None:
        """Queues the scalar `metrics` of this point of the run, without a GPU sync.

        Blocks only after `close`.
        """
        values = {name: _start_reading(name, value) for name, value in metrics.items()}
        self._logged.append((samples, elapsed_s, values))
        self._start_thread()
        if self._closing.is_set():
            # Scripts log their final evaluation after the run. This thread writes it, once the
            # logging thread no longer uses the sinks.
            self.wait_closed(0.0)
            self._write()

    def start(self) -> None:
        """Starts the logging thread if there are sinks.

        Otherwise the first call to `log` starts it.
        """
        if self._sinks:
            self._start_thread()

    def close(self) -> None:
        """Signals the logging thread to write the last metrics and exit."""
        self._closing.set()

    def wait_closed(self, timeout_s: float) -> None:
        """Waits until the last metrics have been written and the sinks are closed."""
        if self._thread is not None:
            self._thread.join(max(timeout_s, CLOSE_TIMEOUT_S))
        elif not self._has_ended:
            self._end()

    def _start_thread(self) -> None:
        if self._thread is None and not self._closing.is_set():
            self._thread = threading.Thread(target=self._run, name="lasgd-metrics", daemon=True)
            self._thread.start()

    # Logging thread

    def _run(self) -> None:
        while not self._closing.wait(LOG_INTERVAL_S):
            self._call_guarded(self, self._write)
        self._end()

    def _end(self) -> None:
        self._has_ended = True
        self._call_guarded(self, self._write)
        for sink in self._sinks:
            self._call_guarded(sink, sink.close)

    def _write(self) -> None:
        series: dict[str, list[float]] = {}
        evaluations = []
        # Entries that arrive meanwhile are left for the next interval, so the loop always ends.
        for _ in range(len(self._logged)):
            samples, elapsed_s, metrics = self._logged.popleft()
            for name, value in metrics.items():
                metrics[name] = float(value.wait()) if isinstance(value, HostCopy) else value
                series.setdefault(name, []).append(metrics[name])
            if metrics.keys() & EVALUATION_METRICS:
                scores = {key: metrics.get(name) for name, key in EVALUATION_METRICS.items()}
                evaluations.append({"wall_s": elapsed_s, "samples": samples, **scores})
        logged = {name: sum(values) / len(values) for name, values in series.items()}

        if "loss" in logged:
            self._on_loss(logged["loss"])
        if self._sinks:
            entry = LogEntry(self._stats(), logged, evaluations)
            for sink in self._sinks:
                self._call_guarded(sink, functools.partial(sink.add, entry))

    def _call_guarded(self, source: object, action: Callable[[], None]) -> None:
        """Calls `action`, and turns the first error of each `source` into a warning."""
        try:
            action()
        except Exception as error:  # a tracker may raise anything
            if id(source) not in self._failed:
                self._failed.add(id(source))
                description = str(error) or type(error).__name__
                self.warn(f"{description}; training continues")


def _start_reading(name: str, value: Any) -> float | HostCopy:
    """Returns a metric as a float, or as a copy from a GPU, where `float` would synchronize."""
    if isinstance(value, Tensor) and value.numel() == 1:
        return value.item() if value.is_cpu else HostCopy(value)
    with contextlib.suppress(TypeError, ValueError):
        if not isinstance(value, str | Tensor):
            return float(value)
    shown = f"a tensor of shape {tuple(value.shape)}" if isinstance(value, Tensor) else repr(value)
    raise ConfigurationError(f"metrics are numbers or tensors that hold one, and {name} is {shown}")

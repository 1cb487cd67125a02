"""Where the numbers of a run go while it lasts: its own figures, and what the training loop logs.

The training thread only puts numbers down. Another thread reads them once a second, waits for a GPU where it must, and
hands everything on to files and trackers, which may be slow or fail without any effect on the training.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor

from lasgd.core.counters import RankCounters
from lasgd.errors import ConfigurationError
from lasgd.runtime.lifecycle.component import Component
from lasgd.runtime.monitoring.stats import Stats

EVERY_S = 1.0
"""Seconds between two entries."""

MAX_WAITING = 100_000
"""Logged numbers that may wait for the thread, while a disk or a tracker keeps it busy; then the oldest are dropped."""

LAST_ENTRY_S = 30.0
"""Longest wait for the last entry, and for trackers to close, after the agreed end."""


EVALUATIONS = ("top1", "val_loss")
"""Numbers that say how good the model is, and not how a step went: each time that they are logged counts by itself."""


@dataclass(frozen=True)
class Evaluation:
    """What the training loop found out about a model."""

    samples: int
    """Samples that all ranks together had processed."""
    elapsed_s: float
    """Seconds since the start of the run."""
    top1: float | None = None
    val_loss: float | None = None


@dataclass(frozen=True)
class LogEntry:
    """One second of a run."""

    stats: Stats
    logged: Mapping[str, float]
    """The mean of each number that was logged since the latest entry."""
    evaluations: Sequence[Evaluation] = ()


class MetricsSink(Protocol):
    """What takes the entries. Called by the logbook's thread; an error is noted, and the training goes on."""

    def add(self, entry: LogEntry) -> None:
        """Takes one entry. After `close` there may be some with evaluations."""
        ...

    def close(self) -> None:
        """The training is over."""
        ...


class MetricsLogger(Component):
    """One rank's logbook."""

    def __init__(self, counters: RankCounters, stats: Callable[[], Stats], samples: Callable[[], int]):
        """`samples`: how many all ranks together have processed."""
        self.note: Callable[[str], None] = logging.getLogger("lasgd").warning
        """Told once of every output that fails."""
        self._counters, self._stats, self._samples = counters, stats, samples
        self._outputs: list[MetricsSink] = []
        self._failed: set[int] = set()
        self._logged: deque[tuple[dict[str, Any], Any]] = deque(maxlen=MAX_WAITING)
        self._evaluations: deque[tuple[int, float, Mapping[str, Any], Any]] = deque(maxlen=MAX_WAITING)
        self._thread: threading.Thread | None = None
        self._closing = threading.Event()
        self._has_ended = False

    def add_sink(self, output: MetricsSink) -> None:
        """Sends all later entries to `output`, too. Comes before the start."""
        self._outputs.append(output)

    # The training thread's side

    def log(self, numbers: dict[str, Any]) -> None:
        """Takes over `numbers`. Raises ConfigurationError for anything else. Waits only after the training is over."""
        stream = None
        for name, value in numbers.items():
            if isinstance(value, Tensor):
                if value.numel() != 1:
                    raise ConfigurationError(f"log takes single numbers, and {name} has the shape {tuple(value.shape)}")
                if value.device.type == "cpu":
                    numbers[name] = value.item()
                else:  # reading it would wait for the device; its graph must not be kept
                    numbers[name] = value.detach()
                    stream = torch.cuda.current_stream(value.device) if value.is_cuda else None
            elif type(value) is not float:
                numbers[name] = _number(name, value)
        if not numbers.keys().isdisjoint(EVALUATIONS):
            self._evaluations.append((self._samples(), self._counters.elapsed_s, numbers, stream))
        self._logged.append((numbers, stream))
        if self._thread is None:
            self._start_thread()
        if self._closing.is_set():
            self.wait_closed(0.0)
            self._write()

    def start(self) -> None:
        """Starts the thread if anybody wants entries; else the first `log` does."""
        if self._outputs:
            self._start_thread()

    def close(self) -> None:
        """Tells the thread to write the last entry and leave."""
        self._closing.set()

    def wait_closed(self, timeout_s: float) -> None:
        """Waits for the last entry."""
        if self._thread is not None:
            self._thread.join(max(timeout_s, LAST_ENTRY_S))
        elif not self._has_ended:
            self._end()

    def _start_thread(self) -> None:
        if self._thread is None and not self._closing.is_set():
            self._thread = threading.Thread(target=self._run, name="lasgd-logbook", daemon=True)
            self._thread.start()

    # The thread

    def _run(self) -> None:
        while not self._closing.wait(EVERY_S):
            self._try(self, self._write)
        self._end()

    def _end(self) -> None:
        self._has_ended = True
        self._try(self, self._write)
        for output in self._outputs:
            self._try(output, output.close)

    def _write(self) -> None:
        logged = self._read_logged()
        self._counters.loss = logged.get("loss", self._counters.loss)
        if self._outputs:
            entry = LogEntry(self._stats(), logged, self._read_evaluations())
            for output in self._outputs:
                self._try(output, functools.partial(output.add, entry))

    def _read_logged(self) -> dict[str, float]:
        found: dict[str, list[Any]] = {}
        stream = None
        for _ in range(len(self._logged)):
            numbers, latest = self._logged.popleft()
            stream = latest or stream
            for name, value in numbers.items():
                found.setdefault(name, []).append(value)
        with _on(stream):
            return {name: _mean(values) for name, values in found.items()}

    def _read_evaluations(self) -> list[Evaluation]:
        found = []
        for _ in range(len(self._evaluations)):
            samples, elapsed_s, numbers, stream = self._evaluations.popleft()
            with _on(stream):
                said = {name: float(numbers[name]) for name in EVALUATIONS if name in numbers}
            found.append(Evaluation(samples, elapsed_s, **said))
        return found

    def _try(self, who: object, act: Callable[[], None]) -> None:
        try:
            act()
        except Exception as error:  # a tracker may raise anything
            if id(who) not in self._failed:
                self._failed.add(id(who))
                self.note(f"{error or type(error).__name__}; the training goes on")


def _on(stream: Any) -> contextlib.AbstractContextManager[Any]:
    """The stream on which tensors were computed: what is read on it is complete."""
    return contextlib.nullcontext() if stream is None else torch.cuda.stream(stream)


def _number(name: str, value: Any) -> float:
    with contextlib.suppress(TypeError, ValueError):
        if not isinstance(value, str):
            return float(value)
    raise ConfigurationError(f"log takes numbers and tensors that hold one, and {name} is {value!r}")


def _mean(values: list[Any]) -> float:
    on_device = [value.reshape(()) for value in values if isinstance(value, Tensor)]
    numbers = [value for value in values if not isinstance(value, Tensor)]
    if on_device:
        numbers += torch.stack(on_device).tolist()  # waits for the device once
    return sum(numbers) / len(numbers)

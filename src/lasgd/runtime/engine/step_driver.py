"""The training thread's side of an algorithm: drives its `compute` between the hooks of the user's own loop.

user's loop           forward, backward | optimizer.step()           | forward, backward ...
hooks                          gradient_done()        step_done()
the algorithm gets    Gradient answered | Update answered            | Gradient ...
                                        ^ what it asks for in between, the parts carry out; it may wait
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import Any

from lasgd.core.counters import StepTimer
from lasgd.core.mean_collector import MeanCollector
from lasgd.core.replica import Replica
from lasgd.core.requests import AllReduceMean, Answer, Gradient, Request, Update
from lasgd.core.run_state import RunState
from lasgd.errors import ConfigurationError, ProtocolError
from lasgd.runtime.lifecycle.component import Component
from lasgd.runtime.lifecycle.phase import Lifecycle


class StepDriver:
    """Drives one rank's `compute`. Used by the training thread."""

    def __init__(
        self,
        text: Generator[Request, Answer, None],
        parts: Sequence[Component],
        replica: Replica,
        run_state: RunState,
        lifecycle: Lifecycle,
        stopwatch: StepTimer,
        means: MeanCollector,
    ):
        """`text` is the algorithm's `compute`. If two parts can answer a request, the earlier one does."""
        self._text, self._parts, self._replica, self._run_state = text, parts, replica, run_state
        self._lifecycle, self._stopwatch, self._means = lifecycle, stopwatch, means
        self._answers = {kind: answer for part in reversed(parts) for kind, answer in part.answers().items()}
        self._request: Any = None
        self._is_mean = False  # the replica is the mean of all, until the next update

    @property
    def have_ended(self) -> bool:
        """Whether the algorithm has come to its end."""
        return self._request is None

    def start(self) -> None:
        """Runs the algorithm up to its first request for a gradient."""
        self._request = next(self._text)

    def gradient_done(self) -> None:
        """To be called when a gradient is complete, before the optimizer steps."""
        if self._request is None and not self._replica.is_frozen:
            raise ConfigurationError(
                f"{self._lifecycle.where}: a local step after the agreed end, which this algorithm cannot take back. "
                "Leave the loop when averaging.finished"
            )
        if isinstance(self._request, Gradient):
            self._stopwatch.has_gradient = True
            for part in self._parts:
                part.begin()
            for part in self._parts:
                part.gradient_done()
            self.advance()  # to the Update, or past the end, if it is agreed meanwhile: then x will be replaced
        if not isinstance(self._request, Update | None):
            raise ProtocolError(f"{self._lifecycle.where}: {self._request!r} was asked for between gradient and update")

    def step_done(self, now_s: float, skipped: int) -> None:
        """To be called when the optimizer has stepped. `skipped`: how many earlier steps a GradScaler skipped."""
        self._replica.fences.after_training()
        self._stopwatch.step_done(now_s)
        self._replica.counters.samples -= skipped * self._replica.counters.batch_size
        if self._request is not None:
            self.advance()
        if self._request is not None:
            for part in self._parts:
                part.step_done()

    def advance(self) -> None:
        """Runs the algorithm until it asks for a Gradient or an Update, and answers whatever else it asks for."""
        try:
            request = self._text.send(None)
            while not isinstance(request, Gradient | Update):
                request = self._text.send(self._answer(request))
        except StopIteration:
            request = None
            for part in self._parts:
                part.finish()
        if self._is_mean and isinstance(request, Gradient):
            self._is_mean = False
            if self._means.is_wanted(self._run_state):
                self._means.take(0, self._replica.parameters(), self._run_state)
        self._request = request

    def close(self) -> None:
        """Ends the algorithm where it stands."""
        self._text.close()

    def _answer(self, request: Any) -> Answer:
        if type(request) not in self._answers:
            raise ProtocolError(f"{self._lifecycle.where}: the training thread cannot answer {type(request).__name__}")
        answer = self._answers[type(request)](request)
        self._lifecycle.raise_failure()
        if isinstance(request, AllReduceMean):
            self._is_mean = not request.exact
        return answer

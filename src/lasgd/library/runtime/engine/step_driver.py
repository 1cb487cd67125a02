"""Runs an algorithm's `compute` coroutine on the training thread, driven by the optimizer's hooks.

    training loop      forward, backward | optimizer.step() | forward, backward ...
    hook                          gradient_done()      step_done()
    completed request            ComputeGradient     StepOptimizer

Runtime components, such as the communicator, handle all other requests of the coroutine inside
these hooks, and may block.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lasgd.library.common.errors import ConfigurationError, InternalError
from lasgd.library.core.algorithm_requests import (
    AllReduceMean,
    Answer,
    ComputeGradient,
    StepOptimizer,
)
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.lifecycle.component import RuntimeComponent


class StepDriver:
    """Advances the algorithm's coroutine before and after each optimizer step."""

    def __init__(self, context: RankContext, components: Sequence[RuntimeComponent]):
        """If several `components` (such as the communicator) handle one type of request, the first takes precedence."""
        self._replica = context.replica
        self._run_state = context.run_state
        self._lifecycle = context.lifecycle
        self._components = components
        self._timer = context.step_timer
        self._means = context.means
        self._coroutine = context.algorithm.compute(context.replica, context.run_state)
        self._handlers = {
            kind: handler
            for each in reversed(components)
            for kind, handler in each.request_handlers().items()
        }
        self._request: Any = None
        self._is_mean = False  # whether the replica equals the mean of all ranks

    @property
    def has_ended(self) -> bool:
        """Whether the algorithm's coroutine has returned."""
        return self._request is None

    def start(self) -> None:
        """Runs the algorithm up to its first request for a gradient."""
        self._request = next(self._coroutine)

    def gradient_done(self) -> None:
        """Advances the algorithm after the backward pass, just before the optimizer steps."""
        if self._request is None and not self._replica.is_frozen:
            raise ConfigurationError(
                f"{self._lifecycle.where}: a local step after the run has finished, which this "
                "algorithm cannot undo. Leave the loop when averaging.finished"
            )
        if isinstance(self._request, ComputeGradient):
            self._timer.has_gradient = True
            for component in self._components:
                component.begin()
            for component in self._components:
                component.gradient_done()
            # to the StepOptimizer request, or to the end if the run has just finished
            self.advance()
        if not isinstance(self._request, StepOptimizer | None):
            raise InternalError(
                f"{self._lifecycle.where}: {self._request!r} was asked for between gradient and "
                "update"
            )

    def step_done(self, now_s: float, skipped: int) -> None:
        """Advances the algorithm after an optimizer step.

        `skipped` counts steps that a GradScaler has skipped.
        """
        self._replica.fences.after_training()
        self._timer.step_done(now_s)
        self._replica.counters.samples -= skipped * self._replica.counters.batch_size
        if self._request is not None:
            self.advance()
        if self._request is not None:
            for component in self._components:
                component.step_done()

    def advance(self) -> None:
        """Runs the algorithm until it requests a gradient or an optimizer step, and handles all earlier requests."""
        try:
            request = self._coroutine.send(None)
            while not isinstance(request, ComputeGradient | StepOptimizer):
                request = self._coroutine.send(self._handle(request))
        except StopIteration:
            request = None
            for component in self._components:
                component.finish()
        if self._is_mean and isinstance(request, ComputeGradient):
            self._is_mean = False
            if self._means.is_wanted(self._run_state):
                self._means.take(0, self._replica.parameters(), self._run_state)
        self._request = request

    def close(self) -> None:
        """Closes the algorithm's coroutine."""
        self._coroutine.close()

    def _handle(self, request: Any) -> Answer:
        if type(request) not in self._handlers:
            raise InternalError(
                f"{self._lifecycle.where}: the training thread cannot answer "
                f"{type(request).__name__}"
            )
        answer = self._handlers[type(request)](request)
        self._lifecycle.raise_failure()
        if isinstance(request, AllReduceMean):
            self._is_mean = not request.exact
        return answer

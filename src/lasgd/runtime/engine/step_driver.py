"""Runs an algorithm's `compute` coroutine on the training thread, driven by the optimizer's hooks.

The coroutine reads as if it owned the training loop:

    while True:
        yield ComputeGradient()
        yield StepOptimizer()
        replica.merge()

But the user's script owns the loop. The coroutine therefore stays suspended at each of these two
requests until a hook reports that the script has done the work:

    training loop        forward, backward | optimizer.step() | forward, backward ...
    hook                            gradient_done()      step_done()
    completed request              ComputeGradient      StepOptimizer

Any other request, such as an all-reduce, is answered inside the hook by a component, and may block.
LASGD makes no such requests. Its communication runs on another thread (communicator.py).

Components are the objects that have work to do around each step. `_create_step_components` in
runtime/workers.py lists them:

    Communicator              begins its rounds at the first gradient
    ParentWatchdog            checks that torchrun is still alive
    TrainedParameterMonitor   looks for frozen parameters that are now trained
    FrozenWeightServer        sends frozen weights to joining ranks
    LoopSync                  keeps the ranks of a multi-GPU node in step
    BlockingRounds, DDPGradientSync and P2PWorker answer the requests of the baselines
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from lasgd.averaging.interface.requests import Answer, ComputeGradient, Request, StepOptimizer
from lasgd.errors import ConfigurationError, InternalError
from lasgd.runtime.engine.rank_context import RankContext
from lasgd.runtime.lifecycle.component import RuntimeComponent


class StepDriver:
    """Advances the algorithm's coroutine before and after each optimizer step."""

    def __init__(self, context: RankContext, components: Sequence[RuntimeComponent]):
        """Creates the coroutine, without running it yet.

        The `components` are called at every step, in order. If several of them handle one type of
        request, the first component takes precedence.
        """
        self._replica = context.replica
        self._lifecycle = context.lifecycle
        self._timer = context.step_timer
        self._components = components

        self._handlers: dict[type, Callable[[Any], Answer]] = {}
        for component in components:
            for request_type, handler in component.request_handlers().items():
                self._handlers.setdefault(request_type, handler)

        self._coroutine = context.algorithm.compute(context.replica, context.run_state)
        # ComputeGradient and StepOptimizer in turn, from `start` until the coroutine returns.
        self._request: Request | None = None
        self.has_ended = False
        """Whether the algorithm's coroutine has returned."""

    def start(self) -> None:
        """Runs the algorithm up to its first request for a gradient."""
        self._request = next(self._coroutine)

    def gradient_done(self) -> None:
        """Advances the algorithm after the backward pass, just before the optimizer steps.

        Raises ConfigurationError if the run has finished, and the step would spoil its result.
        """
        # A step after the end would make the ranks' models differ. It is harmless only if the
        # replica is frozen, because the stored final average then overwrites it.
        if self.has_ended and not self._replica.store.is_frozen:
            raise ConfigurationError(
                f"{self._lifecycle.where}: a local step after the run has finished, which this "
                "algorithm cannot undo. Leave the loop when averaging.finished"
            )

        if isinstance(self._request, ComputeGradient):
            self._timer.gradient_done()
            # The script has loaded its weights by now, so background threads may read the model.
            for component in self._components:
                component.begin()
            for component in self._components:
                component.gradient_done()
            self.advance()

        # The optimizer is about to step, whatever the algorithm has requested.
        if not self.has_ended and not isinstance(self._request, StepOptimizer):
            raise InternalError(
                f"{self._lifecycle.where}: {self._request!r} was asked for between gradient and "
                "update"
            )

    def step_done(self, now_s: float, skipped: int) -> None:
        """Advances the algorithm after an optimizer step. This is the step boundary.

        `skipped` is the number of steps since the previous call that have trained on no new batch,
        for example because a GradScaler has skipped them.
        """
        self._replica.reader.serve()

        # The step is counted first, because the algorithm may send the counters in a round.
        self._timer.step_done(now_s)
        # The timer adds one batch of samples for every step, which is wrong for skipped steps.
        counters = self._replica.counters
        counters.add_samples(-skipped * counters.batch_size)

        if self.has_ended:
            return
        self.advance()
        if self.has_ended:  # `advance` has told the components to finish
            return
        for component in self._components:
            component.step_done()

    def advance(self) -> None:
        """Runs the algorithm until it needs a gradient or an optimizer step, or returns."""
        try:
            request = self._coroutine.send(None)
            while not isinstance(request, ComputeGradient | StepOptimizer):
                answer = self._handle(request)
                request = self._coroutine.send(answer)
        except StopIteration:
            request = None
            self.has_ended = True
            for component in self._components:
                component.finish()
        self._request = request

    def close(self) -> None:
        """Closes the algorithm's coroutine."""
        self._coroutine.close()

    def _handle(self, request: Any) -> Answer:
        """Has a component answer a request that the training loop does not complete itself."""
        handler = self._handlers.get(type(request))
        if handler is None:
            raise InternalError(
                f"{self._lifecycle.where}: the training thread cannot answer "
                f"{type(request).__name__}"
            )
        answer = handler(request)
        # After a failure the answer has no values, so the algorithm must not continue with it.
        self._lifecycle.raise_failure()
        return answer

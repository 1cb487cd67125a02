"""The interface through which the training thread calls background threads and monitors."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Generator, Mapping
from typing import Any

from lasgd.averaging.interface.requests import Answer, Request
from lasgd.averaging.state.lifecycle import RunLifecycle

RequestHandlers = Mapping[type, Callable[[Any], Answer]]
"""Maps each request type of an algorithm to the function that executes it, blocking, on the
training thread."""

COMPUTATION_TIMEOUT_S = 600.0
"""How long a background thread may take for the rest of its round, once it has been closed."""


class RuntimeComponent:
    """Base class for a rank's background threads and monitors.

    The training thread calls its hooks, which do nothing by default, in this order:

        start, (begin, gradient_done, step_done) in each step, finish,
        wait_finalized, close, wait_closed

    After an error, the training thread skips to `close`.
    """

    def request_handlers(self) -> RequestHandlers:
        """Returns this component's handlers for requests of the algorithm's `compute` coroutine."""
        return {}

    def start(self) -> None:
        """Called when the training loop starts.

        The script may still load weights, so the model must not be read yet.
        """

    def begin(self) -> None:
        """Called at every gradient, and whenever rounds must begin although there is no gradient.

        It must be idempotent and signal-safe.
        """

    def gradient_done(self) -> None:
        """Called after each backward pass, just before the optimizer step."""

    def step_done(self) -> None:
        """Called after each optimizer step, once the algorithm has applied its corrections."""

    def finish(self) -> None:
        """Called when the algorithm's `compute` coroutine has returned."""

    def on_idle(self) -> None:
        """Called repeatedly while the training loop has no samples and waits for other ranks."""

    def wait_finalized(self) -> None:
        """Called on all ranks after the final average and before they disconnect.

        It may run collectives.
        """

    def close(self) -> None:
        """Asks this component to shut down promptly, without coordinating with other ranks."""

    def wait_closed(self, timeout_s: float) -> None:
        """Waits for shutdown and releases resources.

        Called after `close` and after leaving the process group.
        """


class BackgroundComponent(RuntimeComponent):
    """A component with its own thread, which may run one of the algorithm's coroutines.

    An exception on that thread is raised on the training thread at the next step boundary.
    """

    def __init__(
        self, name: str, coroutine: Generator[Request, Answer, None] | None, lifecycle: RunLifecycle
    ):
        self.ended = threading.Event()
        """Set when the background thread has finished, with or without an error."""
        self._name = name
        self._coroutine = coroutine
        self._lifecycle = lifecycle
        self._thread = threading.Thread(target=self._run_guarded, name=f"lasgd-{name}", daemon=True)
        # A signal handler may call `begin` during another `begin`. SimpleQueue.put is reentrant,
        # whereas Event.set would deadlock on a lock held by the interrupted thread.
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()
        self.has_begun = False
        """True once `begin` has been called, which releases the background thread."""
        self._closing = threading.Event()

    def start(self) -> None:
        """Starts the background thread."""
        self._thread.start()

    def begin(self) -> None:
        """Releases the background thread from `_wait_begun`, because the model may be read now."""
        if not self.has_begun:
            self.has_begun = True
            self._wake.put(None)

    def close(self) -> None:
        """Signals the background thread to exit."""
        # In this order, a thread that `begin` releases sees that it has to exit.
        self._closing.set()
        self.begin()

    def wait_closed(self, timeout_s: float) -> None:
        """Joins the background thread, for longer than `timeout_s` if it is still computing.

        Closing has ended its waits, but a round of a large model takes many seconds. If Python
        exits while any thread is within an operation of PyTorch, the process aborts.
        """
        if self._thread.ident is not None:
            self._thread.join(max(timeout_s, COMPUTATION_TIMEOUT_S))

    @property
    def is_alive(self) -> bool:
        """True while the background thread is running."""
        return self._thread.is_alive()

    def _run_guarded(self) -> None:
        try:
            self._run()
        except BaseException as error:
            self._lifecycle.fail(error, f"the {self._name}")
        finally:
            if self._coroutine is not None:
                self._coroutine.close()
            # The event is set last, so that a thread that waits for it also sees the failure.
            self.ended.set()

    def _run(self) -> None:
        """Runs the main loop of the background thread. Subclasses implement it."""
        raise NotImplementedError

    def _drive(
        self, coroutine: Generator[Request, Answer, None], handler: Callable[[Any], Answer]
    ) -> None:
        """Runs `coroutine` to completion, and answers each of its requests with `handler`."""
        response: Answer = None
        while True:
            try:
                request = coroutine.send(response)
            except StopIteration:
                return
            response = handler(request)

    def _wait_begun(self) -> None:
        """Blocks the background thread until `begin` or `close` is called."""
        self._wake.get()

    def _is_active(self) -> bool:
        """Returns whether no thread of this rank has failed, and `close` has not been called."""
        return self._lifecycle.failure is None and not self._closing.is_set()

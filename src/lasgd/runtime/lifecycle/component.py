"""What a rank does beside its training thread comes in parts, which the training thread treats alike."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Generator, Mapping
from typing import Any

from lasgd.core.requests import Answer, Request
from lasgd.runtime.lifecycle.phase import Lifecycle

RequestHandlers = Mapping[type, Callable[[Any], Answer]]
"""By the type of a request: what carries it out, on the training thread, which waits for that."""


class Component:
    """One of a rank's activities. All verbs are the training thread's; a part leaves out those that it needs not."""

    def answers(self) -> RequestHandlers:
        """What this part carries out for the algorithm's `compute`."""
        return {}

    def start(self) -> None:
        """The loop begins. The model may still be loaded, so nothing may read it yet."""

    def begin(self) -> None:
        """The first gradient is there, or the rank leaves without one. Signal handlers call it too, and any often."""

    def gradient_done(self) -> None:
        """A local step's gradient is complete."""

    def step_done(self) -> None:
        """A step boundary, after the algorithm has seen it."""

    def finish(self) -> None:
        """The algorithm's `compute` has come to its end and asks for nothing more."""

    def wait_recorded(self) -> None:
        """The agreed end is over, on all ranks, which are still connected: the last moment to tell each other."""

    def close(self) -> None:
        """Leave at the next opportunity, without the others' agreement."""

    def wait_closed(self, timeout_s: float) -> None:
        """After `close`, and after the group has been left: gives back what the part holds."""


class BackgroundComponent(Component):
    """A part with a thread of its own, which runs one of the algorithm's generators.

    What goes wrong there becomes the failure that the training thread meets at its next step boundary. The thread never
    dies quietly: `ended` is always set.
    """

    def __init__(self, name: str, text: Generator[Request, Answer, None] | None, lifecycle: Lifecycle):
        self.ended = threading.Event()
        self._name, self._text, self._lifecycle = name, text, lifecycle
        self._thread = threading.Thread(target=self._guarded, name=f"lasgd-{name}", daemon=True)
        # A signal's handler may call `begin` in the middle of another `begin`: SimpleQueue.put is made for that, while
        # Event.set takes a lock that the handler might find taken, by the very thread that it interrupts.
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()
        self.has_begun = False
        """`begin` has been called, so the thread is awake, or will be."""
        self._closing = threading.Event()

    def start(self) -> None:
        """Starts the thread."""
        self._thread.start()

    def begin(self) -> None:
        """Wakes the thread, which waits for that in `_wait_begun`."""
        if not self.has_begun:
            self.has_begun = True
            self._wake.put(None)

    def close(self) -> None:
        """Tells the thread to leave."""
        self._closing.set()
        self.begin()

    def wait_closed(self, timeout_s: float) -> None:
        """Waits for the thread, which is a daemon and delays no exit."""
        if self._thread.ident is not None:
            self._thread.join(timeout_s)

    @property
    def is_alive(self) -> bool:
        """The thread is at work."""
        return self._thread.is_alive()

    def _guarded(self) -> None:
        try:
            self._run()
        except BaseException as error:
            self._lifecycle.fail(error, f"the {self._name}")
        finally:
            if self._text is not None:
                self._text.close()
            self.ended.set()

    def _run(self) -> None:
        """The thread's body."""
        raise NotImplementedError

    def _drive(self, text: Generator[Request, Answer, None], answered: Callable[[Any], Answer]) -> None:
        """Runs the generator to its end, which Stop in answer to a request brings about."""
        answer: Answer = None
        while True:
            try:
                request = text.send(answer)
            except StopIteration:
                return
            answer = answered(request)

    def _wait_begun(self) -> None:
        """Ended by `begin` or `close`, of which leaving the `with` block calls one."""
        self._wake.get()

    def _is_active(self) -> bool:
        return self._lifecycle.failure is None and not self._closing.is_set()

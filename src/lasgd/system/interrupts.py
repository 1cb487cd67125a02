"""Context managers that control how a process reacts to Ctrl-C, SIGTERM and SIGHUP.

Before training starts there is nothing to save, so commands run under `exit_on_sigint`.
KeyboardInterrupt is unreliable at that stage: inside `import numpy` or `import torch` it can be
swallowed or turned into an ImportError. Code that must clean up, such as archive extraction, uses
`raise_on_sigint`. Training uses `graceful_stop`.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from typing import Any

from lasgd.system.signals import INTERRUPTED, STOP_SIGNALS


@contextmanager
def signal_handler(handler: Any, signals: Iterable[int], replaces: Any = None) -> Iterator[None]:
    """Installs `handler` for `signals` within the block. Does nothing outside the main thread.

    Ignored signals, such as SIGHUP under nohup, stay ignored. If `replaces` is given, exactly the
    signals that currently have that handler are changed instead.
    """
    with ExitStack() as stack:
        with suppress(ValueError):  # Python lets only the main thread install signal handlers
            for signum in signals:
                previous = signal.getsignal(signum)
                if _may_replace(previous, replaces):
                    signal.signal(signum, handler)
                    stack.callback(signal.signal, signum, previous)
        yield


def _may_replace(current: Any, replaces: Any) -> bool:
    if replaces is None:
        return current is not signal.SIG_IGN
    return current is replaces


def exit_on_sigint() -> AbstractContextManager[None]:
    """Makes SIGINT terminate the process within the block.

    It has no effect if SIGINT is ignored or has a custom handler.
    """
    return signal_handler(signal.SIG_DFL, [signal.SIGINT], replaces=signal.default_int_handler)


def raise_on_sigint() -> AbstractContextManager[None]:
    """Makes SIGINT raise KeyboardInterrupt within the block.

    It has no effect if SIGINT is ignored or has a custom handler.
    """
    return signal_handler(signal.default_int_handler, [signal.SIGINT], replaces=signal.SIG_DFL)


class InterruptCounter:
    """A signal handler that counts requests to stop, so that a repeated Ctrl-C can escalate.

    SIGTERM and SIGHUP count only as the first request, because `timeout` and closing terminals send
    them twice.
    """

    def __init__(self, on_interrupt: Callable[[int], None] = lambda count: None) -> None:
        self.count = 0
        self._on_interrupt = on_interrupt

    def __call__(self, signum: int, frame: object) -> None:
        """Counts the signal and calls `on_interrupt` with the new count."""
        if signum == signal.SIGINT or not self.count:
            self.count += 1
            self._on_interrupt(self.count)

    def install(self, signals: Iterable[int] = STOP_SIGNALS) -> AbstractContextManager[None]:
        """Returns a context manager within which `signals` go to this counter."""
        return signal_handler(self, signals)


def graceful_stop(
    request_stop: Callable[[], None], signals: Iterable[int]
) -> AbstractContextManager[None]:
    """Returns a context manager within which the first of `signals` calls `request_stop`.

    A later Ctrl-C exits immediately.
    """

    def on_interrupt(count: int) -> None:
        if count == 1:
            request_stop()
        else:
            os._exit(INTERRUPTED)

    return InterruptCounter(on_interrupt).install(signals)

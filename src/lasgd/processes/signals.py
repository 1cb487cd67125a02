"""What Ctrl-C does: the first asks all ranks to end cleanly, the second ends this process at once.

Before training there is nothing to save, so Ctrl-C may end a command at once, by `exit_on_sigint`. Python's own answer,
a KeyboardInterrupt wherever the process happens to be, does not: within `import numpy` or `import torch` it is
swallowed, or becomes an ImportError. A command uses `raise_on_sigint` where it must remove something before it ends,
such as a half unpacked archive or an emulated network.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""The signals that ask a process to end."""


def exit_on_sigint() -> AbstractContextManager[None]:
    """Within the block, SIGINT ends the process at once; a shell then shows exit code 130.

    If SIGINT is ignored or has a handler other than Python's own, nothing changes.
    """
    return _replacing_handler(signal.default_int_handler, signal.SIG_DFL)


def raise_on_sigint() -> AbstractContextManager[None]:
    """Within the block, SIGINT raises KeyboardInterrupt, if it would end the process outside."""
    return _replacing_handler(signal.SIG_DFL, signal.default_int_handler)


@contextmanager
def _replacing_handler(expected: Any, handler: Any) -> Iterator[None]:
    is_expected = signal.getsignal(signal.SIGINT) is expected
    if not is_expected or threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(signal.SIGINT, handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, expected)


@contextmanager
def graceful_stop(ask: Callable[[], None], signals: Iterable[signal.Signals]) -> Iterator[None]:
    """Within the block, the first of the `signals` calls `ask`, and a later Ctrl-C ends the process.

    Other signals are ignored after the first: `timeout` sends SIGTERM twice, and a closed terminal SIGHUP.
    Signals that are ignored, such as SIGHUP under nohup, stay ignored. Only the main thread can install handlers; in
    another thread, nothing changes.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    was_asked = False

    def handle(signal_number: int, frame: object) -> None:
        nonlocal was_asked
        if not was_asked:
            was_asked = True
            ask()
        elif signal_number == signal.SIGINT:
            os._exit(128 + signal_number)

    before = {
        number: signal.signal(number, handle) for number in signals if signal.getsignal(number) is not signal.SIG_IGN
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)

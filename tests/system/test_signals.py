"""The first Ctrl-C stops gracefully, and the second exits immediately."""

import os
import signal
import threading

import pytest

from lasgd.system.interrupts import exit_on_sigint, graceful_stop, raise_on_sigint
from lasgd.system.signals import STOP_SIGNALS


@pytest.mark.parametrize("number", STOP_SIGNALS)
def test_the_first_signal_requests_a_stop_and_interrupts_nothing(number):
    if signal.getsignal(number) is signal.SIG_IGN:
        pytest.skip("the signal is ignored here, as nohup has it, and stays so")
    before, asked = signal.getsignal(number), []
    with graceful_stop(lambda: asked.append(True), STOP_SIGNALS):
        signal.raise_signal(number)
        assert asked == [True]
    assert signal.getsignal(number) is before


def test_only_a_later_ctrl_c_ends_the_process_at_once(monkeypatch):
    codes, asked = [], []
    monkeypatch.setattr(os, "_exit", codes.append)
    with graceful_stop(lambda: asked.append(True), STOP_SIGNALS):
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)  # as `timeout` does
        assert (codes, asked) == ([], [True])
        signal.raise_signal(signal.SIGINT)
        assert (codes, asked) == ([128 + signal.SIGINT], [True])


def test_under_a_supervisor_sigterm_is_left_to_end_the_rank():
    before = signal.getsignal(signal.SIGTERM)
    with graceful_stop(lambda: None, [signal.SIGINT]):
        assert signal.getsignal(signal.SIGTERM) is before
        assert callable(signal.getsignal(signal.SIGINT))


def test_a_signal_that_is_ignored_stays_ignored():
    before = signal.signal(STOP_SIGNALS[-1], signal.SIG_IGN)
    try:
        with graceful_stop(lambda: None, STOP_SIGNALS):
            assert signal.getsignal(STOP_SIGNALS[-1]) is signal.SIG_IGN
    finally:
        signal.signal(STOP_SIGNALS[-1], before)


def test_a_thread_leaves_the_signals_alone():
    before, seen = signal.getsignal(signal.SIGINT), []

    def block() -> None:
        with graceful_stop(lambda: None, STOP_SIGNALS):
            seen.append(signal.getsignal(signal.SIGINT))

    thread = threading.Thread(target=block)
    thread.start()
    thread.join(10)
    assert seen == [before]


@pytest.fixture
def sigint():
    """Sets the handler of SIGINT for a test."""
    before = signal.getsignal(signal.SIGINT)
    yield lambda handler: signal.signal(signal.SIGINT, handler)
    signal.signal(signal.SIGINT, before)


def test_a_command_ends_at_once_except_where_it_must_clean_up(sigint):
    sigint(signal.default_int_handler)
    with exit_on_sigint():
        assert signal.getsignal(signal.SIGINT) is signal.SIG_DFL
        with pytest.raises(KeyboardInterrupt), raise_on_sigint():
            signal.raise_signal(signal.SIGINT)
        assert signal.getsignal(signal.SIGINT) is signal.SIG_DFL
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.parametrize("handler", [signal.SIG_IGN, lambda *_: None])
def test_a_custom_handler_stays(sigint, handler):
    sigint(handler)
    with exit_on_sigint(), raise_on_sigint():
        assert signal.getsignal(signal.SIGINT) is handler

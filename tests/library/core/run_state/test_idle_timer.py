"""Who waits for several rounds is patient as long as rounds end."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import torch

from lasgd.library.core.run_state import timeouts
from lasgd.library.core.run_state.mean_collector import MeanCollector
from lasgd.library.core.run_state.run_state import SharedRunState


def test_a_mean_may_take_longer_than_the_time_out_if_parts_of_it_come_in_time(monkeypatch):
    now_s = [0.0]
    monkeypatch.setattr(timeouts, "time", SimpleNamespace(perf_counter=lambda: now_s[0]))
    keeper = MeanCollector(8, torch.float32)
    run_state = SharedRunState(1, samples=10)
    begins = iter(range(8))

    class Rounds(threading.Event):
        """Whoever waits for the mean sees a round end, 40 s after the one before."""

        def wait(self, timeout: float | None = None) -> bool:
            begin = next(begins)
            now_s[0] += 40
            keeper.take(begin, torch.full((1,), float(begin)), run_state)
            return self.is_set()

    keeper._is_complete = Rounds()
    vector = keeper.wait_vector(60, lambda: False)
    assert vector is not None
    assert vector.tolist() == list(range(8))


def test_it_is_given_up_if_nothing_comes():
    assert MeanCollector(8, torch.float32).wait_vector(0.2, lambda: False) is None

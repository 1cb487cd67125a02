"""Only large models on a CPU report what their rounds cost."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch

from lasgd.library.runtime.engine import round_cost
from lasgd.library.runtime.engine.round_cost import MAX_UNMEASURED_ELEMENTS, RoundCost

LARGE = MAX_UNMEASURED_ELEMENTS + 1


@pytest.mark.parametrize(
    ("device", "size", "links", "expected_s"),
    [
        ("cpu", LARGE, {}, 0.5 + 1e8 * round_cost.GLOO_S_PER_BYTE),
        ("cpu", LARGE, {1: None}, 0.5 + 1e8 * round_cost.ZEROMQ_S_PER_BYTE),
        ("cpu", MAX_UNMEASURED_ELEMENTS, {}, 0.0),
        ("cuda", LARGE, {}, 0.0),
    ],
)
def test_a_round_costs_the_time_of_its_thread_and_its_transport(
    monkeypatch, device, size, links, expected_s
):
    clock = SimpleNamespace(thread_time=iter([7.0, 7.5]).__next__)
    monkeypatch.setattr(round_cost, "time", clock)
    group: Any = SimpleNamespace(bytes_sent=10**9, links=lambda: links)
    layout: Any = SimpleNamespace(device=torch.device(device), size=size)
    cost = RoundCost(group)
    assert cost.measure_s(layout) == 0, "what precedes the first round does not count"
    group.bytes_sent += 10**8
    assert cost.measure_s(layout) == pytest.approx(expected_s)

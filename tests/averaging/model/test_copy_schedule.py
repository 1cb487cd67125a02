"""With offloaded averages, the training thread copies a fragment once, shortly before its round."""

import random
from statistics import fmean
from typing import NamedTuple

import pytest
import torch
from torch import nn

from lasgd.averaging.interface.requests import AllReduceResult
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model.fragment_state import FragmentState
from lasgd.averaging.model.replica import Replica

ROUNDS = 200


class Outcome(NamedTuple):
    copies_per_round: float
    missed_share: float
    age_steps: float


def run(monkeypatch, round_steps: float, jitter: float, dtype=torch.float32) -> Outcome:
    """Rounds follow each other without a pause, and each takes about `round_steps`."""
    replica = Replica(nn.Linear(8, 8).to(dtype), RankCounters(1), fragments=4, keeps_mean=True)
    replica.fences.is_offloaded = True
    replica.hand_over_all()
    copies = []
    copy_model = FragmentState.copy_model

    def count_copy(entry: FragmentState, step: int) -> None:
        copies.append(step)
        copy_model(entry, step)

    monkeypatch.setattr(FragmentState, "copy_model", count_copy)
    draw = random.Random(0)
    counters = replica.counters
    ages = []
    now = 0.0
    for _ in range(ROUNDS):
        fragment = replica.next_fragment()
        sent = replica.snapshot_of_copy(fragment)
        if sent.has_update:
            ages.append(counters.local_steps - replica.store.states[fragment.index].sent_step)
        now += round_steps * draw.uniform(1 - jitter, 1 + jitter)
        while counters.local_steps + 1 <= now:
            counters.local_steps += 1
            replica.merge()
            replica.hand_over()
            replica.hand_over()  # as the leader of a node does
        replica.correct(fragment, sent, AllReduceResult(sent.values.clone()))
    return Outcome(len(copies) / ROUNDS, 1 - len(ages) / ROUNDS, fmean(ages))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("jitter", [0.0, 0.2])
@pytest.mark.parametrize("round_steps", [0.5, 1, 1.5, 2, 3, 5, 20, 100])
def test_a_round_has_one_copy_which_is_recent(monkeypatch, round_steps, jitter, dtype):
    outcome = run(monkeypatch, round_steps, jitter, dtype)
    assert outcome.copies_per_round <= 1.2
    assert outcome.missed_share <= 0.03  # most are in the first cycle
    assert outcome.age_steps <= 1 + round_steps / 2


def test_irregular_rounds_rarely_lack_their_copy(monkeypatch):
    outcome = run(monkeypatch, round_steps=10, jitter=0.9)
    assert outcome.missed_share <= 0.05

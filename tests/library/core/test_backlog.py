"""Only the steps during an unusually long round are a backlog, and it is not amplified."""

from __future__ import annotations

import numpy as np
import pytest

from lasgd.library.core.backlog import Backlog
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.recent_steps import RecentSteps
from lasgd.library.core.status_header import RankStatusField

FRAGMENTS = 4


class Rank:
    def __init__(self, steps_per_round: float = 1):
        self.counters = RankCounters(batch_size=1)
        self.recent = RecentSteps(window_steps=20)
        self.backlog = Backlog(self.recent, steps_per_round, is_enabled=True)

    def train(self, steps: int) -> int:
        """Returns the backlog after this many more steps."""
        self.counters.local_steps += steps
        return self.backlog.steps_of(self.counters)

    def run_round(self, steps: int, is_sparse: bool = False, is_first: bool = False) -> bool:
        """Returns whether the following round averages a backlog."""
        self.train(steps)
        table = np.zeros((1, len(RankStatusField)))
        table[0, RankStatusField.LOCAL_STEPS] = self.counters.local_steps
        self.backlog.update([0], table, None if is_sparse else 1 / FRAGMENTS, is_first)
        self.recent.update({0: self.counters.local_steps})
        return self.backlog.is_being_averaged


@pytest.mark.parametrize(("is_sparse", "rounds"), [(False, FRAGMENTS), (True, 50)])
def test_a_backlog_takes_one_dense_cycle_or_as_many_steps_of_sparse_rounds(is_sparse, rounds):
    rank = Rank()
    assert not rank.run_round(1)
    assert rank.train(100) == 100
    assert rank.run_round(0, is_sparse)
    assert rank.train(0) == 0
    assert sum(rank.run_round(2, is_sparse) for _ in range(100)) == rounds - 1


def test_rounds_that_are_always_long_leave_no_backlog():
    rank = Rank()
    assert not any([rank.run_round(100) for _ in range(20)][1 + FRAGMENTS :])
    assert rank.train(200) == 0
    assert Rank(steps_per_round=100).train(200) == 0


def test_the_earlier_steps_of_a_returning_rank_are_no_backlog():
    rank = Rank()
    assert rank.train(5) == 0
    assert rank.train(95) == 100
    rank.recent.update({1: 0})
    assert rank.train(0) == 0


def test_the_first_table_has_a_backlog_unless_the_run_was_resumed():
    assert Rank().run_round(100, is_first=True)
    assert not Rank().run_round(100)


def test_a_joining_rank_learns_that_a_backlog_is_being_averaged():
    member = Rank()
    member.run_round(1)
    member.run_round(100)
    joining = Rank()
    joining.backlog.load_state_dict(member.backlog.state_dict())
    assert joining.backlog.is_being_averaged

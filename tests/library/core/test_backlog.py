"""Only the steps during an unusually long round are a backlog."""

from __future__ import annotations

from lasgd.library.core.backlog import Backlog
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.recent_steps import RecentSteps


class Rank:
    def __init__(self, steps_per_round: float = 1):
        self.counters = RankCounters(batch_size=1)
        self.recent = RecentSteps(window_steps=20)
        self.backlog = Backlog(self.recent, steps_per_round, is_enabled=True)

    def train(self, steps: int) -> int:
        """Returns the backlog after this many more steps."""
        self.counters.local_steps += steps
        return self.backlog.steps_of(self.counters)

    def run_round(self, steps: int) -> int:
        """Returns the backlog at the start of a round that follows this many steps."""
        backlog = self.train(steps)
        self.recent.update({0: self.counters.local_steps})
        return backlog


def test_a_backlog_ends_with_the_round_that_reports_it():
    rank = Rank()
    assert [rank.run_round(steps) for steps in (1, 100, 2)] == [0, 100, 0]


def test_rounds_that_are_always_long_leave_no_backlog():
    rank = Rank()
    assert not any([rank.run_round(100) for _ in range(20)][2:])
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

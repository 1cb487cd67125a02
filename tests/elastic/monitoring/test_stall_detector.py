"""A rank that takes no local steps any more is named, and ends nothing."""

import time

import numpy as np
import pytest

from helpers import LIMIT_S, raise_any, run_attached, train_step
from lasgd.averaging.interface.status import HEADER_COLUMNS, RankStatusField
from lasgd.elastic.monitoring import watchdogs
from lasgd.elastic.monitoring.watchdogs import MIN_STALL_S, StallDetector

RANKS = range(3)


class SimulatedRounds:
    """Three ranks in virtual time. Each round tells `rank` how many steps they have taken."""

    def __init__(self, rank: int = 0, step_s: float = 0.1) -> None:
        self.notes: list[str] = []
        self.detector = StallDetector(rank, self.notes.append)
        self.table = np.zeros((3, HEADER_COLUMNS))
        self.table[:, RankStatusField.STEP_S] = step_s
        self.now_s = 0.0

    def rounds(self, seconds: float, moving: tuple[int, ...] = (0, 1, 2)) -> None:
        for _ in range(round(seconds)):
            self.now_s += 1.0
            self.table = self.table.copy()
            self.table[list(moving), RankStatusField.LOCAL_STEPS] += 10
            self.detector.update(RANKS, self.table, self.now_s)


def test_a_rank_without_steps_is_stalled_until_it_continues_and_is_named_once():
    run = SimulatedRounds()
    for _ in range(2):
        run.rounds(1)
        run.rounds(MIN_STALL_S, moving=(0, 1))
        assert not run.detector.stalled
        run.rounds(1, moving=(0, 1))
        assert run.detector.stalled == {2}
    assert run.notes == ["rank 2 has taken no local step for a long time"]


def test_slow_steps_are_not_reported():
    run = SimulatedRounds(step_s=10.0)
    run.rounds(10)
    run.rounds(190, moving=(0, 1))
    assert run.notes == []


def test_a_rank_that_has_left_does_not_stall():
    run = SimulatedRounds()
    run.rounds(10)
    run.table[2, RankStatusField.LEFT] = 1
    run.rounds(1000, moving=(0, 1))
    assert run.notes == []


@pytest.mark.parametrize("rank, notes", [(0, 1), (1, 0), (2, 1)])
def test_the_leader_reports_and_the_one_concerned_names_its_line(rank, notes):
    run = SimulatedRounds(rank)
    run.rounds(10)
    run.rounds(70, moving=(0, 1))
    assert len(run.notes) == notes
    assert [f"It is stalled at {__file__}, line " in note for note in run.notes] == [
        rank == 2
    ] * notes


def test_a_rank_that_is_stalled_in_a_collective_learns_why():
    run = SimulatedRounds(2)
    run.rounds(10)
    exec(compile("run.rounds(70, moving=(0, 1))", "distributed_c10d.py", "exec"))
    assert "cannot call collectives" in run.notes[0]


def test_a_rank_that_is_stuck_is_named_while_the_others_continue(monkeypatch):
    monkeypatch.setattr(watchdogs, "MIN_STALL_S", 0.2)
    monkeypatch.setattr(watchdogs, "STEP_TIME_FACTOR", 0.0)
    notes: dict[int, list[str]] = {0: [], 1: []}
    seen = []

    def stall_reports(
        rank: int,
    ) -> list[str]:  # on a busy machine there may be notes of rank 0, too
        return [
            note for note in notes[rank] if note.startswith("rank 1 has taken no local step for ")
        ]

    def names_this_file() -> bool:  # and of earlier steps that were slow
        return any(f"It is stalled at {__file__}, line " in note for note in stall_reports(1))

    def loop(rank, model, averaging, optimizer):
        averaging.runtime.peer_stats.stall_detector._warn = notes[rank].append
        while not averaging.finished:
            train_step(model, optimizer, rank)
            if rank == 1 and averaging.runtime.counters.local_steps == 20:
                deadline_s = time.perf_counter() + LIMIT_S / 2
                while time.perf_counter() < deadline_s:
                    if (
                        stall_reports(0)
                        and names_this_file()
                        and averaging.stats().own.state == "stalled"
                    ):
                        break
                    time.sleep(0.01)
                seen.append(averaging.stats().own)
                averaging.stop()

    raise_any(run_attached(2, "lasgd", loop, samples=10**9))
    assert stall_reports(0) and names_this_file()
    assert seen[0].state == "stalled"

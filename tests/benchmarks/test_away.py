"""benchmarks/away.py takes ranks away as it says, and compares equal numbers of samples."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
import torch


def test_one_rank_at_a_time_is_away_for_thirty_seconds_each():
    from away import in_turn
    from lasgd.lab.emulation.faults import parse

    assert in_turn("dead", 2) == "kill=0@1s+join=@31s+kill=1@31s+join=@61s"
    assert in_turn("cut off", 2) == "cut=1,2,3|0@1s:30s+cut=0,2,3|1@31s:30s"
    for turn, fault in enumerate(parse(in_turn("standing still", 5)).planned):
        assert (fault.rank, fault.at.seconds, fault.lasts_s) == (turn % 4, 1 + 30 * turn, 30)


def test_all_runs_that_are_compared_have_as_many_samples():
    from away import Run, runs_of_absences, runs_of_turns

    for runs in (runs_of_turns(Run("digits", "small", 1), 4), runs_of_absences(Run("digits", "small", 1), [30, 100])):
        assert len({run.steps for run in runs.values()}) == 1


@pytest.mark.parametrize("is_dropped", [False, True])
def test_a_run_with_a_rank_that_is_away_learns_and_is_looked_at_after_the_return(is_dropped, monkeypatch):
    import lasgd.lab.simulator.elastic
    from away import LOOKS, Run, learnt, runs_of_absences

    monkeypatch.setattr(lasgd.lab.simulator.elastic, "MAX_STEPS_ALONE", 0)  # and put back afterwards
    torch.set_num_threads(1)
    run = runs_of_absences(Run("digits", "small", 1), [20])["20 steps, kept"]
    found = learnt(replace(run, steps=4 * 240, is_dropped=is_dropped))
    assert found is not None and found.top1 > 50
    assert len(found.after_return) == LOOKS


def test_the_bar_is_what_those_learn_who_stay_and_a_run_that_diverges_misses_it():
    from away import Learnt, bars, table

    found = {
        "nobody": [Learnt(90.0, 0.3), Learnt(92.0, 0.2)],
        "one, dead": [Learnt(89.5, 0.3), Learnt(91.0, 0.3)],
        "one, cut off": [None, Learnt(92.0, 0.2)],
        "100 steps, dropped": [Learnt(10.0, 2.3), Learnt(10.0, 2.3)],
        "3,000 steps, kept": [Learnt(10.0, 2.3), Learnt(10.0, 2.3)],
    }
    dead, cut_off = bars(found, "nobody")
    assert (dead.value, dead.among, dead.holds) == (0.75, (0.5, 1.0), True)
    assert (cut_off.value, cut_off.holds) == (math.inf, False)
    assert "| one, cut off | 1 of 2 diverged | |" in table(found)
    assert "| nobody | 91.0 (90.0 to 92.0) % | 0.2500 |" in table(found)

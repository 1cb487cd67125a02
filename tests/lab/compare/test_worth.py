"""What is said of a sample's worth is what was measured, and lies in between elsewhere."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from lasgd.lab.compare.worth import MEASURED, worth_of_a_sample

RESULTS = Path(__file__).resolve().parents[3] / "benchmarks" / "results"


def test_the_measured_figures_are_the_stored_ones():
    stored = json.loads((RESULTS / "many_ranks.json").read_text())["figures"]["worth"]
    assert {
        str(ranks): {f"{delay:g}": share for delay, share in found.items()} for ranks, found in MEASURED.items()
    } == (stored)


@pytest.mark.parametrize("ranks, delay", [(16, 10), (4, 1), (64, 30)])
def test_a_cluster_that_was_measured_gets_what_was_measured(ranks, delay):
    assert worth_of_a_sample(ranks, delay) == pytest.approx(min(1.0, MEASURED[ranks][delay]))


def test_one_in_between_lies_in_between():
    between = worth_of_a_sample(30, 30)
    assert between is not None
    assert MEASURED[64][30] < between < MEASURED[16][30]


def test_faster_links_than_measured_count_as_the_fastest_and_a_single_rank_loses_nothing():
    assert worth_of_a_sample(16, 0.01) == worth_of_a_sample(16, 1)
    assert worth_of_a_sample(1, 1000) == 1


@pytest.mark.parametrize("ranks, delay", [(65, 1), (4, 31)])
def test_beyond_what_was_measured_nothing_is_said(ranks, delay):
    assert worth_of_a_sample(ranks, delay) is None

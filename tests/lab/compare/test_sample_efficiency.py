"""The advisor's sample efficiency equals the stored measurements and interpolates between them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from lasgd.lab.compare.advisor import SAMPLE_EFFICIENCY, sample_efficiency

RESULTS = Path(__file__).resolve().parents[3] / "benchmarks" / "results"


def test_the_measured_statistics_are_the_stored_ones():
    stored = json.loads((RESULTS / "many_ranks.json").read_text())["figures"]["worth"]
    assert {
        str(ranks): {f"{delay:g}": value for delay, value in found.items()}
        for ranks, found in SAMPLE_EFFICIENCY.items()
    } == (stored)


@pytest.mark.parametrize("ranks, delay", [(16, 10), (4, 1), (64, 30)])
def test_a_cluster_that_was_measured_gets_what_was_measured(ranks, delay):
    assert sample_efficiency(ranks, delay) == pytest.approx(
        min(1.0, SAMPLE_EFFICIENCY[ranks][delay])
    )


def test_one_in_between_lies_in_between():
    between = sample_efficiency(30, 30)
    assert between is not None
    assert SAMPLE_EFFICIENCY[64][30] < between < SAMPLE_EFFICIENCY[16][30]


def test_faster_links_than_measured_count_as_the_fastest_and_a_single_rank_loses_nothing():
    assert sample_efficiency(16, 0.01) == sample_efficiency(16, 1)
    assert sample_efficiency(1, 1000) == 1


@pytest.mark.parametrize("ranks, delay, latency", [(65, 1, 0), (4, 40, 31)])
def test_beyond_what_was_measured_nothing_is_reported(ranks, delay, latency):
    assert sample_efficiency(ranks, delay, latency) is None

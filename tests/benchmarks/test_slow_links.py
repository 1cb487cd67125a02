"""Tests the evaluation and the tuning of the benchmarks on slow links."""

from __future__ import annotations

import math

import pytest

from accuracy.slow_links import rounds_to_settle
from shared.coordinate_search import search
from shared.slow_link_tables import seconds_to


def test_the_time_to_a_loss_is_interpolated_and_never_extrapolated():
    points = [(80.0, 1.5), (20.0, 2.0), (40.0, 1.7)]
    assert seconds_to(1.6, points) == (pytest.approx(40 * math.sqrt(2)), "")
    assert seconds_to(2.5, points) == (20.0, "at least")
    assert seconds_to(1.4, points)[0] == math.inf


def test_rounds_have_settled_only_when_five_in_a_row_have():
    assert rounds_to_settle([False, True, False] + [True] * 5) == 3
    assert rounds_to_settle([True] * 4) == math.inf


def test_the_search_tries_both_neighbors_of_the_value_that_it_chooses():
    tried = []

    def loss_of(settings):
        tried.append(settings["top_k"])
        return abs(math.log(settings["top_k"] / 16))

    best = search(loss_of, {"top_k": 64}, {"top_k": (4, 8, 16, 32, 64, 128, 256)})
    assert best == {"top_k": 16}
    assert tried == [64, 128, 32, 16, 8]

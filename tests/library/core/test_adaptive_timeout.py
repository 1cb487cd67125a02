"""How long a round may take follows from those before it."""

from __future__ import annotations

import pytest

from lasgd.library.core.timeouts import MIN_MEASUREMENTS, MIN_S, AdaptiveTimeout


def timeout(*rounds_s: float) -> AdaptiveTimeout:
    found = AdaptiveTimeout(max_s=60.0)
    for round_s in rounds_s:
        found.record("kind", round_s)
    return found


def test_a_new_kind_of_round_may_take_as_long_as_any():
    known = timeout(*[0.1] * MIN_MEASUREMENTS)
    assert known.limit_s("kind") == MIN_S
    assert known.limit_s("another") == 60.0
    assert timeout(0.1).limit_s("kind") == 60.0


def test_slow_and_uneven_rounds_are_given_more_time():
    assert timeout(*[1.0] * 9).limit_s("kind") == pytest.approx(10.0)
    assert timeout(*[0.5, 1.0, 1.5] * 5).limit_s("kind") == pytest.approx(15.0)


def test_after_a_round_that_failed_the_next_may_take_as_long_as_any():
    known = timeout(*[0.1] * MIN_MEASUREMENTS)
    known.reset()
    assert known.limit_s("kind") == 60.0
    for _ in range(MIN_MEASUREMENTS):
        known.record("kind", 3.0)
    assert known.limit_s("kind") == 30.0


def test_one_very_slow_round_changes_nothing():
    assert timeout(*[1.0] * 9, 50.0).limit_s("kind") == pytest.approx(10.0)

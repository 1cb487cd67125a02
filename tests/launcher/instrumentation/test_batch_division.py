"""Batches are divided by speed, into parts that programs accept."""

from __future__ import annotations

from collections import Counter

import pytest

from lasgd.launcher.instrumentation.batch_division import BatchDivision, smallest_part


@pytest.mark.parametrize(
    ("size", "speeds", "expected"),
    [(8, [1], [4]), (8, [1 / 3], [2]), (8, [1, 1, 1], [2, 2, 2]), (64, [3], [48]), (2, [1], [1])],
)
def test_speeds_that_whole_parts_can_match_get_the_same_parts_every_time(size, speeds, expected):
    division = BatchDivision(smallest_part(size, has_batch_norm=False))
    for _ in range(20):
        parts = division.divide(size, 1.0, dict(zip("abc", speeds, strict=False)))
        assert sorted(parts.values()) == expected


@pytest.mark.parametrize("speed", [0.02, 0.1, 0.45, 0.7, 2.3])
def test_other_speeds_are_matched_on_average(speed):
    division = BatchDivision(smallest_part(16, has_batch_norm=False))
    given = sum(division.divide(16, 1.0, {"a": speed})["a"] for _ in range(100))
    assert given == pytest.approx(1600 * speed / (1 + speed), abs=2)


@pytest.mark.parametrize("size", [8, 10, 12, 24, 50, 256])
def test_an_even_batch_has_even_parts_of_few_sizes_and_the_main_program_keeps_one(size):
    min_part = smallest_part(size, has_batch_norm=False)
    division = BatchDivision(min_part)
    sizes = set()
    for step in range(100):
        parts = division.divide(size, 1.0, {"a": 0.1 * step, "b": 0.3})
        own = size - sum(parts.values())
        assert own >= min_part
        sizes |= {own, *parts.values()}
    assert all(each % 2 == 0 for each in sizes) and len(sizes) <= 16


def test_helpers_take_turns_if_there_are_more_of_them_than_parts():
    division = BatchDivision(1)
    given = Counter()
    for _ in range(90):
        given.update(division.divide(2, 1.0, dict.fromkeys("abc", 1.0)))
    assert dict(given) == pytest.approx(dict.fromkeys("abc", 30), abs=1)


def test_the_short_last_batch_of_an_epoch_stays_whole():
    assert BatchDivision(4).divide(7, 1.0, {"a": 5.0}) == {"a": 0}


def test_batch_norm_never_gets_fewer_than_four_samples():
    assert [smallest_part(size, has_batch_norm=True) for size in (1, 7, 8, 16)] == [0, 0, 4, 4]
    assert smallest_part(1, has_batch_norm=False) == 0

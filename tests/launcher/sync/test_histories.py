"""Seeded histories on real folders. benchmarks/resilience/folder_histories.py runs many more."""

import pytest

from sync_histories.defects import DEFECTS
from sync_histories.history import run_history

pytestmark = [pytest.mark.posix, pytest.mark.linux]

DETECTIONS = {
    "more starts win": (94, "back"),
    "an empty folder takes files": (3, "mixed"),
    "a stale copy's removals count": (42, "back"),
    "no fsync": (0, ""),
    "a checkpoint stays in the store": (0, "mixed"),
    "a name is a proof": (17, "lost"),
}
"""A seed that detects each defect, as the benchmark reports it, and the invariant that fails."""
SEEDS = {*range(25), *(seed for seed, _ in DETECTIONS.values()), 586, 1932}
"""The last two add a file or a subfolder to a folder that has been cleared."""


@pytest.mark.parametrize("seed", sorted(SEEDS))
def test_no_history_loses_a_file_or_goes_back_or_mixes_two_checkpoints(seed):
    outcome = run_history(seed)
    assert not outcome.violation, "\n".join(outcome.events)


@pytest.mark.parametrize("name", DEFECTS)
def test_a_planted_defect_is_detected(name):
    seed, invariant = DETECTIONS[name]
    with DEFECTS[name]():
        violation = run_history(seed).violation
    assert violation and violation.startswith(invariant)

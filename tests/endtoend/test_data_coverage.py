"""Real ranks with `run=` and separate disks are killed and started again."""

import pytest

from resilience import data_coverage
from warm_python import server


@pytest.mark.slow
@pytest.mark.processes
def test_three_elastic_ranks_resume_the_epoch_of_two_killed_ones_from_the_only_disk_left():
    figures = data_coverage.measure("2 elastic ranks killed, 3 resume", 0, server, samples=1600)
    assert figures["distinct"] >= 0.99 and figures["resumed"] > 0.05


@pytest.mark.slow
@pytest.mark.processes
def test_a_restarted_rank_joins_and_the_others_have_taken_over_its_samples():
    figures = data_coverage.measure(
        "1 of 3 elastic ranks killed and restarted", 0, server, samples=2400
    )
    assert figures["has_joined"] and figures["distinct"] >= 0.99

"""One Linux and one Windows machine train together. The Windows machine runs under Wine."""

from __future__ import annotations

import pytest

from shared import wine
from systems import linux_and_windows as benchmark

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(wine.unavailable_reason()), reason=str(wine.unavailable_reason())),
]


def test_linux_resumes_the_sparse_run_that_windows_has_hosted(tmp_path):
    program = benchmark.CASES["sparse rounds"]
    earlier = benchmark.train(tmp_path / "a", ("Windows", "Linux"), [*program, "--epochs=1"])
    assert earlier["is_identical"]
    for result in earlier["results"]:
        assert result["share"] > 0 and result["loss"] < 0.8 * result["start"]["loss"]

    source = benchmark.machine_folder(tmp_path / "a", "Windows", 0)
    longer = [*program, "--epochs=2"]
    resumed = benchmark.resume_checkpoint(tmp_path / "b", source, ("Linux", "Windows"), longer)
    assert benchmark.has_resumed(resumed, earlier)


def test_the_killed_windows_rank_of_an_unchanged_program_rejoins(tmp_path):
    outcome = benchmark.kill_windows_rank(tmp_path, ["--epochs=3"])
    assert outcome["was_replaced"] and outcome["is_identical"]

"""The page of a single run."""

from __future__ import annotations

import json
import re
import shutil

import pytest
import torch

from helpers import alone, small_model, train_step
from lasgd.commands.app import main
from lasgd.lab.report.writer import write_report
from lasgd.library.common.errors import ConfigurationError


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The run folder of a loop of one's own."""
    out = tmp_path_factory.mktemp("run")
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with alone(model, optimizer, samples=200, run=out) as averaging:
        while not averaging.finished:
            train_step(model, optimizer, 0)
            if averaging.runtime.counters.local_steps % 50 == 0:
                averaging.log(top1=averaging.runtime.counters.local_steps / 200, val_loss=1.0)
    return out


@pytest.mark.slow
def test_the_page_shows_a_run_of_a_custom_loop(folder, tmp_path):
    page, text = (path.read_text() for path in write_report([folder], tmp_path))
    assert "Sequential, lasgd" in page and "Finished, with 1 rank" in page
    assert page.count('class="chart"') >= 2 and 'class="timeline"' in page
    assert not re.search(r'(src|href)="http', page), "the page needs nothing but itself"
    assert "| 0 |" in text and "| optimizer | SGD |" in text


@pytest.mark.slow
def test_a_resumed_runs_speed_is_that_of_the_whole_run(folder, tmp_path):
    resumed = tmp_path / "resumed"
    shutil.copytree(folder, resumed)
    run = json.loads((resumed / "run.json").read_text())
    (resumed / "run.json").write_text(
        json.dumps(run | {"wall_s": 10.0, "resumed_from_samples": 150})
    )
    (resumed / "progress.jsonl").write_text(json.dumps({"samples": 200, "elapsed_s": 100.0}) + "\n")
    _, text = (path.read_text() for path in write_report([resumed], tmp_path))
    assert "| samples/s | 2 |" in text


@pytest.mark.slow
def test_a_failed_run_is_reported_as_far_as_it_had_come(folder, tmp_path):
    failed = tmp_path / "failed"
    shutil.copytree(folder, failed)
    run = json.loads((failed / "run.json").read_text())
    (failed / "run.json").write_text(
        json.dumps(run | {"status": "failed", "samples": 0, "wall_s": 0.0, "ranks": []})
    )
    (failed / "progress.jsonl").write_text(json.dumps({"samples": 5000, "elapsed_s": 100.0}) + "\n")
    _, text = (path.read_text() for path in write_report([failed], tmp_path))
    assert (
        "after 100.0 s" in text and "| samples | 5,000 |" in text and "| samples/s | 50 |" in text
    )


def test_the_command_writes_it_into_the_run_folder(folder, capsys):
    assert main(["report", str(folder)]) == 0
    assert capsys.readouterr().out.startswith(f"report: {folder / 'report.html'}")


def test_a_run_that_is_running_is_to_be_watched(tmp_path):
    (tmp_path / "progress.jsonl").touch()
    with pytest.raises(ConfigurationError, match="lasgd watch"):
        write_report([tmp_path], tmp_path)

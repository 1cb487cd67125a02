"""Which failed runs a chaos test can still check."""

from __future__ import annotations

import json

import pytest

from lasgd.lab.compare import chaos
from lasgd.library.common.errors import LasgdError
from lasgd.library.common.signals import InterruptCounter
from lasgd.recipe.settings import TrainSettings


def test_a_run_in_which_a_fault_did_not_happen_is_judged_and_one_without_results_is_not(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(chaos, "run_child", lambda *_, **__: 1)

    def train_with(name, **run):
        (tmp_path / name).mkdir()
        (tmp_path / name / "run.json").write_text(
            json.dumps({"status": "failed", "error": "lost"} | run)
        )
        return chaos._train(TrainSettings(), tmp_path / name, InterruptCounter(), 1.0)

    late = [{"fault": "kill=1@9s", "happened_s": None}]
    assert train_with("late", final={"top1": 0.9}, faults=late)["faults"] == late
    for name, run in (
        ("lost", {"final": None, "faults": late}),
        ("wrong", {"final": {"top1": 0.9}, "faults": []}),
    ):
        with pytest.raises(LasgdError, match="has failed"):
            train_with(name, **run)

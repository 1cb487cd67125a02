"""The process of a rank, from its start to its end."""

from __future__ import annotations

import signal
from pathlib import Path
from types import SimpleNamespace

import pytest

from lasgd.launcher.processes.rank_process import SUPERVISOR_PID_VARIABLE
from lasgd.recipe import rank
from lasgd.recipe.settings import TrainSettings


@pytest.mark.posix  # signal masks
def test_ctrl_c_does_not_kill_a_rank_that_is_done_while_others_still_write(monkeypatch, tmp_path):
    run = SimpleNamespace(stop=lambda: None, train=lambda: None, finish=lambda: 0)
    monkeypatch.setattr(rank, "RankTrainingRun", lambda *_: run)
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv(SUPERVISOR_PID_VARIABLE, "1")
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        assert rank.run_rank(TrainSettings(), Path(tmp_path), None, "none") == 0
        assert signal.SIGINT in signal.pthread_sigmask(signal.SIG_BLOCK, ())
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)

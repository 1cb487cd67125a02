"""`lasgd lighthouse`, and machines that join an elastic run there and leave it."""

import signal
from pathlib import Path

import pytest

from lasgd.commands.app import main
from lasgd.launcher.network.invitation import Invitation
from lasgd.records.folder.run_info import read_run
from run_states import read_progress
from training_runs import Command, finished, running, wait_until

MODEL = """
import os, time
from torch import nn


class Net(nn.Sequential):
    def __init__(self, num_classes):
        super().__init__(nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, num_classes))

    def forward(self, images):
        if not os.path.exists("fast"):  # the budget must last until the membership has changed
            time.sleep(0.1)
        return super().forward(images)

    def get_extra_state(self):
        return {"no": "tensor"}

    def set_extra_state(self, state):
        assert state == {"no": "tensor"}
"""


def test_invalid_elastic_options_are_rejected_before_anything_starts(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("LASGD_SECRET", raising=False)
    monkeypatch.delenv("LASGD_SECRET_FILE", raising=False)
    for options, message in (
        (["--join", "10.0.0.1:29600"], "give the run's invitation instead, or set LASGD_SECRET"),
        (["--join", "10.0.0.1"], "incomplete or mistyped"),
        (["--elastic", "--algorithm", "sync_sgd"], "sync_sgd, which needs a fixed set of ranks"),
        (["--max-restarts", "3"], "Add --elastic"),
    ):
        assert main(["train", *options]) == 2
        assert message in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.processes
def test_a_machine_joins_and_another_one_leaves_on_sigterm_with_exit_code_0(tmp_path):
    (tmp_path / "my_models.py").write_text(MODEL)
    options = (
        "--model",
        "my_models:Net",
        "--samples",
        "4000",
        "--workers",
        "0",
        "--batch-size",
        "8",
    )
    options += ("--condition", "step=10ms", "--ranks", "1")

    def trains(out: Path) -> bool:
        return any(line["rounds"] > 5 for line in read_progress(out))

    hosting = ("--bind", "127.0.0.1", "--port", "0", "--invitation-file", "invitation")
    serve = ("-m", "lasgd", "lighthouse")
    with running(Command(*hosting, cwd=tmp_path, command=serve)) as lighthouse:
        wait_until(lambda: "--join invitation" in lighthouse.out, "a command")
        invitation = (tmp_path / "invitation").read_text().strip()
        with running(
            Command("--join", invitation, *options, "--out", "first", cwd=tmp_path)
        ) as first:
            wait_until(lambda: trains(tmp_path / "first"), "the first one trains")
            with running(
                Command("--join", "invitation", *options, "--out", "second", cwd=tmp_path)
            ) as second:
                wait_until(lambda: trains(tmp_path / "second"), "the second one trains")
                first.signal(signal.SIGTERM)
                assert first.wait() == 0, first.err
                (tmp_path / "fast").touch()
                assert second.wait() == 0, second.err
        assert lighthouse.wait(20) == 0
        assert "training with ranks 0, 1, on" in lighthouse.out
    assert "left the run" in str(read_run(tmp_path / "first").error)
    record = finished(tmp_path / "second")
    assert record.samples >= 4000
    assert [(event.rank, event.what) for event in record.members] == [(1, "joined"), (0, "gone")]
    assert (tmp_path / "second" / "model.safetensors").exists()
    secret = Invitation.read(invitation).secret.environment()["LASGD_SECRET"]
    for file in filter(Path.is_file, tmp_path.rglob("*")):
        assert (
            invitation.encode() not in file.read_bytes()
            and secret.encode() not in file.read_bytes()
        ), file

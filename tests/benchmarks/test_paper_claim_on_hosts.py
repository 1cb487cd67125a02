"""Runs the command for ImageNet under torchrun, with a small model and a few images."""

from pathlib import Path

import pytest
from PIL import Image

from training_runs import Command, running

SCRIPT = Path(__file__).parents[2] / "benchmarks" / "accuracy" / "paper_claim_on_hosts.py"
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
COMPARISON = "--gbit 10 --folder paper --tuning-epochs 0 --no-straggler --methods plain_lasgd"
TRAINING = "--data images --model cnn4 --precision fp32 --workers 0 --epochs 4 --batch-size 4"
LIMIT_S = 240.0


def write_images(root: Path) -> None:
    for split in ("train", "val"):
        for color in ("black", "white"):
            folder = root / split / color
            folder.mkdir(parents=True)
            for index in range(16):
                Image.new("RGB", (32, 32), color).save(folder / f"{index}.png")


def run_comparison(cwd: Path) -> str:
    """Returns the output of the command, which must succeed."""
    command = (*TORCHRUN, str(SCRIPT), *COMPARISON.split(), *TRAINING.split())
    with running(Command(command=command, cwd=cwd)) as started:
        assert started.wait(LIMIT_S) == 0, started.err
        return started.out


@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S)
def test_the_command_writes_the_report_and_repeats_no_stored_run(tmp_path):
    write_images(tmp_path / "images")
    assert "% after" in run_comparison(tmp_path)
    report = (tmp_path / "paper" / "report.md").read_text()
    _, cluster, plain, synchronous, *_ = report.strip().splitlines()[-1].split("|")
    assert cluster.strip() == "2 ranks, 10 Gbit/s"
    assert "%, **" in plain
    assert "%" in synchronous
    assert (tmp_path / "paper" / "paper_claim.svg").exists()

    assert "% after" not in run_comparison(tmp_path)
    assert (tmp_path / "paper" / "report.md").read_text() == report

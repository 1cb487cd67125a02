"""One Linux and one Windows machine train together. The Windows machine runs under Wine."""

import sys

import pytest
from PIL import Image

import wine
from program_runs import Cluster
from systems import linux_and_windows as benchmark
from training_runs import finished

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


def test_a_ddp_program_is_averaged_between_linux_and_windows(tmp_path):
    outcome = benchmark.train(tmp_path, ("Linux", "Windows"), ["ddp_program.py", "--epochs=1"])
    loss_of_ddp = 1.27  # with LASGD_DDP=exact, which is deterministic
    assert max(result["loss"] for result in outcome["results"]) < 1.02 * loss_of_ddp


def test_lasgd_train_finds_the_same_images_on_both_systems_and_ends_identical(tmp_path):
    # Windows ignores the case of these names, and its separator sorts after the digits.
    names = ("B.png", "a/1.png", "a0.png", "机.png")
    for folder in ("Train/ä", "Train/Z", "val/ä", "val/Z"):
        for index, name in enumerate(names):
            path = tmp_path / "images" / folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (8, 8), (index, len(folder), 0)).save(path)
    train = ("train", "--data=../images", "--model=cnn4", "--ranks=1", "--workers=0")
    train += ("--batch-size=2", "--seconds=5", "--evaluations=1", "--out=run")
    train += ("--start-timeout-s=300",)
    hosting = ("--machines=2", "--bind=127.0.0.1", "--port=0", "--invitation-file=../invitation")
    with Cluster(tmp_path) as cluster:
        linux = cluster.start("linux", [sys.executable, "-m", "lasgd", *train, *hosting])
        linux.wait_until((tmp_path / "invitation").exists)
        windows = cluster.start("windows", [*wine.command("lasgd"), *train, "--join=../invitation"])
        windows.wait_succeeded()
        linux.wait_succeeded()
    run = finished(linux.folder / "run")
    assert len(run.ranks) == 2 and all(rank.local_steps for rank in run.ranks)

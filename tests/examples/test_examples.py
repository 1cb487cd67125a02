"""Each example trains on two ranks, and differs little from the script for one process that trains
alike.
"""

from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from example_diffs import EXAMPLES, changed_lines
from lasgd.records.folder.run_info import read_run
from training_runs import Command, running

TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
KEEP_MODEL = str(Path(__file__).with_name("keep_model.py"))
MAX_CHANGED_LINES = {"gpt": 4, "imagenet": 10}  # its sampler takes two lines
TINY_GPT = (
    "--steps",
    "30",
    "--batch-size",
    "4",
    "--context",
    "16",
    "--width",
    "16",
    "--layers",
    "1",
)


@pytest.mark.parametrize("name", sorted(path.stem for path in EXAMPLES.glob("plain/*.py")))
def test_an_example_differs_from_its_plain_script_in_few_lines(name):
    assert 0 < len(changed_lines(name)) <= MAX_CHANGED_LINES.get(name, 8), "\n".join(
        changed_lines(name)
    )


def test_lines_that_are_no_code_do_not_count(tmp_path, monkeypatch):
    import example_diffs

    (tmp_path / "plain").mkdir()
    (tmp_path / "plain/x.py").write_text('"""Plain."""\n\na = 1\nb = 2\n')
    (tmp_path / "x.py").write_text('"""More.\n\nAnd more."""\n\n# why\na = 1\n\nb = 3\nc = 4\n')
    monkeypatch.setattr(example_diffs, "EXAMPLES", tmp_path)
    assert changed_lines("x") == ["b = 3", "c = 4"]


def run_script(*command: str, cwd: Path) -> str:
    """Runs a command, checks that it succeeds and returns its output."""
    with running(Command(command=command, cwd=cwd)) as started:
        assert started.wait() == 0, started.err
        return started.out


def saved(cwd: Path, name: str) -> list[dict[str, torch.Tensor]]:
    """Returns the model state that each of the two ranks saved."""
    return [torch.load(cwd / name.format(rank))["model"] for rank in (0, 1)]


def assert_equal(ours: dict[str, torch.Tensor], theirs: dict[str, torch.Tensor]) -> None:
    averaged = [name for name, tensor in ours.items() if tensor.is_floating_point()]
    assert averaged and all(torch.equal(ours[name], theirs[name]) for name in averaged)


@pytest.fixture
def images(tmp_path):
    """Two classes, whose images are dark and light."""
    for split, count in (("train", 16), ("val", 4)):
        for label, minimum in (("dark", 0), ("light", 128)):
            folder = tmp_path / "images" / split / label
            folder.mkdir(parents=True)
            for seed in range(count):
                pixels = np.random.default_rng(seed).integers(
                    minimum, minimum + 128, (40, 48, 3), dtype=np.uint8
                )
                Image.fromarray(pixels).save(folder / f"{seed}.png")
    small = ("--size", "32", "--width", "8", "--batch-size", "4", "--workers", "1", "--warmup", "1")
    return (str(tmp_path / "images"), *small)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.smoke
def test_digits_end_with_one_model_and_resume_for_more_epochs(tmp_path):
    digits = (*TORCHRUN, KEEP_MODEL, str(EXAMPLES / "digits.py"), "--out", "run")
    assert "epoch 1: " in run_script(*digits, "--epochs", "1", cwd=tmp_path)
    output = run_script(*digits, "--epochs", "2", cwd=tmp_path)
    assert "epoch 1: " not in output and "epoch 2: " in output
    assert_equal(*saved(tmp_path, "kept-{}.pt"))


@pytest.mark.slow
@pytest.mark.processes
def test_the_gpt_ends_with_one_model(tmp_path):
    output = run_script(*TORCHRUN, KEEP_MODEL, str(EXAMPLES / "gpt.py"), *TINY_GPT, cwd=tmp_path)
    assert output.count("at the end: test loss") == 2
    assert_equal(*saved(tmp_path, "kept-{}.pt"))


@pytest.mark.slow
@pytest.mark.processes
def test_images_end_with_one_model(tmp_path, images):
    script = str(EXAMPLES / "imagenet.py")
    output = run_script(*TORCHRUN, script, *images, "--epochs", "2", "--out", "run", cwd=tmp_path)
    assert output.count("epoch 2: ") == 2
    assert read_run(tmp_path / "run").replicas_identical


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.smoke
def test_two_nodes_end_with_one_model(tmp_path):
    four = (
        *TORCHRUN[:-1],
        "4",
        KEEP_MODEL,
        str(EXAMPLES / "nodes.py"),
        "--per-node",
        "2",
        "--epochs",
        "2",
    )
    assert run_script(*four, cwd=tmp_path).count("epoch 2: ") == 1
    models = [torch.load(tmp_path / f"kept-{rank}.pt")["model"] for rank in range(4)]
    for other in models[1:]:
        assert_equal(models[0], other)


@pytest.mark.slow
@pytest.mark.processes
def test_the_plain_scripts_train_in_one_process(tmp_path, images):
    plain = EXAMPLES / "plain"
    assert "epoch 1: " in run_script(str(plain / "digits.py"), "--epochs", "1", cwd=tmp_path)
    assert "epoch 2: " in run_script(
        str(plain / "digits.py"), "--epochs", "2", "--resume", "1", cwd=tmp_path
    )
    assert "at the end: " in run_script(str(plain / "gpt.py"), *TINY_GPT, cwd=tmp_path)
    assert "epoch 1: " in run_script(
        str(plain / "imagenet.py"), *images, "--epochs", "1", cwd=tmp_path
    )

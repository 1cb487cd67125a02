"""Runs the Python code blocks in the documentation."""

import pytest
import torch
from documents import DOCUMENTS, Block, blocks, kinds

import lasgd
from helpers import batch, small_model

WITH_PYTHON = [document for document in DOCUMENTS if blocks(document, "python")]


@pytest.mark.parametrize("document", WITH_PYTHON)
def test_the_python_in_a_document_runs_from_top_to_bottom(document, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # some of it writes run folders
    namespace: dict = {}
    for block in blocks(document, "python"):
        run(block, block.text, namespace)


def test_every_block_is_of_a_kind_that_is_tested_or_only_to_be_read():
    tested, read = {"python", "sh", "diff", "mermaid"}, {"text"}
    for document in DOCUMENTS:
        assert kinds(document) <= tested | read, document


def test_the_guide_to_writing_an_algorithm_is_among_them():
    assert "docs/how-to/custom-algorithm.md" in WITH_PYTHON


@pytest.fixture
def ordinary_loop(monkeypatch, tmp_path):
    """Returns the variables that the tutorial's loop needs, for one rank with a smaller budget."""
    monkeypatch.delenv("RANK", raising=False)
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    monkeypatch.chdir(tmp_path)
    model = small_model()
    original = lasgd.attach
    monkeypatch.setattr(
        lasgd, "attach", lambda *given, **options: original(*given, **{**options, "samples": 320})
    )
    return {
        "lasgd": lasgd,
        "torch": torch,
        "model": model,
        "optimizer": torch.optim.SGD(model.parameters(), lr=0.1),
        "loss_fn": torch.nn.functional.mse_loss,
        "DataLoader": torch.utils.data.DataLoader,
        "dataset": torch.utils.data.TensorDataset(*batch(0, size=100)),
    }


def tutorial_diff() -> Block:
    [block] = blocks("docs/tutorials/training-loop.md", "diff")
    return block


def test_the_tutorials_diff_turns_an_ordinary_loop_into_one_that_averages(ordinary_loop, tmp_path):
    block = tutorial_diff()
    after = [line[1:] for line in block.text.splitlines() if not line.startswith("-")]
    run(block, "\n".join(after), ordinary_loop)
    assert ordinary_loop["averaging"].runtime.counters.local_steps > 0
    assert ordinary_loop["averaging"].finished
    assert (tmp_path / "model.pt").exists()


def test_the_loop_without_the_tutorials_diff_is_an_ordinary_one(ordinary_loop):
    block = tutorial_diff()
    before = [line[1:] for line in block.text.splitlines() if not line.startswith("+")]
    weight = ordinary_loop["model"][0].weight.clone()
    run(block, "\n".join(before), ordinary_loop)
    assert not torch.equal(weight, ordinary_loop["model"][0].weight)


def test_the_readmes_changed_line_names_the_class_that_replaces_pytorchs():
    [block] = blocks("README.md", "diff")
    before, after = (line.partition(" = ")[2].partition("(")[0] for line in block.text.splitlines())
    assert issubclass(eval(after), eval(before))


def run(block: Block, code: str, namespace: dict) -> None:
    padding = "\n" * (block.line - 1)  # so that a traceback shows the document's own line
    exec(compile(padding + code, block.document, "exec"), namespace)

"""The training script, as a single rank in this process."""

import shutil

import pytest
import torch
from pictures import make_dataset

import lasgd
from lasgd.lab.recipe import evaluation, rank, training
from lasgd.lab.recipe.settings import TrainSettings
from lasgd.records.folder.lock import prepare_run_folder
from lasgd.records.folder.run_info import read_lines, read_run

pytestmark = pytest.mark.usefixtures("one_thread", "with_local_sgd")


@pytest.fixture
def one_thread(monkeypatch):
    monkeypatch.setattr("lasgd.lab.recipe.evaluation.usable_cores", lambda: 1)


def run(out, resumes=False, **changes) -> int:
    values = {"model": "cnn4", "ranks": 1, "workers": 0, "batch_size": 8, "samples": 160} | changes
    with prepare_run_folder(out, resumes):
        return rank.run_rank(TrainSettings(**values), out, resumes, "none")


def test_the_learning_curve_has_a_point_for_each_part_of_the_budget(tmp_path):
    assert run(tmp_path, algorithm="local_sgd", evaluations=4, checkpoints=0) == 0
    lines = read_lines(tmp_path / "metrics.jsonl")
    assert [line["samples"] for line in lines] == [40, 80, 120, 160]
    assert lines[-1]["top1"] == read_run(tmp_path).final.top1
    assert not (tmp_path / "snapshots").exists() and not (tmp_path / "checkpoints").exists()


def test_a_point_of_the_learning_curve_evaluates_the_mean_of_all_saved_replicas(
    tmp_path, monkeypatch
):
    assert run(tmp_path, evaluations=0, checkpoints=0, samples=8) == 0
    final = read_run(tmp_path).final
    evaluated = []

    def evaluate(model, *_):
        evaluated.append(model.weight.item())
        return final, []

    monkeypatch.setattr(evaluation, "evaluate", evaluate)
    # The straggler, rank 2, saves its first snapshot late.
    snapshots = [(1, 10, 0, 1.0), (1, 10, 1, 3.0), (1, 14, 2, 8.0), (2, 20, 0, 5.0)]
    for number, samples, saving_rank, value in snapshots:
        weights = {"weight": torch.tensor([[value]])}
        evaluation.save_snapshot(tmp_path, weights, number, samples, saving_rank, wall_s=1.0)
    evaluation.evaluate_run(tmp_path, torch.nn.Linear(1, 1, bias=False), None, 0, wall_s=2.0)
    assert evaluated[1:] == [4.0, 5.0]


def test_a_run_resumes_only_with_the_same_images(tmp_path, monkeypatch):
    images = make_dataset(tmp_path / "images")
    options = {"data": str(images), "image_size": 16, "algorithm": "local_sgd"}
    step = training.step_optimizer

    def step_and_stop(optimizer, settings, progress):
        step(optimizer, settings, progress)
        if progress > 0.3:
            attached[0].stop()

    attached = []
    train = rank.train
    with monkeypatch.context() as patch:
        patch.setattr(rank, "train", lambda *args: attached.append(args[1]) or train(*args))
        patch.setattr(training, "step_optimizer", step_and_stop)
        assert run(tmp_path / "run", **options) == 130

    extra = shutil.copy(images / "val" / "red" / "100.jpg", images / "val" / "red" / "new.jpg")
    with pytest.raises(lasgd.ConfigurationError, match="saved with the validation images='30 "):
        run(tmp_path / "run", resumes=True, **options)
    extra.unlink()
    assert run(tmp_path / "run", resumes=True, **options) == 0
    assert 0 < read_run(tmp_path / "run").resumed_from_samples < 160


def test_a_run_without_a_checkpoint_does_not_silently_start_again(tmp_path):
    with pytest.raises(lasgd.ConfigurationError, match="no host has a checkpoint"):
        run(tmp_path, resumes=True)

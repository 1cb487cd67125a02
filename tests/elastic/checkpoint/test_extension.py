"""`attach(run=...)` with a larger budget continues a finished run from its final model."""

import math
from collections import Counter

import pytest
import torch
from safetensors.torch import load, load_file
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import lasgd
from helpers import LIMIT_S, raise_any, small_model, train_step, values, wait_all
from lasgd.errors import ConfigurationError
from lasgd.records.folder.run_info import read_run
from scripted_network import ScriptedNetwork

N, LR = 48, 0.1
DATA = torch.arange(N)


def cosine(optimizer, epochs):
    return lr_scheduler.CosineAnnealingLR(optimizer, epochs)


def launch(folder, epochs, ranks=1, make_scheduler=cosine, schedules_first=False):
    """Returns each rank's first and last weights, and its learning rate and samples by epoch."""
    network = ScriptedNetwork(ranks, deliver_at_once=True)
    models = [small_model() for _ in range(ranks)]

    def rank(r):
        model, lrs, seen = models[r], {}, Counter()
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
        loader = DataLoader(DATA, 8, sampler=lasgd.ElasticSampler(DATA))
        scheduler = make_scheduler(optimizer, epochs) if schedules_first else None
        arguments = {
            "samples": epochs * N,
            "batch_size": 8,
            "timeout_s": LIMIT_S,
            "group": network.group(r),
        }
        with lasgd.attach(model, optimizer, run=folder, **arguments) as averaging:
            scheduler = scheduler or make_scheduler(optimizer, epochs)
            averaging.register_state(scheduler=scheduler)
            first = values(model)
            for epoch in averaging.epochs(epochs):
                lrs[epoch] = optimizer.param_groups[0]["lr"]
                # or torch warns on a rank that gets no batch in its first epoch
                optimizer._opt_called = True
                for numbers in averaging.batches(loader):
                    seen.update(numbers.tolist())
                    train_step(model, optimizer, seed=r)
                scheduler.step()
        return {"first": first, "last": values(model), "lrs": lrs, "seen": seen}

    return wait_all([lambda r=r: rank(r) for r in range(ranks)])


@pytest.mark.parametrize("ranks_before, ranks_after", [(1, 1), (2, 2), (2, 1)])
def test_a_larger_budget_continues_from_the_final_model_and_keeps_it(
    tmp_path, ranks_before, ranks_after
):
    before = raise_any(launch(tmp_path, 2, ranks_before))
    # `load_file` maps the file, and Windows does not replace a file while it is mapped.
    finished = load((tmp_path / "model.safetensors").read_bytes())
    after = raise_any(launch(tmp_path, 5, ranks_after))
    for each in after:
        assert torch.equal(each["first"], before[0]["last"])
        # If the run has finished while its leader was in epoch 0, epoch 1 follows without batches.
        assert list(each["lrs"]) in ([2, 3, 4], [1, 2, 3, 4])
        assert each["lrs"][2] == pytest.approx(LR * math.cos(math.pi / 5) ** 2)
    seen = sum((each["seen"] for each in after), Counter())
    assert min(seen[number] for number in range(N)) == 3
    record = read_run(tmp_path)
    assert (record.status, record.samples, record.resumed_from_samples) == (
        "finished",
        5 * N,
        2 * N,
    )
    torch.testing.assert_close(
        load_file(tmp_path / f"finished-at-{2 * N}" / "model.safetensors"), finished
    )
    assert not torch.equal(
        load_file(tmp_path / "model.safetensors")["0.weight"], finished["0.weight"]
    )


@pytest.mark.slow
@pytest.mark.parametrize("schedules_first", [False, True])
@pytest.mark.parametrize(
    "make",
    [
        cosine,
        lambda optimizer, epochs: lr_scheduler.OneCycleLR(optimizer, LR, total_steps=epochs + 1),
        lambda optimizer, epochs: lr_scheduler.ChainedScheduler(
            [lr_scheduler.LinearLR(optimizer, 0.5, total_iters=4), cosine(optimizer, epochs)]
        ),
    ],
)
def test_a_scheduler_of_an_extended_run_follows_the_longer_schedule(
    tmp_path, make, schedules_first
):
    [expected] = raise_any(launch(tmp_path / "long", 6, 1, make, schedules_first))
    raise_any(launch(tmp_path / "extended", 3, 1, make, schedules_first))
    [extended] = raise_any(launch(tmp_path / "extended", 6, 1, make, schedules_first))
    assert list(extended["lrs"]) == [3, 4, 5]
    assert all(math.isclose(lr, expected["lrs"][epoch]) for epoch, lr in extended["lrs"].items())


class OwnScheduler:
    """Its state dict holds its length, as with timm's schedulers."""

    def __init__(self, optimizer, epochs):
        self.optimizer = optimizer
        self.epochs = epochs

    def step(self):
        pass

    def state_dict(self):
        return {"epochs": self.epochs}

    def load_state_dict(self, state):
        self.epochs = state["epochs"]


def test_a_scheduler_that_would_keep_its_old_length_is_refused(tmp_path):
    raise_any(launch(tmp_path, 1, make_scheduler=OwnScheduler))
    [error] = launch(tmp_path, 2, make_scheduler=OwnScheduler)
    assert isinstance(error, ConfigurationError) and "the budget has changed" in str(error)


@pytest.mark.parametrize("epochs", [1, 2])
def test_a_finished_run_is_not_reopened_without_a_larger_budget(tmp_path, epochs):
    raise_any(launch(tmp_path, 2))
    [error] = launch(tmp_path, epochs)
    assert isinstance(error, ConfigurationError) and "pass a larger budget to extend it" in str(
        error
    )
    assert read_run(tmp_path).status == "finished"


def test_a_run_that_was_killed_after_its_final_checkpoint_finishes_without_another_step(tmp_path):
    before = raise_any(launch(tmp_path, 2, ranks=2))
    for name in ("run.json", "model.safetensors"):
        (tmp_path / name).unlink()
    for each in raise_any(launch(tmp_path, 2, ranks=2)):
        assert not each["seen"] and torch.equal(each["last"], before[0]["last"])
    assert read_run(tmp_path).status == "finished" and (tmp_path / "model.safetensors").exists()

"""Accelerate on a single rank. scenarios_accelerate.py compares several ranks with DDP."""

from __future__ import annotations

import os

import pytest
import torch
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader, TensorDataset

from helpers import small_model
from lasgd.errors import ConfigurationError

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # Accelerate's own

DATA = TensorDataset(torch.randn(64, 4))


@pytest.fixture
def accelerator(monkeypatch, tmp_path):
    """Makes an Accelerator as in a new process."""
    from accelerate.state import AcceleratorState, GradientState

    from lasgd.integrations.accelerate import Accelerator
    from lasgd.integrations.accelerate_collectives import Collectives

    def forget():
        if Collectives.active is not None and Collectives.active.loop.run is not None:  # a Trainer leaves none
            Collectives.active.loop.finish()
        Collectives.active = None
        AcceleratorState._reset_state(reset_partial_state=True)
        GradientState._reset_state()

    def accelerator(epochs=3, **options):
        forget()
        return Accelerator(cpu=True, epochs=epochs, **options)

    monkeypatch.chdir(tmp_path)
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK"):
        monkeypatch.delenv(name, raising=False)
    yield accelerator
    forget()


def prepared(accelerator, model=None, optimizer=torch.optim.SGD):
    model = model or small_model()
    return accelerator.prepare(model, optimizer(model.parameters(), lr=0.01), DataLoader(DATA, 8))


def train(accelerator, model, optimizer, loader):
    for (x,) in loader:
        accelerator.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        yield x


def values(state):
    return {name: tensor.tolist() for name, tensor in state.items()}


def test_loops_after_an_early_stop_have_a_batch_that_does_not_change_the_model(accelerator):
    one = accelerator(epochs=1000)
    model, optimizer, loader = prepared(one, torch.nn.Sequential(torch.nn.Linear(4, 2), torch.nn.BatchNorm1d(2)))
    while not one.loop.has_finished:
        for _ in train(one, model, optimizer, loader):
            one.averaging.stop(final_average=True)
    final = values(model.state_dict())
    assert len(list(train(one, model, optimizer, loader))) == 1
    assert values(model.state_dict()) == final


def test_an_evaluation_loader_holds_the_mean_in_the_model_only_while_it_evaluates(accelerator, monkeypatch):
    one = accelerator()
    model, optimizer, loader = prepared(one)
    other_loader = one.prepare(DataLoader(DATA, 64))
    list(train(one, model, optimizer, loader))
    own, mean = values(model.state_dict()), {name: 0 * tensor for name, tensor in model.state_dict().items()}
    monkeypatch.setattr(one.averaging, "mean_weights", lambda copy_frozen: mean)
    assert [values(model.state_dict()) for _ in other_loader] == [own]
    model.eval()
    assert [values(model.state_dict()) for _ in other_loader] == [values(mean)]
    assert values(one.get_state_dict(model)) == values(mean)
    assert values(model.state_dict()) == own


def test_a_model_with_tied_weights_resumes_at_the_step_of_its_checkpoint(accelerator):
    def tied():
        model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
        model[1].weight = model[0].weight
        return model

    one = accelerator()
    batches = train(one, *prepared(one, tied()))
    for _ in range(3):
        next(batches)
    one.save_state("checkpoint")
    batches.close()

    again = accelerator()
    model, optimizer, loader = prepared(again, tied())
    again.load_state("checkpoint")
    assert again.global_step == 3
    assert torch.equal(torch.cat(list(train(again, model, optimizer, loader))), DATA.tensors[0][24:])


def test_a_checkpoint_that_was_written_without_lasgd_resumes_at_the_optimizers_step(accelerator):
    from accelerate import Accelerator

    plain = Accelerator(cpu=True)
    list(train(plain, *prepared(plain, optimizer=torch.optim.Adam)))
    plain.save_state("checkpoint")

    again = accelerator()
    model, optimizer, loader = prepared(again, optimizer=torch.optim.Adam)
    again.load_state("checkpoint")
    assert [len(list(train(again, model, optimizer, loader))) for _ in range(2)] == [8, 8]
    assert again.global_step == 24


def test_a_checkpoint_whose_writing_was_interrupted_is_not_loaded(accelerator, monkeypatch):
    one = accelerator()
    _, optimizer, _ = prepared(one)
    monkeypatch.setattr(optimizer, "state_dict", lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        one.save_state("checkpoint")
    with pytest.raises(ConfigurationError, match="no rank has a complete checkpoint in checkpoint"):
        one.load_state("checkpoint")


def test_a_truncated_checkpoint_is_not_loaded(accelerator):
    one = accelerator()
    prepared(one)
    os.truncate(one.save_state("checkpoint") / "model.safetensors", 100)
    with pytest.raises(ConfigurationError, match="no rank has a complete checkpoint in checkpoint"):
        one.load_state("checkpoint")


def test_a_training_without_a_length_is_refused(accelerator):
    one = accelerator(epochs=None)
    with pytest.raises(ConfigurationError, match=r"Pass Accelerator\(epochs=...\)"):
        next(train(one, *prepared(one)))


def test_more_epochs_than_announced_are_refused(accelerator):
    one = accelerator(epochs=1)
    objects = prepared(one)
    list(train(one, *objects))
    with pytest.raises(ConfigurationError, match=r"Pass Accelerator\(epochs=...\)"):
        next(train(one, *objects))


def test_training_on_after_a_break_that_has_ended_the_run_is_refused(accelerator):
    one = accelerator()
    objects = prepared(one)
    next(train(one, *objects))
    one.wait_for_everyone()
    with pytest.raises(ConfigurationError, match="leave the loop over the epochs too"):
        list(train(one, *objects))


def test_a_schedule_that_is_stepped_after_each_batch_without_being_prepared_is_refused(accelerator):
    one = accelerator()
    model, optimizer, loader = prepared(one)
    scheduler = LinearLR(optimizer)
    with pytest.raises(ConfigurationError, match=r"Pass it to accelerator\.prepare"):
        for _ in train(one, model, optimizer, loader):
            scheduler.step()


def test_skipping_batches_without_a_checkpoint_is_refused(accelerator):
    one = accelerator()
    with pytest.raises(ConfigurationError, match="save_state and load_state"):
        one.skip_first_batches(prepared(one)[2], 3)


def test_a_script_that_resumes_in_a_later_epoch_than_its_checkpoint_still_trains_on_all_samples(accelerator):
    one = accelerator()
    objects = prepared(one)
    for step, _ in enumerate(train(one, *objects)):
        if step == 3:
            one.save_state("step_18")  # the count of a fast rank; an epoch has 8 steps
    one = accelerator()
    model, optimizer, loader = prepared(one)
    one.load_state("step_18")
    assert len(list(train(one, model, optimizer, one.skip_first_batches(loader, 2)))) == 24 - 4
    assert one.global_step == 24

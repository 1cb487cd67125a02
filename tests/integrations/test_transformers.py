"""A Trainer of this package, on a single rank."""

from __future__ import annotations

import functools
import json

import pytest
import torch

pytestmark = pytest.mark.filterwarnings("ignore")  # those of Transformers


@pytest.fixture
def trainer(tmp_path, monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK"):
        monkeypatch.delenv(name, raising=False)
    from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments

    from lasgd.integrations.transformers import Trainer

    data = [{"input_ids": row, "labels": row} for row in torch.randint(0, 8, (64, 4))]

    def trainer(kind=Trainer, **settings):
        model = GPT2LMHeadModel(GPT2Config(vocab_size=8, n_positions=4, n_embd=8, n_layer=1, n_head=1))
        settings = {"per_device_train_batch_size": 8, "use_cpu": True, "report_to": "none"} | settings
        arguments = TrainingArguments(str(tmp_path), disable_tqdm=True, **settings)
        return kind(model=model, args=arguments, train_dataset=data, eval_dataset=data[:16])

    return trainer


def test_a_training_resumes_from_the_newest_checkpoint_with_the_epochs_that_are_left(trainer, tmp_path):
    first = trainer(num_train_epochs=2, save_strategy="epoch", eval_strategy="epoch")
    first.train()
    evaluated = [line["epoch"] for line in first.state.log_history if "eval_loss" in line]
    assert len(evaluated) == 2 and evaluated[-1] == 2
    steps = first.state.global_step
    assert json.loads((tmp_path / f"checkpoint-{steps}/lasgd.json").read_text()) == {"samples": 128}

    longer = trainer(num_train_epochs=3)
    longer.train(resume_from_checkpoint=True)
    assert longer.state.epoch == 3
    assert 8 <= longer.state.global_step - steps < 16


def test_a_checkpoint_made_without_lasgd_leaves_the_epochs_that_it_has_not_done(trainer):
    import transformers

    plain = trainer(kind=transformers.Trainer, num_train_epochs=2, save_strategy="epoch")
    plain.train()
    longer = trainer(num_train_epochs=4)
    longer.train(resume_from_checkpoint=True)
    assert 16 <= longer.state.global_step - plain.state.global_step < 24


def test_what_is_left_of_the_last_epoch_is_trained_after_a_checkpoint(trainer, tmp_path):
    first = trainer(num_train_epochs=2, save_strategy="epoch")
    first.train()
    (tmp_path / f"checkpoint-{first.state.global_step}/lasgd.json").write_text('{"samples": 104}')
    rest = trainer(num_train_epochs=2)
    rest.train(resume_from_checkpoint=True)
    assert rest.state.global_step >= first.state.global_step + 3


def test_a_batch_size_that_is_found_after_errors_is_the_one_that_counts(trainer):
    finding = trainer(num_train_epochs=2, per_device_train_batch_size=16, auto_find_batch_size=True)
    forward, counted = finding.model.forward, []

    @functools.wraps(forward)
    def forward_of_few(*arguments, **named):
        if len(named["input_ids"]) > 14:
            raise RuntimeError("CUDA out of memory.")
        counted.append(finding._run.averaging.counters.batch_size)
        return forward(*arguments, **named)

    finding.model.forward = forward_of_few
    finding.train()
    assert set(counted) == {14}


def test_an_evaluation_that_waits_for_the_first_epoch_comes_when_that_has_ended(trainer):
    waiting = trainer(num_train_epochs=2, eval_strategy="epoch", eval_delay=1)
    waiting.train()
    assert len([line for line in waiting.state.log_history if "eval_loss" in line]) == 2


def test_a_step_takes_all_batches_that_are_accumulated(trainer):
    accumulating = trainer(max_steps=6, gradient_accumulation_steps=3)
    accumulating.train()
    assert 6 <= accumulating.state.global_step < 12

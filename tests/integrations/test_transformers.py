"""A Trainer of this package, on a single rank."""

from __future__ import annotations

import functools
import itertools
import json

import pytest
import torch

from lasgd.errors import ConfigurationError

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # those of Transformers


SEEDS = itertools.count()


def samples(count):
    rows = torch.randint(0, 8, (count, 4), generator=torch.Generator().manual_seed(next(SEEDS)))
    return [{"input_ids": row, "labels": row} for row in rows]


def files(folder):
    return {path: path.read_bytes() for path in folder.glob("checkpoint-*/*")}


@pytest.fixture
def trainer(tmp_path, monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK"):
        monkeypatch.delenv(name, raising=False)
    from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments

    from lasgd.integrations.transformers import Trainer

    data = samples(64)

    def trainer(kind=Trainer, layers=1, data=data, **settings):
        model = GPT2LMHeadModel(GPT2Config(vocab_size=8, n_positions=4, n_embd=8, n_layer=layers, n_head=1))
        settings = {"per_device_train_batch_size": 8, "use_cpu": True, "report_to": "none"} | settings
        arguments = TrainingArguments(str(tmp_path), disable_tqdm=True, **settings)
        return kind(model=model, args=arguments, train_dataset=data, eval_dataset=data[:16])

    return trainer


def test_a_finished_training_is_extended_by_the_epochs_that_are_left(trainer):
    trainer(num_train_epochs=2, save_strategy="epoch").train()
    longer = trainer(num_train_epochs=3, eval_strategy="epoch")
    longer.train(resume_from_checkpoint=True)
    assert [(line["step"], line["epoch"]) for line in longer.state.log_history if "eval_loss" in line] == [(24, 3)]
    assert {state["step"].item() for state in longer.optimizer.state.values()} == {24}


def test_resuming_a_finished_training_keeps_its_model(trainer):
    first, second = trainer(max_steps=5), trainer(max_steps=5)
    first.train()
    assert second.train(resume_from_checkpoint=True).global_step == 5
    assert torch.equal(first.model.lm_head.weight, second.model.lm_head.weight)


def test_checkpoints_can_be_resumed_with_and_without_lasgd(trainer):
    import transformers

    for steps, kind in ((5, {"kind": transformers.Trainer}), (11, {}), (14, {"kind": transformers.Trainer})):
        each = trainer(max_steps=steps, **kind)
        assert each.train(resume_from_checkpoint=steps > 5).global_step == steps
        assert {state["step"].item() for state in each.optimizer.state.values()} == {steps}


def test_a_checkpoint_whose_saving_was_interrupted_is_ignored(trainer, tmp_path):
    trainer(max_steps=6, save_steps=3).train()
    (tmp_path / "checkpoint-6/trainer_state.json").unlink()
    (tmp_path / "checkpoint-6/optimizer.pt").write_bytes(b"PK")
    trainer(max_steps=6, save_steps=3).train(resume_from_checkpoint=True)
    assert json.loads((tmp_path / "checkpoint-6/trainer_state.json").read_text())["global_step"] == 6


@pytest.mark.parametrize("name", ["model.safetensors", "optimizer.pt", "trainer_state.json", "lasgd.json"])
def test_a_truncated_checkpoint_is_reported_and_kept(trainer, tmp_path, name):
    trainer(max_steps=3).train()
    path = tmp_path / "checkpoint-3" / name
    path.write_bytes(path.read_bytes()[:-10])
    before = files(tmp_path)
    with pytest.raises(ConfigurationError, match=f"{name} on rank 0 is truncated"):
        trainer(max_steps=6, save_steps=1).train(resume_from_checkpoint=True)
    assert files(tmp_path) == before


@pytest.mark.parametrize(
    ("other", "message"),
    [({"layers": 2}, "another model"), ({"data": samples(72)}, "dataset"), ({"data": samples(64)}, "another dataset")],
)
def test_a_checkpoint_of_another_training_is_reported_and_kept(trainer, tmp_path, other, message):
    trainer(max_steps=3).train()
    before = files(tmp_path)
    with pytest.raises(ConfigurationError, match=message):
        trainer(max_steps=6, save_steps=1, **other).train(resume_from_checkpoint=True)
    assert files(tmp_path) == before


def test_a_checkpoint_of_another_model_is_reported_if_it_was_saved_without_lasgd(trainer):
    import transformers

    trainer(kind=transformers.Trainer, max_steps=1).train()
    other = trainer(max_steps=3)
    other.model.transformer.h = torch.nn.ModuleDict({"renamed": other.model.transformer.h[0]})
    with pytest.raises(ConfigurationError, match="another model"):
        other.train(resume_from_checkpoint=True)


def test_ignore_data_skip_resumes_with_another_dataset(trainer):
    trainer(max_steps=3).train()
    other = trainer(max_steps=6, data=samples(72), ignore_data_skip=True)
    other.train(resume_from_checkpoint=True)
    assert {state["step"].item() for state in other.optimizer.state.values()} == {6}


def test_a_loader_that_is_not_shared_resumes_where_it_stopped(trainer):
    from lasgd.integrations.transformers import Trainer

    rows, seen = samples(64), []

    class Own(Trainer):
        def get_train_dataloader(self):
            return torch.utils.data.DataLoader(rows, batch_size=8, shuffle=True)

        def training_step(self, model, inputs, *args):
            seen.extend(inputs["input_ids"].tolist())
            return super().training_step(model, inputs, *args)

    trainer(kind=Own, max_steps=3).train()
    trainer(kind=Own, max_steps=8).train(resume_from_checkpoint=True)
    assert sorted(seen[:64]) == sorted(row["input_ids"].tolist() for row in rows)  # the end comes a round late


def test_a_named_checkpoint_must_exist(trainer, tmp_path):
    with pytest.raises(ConfigurationError, match="no rank has a checkpoint"):
        trainer(max_steps=3).train(str(tmp_path / "checkpoint-9"))


def test_a_callback_cannot_skip_the_rest_of_an_epoch_silently(trainer):
    from transformers import TrainerCallback

    skipping, callback = trainer(num_train_epochs=2), TrainerCallback()
    callback.on_step_end = lambda args, state, control, **_: setattr(control, "should_epoch_stop", True)
    skipping.add_callback(callback)
    with pytest.raises(ConfigurationError, match="should_epoch_stop"):
        skipping.train()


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
    assert finding.train().global_step == 10
    assert set(counted) == {14}


def test_an_evaluation_that_waits_for_the_first_epoch_comes_when_that_has_ended(trainer):
    waiting = trainer(num_train_epochs=2, eval_strategy="epoch", eval_delay=1)
    waiting.train()
    assert len([line for line in waiting.state.log_history if "eval_loss" in line]) == 2


@pytest.mark.parametrize(
    "settings",
    [
        {"gradient_accumulation_steps": 3, "warmup_steps": 2},
        {"optim": "schedule_free_adamw", "lr_scheduler_type": "constant", "eval_strategy": "steps", "eval_steps": 3},
    ],
)
def test_one_rank_trains_exactly_like_the_original_trainer(trainer, settings):
    import transformers

    weights = []
    for kind in ({}, {"kind": transformers.Trainer}):
        torch.manual_seed(0)
        each = trainer(num_train_epochs=2, learning_rate=0.01, **settings, **kind)
        for module in each.model.modules():
            module.p = 0.0  # lasgd seeds dropout differently
        each.train()
        weights.append(each.model.lm_head.weight)
    torch.testing.assert_close(*weights)

"""Scripts for Transformers' Trainer and TRL that must give the same results with DDP and with lasgd."""

from __future__ import annotations

import json
import os
import shutil
import signal
import time
from pathlib import Path

import datasets
import torch
import transformers
from differential import Run, scenario, subclasses
from peft import LoraConfig
from safetensors.torch import load_file
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    EarlyStoppingCallback,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    T5Config,
    T5ForConditionalGeneration,
    TrainerCallback,
    TrainingArguments,
    trainer_callback,
    trainer_jit_checkpoint,
)
from transformers.integrations import integration_utils
from trl import DPOConfig, DPOTrainer, GRPOConfig, SFTConfig, SFTTrainer

from lasgd.integrations.transformers import Trainer

TITLE = "Transformers"
STOCK_CLASSES = subclasses(TrainerCallback, trainer_callback, trainer_jit_checkpoint, integration_utils)
STOCK_CLASSES.remove("CallbackHandler")
DEFAULTS = {"use_cpu": True, "report_to": "none", "disable_tqdm": True, "save_strategy": "no"}
DEFAULTS |= {"per_device_train_batch_size": 4, "learning_rate": 0.01}


class Net(torch.nn.Module):
    """Learns to predict 1, and records the numbers of the samples that it is trained on."""

    def __init__(self, width=1):
        super().__init__()
        self.weight, self.seen = torch.nn.Parameter(torch.zeros(width)), []

    def forward(self, number, labels, input_ids=None):
        if self.training:
            self.seen += number.tolist()
        return {"loss": (self.weight.mean() - labels).square().mean(), "logits": number + 0.0}


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, size):
        self.size = size

    def __iter__(self):
        return iter(rows(self.size))


class SizedStream(Stream):
    def __len__(self):
        return self.size


class Events(TrainerCallback):
    """Records the event, the step and the epoch of each call of the callbacks that follow the global steps."""

    def __init__(self):
        self.calls = []
        for name in ("train_begin", "epoch_begin", "step_begin", "step_end", "epoch_end", "train_end"):
            setattr(self, f"on_{name}", self._recorder(name))
        self.on_log, self.on_evaluate, self.on_save = map(self._recorder, ("log", "evaluate", "save"))

    def _recorder(self, name):
        return lambda args, state, control, **_: self.calls.append([name, state.global_step, round(state.epoch, 6)])


class At(TrainerCallback):
    """Calls `action(control)` at the end of a global step."""

    def __init__(self, step, action):
        self.step, self.action = step, action

    def on_step_end(self, args, state, control, **_):
        if state.global_step == self.step:
            self.action(control)


def rows(size, label=1.0):
    return [{"number": number, "labels": label} for number in range(size)]


def kind(run: Run, base=transformers.Trainer):
    if not run.is_lasgd:
        return base
    return Trainer if base is transformers.Trainer else type(base.__name__, (Trainer, base), {})


def make(run: Run, data=None, model=None, base=transformers.Trainer, **settings):
    names = ("eval_dataset", "callbacks", "compute_metrics", "data_collator")
    parts = {name: settings.pop(name) for name in names if name in settings}
    arguments = TrainingArguments(**{"output_dir": "out"} | DEFAULTS | settings)
    return kind(run, base)(model=model or Net(), args=arguments, train_dataset=data or rows(160), **parts)


def logged(trainer, name):
    return [line[name] for line in trainer.state.log_history if name in line]


def checkpoints():
    return sorted(int(path.name.split("-")[1]) for path in Path("out").glob("checkpoint-*"))


def language_model():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1}
    return LlamaForCausalLM(LlamaConfig(vocab_size=16, pad_token_id=0, **sizes))


def tokenizer():
    words = Tokenizer(models.WordLevel({str(number): number for number in range(16)}, unk_token="0"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="2")


@scenario(
    {
        "`num_train_epochs`, `max_steps`": "They count the samples of all ranks. Fractional epochs work too.",
        "`state.global_step`, `state.max_steps`, `state.epoch`": "They follow the progress of all ranks.",
        "`DefaultFlowCallback`, `logging_steps`, `eval_steps`, `save_steps`, `eval_on_start`": (
            "A rank that is behind reaches a step late, and evaluates and saves the mean of that later moment."
        ),
        "`on_step_begin`, `on_step_end`, `on_epoch_begin`, `on_epoch_end`": (
            "They are called once per global step or epoch. `on_optimizer_step` is called in each local step."
        ),
        "`lr_scheduler_type`, `warmup_steps`": "The scheduler steps once per global step.",
        "`gradient_accumulation_steps`": "The last step of an epoch may be incomplete, as with DDP.",
        "`ProgressCallback`, `PrinterCallback`, `TensorBoardCallback`": "",
        "`train()` output, `total_flos`, `num_input_tokens_seen`": "During training, totals are a few rounds old.",
    },
    covered=["seen", "flos", "tokens"],
    identical=["weight"],
    tolerance={"lr": 1e-12},
)
def steps_and_epochs(run: Run):
    events = Events()
    data = [row | {"input_ids": [0, 1, 2]} for row in rows(168)]
    model = Net()
    model.num_parameters = lambda exclude_embeddings: 1
    trainer = make(
        run,
        data,
        model,
        eval_dataset=rows(8),
        callbacks=[events, transformers.PrinterCallback()],
        num_train_epochs=2,
        gradient_accumulation_steps=2,
        warmup_steps=3,
        logging_steps=4,
        logging_first_step=True,
        eval_strategy="steps",
        eval_steps=0.25,
        eval_on_start=True,
        save_strategy="steps",
        save_steps=5,
        include_num_input_tokens_seen="all",
        disable_tqdm=False,
        report_to="tensorboard",
    )
    output, state = trainer.train(), trainer.state
    values = {"events": events.calls, "lr": logged(trainer, "learning_rate"), "epochs": logged(trainer, "epoch")}
    values |= {"limits": [state.max_steps, state.num_train_epochs, output.global_step], "metrics": [*output.metrics]}
    values |= {"flos": state.total_flos, "tokens": state.num_input_tokens_seen, "seen": model.seen}
    values |= {"weight": model.weight.tolist(), "is_main": [state.is_world_process_zero, trainer.args.should_save]}
    if run.rank == 0:
        (file,) = Path("out").rglob("events.out.*")
        values["tensorboard"] = [event.step for event in EventAccumulator(str(file)).Reload().Scalars("train/loss")]
        values["checkpoints"] = checkpoints()
    return values


@scenario(
    {
        "several Trainers and `TrainingArguments` in one script": "",
        "`args.world_size`, `args.process_index`, `is_world_process_zero()`": (
            "In an elastic run they are known once the Trainer exists."
        ),
        "`args.main_process_first()`, collectives of `trainer.accelerator`": (
            "Before and after training. During training and evaluation, they return this rank's values."
        ),
        "`per_device_train_batch_size`": "It may differ between ranks.",
        "`dataloader_drop_last`": "",
        "`model_init`, calling `train()` twice": "",
    },
    covered=["samples", "distinct"],
)
def several_trainings(run: Run):
    values = {"samples": 0, "ends": []}
    unequal = {"per_device_train_batch_size": (16, 4)[run.rank] if run.is_lasgd else 10, "num_train_epochs": 1}
    for size, settings in (
        (720, unequal),
        (3720, {"max_steps": 30}),
        (80, {"num_train_epochs": 1.5}),
        (85, {"num_train_epochs": 2, "dataloader_drop_last": True}),
    ):
        trainer = make(run, rows(size), **settings)
        trainer.train()
        values["ends"].append([trainer.state.global_step, round(logged(trainer, "epoch")[-1], 6)])
        values["samples"] += len(trainer.model.seen)
        values.setdefault("distinct", trainer.model.seen)
    trainer = kind(run)(model_init=lambda: Net(), args=trainer.args, train_dataset=rows(16))
    values["twice"] = [trainer.train().global_step for _ in range(2)]
    with trainer.args.main_process_first(local=False):
        time.sleep(0.3 * (run.rank == 0))
        values["is_first"] = not (run.shared / "first").exists()
        (run.shared / "first").touch()
    time.sleep(0.3 * run.rank)
    (run.shared / f"arrived-{run.rank}").touch()
    trainer.accelerator.wait_for_everyone()
    values["arrived"] = len([*run.shared.glob("arrived-*")])
    values["gathered"] = trainer.accelerator.gather(torch.tensor([run.rank]))
    values["ranks"] = [trainer.args.world_size, trainer.args.process_index, trainer.is_world_process_zero()]
    return values | {"batches": len(trainer.get_train_dataloader())}


@scenario(
    {
        "`IterableDataset` of torch or datasets": "Every rank reads the stream. Without a length, it is one epoch.",
        "`train_sampling_strategy`: `random`, `sequential`, `group_by_length`": "",
        "`dataloader_num_workers`": "",
        "overriding `get_train_dataloader`": "It must return a torch `DataLoader`, prepared or not.",
    },
    covered=["torch", "sized", "passes", "datasets", "sequential", "grouped", "workers", "prepared", "distributed"],
)
def data_loading(run: Run):
    class Prepared(transformers.Trainer):
        def get_train_dataloader(self):
            return self.accelerator.prepare(torch.utils.data.DataLoader(rows(96), batch_size=6, shuffle=True))

    class Distributed(transformers.Trainer):
        def get_train_dataloader(self):
            sampler = torch.utils.data.DistributedSampler(rows(96), self.args.world_size, self.args.process_index)
            return torch.utils.data.DataLoader(rows(96), batch_size=6, sampler=sampler)

    def seen(data, **settings):
        trainer = make(run, data, num_train_epochs=1, **settings)
        trainer.train()
        return trainer.model.seen

    def collate(batch):
        return transformers.default_data_collator([{"number": row["number"], "labels": 1.0} for row in batch])

    texts = [row | {"input_ids": [0] * (1 + row["number"] % 7)} for row in rows(96)]
    unequal = {"per_device_train_batch_size": (6, 2)[run.rank] if run.is_lasgd else 4}
    return {
        "torch": seen(Stream(200), max_steps=12),
        "sized": seen(SizedStream(96)),
        "passes": seen(Stream(48), max_steps=12),
        "datasets": seen(datasets.Dataset.from_list(rows(96)).to_iterable_dataset(4).shuffle(0), max_steps=12),
        "sequential": seen(rows(200), max_steps=12, train_sampling_strategy="sequential"),
        "grouped": seen(texts, train_sampling_strategy="group_by_length", data_collator=collate, **unequal),
        "workers": seen(rows(96), dataloader_num_workers=1, dataloader_multiprocessing_context="fork"),
        "prepared": seen(None, base=Prepared),
        "distributed": seen(None, base=Distributed),
    }


@scenario(
    {
        "`evaluate()`, `predict()`, `compute_metrics`": "Every rank evaluates the whole dataset.",
        "logged `loss`, `train_loss`": "The mean over all ranks. `grad_norm` is this rank's.",
        "`Seq2SeqTrainer`, `predict_with_generate`": "",
    },
    tolerance={"loss": 1e-4},
)
def evaluation(run: Run):
    class Biased(Net):
        def forward(self, number, labels):
            output = super().forward(number, labels)
            return output | {"loss": output["loss"] + 2 * run.rank * self.training}

    trainer = make(
        run,
        model=Biased(),
        eval_dataset={"a": rows(13), "b": rows(5, 3.0)},
        compute_metrics=lambda prediction: {"sum": prediction.predictions.sum()},
        learning_rate=0.0,
        max_steps=40,
        logging_steps=20,
    )
    output, metrics = trainer.train(), trainer.evaluate()
    values = {"metrics": [metrics[f"eval_{name}_{kind}"] for name in "ab" for kind in ("sum", "loss")]}
    values |= {"predictions": trainer.predict(rows(13)).predictions, "loss": logged(trainer, "loss")}
    values["is_mean"] = 1 < output.training_loss < 3  # of 1 on rank 0 and 3 on rank 1, weighted by their steps

    torch.manual_seed(0)
    config = T5Config(vocab_size=8, d_model=8, d_kv=8, d_ff=8, num_layers=1, num_heads=1, decoder_start_token_id=0)
    pairs = [{"input_ids": [2 + number % 6, 1], "labels": [2 + number % 6, 1]} for number in range(16)]
    settings = {"learning_rate": 0.0, "max_steps": 4, "eval_strategy": "steps", "eval_steps": 2}
    arguments = Seq2SeqTrainingArguments("out", predict_with_generate=True, **DEFAULTS | settings)
    trainer = kind(run, Seq2SeqTrainer)(T5ForConditionalGeneration(config), arguments, None, pairs, pairs[:3])
    trainer.train()
    return values | {
        "generated": trainer.predict(pairs).predictions[:, :4],
        "evaluations": len(logged(trainer, "eval_loss")),
    }


@scenario(
    {
        "`EarlyStoppingCallback`, `control.should_training_stop`": (
            "All ranks stop when one does. The model includes the steps that faster ranks have taken by then. "
            "Evaluations of an unchanged mean do not count toward the patience."
        ),
        "`load_best_model_at_end`, `state.best_model_checkpoint`": "All ranks get the best model of any disk.",
        "`save_total_limit`, `save_model()`": "One rank on each disk writes.",
    },
    identical=["weight", "best"],
    tolerance={"stopped": 30},  # of 400 steps; evaluations of an unchanged mean do not count
    separate_disks=True,
)
def early_stopping(run: Run):
    trainer = make(
        run,
        eval_dataset=rows(8, -1.0),  # gets worse with every step
        callbacks=[EarlyStoppingCallback(2)],
        max_steps=400,
        eval_strategy="steps",
        save_strategy="steps",
        eval_steps=10,
        save_steps=10,
        save_total_limit=1,
        load_best_model_at_end=True,
    )
    stopped = trainer.train().global_step
    trainer.save_model("final")
    trainer.accelerator.wait_for_everyone()
    state, weight = trainer.state, trainer.model.weight.tolist()
    values = {
        "stopped": stopped,
        "weight": weight,
        "best": state.best_metric,
        "checkpoints": checkpoints()[: None if run.rank == 0 else 1],
    }
    values |= {"is_best": abs(trainer.evaluate()["eval_loss"] - state.best_metric) < 1e-6}
    values |= {
        "folder": state.best_model_checkpoint,
        "is_saved": load_file("final/model.safetensors")["weight"] == weight[0],
    }

    improving = make(
        run,
        eval_dataset=rows(8),
        callbacks=[EarlyStoppingCallback(1)],
        compute_metrics=lambda _: {"score": time.monotonic()},  # improves, unless a slow rank repeats an evaluation
        max_steps=30,
        eval_strategy="steps",
        eval_steps=1,
        metric_for_best_model="score",
    )
    return values | {"not stopped": improving.train().global_step}


@scenario(
    {"`reduce_lr_on_plateau`, `greedy`": "The lowest rank's evaluations decide the learning rate of all ranks."},
)
def plateau(run: Run):
    trainer = make(
        run,
        eval_dataset=rows(8, 1.0 if run.is_lasgd and run.rank else -1.0),  # gets worse, except for lasgd's rank 1
        max_steps=60,
        eval_strategy="steps",
        eval_steps=20,
        logging_steps=55,
        metric_for_best_model="loss",
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs={"patience": 0, "factor": 0.5},
    )
    trainer.train()
    return {"lr": logged(trainer, "learning_rate")}


def interrupted(run: Run, data, **settings):
    """Stops the first launch after its checkpoint of step 20, and returns what the second one trains on."""
    callbacks = [At(20, lambda control: setattr(control, "should_training_stop", True))] if run.launch == 0 else []
    size = 6 if run.world_size == 2 else 4
    settings |= {"save_strategy": "steps", "save_steps": 20, "per_device_train_batch_size": size, "logging_steps": 10}
    trainer = make(run, data, callbacks=callbacks, **settings)
    if run.launch == 0 and not run.is_lasgd:
        trainer.train()
    else:
        trainer.train(resume_from_checkpoint=True)
    return trainer


@scenario(
    {
        "`resume_from_checkpoint`": (
            "Any number of ranks can resume, and one machine's checkpoint suffices. If `True` finds none, training "
            "starts from the beginning. Samples that were being trained during the save are repeated."
        )
    },
    launches=(2, 3),
    separate_disks=True,
    tolerance={"lr": 1e-12, "samples": 120},  # of 240; the checkpoint of a slow rank is some steps off
    covered=["samples"],
)
def resume(run: Run):
    if run.launch == 1 and run.is_lasgd and run.rank == 0:
        shutil.rmtree("out")  # only rank 1 has the checkpoint
    trainer = interrupted(run, rows(480), num_train_epochs=1)
    (run.shared / f"seen-{run.launch}-{run.rank}").write_text(json.dumps(trainer.model.seen))
    trainer.accelerator.wait_for_everyone()
    distinct = {number for path in run.shared.glob("seen-*") for number in json.loads(path.read_text())}
    values = {"distinct": len(distinct), "samples": len(trainer.model.seen), "lr": logged(trainer, "learning_rate")}
    return values | {
        "end": [trainer.state.global_step, trainer.state.epoch],
        "has_weights": trainer.model.weight > 0.15,
    }


@scenario(
    {"a machine that is killed and restarted": "It joins an elastic run. The next rank takes over the loggers."},
    identical=["weight"],
    separate_disks=True,
    slow_rank=None,
)
def restart(run: Run):
    class Pace(TrainerCallback):
        def on_optimizer_step(self, args, state, control, **_):
            if is_doomed and state.global_step > 10:
                os._exit(9)
            if run.rank == 0 and not is_doomed:
                joined.touch()
            time.sleep(0.1 * (run.mode == "elastic" and not joined.exists()))

    joined, is_doomed = run.shared / "joined", False
    if run.mode == "elastic" and run.rank == 0 and not (is_doomed := not os.fork()):
        os.wait()
        del os.environ["LASGD_RANK"]
    settings = {"save_strategy": "steps", "save_steps": 10, "disable_tqdm": False, "report_to": "tensorboard"}
    trainer = make(run, rows(1200), callbacks=[Pace()], num_train_epochs=1, logging_steps=50, **settings)
    trainer.train(resume_from_checkpoint=run.is_lasgd)
    trainer.accelerator.wait_for_everyone()
    values = {"end": [trainer.state.global_step, trainer.state.epoch, logged(trainer, "learning_rate")[-1]]}
    values |= {"has_logged": any(Path("out").rglob("events.out.*")) or run.mode == "static"}
    return values | {"weight": trainer.model.weight.item(), "saved": checkpoints()[-1], "joined": joined.exists()}


@scenario(
    {"`JITCheckpointCallback`, `enable_jit_checkpoint`": "An elastic run continues without the preempted machine."},
    refused={"elastic": "Remove enable_jit_checkpoint"},
)
def jit_checkpoint(run: Run):
    def preempt(_):
        (callback,) = (each for each in trainer.callback_handler.callbacks if hasattr(each, "jit_manager"))
        callback.jit_manager.kill_wait = 0
        os.kill(os.getpid(), signal.SIGTERM)
        while not callback.jit_manager.is_checkpoint_requested:
            time.sleep(0.01)

    trainer = make(run, max_steps=400, enable_jit_checkpoint=True, callbacks=[At(10, preempt)])
    stopped = trainer.train().global_step
    trainer.accelerator.wait_for_everyone()
    return {"is_stopped": stopped < 400, "is_saved": any(Path("out").glob("checkpoint-*/trainer_state.json"))}


@scenario(
    {
        "TRL's `SFTTrainer`, with peft": "`entropy` and `mean_token_accuracy` of training batches are this rank's.",
        "TRL's `num_tokens`": "It counts all ranks.",
        "`average_tokens_across_devices`": "Each local step is normalized by its own number of tokens.",
        "TRL's `DPOTrainer`": "",
    },
    identical=["adapter"],
    tolerance={"loss": 0.06, "preferences": 0.03},  # of 2.7 and 0.69, after ten steps with another order of samples
)
def trl_trainers(run: Run):
    texts = datasets.Dataset.from_dict({"input_ids": [[*range(3, 7 + number % 9)] for number in range(160)]})
    settings = DEFAULTS | {"bf16": False, "num_train_epochs": 1, "logging_steps": 5, "gradient_accumulation_steps": 2}
    trainer = kind(run, SFTTrainer)(
        language_model(),
        SFTConfig("out", **settings),
        train_dataset=texts,
        eval_dataset=texts.select(range(16)),
        processing_class=tokenizer(),
        peft_config=LoraConfig(target_modules="all-linear"),
    )
    values = {"loss": [trainer.train().training_loss, trainer.evaluate()["eval_loss"]]}
    values |= {"tokens": logged(trainer, "num_tokens")[-1], "logs": len(logged(trainer, "num_tokens"))}
    values["adapter"] = sum(parameter.sum().item() for parameter in trainer.model.parameters())

    pairs = datasets.Dataset.from_list([{"prompt": "3", "chosen": " 4", "rejected": " 5"}] * 96)
    arguments = DPOConfig("out", **settings | {"learning_rate": 1e-3})
    trainer = kind(run, DPOTrainer)(
        language_model(), language_model(), arguments, train_dataset=pairs, processing_class=tokenizer()
    )
    return values | {"preferences": trainer.train().training_loss}


@scenario(
    {"a damaged checkpoint on one machine": "No rank starts, and no checkpoint is changed."},
    refused="on rank 1 is truncated",
    separate_disks=True,
)
def damaged_checkpoint(run: Run):
    if run.rank == 1:
        Path("out/checkpoint-5").mkdir(parents=True)
        Path("out/checkpoint-5/trainer_state.json").write_text('{"global_step": ')
    make(run).train(resume_from_checkpoint=True)


@scenario({"datasets whose length differs between ranks": 'Pass `weighting="shard"` if intended.'}, refused="differs")
def unequal_datasets(run: Run):
    make(run, rows(16 + run.rank)).train()


@scenario({"fewer samples than ranks": ""}, refused="more data or fewer ranks")
def too_few_samples(run: Run):
    make(run, rows(1), num_train_epochs=20).train()


@scenario({"`auto_find_batch_size`": "Batch sizes may differ, so set one per machine."}, refused="batch_size on each")
def auto_find_batch_size(run: Run):
    make(run, auto_find_batch_size=True).train()


@scenario({"`hyperparameter_search()`": "Train once per configuration in a loop."}, refused="one Trainer per")
def hyperparameter_search(run: Run):
    make(run).hyperparameter_search()


@scenario({"`fsdp`, `deepspeed`, `parallelism_config`": "Each rank needs the whole model."}, refused="Remove fsdp")
def sharding(run: Run):
    make(run, fsdp=True).train()


@scenario({"`train_sampling_strategy`: `batch_rebalance`": "Use `group_by_length`."}, refused="group_by_length")
def batch_rebalance(run: Run):
    make(run, train_sampling_strategy="batch_rebalance").train()


@scenario({"`split_batches`": "Set the batch size of one rank."}, refused="Remove split_batches")
def split_batches(run: Run):
    make(run, accelerator_config={"split_batches": True}).train()


@scenario({"TRL's `precompute_ref_log_probs`": "Leave it off."}, refused="Remove precompute")
def precomputed_reference(run: Run):
    Trainer(Net(), DPOConfig("out", precompute_ref_log_probs=True, bf16=False, **DEFAULTS))


@scenario({"TRL's online trainers, such as `GRPOTrainer`": "They gather rewards in each step."}, refused="with DDP")
def online_trainers(run: Run):
    Trainer(Net(), GRPOConfig("out", num_generations=2, bf16=False, **DEFAULTS))


REPORTERS = sorted({*subclasses(TrainerCallback, integration_utils)} - {"TensorBoardCallback", "ProgressCallback"})
ROWS = {
    ", ".join(f"`{name}`" for name in REPORTERS): (
        "Not tested",
        "They need a service, and receive the same events as `TensorBoardCallback`.",
    ),
    "`push_to_hub`": ("Not tested", "It needs a service. Only the lowest rank pushes."),
}

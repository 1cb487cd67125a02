"""Single-process scripts with Transformers' Trainer and TRL for the differential suite.

See differential.py.
"""

from __future__ import annotations

from pathlib import Path

import datasets
import torch
import transformers
from peft import LoraConfig
from safetensors.torch import load_file
from scenario import (
    LONG_STEP_S,
    LOSS,
    RESUMES,
    SAMPLES,
    Job,
    SizedStream,
    Stream,
    dataset,
    differs,
    not_tested,
    refused,
    scenario,
    subclasses,
    weights,
    works,
)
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
    Trainer,
    TrainerCallback,
    TrainingArguments,
    trainer_callback,
    trainer_jit_checkpoint,
)
from transformers.integrations import integration_utils
from transformers.trainer_utils import get_last_checkpoint
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

TITLE = "Transformers"
STOCK_CLASSES = subclasses(
    TrainerCallback, trainer_callback, trainer_jit_checkpoint, integration_utils
)
STOCK_CLASSES.remove("CallbackHandler")
REPORTERS = sorted(
    {*subclasses(TrainerCallback, integration_utils)} - {"TensorBoardCallback", "ProgressCallback"}
)
ROWS = {
    ", ".join(f"`{name}`" for name in REPORTERS): not_tested(
        "They need a service. Like `TensorBoardCallback`, they record one run for each rank."
    ),
    "`push_to_hub`": not_tested(
        "It needs a service. Every rank pushes, so pass the option on one machine only."
    ),
    "`JITCheckpointCallback`, `enable_jit_checkpoint`": not_tested(
        "The run continues without a preempted machine."
    ),
    "TRL's online trainers, such as `GRPOTrainer`": not_tested(
        "Every rank generates with its own replica."
    ),
    "`fsdp`, `deepspeed`, `parallelism_config`": not_tested(
        "A program that starts its own distributed training is refused. Configure it for a single "
        "device."
    ),
}
SCHEDULE = LOSS | {"rate": 1e-9}


class Regression(torch.nn.Module):
    """Records the samples that it is trained on."""

    def __init__(self):
        super().__init__()
        self.linear, self.seen = torch.nn.Linear(4, 1), []

    def forward(self, index, inputs, labels, input_ids=None):
        if self.training:
            self.seen += index.tolist()
        return {"loss": (self.linear(inputs) - labels).square().mean(), "logits": index + 0.0}


def rows(size=SAMPLES, sign=1):
    return [
        {"index": index, "inputs": inputs, "labels": sign * target}
        for index, inputs, target in dataset(size)
    ]


def common_settings(job: Job):
    quiet = {"use_cpu": True, "report_to": "none", "disable_tqdm": True, "save_strategy": "no"}
    return quiet | {"output_dir": "out", "per_device_train_batch_size": job.batch_size}


def new_trainer(job: Job, data=None, kind=Trainer, **settings):
    names = ("eval_dataset", "callbacks", "compute_metrics", "data_collator")
    parts = {name: settings.pop(name) for name in names if name in settings}
    optimizer = {"optim": "sgd", "learning_rate": 0.1, "max_grad_norm": 10.0}
    arguments = TrainingArguments(**common_settings(job) | optimizer | settings)
    return kind(model=Regression(), args=arguments, train_dataset=data or rows(), **parts)


def result(trainer):
    """Saves the model, and describes it."""
    trainer.save_model("final")
    _, inputs, targets = dataset().tensors
    loss = (trainer.model.linear(inputs) - targets).square().mean().item()
    return {"weights": weights(load_file("final/model.safetensors")), "loss": loss}


def counters(trainer):
    """Describes how the training has ended."""
    values = {
        "steps_left": trainer.state.max_steps - trainer.state.global_step,
        "seen": trainer.model.seen,
    }
    return values | {"rate": trainer.lr_scheduler.get_last_lr()[0]}


def logged(trainer, name):
    return [line[name] for line in trainer.state.log_history if name in line]


def checkpoints():
    return sorted(int(path.name.split("-")[1]) for path in Path("out").glob("checkpoint-*"))


def language_model():
    torch.manual_seed(0)
    sizes = {
        "hidden_size": 16,
        "intermediate_size": 16,
        "num_hidden_layers": 1,
        "num_attention_heads": 1,
    }
    return LlamaForCausalLM(LlamaConfig(vocab_size=16, pad_token_id=0, **sizes))


def tokenizer():
    words = Tokenizer(
        models.WordLevel({str(number): number for number in range(16)}, unk_token="0")
    )
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="2")


@scenario(
    {
        "`num_train_epochs`": works(
            "The ranks together cover each epoch. A faster one takes more."
        ),
        "`lr_scheduler_type`, `gradient_accumulation_steps`, `dataloader_num_workers`": works(),
        "`eval_strategy` and `save_strategy` of `epoch`, `eval_on_start`, `save_model()`": works(),
        "`evaluate()`, `predict()`, `compute_metrics`": works(
            "Every rank evaluates the average on all data."
        ),
        "`state.global_step`, `state.max_steps`, `total_flos`, "
        "`num_input_tokens_seen`, the logged `loss`": differs("They cover this rank's batches."),
        "`DefaultFlowCallback`, `ProgressCallback`, `PrinterCallback`": works(),
        "`TensorBoardCallback`, `is_world_process_zero()`": differs(
            "Every rank is a single main process, and logs its own run."
        ),
    },
    tolerance=SCHEDULE,
    identical=["weights", "last"],
)
def epochs(job: Job):
    trainer = new_trainer(
        job,
        rows(392),
        eval_dataset={"a": rows(13), "b": rows(5)},
        compute_metrics=lambda prediction: {"sum": prediction.predictions.sum()},
        callbacks=[transformers.PrinterCallback()],
        num_train_epochs=2,
        gradient_accumulation_steps=2,
        warmup_steps=0.1,
        logging_strategy="epoch",
        eval_strategy="epoch",
        eval_on_start=True,
        save_strategy="epoch",
        dataloader_num_workers=1,
        dataloader_multiprocessing_context="fork",
        disable_tqdm=False,
        report_to="tensorboard",
    )
    trainer.train()
    (events,) = Path("out").rglob("events.out.*")
    values = {"tensorboard": len(EventAccumulator(str(events)).Reload().Scalars("train/loss"))}
    values |= {"epochs": logged(trainer, "epoch"), "sums": logged(trainer, "eval_a_sum")}
    values |= {"checkpoints": len(checkpoints()), "is_main": trainer.is_world_process_zero()}
    values["last"] = weights(load_file(f"{get_last_checkpoint('out')}/model.safetensors"))
    values["predictions"] = trainer.predict(trainer.train_dataset).predictions
    return values | counters(trainer) | result(trainer)


@scenario(
    {
        "A wrong estimate of the speeds": differs(
            "The faster rank takes larger batches if it has the memory, and the slower one's epoch "
            "counter lags. The next run uses the measured speeds."
        )
    },
    tolerance=LOSS,
    estimates=(1, 1),
)
def wrong_estimate(job: Job):
    trainer = new_trainer(job, num_train_epochs=3)
    trainer.train()
    return result(trainer) | {"epoch": trainer.state.epoch}


@scenario(
    {
        "`max_steps`, and `warmup_steps`, `logging_steps`, "
        "`eval_steps` as numbers of steps": differs(
            "Each rank counts its own steps, and the run ends when the fastest one has reached the "
            "limit."
        ),
        "`save_steps`, `save_total_limit`": works(
            "Every rank saves the average at its own steps. The last checkpoints are identical."
        ),
    },
    tolerance=SCHEDULE,
    identical=["weights", "last"],
    speeds=(1, 3),
)
def steps(job: Job):
    intervals = {
        "eval_strategy": "steps",
        "eval_steps": 0.25,
        "save_strategy": "steps",
        "save_steps": 5,
    }
    trainer = new_trainer(
        job, eval_dataset=rows(8), max_steps=42, warmup_steps=3, save_total_limit=4, **intervals
    )
    trainer.train()
    values = {"checkpoints": checkpoints(), "evaluations": len(logged(trainer, "eval_loss"))}
    values["last"] = weights(load_file("out/checkpoint-42/model.safetensors"))
    return values | result(trainer) | {"rate": counters(trainer)["rate"]}


@scenario(
    {
        "`train_sampling_strategy`: `random`, `group_by_length`": works(),
        "Calling `train()` twice, `dataloader_drop_last`": works(),
    },
    tolerance=SCHEDULE,
)
def grouped_by_length(job: Job):
    def collate(batch):
        return transformers.default_data_collator([row | {"input_ids": None} for row in batch])

    texts = [row | {"input_ids": [0] * (1 + int(row["index"]) % 7)} for row in rows(SAMPLES + 1)]
    settings = {
        "train_sampling_strategy": "group_by_length",
        "dataloader_drop_last": True,
        "num_train_epochs": 1,
    }
    trainer = new_trainer(job, texts, data_collator=collate, **settings)
    for _ in range(2):
        trainer.train()
    return counters(trainer) | result(trainer)


@scenario(
    {"`train_sampling_strategy`: `sequential`, fractional epochs": works()}, tolerance=SCHEDULE
)
def sequential(job: Job):
    trainer = new_trainer(job, train_sampling_strategy="sequential", num_train_epochs=2.5)
    trainer.train()
    return counters(trainer) | result(trainer)


@scenario({"`train_sampling_strategy`: `batch_rebalance`": works()}, tolerance=SCHEDULE)
def batch_rebalance(job: Job):
    def collate(batch):
        return transformers.default_data_collator([row | {"input_ids": None} for row in batch])

    texts = [row | {"input_ids": [0] * (1 + int(row["index"]) % 7)} for row in rows()]
    trainer = new_trainer(
        job,
        texts,
        data_collator=collate,
        train_sampling_strategy="batch_rebalance",
        num_train_epochs=2,
    )
    trainer.train()
    return counters(trainer) | result(trainer)


@scenario(
    {"Overriding `get_train_dataloader`, `auto_find_batch_size`": works()}, tolerance=SCHEDULE
)
def own_loader(job: Job):
    class Custom(Trainer):
        def get_train_dataloader(self):
            sampler = torch.utils.data.DistributedSampler(
                rows(), self.args.world_size, self.args.process_index
            )
            return torch.utils.data.DataLoader(rows(), job.batch_size, sampler=sampler)

    trainer = new_trainer(job, kind=Custom, num_train_epochs=2, auto_find_batch_size=True)
    trainer.train()
    return counters(trainer) | result(trainer)


@scenario(
    {
        "`IterableDataset` of torch or datasets": differs(
            "Every rank reads the whole stream, and trains on an equal part of its batches."
        )
    },
    tolerance=SCHEDULE,
)
def stream(job: Job):
    data = datasets.Dataset.from_dict(
        dict(zip(("index", "inputs", "labels"), dataset(1000).tensors, strict=True))
    )
    trainer = new_trainer(
        job, data.to_iterable_dataset(4).shuffle(0).with_format("torch"), max_steps=40
    )
    trainer.train()
    return counters(trainer) | result(trainer)


@scenario(
    {
        "`IterableDataset` with a length": differs(
            "The length is not divided, so the schedule does not reach its end. A warning advises "
            "`max_steps`."
        )
    },
    tolerance=LOSS,
    warning="length of the program's IterableDataset",
)
def sized_stream(job: Job):
    trainer = new_trainer(job, SizedStream(rows()), num_train_epochs=2)
    trainer.train()
    return result(trainer) | {"seen": trainer.model.seen}


@scenario({"`Seq2SeqTrainer`, `predict_with_generate`": works()})
def generation(job: Job):
    torch.manual_seed(0)
    config = T5Config(
        vocab_size=8, d_model=8, d_kv=8, d_ff=8, num_layers=1, num_heads=1, decoder_start_token_id=0
    )
    pairs = [
        {"input_ids": [2 + number % 6, 1], "labels": [2 + number % 6, 1]} for number in range(32)
    ]
    settings = {
        "learning_rate": 0.0,
        "num_train_epochs": 2,
        "eval_strategy": "epoch",
        "predict_with_generate": True,
    }
    arguments = Seq2SeqTrainingArguments(**common_settings(job) | settings)
    trainer = Seq2SeqTrainer(T5ForConditionalGeneration(config), arguments, None, pairs, pairs[:3])
    trainer.train()
    return {
        "generated": trainer.predict(pairs).predictions[:, :4],
        "evaluations": len(logged(trainer, "eval_loss")),
    }


@scenario(
    {
        "`EarlyStoppingCallback`, `control.should_training_stop`": works(
            "The first program that ends also ends the run."
        ),
        "`load_best_model_at_end`, `state.best_model_checkpoint`": differs(
            "Each rank chooses among its own checkpoints, so the best models may differ between "
            "machines."
        ),
    },
    identical=[],
)
def early_stopping(job: Job):
    trainer = new_trainer(
        job,
        eval_dataset=rows(32, sign=-1),  # gets worse with every step
        callbacks=[EarlyStoppingCallback(2)],
        learning_rate=0.01,
        max_steps=400,
        eval_strategy="steps",
        save_strategy="steps",
        eval_steps=10,
        save_steps=10,
        save_total_limit=1,
        load_best_model_at_end=True,
    )
    values = {"has_stopped": trainer.train().global_step < 400}
    best = weights(load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors"))
    values["is_saved"] = result(trainer)["weights"] == best
    return values | {
        "is_best": abs(trainer.evaluate()["eval_loss"] - trainer.state.best_metric) < 1e-6
    }


@scenario({"`reduce_lr_on_plateau`": works()}, tolerance=SCHEDULE)
def plateau(job: Job):
    trainer = new_trainer(
        job,
        eval_dataset=rows(8),
        compute_metrics=lambda _: {"score": 1.0},
        num_train_epochs=3,
        eval_strategy="epoch",
        metric_for_best_model="score",
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs={"patience": 0, "factor": 0.5},
    )
    trainer.train()
    return counters(trainer) | result(trainer)


def resumed(job: Job, data, **settings):
    """Trains with an interruption after the first checkpoint."""

    class Interruption(TrainerCallback):
        def on_save(self, args, state, control, **_):
            job.interrupt(seen=trainer.model.seen)

    trainer = new_trainer(
        job, data, callbacks=[Interruption()], **{"save_strategy": "steps"} | settings
    )
    trainer.train(resume_from_checkpoint=job.launch > 0)
    return counters(trainer) | result(trainer)


@scenario(
    {
        "`resume_from_checkpoint` from the end of an epoch": works(
            "Each rank resumes from its own disk."
        )
    },
    tolerance=SCHEDULE,
    is_interrupted=True,
)
def resume_between_epochs(job: Job):
    return resumed(job, rows(), num_train_epochs=3, save_strategy="epoch")


@scenario(
    {"`resume_from_checkpoint` from within an epoch": RESUMES},
    tolerance=SCHEDULE,
    is_interrupted=True,
)
def resume_within_an_epoch(job: Job):
    return resumed(job, rows(640), num_train_epochs=1, save_steps=0.9)


@scenario(
    {"`resume_from_checkpoint` with a stream": works()}, tolerance=SCHEDULE, is_interrupted=True
)
def resume_a_stream(job: Job):
    return resumed(job, Stream(rows(1000)), max_steps=40, save_steps=20)


@scenario(
    {
        "`resume_from_checkpoint` with checkpoints of different ages, "
        "or none on a machine": differs(
            "All ranks get the weights of the newest one, and each keeps its own optimizer state "
            "and step counter."
        )
    },
    # it would be about 2 if the checkpoint were lost, and 0.15 for the reference
    tolerance={"loss": 1.0},
    is_interrupted=True,
    speeds=(1, 3),
)
def resume_unequal_checkpoints(job: Job):
    """The first machine is the slow one here, and never reaches `save_steps`."""

    class Interruption(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step > 0.9 * state.max_steps:
                job.interrupt()

    settings = {
        "save_strategy": "steps",
        "save_steps": 25,
        "learning_rate": 0.02,
        "lr_scheduler_type": "constant",
    }
    trainer = new_trainer(
        job, rows(320), callbacks=[Interruption()], num_train_epochs=1, **settings
    )
    trainer.train(resume_from_checkpoint=get_last_checkpoint("out"))
    return result(trainer)


@scenario(
    {
        "A rank that is killed and restarted": works(
            "It receives the current average, whatever checkpoint it loads."
        )
    },
    tolerance=SCHEDULE,
    killed_at_step=18,
)
def restart(job: Job):
    trainer = new_trainer(job, rows(960), num_train_epochs=1, save_strategy="steps", save_steps=10)
    trainer.train(resume_from_checkpoint=get_last_checkpoint("out"))
    return result(trainer) | {"epoch": trainer.state.epoch}


@scenario(
    {
        "TRL's `SFTTrainer` with peft": works(
            "`num_tokens` and the metrics of training batches are this rank's."
        )
    },
    tolerance={"loss": 0.2},
)
def supervised_fine_tuning(job: Job):
    texts = datasets.Dataset.from_dict(
        {"input_ids": [[*range(3, 7 + number % 9)] for number in range(SAMPLES)]}
    )
    settings = {
        "bf16": False,
        "num_train_epochs": 2,
        "gradient_accumulation_steps": 2,
        "learning_rate": 0.01,
    }
    trainer = SFTTrainer(
        language_model(),
        SFTConfig(**common_settings(job) | settings),
        train_dataset=texts,
        eval_dataset=texts.select(range(16)),
        processing_class=tokenizer(),
        peft_config=LoraConfig(target_modules="all-linear"),
    )
    trainer.train()
    trainer.save_model("final")
    return {
        "weights": weights(load_file("final/adapter_model.safetensors")),
        "loss": trainer.evaluate()["eval_loss"],
    }


def optimize_preferences(job: Job, **settings):
    pairs = datasets.Dataset.from_list([{"prompt": "3", "chosen": " 4", "rejected": " 5"}] * 96)
    settings |= {"bf16": False, "num_train_epochs": 2, "learning_rate": 0.02}
    reference, arguments = language_model(), DPOConfig(**common_settings(job) | settings)
    data = {
        "train_dataset": pairs,
        "eval_dataset": pairs.select(range(8)),
        "processing_class": tokenizer(),
    }
    trainer = DPOTrainer(language_model(), reference, arguments, **data)
    trainer.train()
    trainer.save_model("final")
    values = {
        "weights": weights(load_file("final/model.safetensors")),
        "loss": trainer.evaluate()["eval_loss"],
    }
    return values | {"reference": weights(reference)}


@scenario(
    {"TRL's `DPOTrainer`": works()}, tolerance={"loss": 0.2, "reference": 1e-6}, step_s=LONG_STEP_S
)
def preferences(job: Job):
    return optimize_preferences(job)


@scenario(
    {"TRL's `precompute_ref_log_probs`": works()},
    tolerance={"loss": 0.2, "reference": 1e-6},
    step_s=LONG_STEP_S,
)
def precomputed_reference(job: Job):
    return optimize_preferences(job, precompute_ref_log_probs=True)


@scenario(
    {
        "`hyperparameter_search()`, a second `train()` with `model_init`, "
        "several Trainers": refused("Start a separate `lasgd run` for each model.")
    },
    error="separate `lasgd run` for each model",
)
def several_models(job: Job):
    arguments = TrainingArguments(**common_settings(job), num_train_epochs=1)
    trainer = Trainer(model_init=lambda: Regression(), args=arguments, train_dataset=rows(32))
    for _ in range(2):
        trainer.train()

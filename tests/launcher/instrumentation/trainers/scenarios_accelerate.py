"""Single-process Accelerate scripts for the differential suite. See differential.py."""

from __future__ import annotations

import contextlib
import importlib
import math
from itertools import islice
from pathlib import Path

import torch
from accelerate import Accelerator, find_executable_batch_size, tracking
from accelerate.utils import DataLoaderConfiguration, ProjectConfiguration, set_seed
from safetensors.torch import load_file
from scenario import (
    LONG_STEP_S,
    LOSS,
    RESUMES,
    Job,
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
from torch import nn
from torch.nn.functional import mse_loss
from torch.optim.lr_scheduler import LinearLR, OneCycleLR, ReduceLROnPlateau, StepLR
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader

# or Accelerate imports them in every rank
for name in ("datasets", "torchdata.stateful_dataloader"):
    with contextlib.suppress(ImportError):
        importlib.import_module(name)

TITLE = "Accelerate"
STOCK_CLASSES = subclasses(tracking.GeneralTracker, tracking)
ROWS = {
    ", ".join(f"`{name}`" for name in STOCK_CLASSES): not_tested(
        "They need their services. Like the `GeneralTracker` above, they record one run for each "
        "rank."
    ),
    "`accelerate launch` with several processes, FSDP, DeepSpeed": not_tested(
        "A program that starts its own distributed training is refused. Start it as for a single "
        "device."
    ),
}


class Training:
    """A prepared model, optimizer and loader. It records the samples that it trains on."""

    def __init__(self, job: Job, loader=None, **options):
        self.accelerator, self.seen = Accelerator(cpu=True, **options), []
        if loader is None:
            loader = DataLoader(dataset(), job.batch_size, shuffle=True)
        model = nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        self.model, self.optimizer, self.loader = self.accelerator.prepare(model, optimizer, loader)

    def step(self, batch):
        indices, inputs, targets = batch
        self.seen += indices.tolist()
        with self.accelerator.accumulate(self.model):
            self.accelerator.backward(mse_loss(self.model(inputs), targets))
            if self.accelerator.sync_gradients:
                self.accelerator.clip_grad_norm_(self.model.parameters(), 10.0)
            self.optimizer.step()
            self.optimizer.zero_grad()

    def epoch(self, loader=None):
        for batch in loader or self.loader:
            self.step(batch)

    def result(self):
        """Evaluates and saves the model."""
        _, inputs, targets = dataset().tensors
        loss = mse_loss(self.model.eval()(inputs), targets).item()
        self.accelerator.save_model(self.model, "model")
        return {"loss": loss, "weights": weights(load_file("model/model.safetensors"))}


class Tracker(tracking.GeneralTracker):
    name, requires_logging_directory, tracker = "list", False, None

    def __init__(self):
        super().__init__()
        self.logged = []

    def store_init_configuration(self, values):
        pass

    def log(self, values, step=None):
        self.logged.append(values)


class Progress:
    """The position of a training loop, for its checkpoints."""

    def __init__(self):
        self.epoch = self.batches = 0

    def state_dict(self):
        return vars(self)

    def load_state_dict(self, state):
        vars(self).update(state)


@scenario(
    {
        "`prepare` with a training loader": works(
            "The ranks together cover each epoch. A faster one takes more."
        ),
        "`next(iter(loader))` before training": works(),
        "Prepared schedulers that are sized with `len(loader)`": works(),
        "Evaluation loaders, `gather_for_metrics`": works(
            "Every rank evaluates the average on all data."
        ),
        "`get_state_dict`, `save`, `save_model`": works(),
        "`clip_grad_norm_`": works("It clips this rank's gradient."),
        "`init_trackers`, `log`, `GeneralTracker`": differs("Every rank logs its own run."),
        "`num_processes`, `is_main_process`, `gather`, `reduce`": differs(
            "Every rank is a single main process, so training statistics cover only its own "
            "batches."
        ),
    },
    tolerance=LOSS | {"rates": 1e-6},
)
def epochs_with_evaluation(job: Job):
    tracker = Tracker()
    training = Training(job, log_with=tracker)
    accelerator, model = training.accelerator, training.model
    accelerator.init_trackers("test")
    next(iter(training.loader))
    scheduler = LinearLR(training.optimizer.optimizer, 1.0, 0.2, 3 * len(training.loader))
    scheduler, test_loader = accelerator.prepare(
        scheduler, DataLoader(dataset(37), 5, shuffle=True)
    )
    rates, evaluated = [], []
    for epoch in range(3):
        model.train()
        for batch in training.loader:
            training.step(batch)
            scheduler.step()
        model.eval()
        indices = torch.cat([accelerator.gather_for_metrics(batch[0]) for batch in test_loader])
        evaluated.append(indices.sort().values)
        rates.append(scheduler.get_last_lr()[0])
        accelerator.log({"epoch": epoch})
    accelerator.save(accelerator.get_state_dict(model), "model.pt")
    values = training.result() | {"seen": training.seen, "rates": rates, "evaluated": evaluated}
    values["is_saved"] = weights(torch.load("model.pt")) == values["weights"]
    return values | {
        "logged": tracker.logged,
        "processes": [accelerator.num_processes, accelerator.is_main_process],
    }


@scenario(
    {
        "A wrong estimate of the speeds": works(
            "The faster rank takes more batches than `len(loader)`."
        )
    },
    estimates=(1, 1),
    tolerance=LOSS | {"rate": 1e-9},
)
def wrong_estimate(job: Job):
    training = Training(job)
    scheduler = OneCycleLR(
        training.optimizer.optimizer, 0.05, 4 * len(training.loader), cycle_momentum=False
    )
    scheduler = training.accelerator.prepare(scheduler)
    for _ in range(4):
        for batch in training.loader:
            training.step(batch)
            scheduler.step()
    steps_left = scheduler.scheduler.total_steps - scheduler.scheduler.last_epoch
    return training.result() | {"seen": training.seen, "steps_left": steps_left}


@scenario(
    {
        "Too small a share, in a loop that stops at `len(loader)`": works(
            "That rank waits for the other one before it evaluates or saves."
        )
    },
    speeds=(1, 1),
    estimates=(1, 2),
    step_s=LONG_STEP_S,
    tolerance=LOSS,
)
def small_share(job: Job):
    training = Training(job)
    for _ in range(4):
        for batch in islice(training.loader, len(training.loader)):
            training.step(batch)
    return training.result() | {"seen": training.seen}


@scenario(
    {
        "`accumulate`, `sync_gradients`": works(),
        "Schedulers that step once per epoch, `ReduceLROnPlateau`": works(),
        "`split_batches`, `dispatch_batches`": works("The batch size is that of one rank."),
        "`mixed_precision`": works(),
    },
    tolerance=LOSS | {"rates": 1e-9},
    speeds=(1, 3),
)
def accumulation(job: Job):
    config = DataLoaderConfiguration(split_batches=True, dispatch_batches=True)
    loader = DataLoader(dataset(400), job.batch_size, shuffle=True)
    training = Training(
        job, loader, gradient_accumulation_steps=3, dataloader_config=config, mixed_precision="bf16"
    )
    halving = StepLR(training.optimizer, 3, 0.5)
    plateau = ReduceLROnPlateau(training.optimizer, patience=1)
    rates, synced = [], []
    for epoch in range(4):
        training.epoch()
        synced.append(training.accelerator.sync_gradients)
        halving.step()
        plateau.step(epoch)
        rates.append(training.optimizer.param_groups[0]["lr"])
    return training.result() | {"seen": training.seen, "rates": rates, "synced": synced}


@scenario(
    {
        "`if completed_steps >= max_train_steps: break`": differs(
            "Each rank counts its own steps, and the run ends when the fastest one has reached the "
            "limit."
        )
    },
    # Epochs follow the measured speeds. The slower rank may thus lose up to an epoch of its 12
    # batches, or reach the limit early, after which this loop takes one step in each epoch.
    tolerance={"loss": 0.5, "steps": 12},
)
def step_limit(job: Job):
    """The loop of the `no_trainer` examples of Transformers."""
    training, completed_steps, max_train_steps = Training(job), 0, 45
    for _ in range(math.ceil(max_train_steps / len(training.loader))):
        for batch in training.loader:
            training.step(batch)
            completed_steps += 1
            if completed_steps >= max_train_steps:
                break
    return training.result() | {"steps": completed_steps}


@scenario(
    {
        "`IterableDataset`": differs(
            "Every rank reads the whole stream, and trains on an equal part of its batches."
        )
    },
    tolerance=LOSS,
)
def stream(job: Job):
    training = Training(job, DataLoader(Stream(dataset(320)), job.batch_size))
    for _ in range(2):
        training.epoch()
    return training.result() | {"seen": training.seen}


@scenario(
    {
        "`set_trigger`, `check_trigger`, `end_training`": works(
            "The first program that ends also ends the run."
        )
    },
    tolerance=LOSS,
)
def early_stopping(job: Job):
    training = Training(job)
    for _ in range(1000):
        training.model.train()
        training.epoch()
        if training.result()["loss"] < 0.01:
            training.accelerator.set_trigger()
        if training.accelerator.check_trigger():
            break
    training.accelerator.end_training()
    return training.result()


@scenario(
    {"Several models and optimizers, a frozen teacher": works()},
    tolerance=LOSS,
    identical=["weights", "second"],
)
def several_models(job: Job):
    training = Training(job)
    teacher, second = nn.Linear(4, 1).requires_grad_(False), nn.Linear(4, 1)
    teacher.load_state_dict({"weight": torch.ones(1, 4), "bias": torch.zeros(1)})
    second, optimizer = training.accelerator.prepare(
        second, torch.optim.SGD(second.parameters(), lr=0.05)
    )
    for _ in range(2):
        for indices, inputs, _ in training.loader:
            training.step((indices, inputs, teacher(inputs)))
            training.accelerator.backward(mse_loss(second(inputs), teacher(inputs)))
            optimizer.step()
            optimizer.zero_grad()
    return training.result() | {
        "seen": training.seen,
        "second": weights(second),
        "teacher": weights(teacher),
    }


@scenario(
    {"`zip` of two loaders with the same length": refused("Use one loader over a `StackDataset`.")},
    error="Use one loader",
)
def paired_loaders(job: Job):
    training = Training(job, DataLoader(dataset(), job.batch_size))
    target_loader = training.accelerator.prepare(DataLoader(dataset(), job.batch_size))
    for (indices, inputs, _), (_, _, targets) in zip(training.loader, target_loader, strict=True):
        training.step((indices, inputs, targets))


@scenario({"A moving average in an `AveragedModel`": works()}, tolerance=LOSS)
def moving_average(job: Job):
    training = Training(job)
    average = AveragedModel(training.model, multi_avg_fn=get_ema_multi_avg_fn(0.7))
    for _ in range(3):
        for batch in training.loader:
            training.step(batch)
            average.update_parameters(training.model)
    training.model = average.module
    return training.result()


@scenario(
    {"`find_executable_batch_size`": works("The memory must run out before the first step.")},
    tolerance=LOSS,
)
def out_of_memory(job: Job):
    @find_executable_batch_size(starting_batch_size=2 * job.batch_size)
    def train(batch_size):
        training = Training(job, DataLoader(dataset(), batch_size, shuffle=True))
        scheduler = LinearLR(training.optimizer, 1.0, 0.5, 2 * len(training.loader))
        for _ in range(2):
            for batch in training.loader:
                if batch_size > job.batch_size:
                    raise RuntimeError("CUDA out of memory.")
                training.step(batch)
                scheduler.step()
        return training.result() | {
            "seen": training.seen,
            "steps_left": scheduler.total_iters - scheduler.last_epoch,
        }

    return train()


@scenario(
    {
        "Cross-validation, several trainings in one script": refused(
            "Start a separate `lasgd run` for each model."
        )
    },
    error="separate `lasgd run` for each model",
)
def cross_validation(job: Job):
    for _ in range(2):
        Training(job).epoch()


@scenario(
    {
        "`save_state`, `load_state`, `register_for_checkpointing`": works(
            "Each rank resumes from its own disk."
        ),
        "`automatic_checkpoint_naming`, `total_limit`": works(),
    },
    tolerance=LOSS | {"rate": 1e-9},
    is_interrupted=True,
)
def resume_between_epochs(job: Job):
    project = ProjectConfiguration("project", automatic_checkpoint_naming=True, total_limit=2)
    training, progress = Training(job, project_config=project), Progress()
    accelerator = training.accelerator
    scheduler = LinearLR(training.optimizer, 1.0, 0.2, 4 * len(training.loader))
    accelerator.register_for_checkpointing(progress, scheduler)
    if Path("project/checkpoints").exists():
        accelerator.load_state()
    values = {"first_epoch": progress.epoch}
    for epoch in range(progress.epoch, 4):
        for batch in training.loader:
            training.step(batch)
            scheduler.step()
        progress.epoch = epoch + 1
        accelerator.save_state()
        if epoch == 2:
            job.interrupt(seen=training.seen)
    values["checkpoints"] = sorted(path.name for path in Path("project/checkpoints").iterdir())
    return values | training.result() | {"seen": training.seen, "rate": scheduler.get_last_lr()[0]}


def resume_within_an_epoch(job: Job, shuffle: bool):
    set_seed(0)
    config = DataLoaderConfiguration(use_seedable_sampler=True)
    training = Training(
        job, DataLoader(dataset(640), job.batch_size, shuffle=shuffle), dataloader_config=config
    )
    accelerator, progress = training.accelerator, Progress()
    accelerator.register_for_checkpointing(progress)
    if Path("checkpoint").exists():
        accelerator.load_state("checkpoint")
    checkpoint_batches = len(training.loader) * 9 // 10
    for batch in accelerator.skip_first_batches(training.loader, progress.batches):
        training.step(batch)
        progress.batches += 1
        if progress.batches == checkpoint_batches:
            accelerator.save_state("checkpoint")
            job.interrupt(seen=training.seen)
    return training.result() | {"seen": training.seen}


@scenario(
    {"`skip_first_batches` with a shuffled loader": RESUMES}, tolerance=LOSS, is_interrupted=True
)
def resume_shuffled(job: Job):
    return resume_within_an_epoch(job, shuffle=True)


@scenario(
    {"`skip_first_batches` with a sequential loader": RESUMES}, tolerance=LOSS, is_interrupted=True
)
def resume_sequential(job: Job):
    return resume_within_an_epoch(job, shuffle=False)


@scenario(
    {
        "A rank that is killed and restarted": works(
            "It receives the current average, whatever checkpoint it loads."
        )
    },
    tolerance=LOSS | {"rate": 1e-9},
    killed_at_step=18,
)
def restart(job: Job):
    training, progress = Training(job), Progress()
    scheduler = StepLR(training.optimizer, 2, 0.9)
    training.accelerator.register_for_checkpointing(progress, scheduler)
    if Path("checkpoint").exists():
        training.accelerator.load_state("checkpoint")
    for epoch in range(progress.epoch, 5):
        training.epoch()
        scheduler.step()
        progress.epoch = epoch + 1
        training.accelerator.save_state("checkpoint")
    return training.result() | {"rate": scheduler.get_last_lr()[0]}

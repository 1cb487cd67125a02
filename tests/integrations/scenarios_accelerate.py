"""Accelerate scripts for the differential suite. They differ between DDP and lasgd only in `new_accelerator`."""

from __future__ import annotations

import contextlib
import importlib
import time
from pathlib import Path

import accelerate
import numpy as np
import torch
from accelerate import tracking
from accelerate.local_sgd import LocalSGD
from accelerate.utils import (
    DataLoaderConfiguration,
    ProjectConfiguration,
    broadcast,
    broadcast_object_list,
    gather_object,
    set_seed,
)
from differential import Run, scenario, subclasses
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import mse_loss
from torch.optim.lr_scheduler import LinearLR, ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from lasgd.integrations.accelerate import Accelerator

for name in ("datasets", "torchdata.stateful_dataloader"):  # or Accelerate imports them in every rank
    with contextlib.suppress(ImportError):
        importlib.import_module(name)

TITLE = "Accelerate"
STOCK_CLASSES = subclasses(tracking.GeneralTracker, tracking)
ROWS = {
    ", ".join(f"`{name}`" for name in STOCK_CLASSES): (
        "Not tested",
        "They need their services, and behave like the `GeneralTracker` above.",
    ),
    "`distributed_type`, `model.module`": ("Differs", "It is `DistributedType.NO`, and the model is not wrapped."),
    "A scheduler that is stepped after each batch but not prepared": ("Refused", "When it first changes the rate."),
    "More loops over the training loader than `epochs`": ("Refused", "When the additional loop begins."),
    "FSDP, DeepSpeed, Megatron-LM, TPUs": ("Refused", "Every rank needs the whole model. Not tested."),
}

SIZE = 320
FEATURES = torch.randn(SIZE, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(torch.arange(SIZE), FEATURES, FEATURES @ torch.tensor([[1.0], [-2.0], [0.5], [1.5]]))
TEST_DATA = TensorDataset(*DATA[:37])  # not a multiple of any batch size
# Training removes a loss of about 7, so this tolerance separates a trained model from one that is half trained.
LOSS = {"loss": 0.05}


def new_accelerator(run: Run, epochs=None, steps=None, **options):
    if run.is_lasgd:
        return Accelerator(cpu=True, epochs=epochs, steps=steps, **options)
    return accelerate.Accelerator(cpu=True, **options)


def prepared(accelerator, data=DATA, batch_size=8, optimizer=torch.optim.SGD):
    model = nn.Linear(4, 1)
    loader = DataLoader(data, batch_size, shuffle=not isinstance(data, IterableDataset))
    return accelerator.prepare(model, optimizer(model.parameters(), lr=0.05), loader)


def train_step(accelerator, model, optimizer, batch):
    loss = mse_loss(model(batch[1]), batch[2])
    accelerator.backward(loss)
    optimizer.step()
    optimizer.zero_grad()
    return loss.detach()


def weights(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def result(accelerator, model):
    model = accelerator.unwrap_model(model)
    return {"loss": mse_loss(model(DATA.tensors[1]), DATA.tensors[2]).detach(), "weights": weights(model)}


def coverage(run, seen, epochs):
    """Returns the samples that all ranks have seen too rarely and too often. The shared folder holds their lists."""
    with (run.shared / "seen").open("a") as file:
        file.write("".join(f"{index}\n" for index in seen))
    (run.shared / f"seen-{run.launch}-{run.rank}").touch()
    while len(list(run.shared.glob(f"seen-{run.launch}-*"))) < run.world_size:
        time.sleep(0.01)
    counts = np.bincount(list(map(int, (run.shared / "seen").read_text().split())), minlength=SIZE)
    return {"missing": np.maximum(0, epochs - counts).sum(), "repeated": np.maximum(0, counts - epochs).sum()}


# A rank repeats a batch if it takes its samples while a round gives them to another, or has no batch in an epoch.
# How often depends on the schedule, but undivided data would repeat at least a whole epoch.
COVERAGE = LOSS | {"repeated": SIZE - 1}


class Tracker(tracking.GeneralTracker):
    name, requires_logging_directory, tracker = "list", False, None

    def __init__(self):
        super().__init__()
        self.logged = []

    def store_init_configuration(self, values):
        pass

    @tracking.on_main_process
    def log(self, values, step=None):
        self.logged.append(values)


@scenario(
    {
        "`prepare` with a training loader": "Each epoch has every sample once. Fast ranks get more of its batches.",
        "`len(loader)`, `total_batch_size`": "DDP's values. For a mean over an epoch, count this rank's batches.",
        "Prepared schedulers": "Stepped after each batch, they follow the progress of all ranks.",
        "Evaluation loaders, `gather_for_metrics`, `pad_across_processes`, `reduce` of evaluation results": (
            "During training every rank evaluates the mean model on all data. After `model.eval()` it is loaded "
            "while the loop over the loader runs."
        ),
        "`gather` and `reduce` of a loss during training": "An estimate from the latest values, without waiting.",
        "`gather` and `reduce` of an epoch's statistics": "Exact before the evaluation. The ranks wait for each other.",
        "`init_trackers`, `log`, `GeneralTracker`": "The main process logs, at its own steps.",
        "`get_state_dict`, `save`, `save_model`": "They hold the mean, and at the end the final average.",
        "`unwrap_model`": "During training it returns this rank's replica, which is close to the mean.",
        "`clip_grad_norm_`, `clip_grad_value_`": "They clip this rank's gradient.",
    },
    tolerance=COVERAGE | {"rates": 1e-6, "samples": SIZE - 1},
    identical=["weights"],
)
def epochs_with_evaluation(run: Run):
    tracker = Tracker()
    accelerator = new_accelerator(run, epochs=3, log_with=tracker)
    accelerator.init_trackers("test")
    model, optimizer, loader = prepared(accelerator)
    scheduler = LinearLR(optimizer.optimizer, 1.0, 0.2, 3 * SIZE // 8)
    scheduler, test_loader = accelerator.prepare(scheduler, DataLoader(TEST_DATA, 5, shuffle=True))
    seen, values = [], {"rates": [], "evaluated": [], "counted": [], "samples": [], "epochs": []}
    for epoch in range(3):
        model.train()
        earlier = len(seen)
        for indices, x, y in loader:
            seen += indices.tolist()
            loss = mse_loss(model(x), y)
            accelerator.backward(loss)
            accelerator.clip_grad_norm_(model.parameters(), 10.0)
            accelerator.clip_grad_value_(model.parameters(), 10.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            gathered = accelerator.gather(loss.detach().repeat(8))
            mean_rank = accelerator.reduce(torch.tensor(float(run.rank)), "mean")
        samples = accelerator.gather(torch.tensor([[len(seen) - earlier, epoch]]))
        assert samples[run.rank, 0] == len(seen) - earlier
        values["samples"].append(accelerator.reduce(torch.tensor(len(seen) - earlier), "sum"))
        values["epochs"].append(samples[:, 1])
        model.eval()
        evaluated, count = [], torch.tensor(0)
        for indices, _, _ in test_loader:
            evaluated += accelerator.gather_for_metrics(accelerator.pad_across_processes(indices)).tolist()
        for indices, _, _ in accelerator.prepare(DataLoader(TensorDataset(*DATA[:40]), 5)):
            count += len(indices)
        values["evaluated"].append(sorted(evaluated))
        values["counted"].append(accelerator.reduce(count, "sum"))
        values["rates"].append(scheduler.get_last_lr()[0])
        accelerator.log({"epoch": epoch})
    accelerator.save_model(model, "model")
    accelerator.save(accelerator.get_state_dict(model), "model.pt")
    accelerator.wait_for_everyone()
    for saved in (load_file("model/model.safetensors"), torch.load("model.pt")):
        assert torch.equal(saved["weight"], accelerator.unwrap_model(model).weight)
    values |= {"sizes": [len(loader), loader.total_batch_size, len(gathered)], "logged": tracker.logged}
    return values | {"mean_rank": mean_rank} | result(accelerator, model) | coverage(run, seen, 3)


@scenario(
    {
        "`num_processes`, `process_index`, `is_main_process`, `is_last_process`, `use_distributed`": (
            "In an elastic run, the lowest live rank is the main process, and `num_processes` counts the initial ones."
        ),
        "`on_main_process`, `on_last_process`, `on_process`": "",
        "`wait_for_everyone`, `main_process_first`": "During training they do not wait.",
        "`gather`, `gather_object`, `reduce`, `broadcast`, `broadcast_object_list` before and after training": (
            "Objects are limited to tensors, arrays, numbers, strings, paths and containers of them."
        ),
        "`split_between_processes`": "During training every rank gets all inputs, so that gathering gives all results.",
    },
    identical=["weights"],
)
def collectives(run: Run):
    accelerator = new_accelerator(run, epochs=2)
    rank, calls = accelerator.process_index, []

    def split():
        with accelerator.split_between_processes(list(range(5))) as part:
            return gather_object([10 * number for number in part])

    def call_all(name):
        with accelerator.main_process_first():
            if accelerator.is_main_process:
                time.sleep(0.2)
                Path(name).touch()
            exists = Path(name).exists()
        return [
            exists,
            accelerator.gather({"rank": torch.tensor(rank), "rows": torch.full((2, 3), rank)}),
            [accelerator.reduce(torch.tensor([rank + 1.0]), kind) for kind in ("sum", "mean", "max")],
            accelerator.pad_across_processes(torch.ones(rank + 1)),
            accelerator.gather_for_metrics([f"rank {rank}"]),
            gather_object([{"array": np.arange(rank + 1), "number": np.float64(rank)}]),
            broadcast(torch.tensor([rank + 5]), from_process=1),
            broadcast_object_list([f"from {rank}"]),
            split(),
        ]

    accelerator.on_main_process(lambda: calls.append("main"))()
    accelerator.on_last_process(lambda: calls.append("last"))()
    accelerator.on_process(lambda: calls.append("second"), process_index=1)()
    values = {"before": call_all("before"), "during": []}
    model, optimizer, loader = prepared(accelerator)
    for _ in range(2):
        for batch in loader:
            train_step(accelerator, model, optimizer, batch)
            accelerator.wait_for_everyone()
            time.sleep(1.0 * (rank and run.is_lasgd))  # so slow that the run may end during its first epoch
        values["during"].append(split())
    names = ("num_processes", "process_index", "is_main_process", "is_last_process", "use_distributed")
    values |= {name: getattr(accelerator, name) for name in names}
    # The loss is not compared, because it depends on the schedule here. The slow rank's second gradient is computed
    # from untrained weights, and may be averaged after the fast rank has taken all other steps of the run.
    return values | {"calls": calls, "after": call_all("after"), "weights": weights(model)}


@scenario(
    {
        "`accumulate`, `sync_gradients`, `no_sync`": "A rank's last batch of an epoch ends the accumulation.",
        "`split_batches`": "",
        "Schedulers stepped once per epoch, `ReduceLROnPlateau`": "",
        "`join_uneven_inputs`, `even_batches`, `dispatch_batches`": "No effect, as no rank waits for another.",
        "`autocast`, `mixed_precision`": "",
    },
    tolerance=COVERAGE | {"rates": 1e-9},
    identical=["weights"],
    slow_rank=0,
)
def accumulation(run: Run):
    config = DataLoaderConfiguration(split_batches=True, dispatch_batches=run.is_lasgd)
    accelerator = new_accelerator(
        run, 4, gradient_accumulation_steps=3, dataloader_config=config, mixed_precision="bf16"
    )
    model, optimizer, loader = prepared(accelerator)
    halving, plateau = accelerator.prepare(StepLR(optimizer, 3, 0.5), ReduceLROnPlateau(optimizer))
    seen, rates, sizes, synced = [], [], set(), []
    for epoch in range(4):
        with accelerator.join_uneven_inputs([model]):
            for batch in loader:
                with accelerator.accumulate(model), accelerator.autocast():
                    train_step(accelerator, model, optimizer, batch)
                seen += batch[0].tolist()
                sizes.add(len(batch[0]))
        synced.append(accelerator.sync_gradients)
        halving.step()
        plateau.step(-epoch)
        rates.append(halving.get_last_lr()[0])
    with accelerator.no_sync(model):
        values = {"rates": rates, "batch_size": max(sizes), "length": len(loader), "synced": synced}
    return values | result(accelerator, model) | coverage(run, seen, 4)


def train_to_limit(accelerator, model, optimizer, loader, epochs, limit):
    """The loop of the `no_trainer` examples of Transformers. Returns the steps."""
    completed_steps = 0
    for _ in range(epochs):
        for batch in loader:
            train_step(accelerator, model, optimizer, batch)
            completed_steps += 1
            if completed_steps >= limit:
                break
        if completed_steps >= limit:
            break
    accelerator.wait_for_everyone()
    return completed_steps


@scenario(
    {
        "`if completed_steps >= max_train_steps: break`": (
            "A fast rank takes as many steps as with DDP and then idles. Compare `accelerator.global_step` instead."
        ),
        "`LocalSGD`": "It has no effect, as the ranks take local steps anyway.",
    },
    tolerance=LOSS,
    identical=["weights"],
)
def step_limit(run: Run):
    accelerator = new_accelerator(run, epochs=3)
    model, optimizer, loader = prepared(accelerator)
    with LocalSGD(accelerator, model, local_sgd_steps=1):
        steps = train_to_limit(accelerator, model, optimizer, loader, 3, 45)
    return {"steps": steps} | result(accelerator, model)


class Stream(IterableDataset):
    def __iter__(self):
        return (DATA[index] for index in range(SIZE))


@scenario(
    {"`IterableDataset`": "Without a length it needs `Accelerator(steps=...)`. Every rank reads the whole stream."},
    tolerance=COVERAGE,
    identical=["weights"],
)
def stream(run: Run):
    accelerator = new_accelerator(run, steps=40, dataloader_config=DataLoaderConfiguration(dispatch_batches=False))
    model, optimizer, loader = prepared(accelerator, Stream())
    seen = []
    for _ in range(1 if run.is_lasgd else 2):
        for batch in loader:
            train_step(accelerator, model, optimizer, batch)
            seen += batch[0].tolist()
    return result(accelerator, model) | coverage(run, seen, 2)


@scenario(
    {
        "`set_trigger`, `check_trigger`": "Other ranks see the trigger a few rounds later.",
        "`end_training` after leaving the loop early": "All ranks stop, with the same model.",
        "Several trainings in one script, `free_memory`, `clear`": "A rank can join only the first of them.",
    },
    tolerance=LOSS,
    identical=["weights"],
)
def early_stopping(run: Run):
    accelerator = new_accelerator(run, epochs=1000)
    model, optimizer, loader = prepared(accelerator)
    steps, is_over = 0, False
    while not is_over:
        for batch in loader:
            train_step(accelerator, model, optimizer, batch)
            steps += 1
            if run.rank == 0 and steps == 40:
                accelerator.set_trigger()
            if is_over := accelerator.check_trigger():
                break
    models = [weights(accelerator.unwrap_model(model))]
    accelerator.clear()
    model, optimizer, loader = prepared(accelerator)
    for epoch in range(4):
        for batch in loader:
            train_step(accelerator, model, optimizer, batch)
            while run.is_lasgd and run.rank == 1 and epoch == 3 and not accelerator.averaging.finished:
                time.sleep(0.01)  # the stop reaches it within its loop, and the other rank has passed the barrier
    accelerator.wait_for_everyone()
    accelerator.end_training()
    return result(accelerator, model) | {"weights": [*models, weights(model)]}


@scenario(
    {
        "Several models and optimizers": "All that have trainable parameters are averaged.",
        "Frozen teachers": "They are neither copied nor sent.",
        "Cross-validation with one `Accelerator`": "Preparing a new optimizer begins the next training.",
        "`next(iter(loader))`": "A look at the data does not count as an epoch.",
    },
    tolerance=COVERAGE,
    identical=["weights"],
)
def several_models(run: Run):
    accelerator = new_accelerator(run, epochs=2)
    teacher = nn.Linear(4, 1).requires_grad_(False)
    teacher.load_state_dict({"weight": torch.tensor([[1.0, -2.0, 0.5, 1.5]]), "bias": torch.zeros(1)})
    teacher, seen, models = accelerator.prepare_model(teacher, evaluation_mode=True), [], []
    for _ in range(2):
        first, first_optimizer, loader = prepared(accelerator)
        second = nn.Linear(4, 1)
        second, second_optimizer = accelerator.prepare(second, torch.optim.SGD(second.parameters(), lr=0.05))
        next(iter(loader))
        for _ in range(2):
            for indices, x, _ in loader:
                for model, optimizer in ((first, first_optimizer), (second, second_optimizer)):
                    train_step(accelerator, model, optimizer, (indices, x, teacher(x)))
                seen += indices.tolist()
        models += [weights(first), weights(second)]
    return result(accelerator, second) | {"weights": models} | coverage(run, seen, 4)


class Counter:
    epoch = 0

    def state_dict(self):
        return vars(self)

    def load_state_dict(self, state):
        vars(self).update(state)


@scenario(
    {
        "`save_state`, `load_state`, `register_for_checkpointing`": (
            "One rank per disk writes. Any number of ranks resume from the newest checkpoint on any disk."
        ),
        "`automatic_checkpoint_naming`, `total_limit`": "",
    },
    tolerance=LOSS | {"rate": 1e-9},
    identical=["weights"],
    launches=(2, 3),
    separate_disks=True,
)
def resume_on_more_ranks(run: Run):
    project = ProjectConfiguration("project", automatic_checkpoint_naming=True, total_limit=2)
    accelerator = new_accelerator(run, epochs=5, project_config=project, step_scheduler_with_optimizer=False)
    model, optimizer, loader = prepared(accelerator)
    scheduler, counter, epochs = accelerator.prepare(StepLR(optimizer, 1, 0.9)), Counter(), []
    accelerator.register_for_checkpointing(counter)
    if run.launch:
        accelerator.load_state()
    for epoch in range(counter.epoch, 5 if run.launch else 3):
        for batch in loader:
            train_step(accelerator, model, optimizer, batch)
        scheduler.step()
        epochs.append(epoch)
        counter.epoch = epoch + 1
        if not run.launch:
            accelerator.save_state()
    kept = run.earlier[0] and run.earlier[0]["kept"] if run.launch else None
    accelerator.wait_for_everyone()
    values = {"epochs": epochs, "rate": scheduler.get_last_lr()[0]} | result(accelerator, model)
    accelerator.end_training()
    return values | {
        "kept": kept if run.launch else sorted(path.name for path in Path("project/checkpoints").iterdir())
    }


@scenario(
    {
        "`skip_first_batches`, `use_stateful_dataloader`": "After `load_state`, only untrained samples are left.",
        "`if os.path.exists(checkpoint): load_state(checkpoint)`": "A rank whose disk has none receives it.",
    },
    tolerance=COVERAGE,
    identical=["weights"],
    launches=(2, 2),
    separate_disks=True,
)
def resume_within_an_epoch(run: Run):
    set_seed(0)
    config = DataLoaderConfiguration(use_seedable_sampler=True, use_stateful_dataloader=run.is_lasgd)
    accelerator = new_accelerator(run, epochs=1, dataloader_config=config)
    model, optimizer, loader = prepared(accelerator)
    if Path("checkpoint/optimizer.bin").exists():
        accelerator.load_state("checkpoint")
        loader = accelerator.skip_first_batches(loader, 10)
    seen = []
    for step, batch in enumerate(loader, 1):
        if not run.launch and (run.is_lasgd or step <= 10) and not (run.shared / "saved").exists():
            with (run.shared / "seen").open("a") as file:
                file.write("".join(f"{index}\n" for index in batch[0].tolist()))
        train_step(accelerator, model, optimizer, batch)
        seen += batch[0].tolist()
        if not run.launch and step == 10 and accelerator.is_main_process:
            accelerator.save_state("checkpoint")
            (run.shared / "saved").touch()
    return coverage(run, seen, 1) | {"weights": weights(model)} if run.launch else None


@scenario(
    {"A machine that is killed and restarted": "It joins an elastic run, and gets one batch per missed epoch."},
    tolerance=LOSS | {"rates": 1e-9},
    summed=["main_processes"],
    identical=["weights"],
    separate_disks=True,
    restarts=True,
)
def restart(run: Run):
    accelerator = new_accelerator(run, epochs=8)
    model, optimizer, loader = prepared(accelerator, batch_size=8 if run.rank or not run.is_lasgd else 4)
    scheduler, test_loader = accelerator.prepare(StepLR(optimizer, 2, 0.9), DataLoader(TEST_DATA, 5))
    counter, rates, evaluated = Counter(), [], []
    accelerator.register_for_checkpointing(counter)
    if Path("checkpoint").exists():
        accelerator.load_state("checkpoint")
    for epoch in range(counter.epoch, 8):
        for batch in loader:
            train_step(accelerator, model, optimizer, batch)
            if run.is_restarted:
                (run.shared / "joined").touch()
            elif run.mode == "elastic" and epoch == 2 and run.rank == 0:
                run.kill()
            elif run.mode == "elastic" and epoch >= 3 and not (run.shared / "joined").exists():
                time.sleep(0.2)
        scheduler.step()
        counter.epoch = epoch + 1
        accelerator.save_state("checkpoint")
        evaluated = [index for batch in test_loader for index in accelerator.gather_for_metrics(batch[0]).tolist()]
        rates.append(scheduler.get_last_lr()[0])
    values = {"rates": rates[-4:], "evaluated": sorted(evaluated), "ranks": accelerator.num_processes}
    values["main_processes"] = int(accelerator.is_main_process)
    accelerator.end_training()
    return values | result(accelerator, model)


def refusal(run: Run, during_step):
    accelerator = new_accelerator(run, epochs=1)
    model, optimizer, loader = prepared(accelerator)
    for batch in loader:
        during_step(accelerator, batch)
        train_step(accelerator, model, optimizer, batch)


@scenario(
    {
        "`gather` or `reduce` of counts or features, `gather_object`, `broadcast` during training": (
            "Raised at the call. Use `averaging.all_reduce`, `gather_for_metrics` or `set_trigger`."
        )
    },
    refused="line \\d+ of scenarios_accelerate: gather of a torch.int64 tensor .* accelerator.averaging.all_reduce",
)
def counts_during_training(run: Run):
    refusal(run, lambda accelerator, batch: accelerator.gather(torch.tensor(len(batch[0]))))


@scenario({"`load_state` during training": "Call it before the first batch or at the end."}, refused="before the first")
def loading_during_training(run: Run):
    refusal(run, lambda accelerator, _: accelerator.load_state("checkpoint"))


@scenario(
    {"A training loader that is not prepared, or not first": "Prepare it before any other loader."},
    refused="Pass the training loader to accelerator.prepare before any other",
)
def unprepared_loader(run: Run):
    accelerator = new_accelerator(run, epochs=1)
    model, optimizer, _ = prepared(accelerator)
    for batch in DataLoader(DATA, 8):
        train_step(accelerator, model, optimizer, batch)


@scenario({"Datasets whose length differs between ranks": ""}, refused='differs between the ranks.*weighting="shard"')
def different_lengths(run: Run):
    accelerator = new_accelerator(run, epochs=1)
    next(iter(prepared(accelerator, TensorDataset(*DATA[run.rank :]))[2]))

"""Lightning scripts whose results under lasgd must be those under DDP. See differential.py."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import lightning as L
import pytest
import torch
import torchmetrics
from differential import Run, scenario, subclasses
from lightning.pytorch import callbacks
from lightning.pytorch.loggers import Logger
from lightning.pytorch.tuner import Tuner
from lightning.pytorch.utilities import rank_zero_only
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, IterableDataset, SubsetRandomSampler, TensorDataset

from lasgd.errors import ConfigurationError
from lasgd.integrations.lightning import LasgdStrategy

TITLE = "Lightning"
STOCK_CLASSES = subclasses(callbacks.Callback, callbacks)
SAMPLES, BATCH = 192, 4
"""An epoch of two ranks has 24 steps."""


def dataset(size: int = SAMPLES) -> TensorDataset:
    inputs = torch.randn(size, 4, generator=torch.Generator().manual_seed(0))
    return TensorDataset(torch.arange(size), inputs, inputs.sum(1, keepdim=True))


def loader(size: int = SAMPLES, batch_size: int = BATCH, **options: Any) -> DataLoader[Any]:
    return DataLoader(dataset(size), batch_size, **options)


def trainer_for(run: Run, options: dict[str, Any] | None = None, **settings: Any) -> Any:
    strategy = LasgdStrategy(**options or {}) if run.is_lasgd else "ddp_find_unused_parameters_true"
    quiet: dict[str, Any] = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
    quiet["enable_checkpointing"] = any(isinstance(c, callbacks.Checkpoint) for c in settings.get("callbacks", ()))
    devices = 1 if run.mode == "elastic" else run.world_size
    return L.Trainer(strategy=strategy, accelerator="cpu", devices=devices, **quiet | settings)


def files(folder: str) -> list[str]:
    return sorted(path.name for path in Path(folder).glob("*.ckpt"))


def weights(module: nn.Module) -> list[float]:
    return nn.utils.parameters_to_vector(module.parameters()).tolist()


def counters(trainer: Any) -> list[float]:
    names = ("global_step", "current_epoch", "max_steps", "max_epochs", "num_training_batches")
    return [getattr(trainer, name) for name in (*names, "estimated_stepping_batches", "world_size", "global_rank")]


class Regression(L.LightningModule):
    """Records the samples that it trains on, and the steps at which it validates."""

    trainer: Any

    def __init__(self, schedule: Any = None, width: int = 8):
        super().__init__()
        torch.manual_seed(0)
        self.backbone, self.head = nn.Linear(4, width), nn.Linear(width, 1)
        self.schedule, self.seen, self.steps, self.validations = schedule, [], [], []
        self.rates = {}

    def loss(self, batch: Any) -> torch.Tensor:
        return (self.head(self.backbone(batch[1])) - batch[2]).square().mean()

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.seen += batch[0].tolist()
        self.steps.append(self.global_step)
        self.rates[self.global_step] = self.trainer.optimizers[0].param_groups[0]["lr"]
        self.log("loss", loss := self.loss(batch))
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("val_loss", self.loss(batch), sync_dist=True)
        self.log("distance", abs(self.current_epoch - 1.0), sync_dist=True)  # the best epoch is 1, whatever the weights

    def on_validation_end(self) -> None:
        self.validations.append([self.current_epoch, self.global_step])

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD([p for p in self.parameters() if p.requires_grad], 0.03)
        return ([optimizer], self.schedule(optimizer, self.trainer)) if self.schedule else optimizer

    def result(self) -> dict[str, Any]:
        rates = [group["lr"] for optimizer in self.trainer.optimizers for group in optimizer.param_groups]
        values = {"counters": counters(self.trainer), "validations": self.validations, "lr": rates}
        return values | {"weights": weights(self), "loss": self.loss(dataset().tensors).item()}


class Recorder(Logger):
    """Records the steps at which each metric is logged."""

    name, version = "recorder", 0  # pyright: ignore

    def __init__(self):
        self.steps, self.values = {}, {}

    @rank_zero_only
    def log_metrics(self, metrics: Any, step: Any = None) -> None:
        for name, value in metrics.items():
            self.steps.setdefault(name, []).append(step)
            self.values.setdefault(name, []).append(value)

    def log_hyperparams(self, params: Any, *args: Any, **kwargs: Any) -> None:
        pass


def decay(optimizer: Any, trainer: Any) -> list[Any]:
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1.5 - step / trainer.estimated_stepping_batches)
    return [{"scheduler": scheduler, "interval": "step"}]


RESULT: dict[str, Any] = {"identical": ["weights"], "tolerance": {"loss": 0.05}}
"""The loss is about 4 at the start, and about 0 after 50 steps."""
COVERAGE: dict[str, Any] = {"identical": ["weights"], "covered": ["seen"]}


def coverage(module: Regression) -> dict[str, Any]:
    return {"seen": module.seen, "weights": weights(module), "counters": counters(module.trainer)}


@scenario(
    {
        "`max_epochs`, `current_epoch`, `num_training_batches`, `estimated_stepping_batches`": "",
        "`global_step`, `batch_idx`": "They follow all ranks, so a slow rank skips values and a fast one repeats them.",
        "`is_last_batch`": "It is true for this rank's last batch of the epoch.",
        "`world_size`, `global_rank`, `is_global_zero`, `rank_zero_only`": "If rank 0 is lost, the next takes over.",
        "`use_distributed_sampler=True`, `seed_everything`": "An epoch has every sample once. Fast ranks take more.",
        "`val_check_interval`, `limit_val_batches`, `num_sanity_val_steps`": "Each rank evaluates the mean model.",
        "`log_every_n_steps`, `LearningRateMonitor`": "A skipped step logs the values of this rank's latest batch.",
        "schedulers with `interval` and `frequency`, `lr_scheduler_step`": "",
        "`ProgressBar`, `TQDMProgressBar`, `ModelSummary`, `DeviceStatsMonitor`, `LambdaCallback`": "",
        "a `Callback` with `follows_global_step = True`": "Its `on_train_batch_end` is also called for skipped steps.",
    },
    identical=["weights"],
    covered=["seen"],
    tolerance={"loss": 0.05},
    slow_rank=0,
)
def epochs(run: Run) -> dict[str, Any]:
    class EverySeventh(callbacks.Callback):
        follows_global_step = True

        def on_train_batch_end(self, trainer: Any, *_: Any) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
            sevenths.update([trainer.global_step] if trainer.global_step % 7 == 0 else [])

    def schedule(optimizer: Any, trainer: Any) -> list[Any]:
        every_third = {"scheduler": lr_scheduler.ExponentialLR(optimizer, 0.98), "interval": "step", "frequency": 3}
        return [every_third, {"scheduler": lr_scheduler.ExponentialLR(optimizer, 0.9), "interval": "epoch"}]

    L.seed_everything(0)
    module, logger, sevenths, last_batches = Regression(schedule), Recorder(), set(), []
    observer = callbacks.LambdaCallback(
        on_train_batch_start=lambda trainer, _, __, index: trainer.is_last_batch and last_batches.append(index)
    )
    monitors = [callbacks.LearningRateMonitor("step"), callbacks.DeviceStatsMonitor(), EverySeventh(), observer]
    displays = [callbacks.TQDMProgressBar(), callbacks.ModelSummary()]
    settings = {"logger": logger, "log_every_n_steps": 5, "val_check_interval": 0.5, "limit_val_batches": 2}
    trainer = trainer_for(run, max_epochs=3, callbacks=monitors + displays, enable_progress_bar=True, **settings)
    before = [trainer.global_rank, trainer.world_size, trainer.is_global_zero, rank_zero_only(lambda: True)()]
    trainer.fit(module, loader(shuffle=True), loader(16))
    logged = {name: logger.steps.get(name) for name in ("val_loss", "lr-SGD")}
    values = {"seen": module.seen, "before": before, "logged": logged, "rates": logger.values.get("lr-SGD")}
    values |= {"sevenths": sorted(sevenths), "last_batches": set(last_batches) == {23}}
    values["first_rate"] = module.rates[0]
    values["is_logged_once"] = (steps := logger.steps.get("loss", [])) == sorted({*steps} & {*range(4, 72, 5)})
    return module.result() | values | {"is_monotonic": module.steps == sorted(module.steps)}


@scenario(
    {
        "`max_steps`": "",
        "`accumulate_grad_batches`, `gradient_clip_val`": "",
        "`check_val_every_n_epoch=None`": "",
        "`ModelCheckpoint(every_n_train_steps=..., save_last=True)`": "Every disk gets the checkpoints.",
        "`Checkpoint`, `load_from_checkpoint`": "Checkpoints hold the mean of the replicas, the last the final model.",
        "`RichProgressBar`, `RichModelSummary`": "",
        "`ThroughputMonitor`": "It measures rank 0, and its totals assume that all ranks are equally fast.",
        "`SpikeDetection`": "Each rank checks its own losses. In an elastic run, the other ranks continue.",
    },
    separate_disks=True,
    slow_rank=0,
    **RESULT,
)
def steps(run: Run) -> dict[str, Any]:
    saver = callbacks.ModelCheckpoint("saved", every_n_train_steps=6, save_top_k=-1, save_last=True)
    monitors = [callbacks.ThroughputMonitor(lambda batch: len(batch[0])), callbacks.SpikeDetection(atol=1e9)]
    displays = [callbacks.RichProgressBar(), callbacks.RichModelSummary()]
    settings = {"val_check_interval": 25, "check_val_every_n_epoch": None, "enable_progress_bar": True}
    settings |= {"accumulate_grad_batches": 2, "gradient_clip_val": 5.0, "logger": Recorder()}
    module, trainer = (
        Regression(decay),
        trainer_for(run, max_steps=42, callbacks=[saver, *monitors, *displays], **settings),
    )
    trainer.fit(module, loader(200), loader(16))
    saved_steps = [torch.load(f"saved/{name}")["global_step"] for name in files("saved")]
    is_final = weights(Regression.load_from_checkpoint(saver.last_model_path)) == weights(module)
    return module.result() | {"files": files("saved"), "saved_steps": saved_steps, "is_final": is_final}


@scenario(
    {
        "`EarlyStopping`, `should_stop`, `min_epochs`, `min_steps`": "If one rank stops, all ranks stop.",
        "`ModelCheckpoint(monitor=..., save_top_k=..., every_n_epochs=..., save_last='link')`": "",
        "`ReduceLROnPlateau`": "Each rank decides from its own evaluation of the mean model.",
        "`validate`, `test`, `ckpt_path='best'`, `limit_test_batches`": "If elastic, every rank evaluates all data.",
        "`predict`, `BasePredictionWriter`": "",
        "`save_checkpoint`": "",
        "`strategy.broadcast`, `strategy.barrier`, `strategy.reduce`, `all_gather` before and after training": (
            "Values may consist of tensors, arrays, paths and built-in types."
        ),
    },
    **RESULT,
)
def stopping(run: Run) -> dict[str, Any]:
    class Module(Regression):
        def test_step(self, batch: Any, batch_idx: int) -> None:
            self.log("total", batch[0].sum().float(), reduce_fx="sum", sync_dist=True)
            self.log("rank", float(self.global_rank), sync_dist=True)

        def predict_step(self, batch: Any, batch_idx: int) -> Any:
            return batch[0]

        def setup(self, stage: str) -> None:
            self.gathered = [self.all_gather(torch.tensor(self.global_rank)), self.trainer.strategy.broadcast(run.rank)]

    class Writer(callbacks.BasePredictionWriter):
        def write_on_epoch_end(self, trainer: Any, pl_module: Any, predictions: Any, batch_indices: Any) -> None:
            self.written = [torch.cat(predictions), batch_indices]

    def plateau(optimizer: Any, trainer: Any) -> list[Any]:
        return [{"scheduler": lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.5), "monitor": "distance"}]

    best = callbacks.ModelCheckpoint("best", monitor="distance", save_top_k=3, save_last="link")
    second = callbacks.ModelCheckpoint("second", every_n_epochs=2, save_top_k=-1)
    stopper, writer = callbacks.EarlyStopping("distance", patience=1), Writer("epoch")
    settings = {"max_epochs": 100, "min_epochs": 4, "min_steps": 10, "limit_test_batches": 1.0}
    module, trainer = Module(plateau), trainer_for(run, callbacks=[best, second, stopper, writer], **settings)
    trainer.fit(module, loader(), loader(16))
    values = module.result() | {"best": [files("best"), files("second"), Path(best.best_model_path).name]}
    trainer.save_checkpoint("end/model.ckpt")
    values |= {"end": files("end"), "tested": trainer.test(module, loader(16), ckpt_path="best")}
    values["validated"] = trainer.validate(module, loader(16))[0]["distance"]
    trainer.predict(module, loader(10))
    values["sum"] = trainer.strategy.reduce(torch.tensor(run.rank + 1.0), reduce_op="sum")
    return values | {"written": writer.written, "gathered": module.gathered}


@scenario(
    {
        "`self.log(..., sync_dist=True)` in training": (
            "A mean uses the latest values of all ranks. Sums are extrapolated from this rank's samples, and minima "
            "and maxima are this rank's."
        ),
        "`self.log(..., sync_dist=True)`, torchmetrics and `all_gather` in validation": (
            "Give every rank the whole validation set. `all_gather` returns it with a first dimension of 1."
        ),
        "torchmetrics and `all_gather` in `on_train_epoch_end`": "They cover this rank's batches.",
        "`limit_train_batches`, `check_val_every_n_epoch`, `precision='bf16-mixed'`": "",
    },
    tolerance={"rank": 0.2, "samples": 0.01},  # the first batches know only this rank's value; rounding
)
def metrics(run: Run) -> dict[str, Any]:
    class Module(Regression):
        def __init__(self):
            super().__init__()
            self.total, self.outputs, self.gathered = torchmetrics.SumMetric(), [], []

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            self.log("rank", float(self.global_rank), sync_dist=True, on_epoch=True, on_step=False)
            self.log("samples", float(len(batch[0])), sync_dist=True, on_epoch=True, on_step=False, reduce_fx="sum")
            return super().training_step(batch, batch_idx)

        def validation_step(self, batch: Any, batch_idx: int) -> None:
            self.total.update(batch[0].float())
            self.log("total", self.total)
            self.outputs.append(batch[0])

        def on_validation_epoch_end(self) -> None:
            gathered: Any = self.all_gather(torch.cat(self.outputs))
            self.gathered, self.outputs = gathered.flatten(0, 1).sort().values, []

    settings = {"limit_train_batches": 0.75, "check_val_every_n_epoch": 2, "precision": "bf16-mixed"}
    module, trainer = Module(), trainer_for(run, max_epochs=2, num_sanity_val_steps=0, **settings)
    trainer.fit(module, loader(), loader(16))
    values = {name: trainer.callback_metrics[name] for name in ("rank", "samples", "total")}
    return values | {"gathered": module.gathered, "counters": counters(trainer), "validations": module.validations}


@scenario(
    {
        "`automatic_optimization = False`, several optimizers, `toggle_optimizer`": (
            "The `batch_idx` of `training_step` counts this rank's batches, so that it has no gaps."
        ),
        "schedulers that the module steps": "They advance as often per global step or epoch as with DDP.",
    },
    identical=["weights"],
    covered=["seen"],
)
def manual_optimization(run: Run) -> dict[str, Any]:
    class Module(Regression):
        def training_step(self, batch: Any, batch_idx: int) -> None:
            self.seen += batch[0].tolist()
            optimizers: Any = self.optimizers()
            for optimizer in optimizers[: 1 + (self.current_epoch > 0)]:
                self.toggle_optimizer(optimizer)
                self.manual_backward(self.loss(batch))
                optimizer.step()
                optimizer.zero_grad()
                self.untoggle_optimizer(optimizer)
            self.schedulers[0].step()

        def on_train_epoch_start(self) -> None:
            self.schedulers: Any = self.lr_schedulers()
            if isinstance(self.schedulers[1], lr_scheduler.ReduceLROnPlateau):
                self.schedulers[1].step(1.0)

        def configure_optimizers(self) -> Any:
            first, second = (torch.optim.SGD(part.parameters(), 0.03) for part in (self.backbone, self.head))
            one_cycle = lr_scheduler.OneCycleLR(first, 0.03, self.trainer.estimated_stepping_batches)
            return [first, second], [one_cycle, lr_scheduler.ReduceLROnPlateau(second, patience=0)]

    module = Module()
    module.automatic_optimization = False
    trainer_for(run, max_epochs=3).fit(module, loader())
    return coverage(module) | {"lr": module.result()["lr"]}


@scenario(
    {"`max_steps` with manual optimization": "It counts the steps of all optimizers, as with DDP."},
    identical=["weights"],
    covered=["samples"],
    tolerance={"samples": 40},  # of 240; the ranks stop when they hear of each other's steps
)
def manual_accumulation(run: Run) -> dict[str, Any]:
    class Module(Regression):
        def training_step(self, batch: Any, batch_idx: int) -> None:
            self.seen += batch[0].tolist()
            self.manual_backward(self.loss(batch))
            optimizer: Any = self.optimizers()
            if batch_idx % 2:
                optimizer.step()
                optimizer.zero_grad()

    module, trainer = Module(), trainer_for(run, max_steps=15)
    module.automatic_optimization = False
    trainer.fit(module, loader())
    return {"samples": len(module.seen), "step": trainer.global_step, "weights": weights(module)}


@scenario(
    {
        "unequal batch sizes": "A global step has as many samples as the batches of all ranks together.",
        "custom samplers, `LightningDataModule`, `num_workers`": "",
    },
    **COVERAGE,
)
def unequal_batches(run: Run) -> dict[str, Any]:
    class Data(L.LightningDataModule):
        def train_dataloader(self) -> Any:
            size = (6, 2)[run.rank] if run.is_lasgd else BATCH
            return loader(
                batch_size=size,
                sampler=SubsetRandomSampler(range(0, SAMPLES, 2)),
                num_workers=1,
                multiprocessing_context="fork",
            )

    module = Regression()
    trainer_for(run, max_epochs=1).fit(module, Data())
    values = coverage(module)
    # With DDP, each rank shards a random order of its own.
    return values | {"seen": values["seen"] if run.is_lasgd else list(range(2 * run.rank, SAMPLES, 4))}


@scenario(
    {"several training loaders, `CombinedLoader`": "Each rank loads all batches and trains on its part."}, **COVERAGE
)
def several_loaders(run: Run) -> dict[str, Any]:
    class Module(Regression):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return super().training_step(batch["long"], batch_idx) + self.loss(batch["short"])

    module = Module()
    trainer_for(run, max_epochs=2).fit(module, {"long": loader(96), "short": loader(16)})
    return coverage(module)


@scenario(
    {
        "`on_train_epoch_end`": "A rank that has had no batch in the epoch first runs one that changes nothing.",
        "the default logger and `ModelCheckpoint`, a different seed on each rank": "",
    },
    identical=["weights"],
    slow_rank=0,
)
def short_epochs(run: Run) -> dict[str, Any]:
    class Module(Regression):
        def on_train_epoch_end(self) -> None:
            ends.append([self.current_epoch, self.global_step, bool(self.seen)])
            self.seen = []

    module, ends = Module(), []
    L.seed_everything(run.rank)
    trainer = trainer_for(run, max_epochs=10, logger=True, enable_checkpointing=True)
    trainer.fit(module, loader(8))
    best = os.path.relpath(trainer.checkpoint_callback.best_model_path)
    return {"ends": ends, "weights": weights(module), "best": best, "files": list(map(str, Path().rglob("*.ckpt")))}


class Crash(callbacks.Callback):
    """Kills every rank of the first launch in the step after the one in which a checkpoint has reached `step`."""

    def __init__(self, run: Run, step: int):
        self._run, self._step = run, step

    def on_train_batch_start(self, trainer: Any, pl_module: Any, *_: Any) -> None:  # pyright: ignore
        if not self._run.launch and trainer.global_step >= self._step:
            (self._run.shared / f"arrived-{self._run.rank}").touch()
            while len(list(self._run.shared.glob("arrived-*"))) < self._run.world_size:
                time.sleep(0.01)
            self._run.kill()


@scenario(
    {
        "`ckpt_path`": (
            "Training resumes within the epoch, with any number of ranks. The newest checkpoint of any rank is sent to "
            "the others. A global step keeps the size that it had in the checkpoint."
        )
    },
    launches=(2, 3),
    separate_disks=True,
    **RESULT,
)
def resume(run: Run) -> dict[str, Any]:
    saver = callbacks.ModelCheckpoint("saved", every_n_train_steps=10, save_last=True, save_top_k=0)
    if not run.is_lasgd:  # it repeats samples when it resumes, so the reference is an uninterrupted run
        module, trainer = Regression(decay), trainer_for(run, max_epochs=3 * run.launch, callbacks=[saver])
        trainer.fit(module, loader(288))
        return module.result() | {"covers": True, "files": files("saved")} if run.launch else {}
    if run.launch and run.rank == 0:
        os.remove("saved/last.ckpt")
    module, trainer = Regression(decay), trainer_for(run, max_epochs=3, callbacks=[saver, Crash(run, 30)])
    trainer.fit(module, loader(), ckpt_path="last")
    seen = [index for indices in trainer.strategy._ranks.wait_gather(module.seen) for index in indices]
    # About 30 of 72 steps were done, depending on timing. Resuming at the start or the end of that epoch of 24 steps
    # would leave 48 or 24.
    covers = set(seen) == set(range(SAMPLES)) and 24 < len(seen) / 8 < 48
    return module.result() | {"covers": covers, "files": files("saved")}


@scenario(
    {
        "`IterableDataset`, `use_distributed_sampler=False`": (
            "Each rank cycles over its own data, and resumes where it stopped. Epochs need a length or "
            "`limit_train_batches`."
        )
    },
    launches=(2, 2),
)
def own_stream(run: Run) -> dict[str, Any]:
    class Stream(IterableDataset[Any]):
        def __iter__(self):
            data = dataset(2000)
            rank = trainer.global_rank if run.mode == "elastic" else torch.distributed.get_rank()
            return (data[index] for index in range(rank, len(data), trainer.world_size))

    saver = callbacks.ModelCheckpoint("saved", every_n_train_steps=20, save_last=True)
    module, trainer = Regression(), trainer_for(run, max_steps=20 * (run.launch + 1), callbacks=[saver])
    trainer.fit(module, DataLoader(Stream(), BATCH), ckpt_path="saved/last.ckpt" if run.launch else None)
    seen = (run.earlier[0]["seen"] if run.launch else []) + module.seen
    # DDP starts the stream again. A rank may take a few steps between its checkpoint and the end of the run.
    is_resumed = not run.is_lasgd or (len(seen) - len(set(seen)) <= 4 * BATCH and max(seen) < 2 * len(set(seen)))
    return {"step": trainer.global_step, "is_resumed": is_resumed} | ({} if run.launch else {"seen": module.seen})


@scenario(
    {
        "`WeightAveraging`, `EMAWeightAveraging`": "The result is rank 0's average over time, on all ranks.",
        "`BaseFinetuning`, `BackboneFinetuning`": "",
    },
    **RESULT,
)
def moving_average(run: Run) -> dict[str, Any]:
    average: Any = callbacks.EMAWeightAveraging(decay=0.8, update_every_n_steps=2)
    finetuning, saver = (
        callbacks.BackboneFinetuning(1, backbone_initial_ratio_lr=0.5),
        callbacks.ModelCheckpoint("saved"),
    )
    module = Regression()
    trainer_for(run, max_epochs=4, callbacks=[average, finetuning, saver]).fit(module, loader(), loader(16))
    is_saved = weights(Regression.load_from_checkpoint(saver.best_model_path)) == weights(module)
    return module.result() | {"updates": average._average_model.n_averaged, "is_saved": bool(run.rank or is_saved)}


@scenario({"`StochasticWeightAveraging`": "The result is rank 0's average over time, on all ranks."}, **RESULT)
def stochastic_weight_averaging(run: Run) -> dict[str, Any]:
    average: Any = callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=3, annealing_epochs=2)
    module = Regression(lambda optimizer, _: [lr_scheduler.ExponentialLR(optimizer, 0.9)])
    trainer_for(run, max_epochs=4, callbacks=[average]).fit(module, loader())
    is_average = run.rank or weights(average._average_model) == weights(module)
    return module.result() | {"updates": average.n_averaged, "is_average": bool(is_average)}


@scenario(
    {"`max_time`, `Timer`, `ModelCheckpoint(train_time_interval=...)`, `max_epochs=-1`": ""},
    identical=["weights", "step"],
)
def time_limit(run: Run) -> dict[str, Any]:
    saver = callbacks.ModelCheckpoint("saved", train_time_interval=timedelta(seconds=0.2))
    module, trainer = Regression(), trainer_for(run, max_time=timedelta(seconds=1), callbacks=[saver])
    trainer.fit(module, loader())
    trainer.strategy.barrier()  # under DDP, rank 0 may still be deleting the previous checkpoint
    values = {"files": len(files("saved")), "exists": os.path.exists(saver.best_model_path)}
    return values | {"weights": weights(module), "max_epochs": trainer.max_epochs, "step": trainer.global_step}


@scenario(
    {"several calls of `fit` in one script, `fast_dev_run`": ""},
    **COVERAGE,
)
def several_fits(run: Run) -> dict[str, Any]:
    module = Regression()
    trainer_for(run, fast_dev_run=2).fit(module, loader(), loader(16))
    values = {"development": counters(module.trainer)}
    module.seen, trainer = [], trainer_for(run, max_epochs=1)
    trainer.fit(module, loader(96))
    trainer.fit_loop.max_epochs = 2
    trainer.fit(module, loader(48))
    return coverage(module) | values


@scenario(
    {"`OnExceptionCheckpoint`, `ModelCheckpoint(save_on_exception=True)`, SIGTERM": "Not before the first step."},
    launches=(2, 2),
    slow_rank=None,
)
def exceptions(run: Run) -> dict[str, Any]:
    def fail(trainer: Any, *_: Any) -> None:
        if not run.launch and trainer.global_step >= 10 and (run.rank == 1 or run.mode != "static"):
            os.kill(os.getpid(), signal.SIGTERM)

    saver = callbacks.ModelCheckpoint("saved", save_on_exception=True)
    failure = callbacks.LambdaCallback(on_train_epoch_start=fail)
    trainer = trainer_for(run, max_epochs=2, callbacks=[callbacks.OnExceptionCheckpoint("failed"), saver, failure])
    had_checkpoint, module = files("failed"), Regression()
    with contextlib.suppress(*() if run.launch else (Exception, SystemExit)):
        trainer.fit(module, loader())
    # DDP leaves out most of the interrupted epoch.
    is_complete = trainer.global_step == 48 or not run.is_lasgd
    return {"had_checkpoint": had_checkpoint, "is_complete": is_complete, "is_resumed": min(module.steps) > 10}


@scenario(
    {"a rank that is killed and restarted": "It joins the run at its current step, whatever checkpoint it has."},
    separate_disks=True,
    restarts=True,
    **RESULT,
)
def rejoin(run: Run) -> dict[str, Any]:
    class Module(Regression):
        def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
            if run.mode != "elastic" or (run.shared / "joined").exists():
                return
            if run.is_restarted:
                (run.shared / "joined").touch()
            elif run.rank == 0 and self.global_step > 72:
                os.remove("saved/last.ckpt")
                run.kill()
            elif self.global_step > 80:
                time.sleep(0.5)  # so that the run lasts until the other rank is back

    def schedule(optimizer: Any, trainer: Any) -> list[Any]:
        plateau = lr_scheduler.ReduceLROnPlateau(optimizer, "max", 0.7, patience=0)  # reduces after epochs 1 and 2
        return [{"scheduler": plateau, "monitor": "distance"}]

    saver = callbacks.ModelCheckpoint("saved", save_last=True, enable_version_counter=False, save_top_k=1)
    module, trainer = Module(schedule), trainer_for(run, max_epochs=8, callbacks=[saver])
    trainer.fit(module, loader(), loader(16), ckpt_path="last")
    values = module.result() | {"counters": counters(trainer)[:-1], "validations": module.validations[-1]}
    return values | {"last": torch.load("saved/last.ckpt")["global_step"]}


@scenario(
    {
        "a checkpoint that is truncated, missing on all ranks, or of another model or dataset": "No file is changed.",
        "datasets whose lengths differ between ranks, or with fewer samples than ranks": "",
    },
    refused="another dataset",
    launches=(2, 2),
    slow_rank=None,
)
def bad_input(run: Run) -> None:
    def fit(module: Any, data: Any, path: str | None, epochs: int = 2) -> None:
        savers = [callbacks.ModelCheckpoint("saved", save_last=True, save_on_exception=True)]
        savers += [callbacks.OnExceptionCheckpoint("saved", "last")] if run.launch and path else []  # pyright: ignore
        try:
            trainer_for(run, max_epochs=epochs, callbacks=savers).fit(module, data, ckpt_path=path)
        finally:
            assert not run.launch or before == {path: path.read_bytes() for path in Path("saved").glob("*.ckpt")}

    before = {path: path.read_bytes() for path in Path("saved").glob("*.ckpt")}
    if not run.launch:
        return fit(Regression(), loader(32), None, epochs=1)
    Path(f"half-{run.rank}.ckpt").write_bytes(before[Path("saved/last.ckpt")][:1000])
    for module, data, path, message in [
        (Regression(), loader(32), f"half-{run.rank}.ckpt", "truncated"),
        (Regression(), loader(32), "missing.ckpt", "no rank has the checkpoint"),
        (Regression(width=9), loader(32), "last", "another model"),
        (Regression(), loader(32 + run.rank), None, "differs between the ranks"),
        *[(Regression(), loader(1), None, "fewer than|less than")] * (run.mode == "static"),  # it ends an elastic run
    ]:
        with pytest.raises(ConfigurationError, match=message):
            fit(module, data, path)
    other = TensorDataset(*(tensor + 1 for tensor in dataset(32).tensors))
    return fit(Regression(), DataLoader(other, BATCH), "last")


@scenario(
    {
        "`sync_batchnorm=True`": "Leave it out. The running statistics are averaged.",
        "`reload_dataloaders_every_n_epochs`": "Call `fit` once per loader.",
        "`overfit_batches`": "Use a `Subset`.",
        "`GradientAccumulationScheduler`": "Use a constant `accumulate_grad_batches`.",
        "`ModelPruning`": "Prune before or after `fit`.",
        "`LearningRateFinder`, `BatchSizeFinder`, `Tuner`": "Run them with `devices=1`.",
        "`StochasticWeightAveraging` with batch normalization": "Use `WeightAveraging`.",
        "`training_step(dataloader_iter)`": "Use `training_step(batch, batch_idx)`.",
        "epochs over data without a length": "Define `__len__`, set `limit_train_batches`, or count in steps.",
        "`all_gather` in `training_step`": "Compute the loss from this rank's batch.",
    },
    refused="all_gather in a training step",
)
def unsupported(run: Run) -> None:
    class Iterating(Regression):
        def training_step(self, dataloader_iter: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
            return self.loss(next(dataloader_iter)[0])

    class Gathering(Regression):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return self.all_gather(self.loss(batch), sync_grads=True).mean()  # pyright: ignore

    normalized = Regression()
    normalized.head = nn.BatchNorm1d(8)  # pyright: ignore[reportAttributeAccessIssue]
    for settings, remedy in [
        ({"sync_batchnorm": True}, "Leave it out"),
        ({"reload_dataloaders_every_n_epochs": 1}, "once per loader"),
        ({"overfit_batches": 1}, "Subset"),
        ({"callbacks": [callbacks.GradientAccumulationScheduler({1: 2})]}, "constant"),
        ({"callbacks": [callbacks.ModelPruning("l1_unstructured")]}, "before or after"),
        ({"callbacks": [callbacks.BatchSizeFinder()]}, "devices=1"),
        ({"callbacks": [callbacks.StochasticWeightAveraging(0.1)]}, "Use WeightAveraging"),
    ]:
        with pytest.raises(ConfigurationError, match=remedy):
            trainer_for(run, max_epochs=1, **settings).fit(normalized, loader())
    with pytest.raises(ConfigurationError, match="devices=1"):
        Tuner(trainer_for(run, max_epochs=1)).lr_find(Regression(), loader())
    with pytest.raises(ConfigurationError, match="batch_idx"):
        trainer_for(run, max_epochs=1).fit(Iterating(), loader())
    with pytest.raises(ConfigurationError, match="limit_train_batches"):
        trainer_for(run, {"batch_size": BATCH}, max_epochs=1).fit(Regression(), (b for b in loader()))
    trainer_for(run, max_epochs=1).fit(Gathering(), loader())

"""Compares lasgd with DDP for scripts that write to their weights or have unusual parameters, in
virtual time.

Two ranks run `lasgd.attach`. The reference is one process with their joint batch, which is what DDP
computes. A task holds its bar if lasgd's median held-out error is at most the reference's largest
over the seeds. The task `plain` has nothing unusual, and shows the cost of the wire format itself.

    python benchmarks/accuracy/unusual_scripts.py                    three seeds, about 8 minutes
    python benchmarks/accuracy/unusual_scripts.py --quick            smoke test
"""

from __future__ import annotations

import copy
import functools
import statistics
import sys
import warnings
from collections.abc import Callable, Iterable
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.ao import quantization
from torch.nn.utils import prune
from torch.utils.data import DataLoader, TensorDataset

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import lasgd
from faults.scripts import Machine, run_script
from shared.reporting import Bar, Report, make_parser, result_path, run_card, spread

RANKS, BATCH_SIZE, EPOCHS, SAMPLES, WIDTH = 2, 32, 6, 2048, 128


class Task:
    """A regression on the outputs of a random network. Subclasses add what is unusual."""

    batch_size = BATCH_SIZE

    def __init__(self, seed: int):
        torch.manual_seed(seed)
        inputs, targets = self.create_data()
        split = len(inputs) * 3 // 4
        self.data = TensorDataset(inputs[:split], targets[:split])
        self.held_out = (inputs[split:], targets[split:])
        self.model = self.create_model()
        self.optimizer = self.create_optimizer()

    def create_data(self) -> tuple[Tensor, Tensor]:
        inputs = torch.randn(SAMPLES * 4 // 3, 24)
        targets = (inputs @ torch.randn(24, 16) / 5).tanh() @ torch.randn(16, 2)
        return inputs, targets / targets.std() + 0.1 * torch.randn_like(targets)

    def create_model(self) -> nn.Module:
        return nn.Sequential(
            nn.Linear(24, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 2)
        )

    def create_optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.model.parameters(), lr=2e-3)

    def started(self) -> None:
        """Called after `attach`, before the first step."""

    def stepped(self) -> None:
        """Called after every step."""

    def epoch_done(self, epoch: int) -> None:
        """Called after every epoch."""

    def train(
        self, epochs: Iterable[int], batches: Callable[[], Iterable], compute: Callable[[], None]
    ) -> float:
        """Trains with a learning rate that falls linearly, and returns the held-out mean squared
        error.
        """
        rates = [group["lr"] for group in self.optimizer.param_groups]
        self.started()
        for epoch in epochs:
            for group, rate in zip(self.optimizer.param_groups, rates, strict=True):
                group["lr"] = rate * (1 - epoch / EPOCHS)
            for inputs, targets in batches():
                nn.functional.mse_loss(self.model(inputs), targets).backward()
                compute()
                self.optimizer.step()
                self.optimizer.zero_grad()
                self.stepped()
            self.epoch_done(epoch)
        inputs, targets = self.held_out
        return nn.functional.mse_loss(self.model.eval()(inputs), targets).item()


class LateLoad(Task):
    def __init__(self, seed: int):
        super().__init__(seed)
        self.pretrained = self.create_model()
        optimizer = torch.optim.Adam(self.pretrained.parameters(), lr=2e-3)
        for indices in torch.randint(len(self.data), (100, 64)):
            inputs, targets = self.data[indices]
            optimizer.zero_grad()
            nn.functional.mse_loss(self.pretrained(inputs), targets).backward()
            optimizer.step()

    def started(self) -> None:
        self.model.load_state_dict(self.pretrained.state_dict())


class Rollback(Task):
    def epoch_done(self, epoch: int) -> None:
        if epoch == 1:
            self.saved = copy.deepcopy(self.model.state_dict())
        if epoch == 3:
            self.model.load_state_dict(self.saved)


class Mask(Task):
    mask: Tensor | None = None

    def stepped(self) -> None:
        if self.mask is not None:
            self.model[2].weight.data.mul_(self.mask)

    def epoch_done(self, epoch: int) -> None:
        if epoch == 1:
            magnitudes = self.model[2].weight.detach().abs()
            self.mask = magnitudes > magnitudes.quantile(0.75)
            self.stepped()


class Clamp(Task):
    def stepped(self) -> None:
        for parameter in self.model.parameters():
            parameter.data.clamp_(-0.12, 0.12)


class Pruning(Task):
    def create_model(self) -> nn.Module:
        model = super().create_model()
        prune.identity(model[2], "weight")
        return model

    def epoch_done(self, epoch: int) -> None:
        if epoch < 4:
            prune.l1_unstructured(self.model[2], "weight", amount=0.3)


class Quantization(Task):
    def create_model(self) -> nn.Module:
        model = quantization.QuantWrapper(super().create_model())
        model.qconfig = quantization.get_default_qat_qconfig()
        return quantization.prepare_qat(model)


class ModelWithConstant(nn.Module):
    def __init__(self, body: nn.Module):
        super().__init__()
        self.constant, self.body = nn.Parameter(torch.zeros(())), body

    def forward(self, inputs: Tensor) -> Tensor:
        return self.body(inputs[:, 1:]) + 1e6 * self.constant * inputs[:, :1]


class SmallConstant(Task):
    def create_data(self) -> tuple[Tensor, Tensor]:
        inputs, targets = super().create_data()
        cause = torch.randn(len(inputs), 1)
        return torch.cat([cause, inputs], 1), targets + cause

    def create_model(self) -> nn.Module:
        return ModelWithConstant(super().create_model())

    def create_optimizer(self) -> torch.optim.Optimizer:
        groups = [
            {"params": [self.model.constant], "lr": 3e-8},
            {"params": self.model.body.parameters()},
        ]
        return torch.optim.Adam(groups, lr=2e-3)


class RareRows(Task):
    """The target is the sum of the values of three rows, each of which is in about every tenth
    batch.
    """

    ROWS = 1000

    def create_data(self) -> tuple[Tensor, Tensor]:
        rows = torch.randint(self.ROWS, (SAMPLES * 4 // 3, 3))
        return rows, torch.randn(self.ROWS, 4)[rows].sum(1)

    def create_model(self) -> nn.Module:
        return nn.EmbeddingBag.from_pretrained(torch.zeros(self.ROWS, 4), freeze=False, mode="sum")

    def create_optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.Adagrad(self.model.parameters(), lr=0.3)


class RareRowsWithAdam(RareRows):
    def create_optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.model.parameters(), lr=0.03)


class Words(Task):
    """A network on the mean embedding of eight words, whose frequencies follow Zipf's law."""

    ROWS = 2000

    def create_data(self) -> tuple[Tensor, Tensor]:
        frequencies = 1 / torch.arange(10.0, self.ROWS + 10)
        count = SAMPLES * 4 // 3
        words = torch.multinomial(frequencies, 8 * count, replacement=True).view(count, 8)
        meanings = torch.randn(self.ROWS, 2)[words].sum(1) / 8**0.5
        return words, meanings.tanh()

    def create_model(self) -> nn.Module:
        table = nn.EmbeddingBag.from_pretrained(0.1 * torch.randn(self.ROWS, 8), freeze=False)
        return nn.Sequential(table, nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 2))

    def create_optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.model.parameters(), lr=0.003)


class WordsWithAdagrad(Words):
    def create_optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.Adagrad(self.model.parameters(), lr=0.03)


class WordsWithRMSprop(Words):
    def create_optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.RMSprop(self.model.parameters(), lr=0.002)


TASKS = {
    "plain": Task,
    "late_load": LateLoad,
    "rollback": Rollback,
    "mask": Mask,
    "clamp": Clamp,
    "pruning": Pruning,
    "quantization": Quantization,
    "small_constant": SmallConstant,
    "rare_rows": RareRows,
    "rare_rows_adam": RareRowsWithAdam,
    "words": Words,
    "words_adagrad": WordsWithAdagrad,
    "words_rmsprop": WordsWithRMSprop,
}


def reference_error(kind: type[Task], seed: int) -> float:
    task = kind(seed)
    loader = DataLoader(task.data, RANKS * task.batch_size, shuffle=True)
    return task.train(range(EPOCHS), lambda: loader, lambda: None)


def lasgd_error(kind: type[Task], seed: int, wire: str) -> float:
    def script(machine: Machine) -> float:
        task = kind(seed)
        loader = DataLoader(task.data, task.batch_size, sampler=lasgd.ElasticSampler(task.data))
        budget = {"samples": EPOCHS * len(task.data), "batch_size": task.batch_size}
        averaging = lasgd.attach(
            task.model, task.optimizer, **budget, config=lasgd.AveragingConfig(wire=wire)
        )
        with averaging:
            return task.train(
                averaging.epochs(EPOCHS),
                functools.partial(averaging.batches, loader),
                machine.compute,
            )

    return run_script(script, (0.4,) * RANKS, seed=seed).values[0]


def main() -> int:
    parser = make_parser("unusual_scripts", __doc__)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--wires", nargs="+", default=["fp32", "sparse"])
    arguments = parser.parse_args()
    warnings.filterwarnings("ignore", module="torch.ao")
    warnings.filterwarnings("ignore", message="torch.ao")
    seeds = range(arguments.seed, arguments.seed + (1 if arguments.quick else 3))
    report = Report(
        "unusual_scripts",
        run_card({"ranks": RANKS, "epochs": EPOCHS, "wires": arguments.wires}, seeds),
    )
    for name in arguments.tasks:
        reference = [reference_error(TASKS[name], seed) for seed in seeds]
        report.figures[f"{name}, DDP"] = spread(reference)
        for wire in arguments.wires:
            errors = [lasgd_error(TASKS[name], seed, wire) for seed in seeds]
            report.figures[f"{name}, {wire}"] = spread(errors)
            error_range, limit = (min(errors), max(errors)), round(max(reference), 4)
            report.add(
                Bar(
                    f"{name}, {wire}",
                    statistics.median(errors),
                    at_most=limit,
                    value_range=error_range,
                )
            )
    return report.finish(
        result_path("unusual_scripts", arguments, len(arguments.tasks) == len(TASKS))
    )


if __name__ == "__main__":
    sys.exit(main())

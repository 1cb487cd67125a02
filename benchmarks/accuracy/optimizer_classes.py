"""Measures which rule of optimizer_rules.py suits further optimizers, in virtual time.

    pip install prodigyopt schedulefree lion-pytorch bitsandbytes transformers
    python benchmarks/accuracy/optimizer_classes.py            all optimizers, three seeds
    python benchmarks/accuracy/optimizer_classes.py --quick    smoke test

A perceptron predicts the next character of a text. Two and four ranks split the batch size, and are
compared with one process that has whole batches and the same hyperparameters. The learning rate is
the best one for that process. Each optimizer runs unchanged, with Adam's rule if it has `betas`,
and with RMSprop's, which only multiplies the learning rate by n^(3/8).

A class deserves a rule that beats the unchanged optimizer with every seed at both world sizes, and
whose mean loss is at most 2.5 % above that of one process. A test checks that the library agrees.
"""

from __future__ import annotations

import functools
import importlib
import importlib.metadata
import math
import statistics
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer

from lasgd.core.update_rule.outer_momentum import RULES, Rule, class_name
from shared import char_lm
from shared.development_clusters import Cluster
from shared.development_runs import create_loops, train_loops
from shared.development_tasks import ALPHABET, Task
from shared.reporting import Bar, Report, make_parser, read_results, result_path, run_card
from shared.virtual_training import TrainingLoop

WORLD_SIZES = (2, 4)
BATCH = 32
"""The batch size of one process, which the ranks split."""
STEPS = 150
QUICK_STEPS = 20
DELAY = 4.0
"""The duration of an fp32 all-reduce of the whole model, in local steps."""
CONTEXT = 4
MAX_EXCESS = 0.025
MAX_TRAINED_LOSS = 3.5
"""The untrained model has a loss of 4.9, which all rules would match."""
PACKAGES = ("prodigyopt", "schedulefree", "lion-pytorch", "bitsandbytes", "transformers")


@dataclass(frozen=True)
class Candidate:
    """An optimizer class, and its arguments."""

    path: str
    lr: float
    """Where the search for the learning rate starts."""
    options: Mapping[str, Any] = field(default_factory=dict)
    is_tuned: bool = True
    is_schedule_free: bool = False

    @property
    def kind(self) -> type:
        """The class, which is imported only now."""
        module, _, name = self.path.rpartition(".")
        return getattr(importlib.import_module(module), name)

    def create(self, model: nn.Module, lr: float) -> list[Optimizer]:
        """Returns the optimizer, ready for its first step."""
        optimizer = self.kind(model.parameters(), lr=lr, **self.options)
        if self.is_schedule_free:
            optimizer.train()
        return [optimizer]


CANDIDATES = {
    # It estimates its own step size. With `use_bias_correction` and `safeguard_warmup`, that takes
    # longer than this run.
    "Prodigy": Candidate("prodigyopt.Prodigy", 1.0, is_tuned=False),
    "schedule-free AdamW": Candidate(
        "schedulefree.AdamWScheduleFree", 0.04, {"warmup_steps": 8}, is_schedule_free=True
    ),
    "Lion": Candidate("lion_pytorch.Lion", 0.005, {"weight_decay": 0.1}),
    "Adafactor of PyTorch": Candidate("torch.optim.Adafactor", 0.1),
    "Adafactor of Transformers": Candidate(  # with the arguments that its Trainer passes
        "transformers.optimization.Adafactor",
        0.02,
        {"scale_parameter": False, "relative_step": False},
    ),
    "AdamW8bit": Candidate("bitsandbytes.optim.AdamW8bit", 0.02),
}


def create_model() -> nn.Module:
    """Returns the perceptron. bitsandbytes quantizes the state of both its linear layers."""
    return nn.Sequential(
        nn.Embedding(ALPHABET, 16),
        nn.Flatten(),
        nn.Linear(16 * CONTEXT, 64, bias=False),
        nn.GELU(),
        nn.Linear(64, ALPHABET, bias=False),
    )


@functools.cache
def _windows(is_held_out: bool) -> Tensor:
    """Returns all runs of characters, (N, CONTEXT + 1). The last tenth of the text is held out."""
    text = torch.tensor(list(char_lm.help_texts().encode("ascii", "replace")))
    part = text.tensor_split([len(text) * 9 // 10])[is_held_out]
    return part.unfold(0, CONTEXT + 1, 1)


def _loss(model: nn.Module, generator: torch.Generator, count: int, is_held_out: bool) -> Tensor:
    windows = _windows(is_held_out)
    batch = windows[torch.randint(len(windows), (count,), generator=generator)]
    return functional.cross_entropy(model(batch[:, :-1]), batch[:, -1])


def train(candidate: Candidate, task: Task, lr: float, ranks: int, seed: int) -> float:
    """Returns the held-out loss after `ranks` have split the task's batch size."""
    task = replace(task, batch_size=task.batch_size // ranks)
    loops = create_loops(task, ranks, lr, seed)
    if candidate.is_schedule_free:
        for loop in loops:
            loop.schedule = lambda _: 1.0

    if ranks == 1:
        model = _train_alone(loops[0], task.steps)
    else:
        model = train_loops(task, Cluster((1,) * ranks, DELAY), loops, seed)
    if model is None:
        return math.inf
    if candidate.is_schedule_free:  # it evaluates other weights than it trains
        optimizer: Any = next(loop.optimizers[0] for loop in loops if loop.model is model)
        optimizer.eval()
    return task.held_out_loss(model)


def _train_alone(loop: TrainingLoop, steps: int) -> nn.Module:
    for step in range(steps):
        loop.gradient()
        loop.update(step / steps)
    return loop.model


def tune_lr(candidate: Candidate, task: Task, seed: int) -> float:
    """Returns a learning rate with which one process does better than with half or twice it."""
    loss_at = functools.cache(lambda lr: train(candidate, task, lr, 1, seed))
    lr = candidate.lr
    while (best := min((lr, lr / 2, lr * 2), key=loss_at)) != lr:
        lr = best
    return lr


def measure(candidate: Candidate, steps: int, seeds: Sequence[int]) -> dict[str, Any]:
    """Returns the losses of one process, and those of the ranks by rule, world size and seed."""
    options = {"max_gradient_norm": None, "held_out_samples": 10_000}
    task = Task(create_model, _loss, candidate.create, candidate.lr, BATCH, steps, **options)
    lr = tune_lr(candidate, task, seeds[0]) if candidate.is_tuned else candidate.lr
    alone = [train(candidate, task, lr, 1, seed) for seed in seeds]
    if steps == STEPS and max(alone) > MAX_TRAINED_LOSS:
        raise RuntimeError(f"{candidate.path} does not learn in one process: losses {alone}")

    rules = [Rule.UNCHANGED, Rule.RMSPROP]
    if "betas" in candidate.create(create_model(), lr)[0].defaults:
        rules.append(Rule.ADAM)
    name = class_name(candidate.kind)
    losses = {}
    for rule in rules:
        with mock.patch.dict(RULES, {name: rule}):
            losses[rule.name] = [
                [train(candidate, task, lr, ranks, seed) for seed in seeds] for ranks in WORLD_SIZES
            ]
    return {"class": name, "lr": lr, "alone": alone, "losses": losses}


def max_excess(alone: Sequence[float], by_world_size: Sequence[Sequence[float]]) -> float:
    """Returns the fraction by which the mean loss exceeds `alone` at the worse world size."""
    return max(map(statistics.fmean, by_world_size)) / statistics.fmean(alone) - 1


def deserved_rule(alone: Sequence[float], losses: Mapping[str, Sequence[Sequence[float]]]) -> str:
    """Returns the name of the best rule that meets the conditions of the module's docstring."""
    unchanged = torch.tensor(losses[Rule.UNCHANGED.name])
    excesses = {}
    for name, by_world_size in losses.items():
        excess = max_excess(alone, by_world_size)
        is_better = bool((torch.tensor(by_world_size) < unchanged).all())
        if is_better and excess <= MAX_EXCESS:
            excesses[name] = excess
    return min(excesses, key=excesses.__getitem__, default=Rule.UNCHANGED.name)


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("optimizer_classes", __doc__)
    parser.add_argument(
        "--only", choices=CANDIDATES, help="take the other optimizers from the stored result"
    )
    arguments = parser.parse_args(argv)
    torch.set_num_threads(1)
    steps = QUICK_STEPS if arguments.quick else STEPS
    seeds = range(arguments.seed, arguments.seed + (1 if arguments.quick else 3))
    settings = {
        "quick": arguments.quick,
        "world_sizes": WORLD_SIZES,
        "steps": steps,
        "batch_size": BATCH,
        "delay": DELAY,
        "packages": {package: importlib.metadata.version(package) for package in PACKAGES},
    }
    report = Report("optimizer_classes", run_card(settings, seeds))

    if arguments.only:
        stored = read_results()["optimizer_classes"]
        report.figures.update(stored["figures"])
        report.notes.append(
            f"Only {arguments.only} was run. The other losses are those stored with commit "
            f"{stored['card']['commit']}."
        )

    for name, candidate in CANDIDATES.items():
        if arguments.only in (None, name):
            report.figures[name] = measure(candidate, steps, seeds)
        figures = report.figures[name]
        figures["rule"] = deserved_rule(figures["alone"], figures["losses"])
        print(f"    {name}: {figures}", flush=True)
        excess = max_excess(figures["alone"], figures["losses"][figures["rule"]])
        what = f"{name}: loss above one process"
        report.add(Bar(what, 100 * excess, at_most=100 * MAX_EXCESS, unit=" %"))
    return report.finish(result_path("optimizer_classes", arguments))


if __name__ == "__main__":
    sys.exit(main())

"""Measures the optimizer classes of other packages on two ranks with D = 10, in virtual time.

    pip install timm transformers bitsandbytes torchao deepspeed lion-pytorch
    pip install prodigyopt schedulefree ultralytics
    python benchmarks/census/optimizers.py --jobs 2

Each trains the census's perceptron for characters, with the best learning rate of DDP. Classes that
keep their hyperparameters also run with the nearest other family.
"""

import math
import os
import pkgutil
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from census import networks, tasks, training
from census.runs import SEEDS, efficiency
from lasgd.averaging.update_rule.families import family_of
from shared import stored_runs
from shared.coordinate_search import search_lr
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns

RANKS = 2
DELAY = 10
BATCH_SIZE = 256
STEPS = 400
MIN_EFFICIENCY = 0.8
ENVIRONMENT = {"YOLO_OFFLINE": "true", "DS_ACCELERATOR": "cpu", "TORCHDYNAMO_DISABLE": "1"}
"""These switch off the telemetry of Ultralytics, and the slow compilation of torchao's steps."""


@dataclass(frozen=True)
class Candidate:
    """The arguments of an optimizer class."""

    lr: float = 0.02
    """Where the search for the learning rate starts."""
    options: Mapping[str, Any] = field(default_factory=lambda: {"weight_decay": 0.1})
    other_family: str | None = None
    has_muon_group: bool = False
    """Whether the hidden matrices are in a group with `use_muon`."""


_COUPLED = Candidate(options={"weight_decay": 1e-5})
_SGD = Candidate(0.2, {"momentum": 0.9, "weight_decay": 1e-4})
_LION = Candidate(0.005)
CANDIDATES = {
    "torch.optim.NAdam": _COUPLED,
    "torch.optim.RAdam": Candidate(0.04, _COUPLED.options),
    "torch.optim.Adafactor": Candidate(0.08, {}, "adafactor"),
    "transformers.optimization.Adafactor": Candidate(
        options={"scale_parameter": False, "relative_step": False}  # as its Trainer passes them
    ),
    "lion_pytorch.Lion": _LION,
    "prodigyopt.Prodigy": Candidate(1.0, other_family="adamw"),
    "schedulefree.AdamWScheduleFree": Candidate(0.02, {"warmup_steps": 20}, "unchanged"),
    "schedulefree.RAdamScheduleFree": Candidate(0.04, {}),
    "schedulefree.SGDScheduleFree": Candidate(2.0, {"warmup_steps": 20}),
    "ultralytics.optim.MuSGD": Candidate(
        0.1, {"momentum": 0.9, "nesterov": True, "muon": 0.2, "sgd": 1.0}, "muon", True
    ),
    "timm.optim.AdamWLegacy": Candidate(),
    "timm.optim.AdamP": Candidate(),
    "timm.optim.NAdamW": Candidate(),
    "timm.optim.NAdamLegacy": _COUPLED,
    "timm.optim.RAdamLegacy": Candidate(0.04),
    "timm.optim.Lamb": Candidate(0.08),
    "timm.optim.Lion": _LION,
    "timm.optim.Adafactor": Candidate(0.08, {}),
    "timm.optim.Muon": Candidate(),
    "timm.optim.SGDW": _SGD,
    "timm.optim.SGDP": _SGD,
    "torchao.optim.Adam8bit": _COUPLED,
    "torchao.optim.AdamW4bit": Candidate(),
    "bitsandbytes.optim.Adam8bit": Candidate(),
    "bitsandbytes.optim.AdamW": Candidate(),
    "bitsandbytes.optim.Lion8bit": _LION,
    "bitsandbytes.optim.SGD": _SGD,
    "deepspeed.ops.adam.DeepSpeedCPUAdam": Candidate(),
    "deepspeed.runtime.zero.muon.original_muon.SingleDeviceMuonWithAuxAdam": Candidate(
        options={}, has_muon_group=True
    ),
}


def create(name: str, family: str | None, model: nn.Module, lr: float) -> list[Any]:
    """Returns the optimizer of the class `name`, with its own family unless one is given."""
    candidate = CANDIDATES[name]
    groups = [{"params": list(model.parameters())}]
    if candidate.has_muon_group:
        matrices, others = tasks.split_hidden_matrices(model)
        groups = [{"params": matrices, "use_muon": True}, {"params": others, "use_muon": False}]
    options = {"lr": lr, **candidate.options}
    if name.endswith("WithAuxAdam"):  # it takes no defaults
        groups = [group | options for group in groups]
        options = {}
    optimizer = pkgutil.resolve_name(name)(groups, **options)
    if family is not None:
        optimizer.lasgd_family = family
    return [optimizer]


def make_task(name: str, lr: float, steps: int, family: str | None = None) -> tasks.Task:
    schedule = tasks.constant if "ScheduleFree" in name else tasks.cosine
    optimizers = partial(create, name, family)
    return tasks.Task(networks.Ngram, optimizers, lr, BATCH_SIZE, steps, schedule)


def measure(name: str, steps: int) -> dict[str, Any]:
    """Returns the family of a class, its learning rate, and the efficiency of each family."""
    torch.set_num_threads(1)
    candidate = CANDIDATES[name]

    @cache
    def ddp_loss(lr: float, steps: int = steps, seed: int = SEEDS[0]) -> float:
        return training.train_ddp(make_task(name, lr, steps), RANKS, seed)

    lr = search_lr(lambda lr: ddp_loss(lr, steps, SEEDS[0]), candidate.lr)
    whole = [ddp_loss(lr, steps, seed) for seed in SEEDS]
    half = [ddp_loss(lr, steps // 2, seed) for seed in SEEDS]
    [optimizer] = create(name, None, networks.Ngram(), lr)
    family = family_of(optimizer).name
    by_family = {}
    for each in filter(None, (family, candidate.other_family)):
        task = make_task(name, lr, steps, each)
        ours = [training.train_lasgd(task, RANKS, DELAY, seed) for seed in SEEDS]
        by_family[each] = efficiency(ours, whole, half) if math.inf not in whole else None
    return {"lr": lr, "ddp": whole, "family": family, "efficiencies": by_family}


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        yield Bar(name, run["efficiencies"][run["family"]], at_least=MIN_EFFICIENCY)


def main() -> int:
    parser = make_parser("census_optimizers", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--matching", default="", help="select the classes that contain this text")
    arguments = parser.parse_args()
    os.environ.update(ENVIRONMENT)
    steps = STEPS // 20 if arguments.quick else STEPS
    card = run_card({"ranks": RANKS, "delay": DELAY, "steps": steps}, SEEDS)
    stored = StoredRuns("census_optimizers", arguments, card, bars)
    with ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool:

        def wait_measured(name: str) -> dict[str, Any]:
            return pool.submit(measure, name, steps).result()

        names = [name for name in CANDIDATES if arguments.matching in name]
        stored.measure({name: partial(wait_measured, name) for name in names})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

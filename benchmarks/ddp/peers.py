"""Compares our untuned default with tuned peers for slow links, on two hosts. Needs root.

    python benchmarks/ddp/peers.py --data cifar10 --cache images --torchft-python other/bin/python

The peers are torchft's Streaming DiLoCo, and PyTorch's PowerSGD hook and post-local SGD. torchft
needs an environment of its own, with the same PyTorch, because it has no build for Python 3.14.
torchft 0.2 also needs `opentelemetry-sdk==1.39.*`, whose telemetry it leaves off.

A transformer and a ResNet train with real compute. Each peer's settings are searched one at a
time with the first seed, for the shortest time to DDP's loss. That is the duration of the run
divided by its statistical efficiency (census/runs.py). Two other seeds then give the result.
"""

import json
import math
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from census import data
from census.runs import efficiency
from ddp.hosts import PROGRAMS, UNLIMITED, link_for, run_on_hosts
from shared import small_images
from shared.char_lm import help_tokens
from shared.coordinate_search import Settings, search, search_lr
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_peers"
STEPS = 400
TASKS = {"transformer": {"batch_size": 12, "lr": 0.008}, "resnet": {"batch_size": 48, "lr": 0.2}}
"""The batch of one host, and the learning rate at which the search for DDP's begins."""
PEERS = {"diloco": "Streaming DiLoCo", "powersgd": "PowerSGD", "post-local": "post-local SGD"}
MIN_SPEEDUPS = {10: 1.0, 100: 1.3}
"""By D, over the best peer."""
TUNING_SEED = 0
SEEDS = (1, 2)


def search_space(method: str, delay: int, lr: float) -> tuple[Settings, dict[str, Sequence[Any]]]:
    """Returns a peer's first settings, and the values of each."""
    rates = {"lr": [lr / 2, lr, 2 * lr, 4 * lr]}
    periods = {"period": [round(share * delay) for share in (0.4, 0.8, 1.2, 2, 4, 8)]}
    if method == "powersgd":
        return {"rank": 4 if delay < 100 else 1}, {"rank": [1, 2, 4, 8, 16]}
    if method == "post-local":
        return {"period": 4 * delay, "lr": lr}, periods | rates
    # Within this period, the link carries the model while the ranks train.
    first = {"period": round(1.2 * delay), "overlap": 1.0, "alpha": 0.5, "lr": lr}
    first |= {"outer_lr": 0.7, "outer_momentum": 0.6}
    outer = {"outer_momentum": [0.3, 0.6, 0.9], "outer_lr": [0.4, 0.7, 1.0]}
    return first, {"alpha": [0.0, 0.5, 0.8], **outer, **periods, **rates}


class Experiment:
    """Runs one task. A run that is stored is not repeated."""

    def __init__(self, task: str, stored: StoredRuns, data_file: Path, torchft_python: str):
        self._task = task
        self._stored = stored
        self._data_file = data_file
        self._torchft_python = torchft_python
        self._defaults = TASKS[task] | {"steps": STEPS, "seed": TUNING_SEED}
        self._defaults["lr"] = search_lr(
            lambda lr: self._run("ddp", 0, {"lr": lr})["loss"] or math.inf, TASKS[task]["lr"]
        )
        self._whole = self._run("ddp", 0, {})
        self._half = self._run("ddp", 0, {"steps": STEPS // 2})

    def measure_references(self) -> None:
        """Stores DDP on an unlimited link, and one host with the batch of both."""
        for seed in SEEDS:
            self._keep("ddp", 0, {"seed": seed})
            self._keep("half", 0, {"seed": seed, "steps": STEPS // 2})
        self._keep("alone", 0, {"seed": SEEDS[0], "batch_size": 2 * self._defaults["batch_size"]})

    def measure(self, method: str, delay: int) -> None:
        """Tunes a method, unless it is ours, and stores its result."""

        def time_s(settings: Settings) -> float:
            run = self._run(method, delay, settings)
            return estimate([run], [self._whole], [self._half]).time_s

        best = {}
        if method in PEERS:
            best = search(time_s, *search_space(method, delay, self._defaults["lr"]))
        for seed in SEEDS:
            self._keep(method, delay, best | {"seed": seed})

    def _keep(self, method: str, delay: int, settings: Settings) -> None:
        name = result_name(self._task, method, delay, settings["seed"])
        self._stored.measure({name: partial(self._train, method, delay, settings)})

    def _run(self, method: str, delay: int, settings: Settings) -> Mapping[str, Any]:
        values = json.dumps(self._defaults | settings, sort_keys=True)
        name = f"{self._task} | {method} | D = {delay} | {values}"
        self._stored.measure({name: partial(self._train, method, delay, settings)}, keep=True)
        return self._stored.runs[name]

    def _train(self, method: str, delay: int, settings: Settings) -> dict[str, Any]:
        values = self._defaults | settings
        link = UNLIMITED
        if delay:
            link = link_for(delay, self._whole["step_s"], 4 * self._whole["parameters"])
        prefixes = {
            "lasgd": "lasgd",
            "powersgd": f"powersgd:{values.get('rank')}",
            "post-local": f"post-local:{values.get('period')}",
        }
        with tempfile.TemporaryDirectory() as folder:
            outcome = run_on_hosts(
                prefixes.get(method, "unpatched"),
                [PROGRAMS / "side_by_side.py", self._task, self._data_file, json.dumps(values)],
                Path(folder),
                link,
                (1 if method == "alone" else 2, 1),
                uses_torchrun=False,
                python=self._torchft_python if method == "diloco" else sys.executable,
            )
        outcome.timing()  # which raises if a host has failed
        records = [json.loads(re.findall(r"RESULT (.*)", log)[0]) for log in outcome.logs]
        loss = fmean(each["loss"] for each in records)
        return records[0] | {"loss": loss if math.isfinite(loss) else None, "settings": values}


def result_name(task: str, method: str, delay: int, seed: int) -> str:
    return f"{task} | {method} | D = {delay} | seed {seed}"


class Estimate(NamedTuple):
    """A method beside DDP on an unlimited link."""

    step_s: float
    efficiency: float

    @property
    def time_s(self) -> float:
        """The time in which it reaches DDP's loss."""
        return STEPS * self.step_s / self.efficiency if self.efficiency else math.inf


def estimate(*groups: Sequence[Mapping[str, Any]]) -> Estimate:
    """Takes the runs of a method, those of DDP, and those of DDP with half the steps."""
    losses = [[run["loss"] or math.inf for run in group] for group in groups]
    return Estimate(fmean(run["step_s"] for run in groups[0]), efficiency(*losses))


def find_results(runs: Runs, task: str, method: str, delay: int = 0) -> list[Mapping[str, Any]]:
    names = (result_name(task, method, delay, seed) for seed in SEEDS)
    return [runs[name] for name in names if name in runs]


def find_estimate(runs: Runs, task: str, method: str, delay: int) -> Estimate | None:
    groups = [find_results(runs, task, method, delay)]
    groups += [find_results(runs, task, reference) for reference in ("ddp", "half")]
    return estimate(*groups) if all(groups) else None


def bars(runs: Runs) -> Iterator[Bar]:
    for task in TASKS:
        for delay, bar in MIN_SPEEDUPS.items():
            ours, *peers = (find_estimate(runs, task, each, delay) for each in ("lasgd", *PEERS))
            if ours and all(peers):
                speedup = min(each.time_s for each in peers) / ours.time_s
                yield Bar(
                    f"{task}, D = {delay}: speed-up over the best peer", speedup, at_least=bar
                )


def write_data(images: Path, cache: Path, path: Path) -> None:
    """Stores both tasks' data, so that every Python has the same."""
    data.use_images(images, cache)
    tokens = help_tokens()
    paragraphs = tokens[: len(tokens) // 10_000 * 10_000].view(-1, 10, 1000)
    texts = paragraphs[:, 1:].flatten(), paragraphs[:, 0].flatten()
    splits = [small_images.load_images(split, cache) for split in ("train", "val")]
    torch.save({"transformer": texts, "resnet": splits}, path)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10")
    parser.add_argument("--cache", type=Path, required=True, help="a folder for decoded images")
    parser.add_argument("--torchft-python", required=True, help="a Python that has torchft")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--delays", nargs="+", type=int, default=list(MIN_SPEEDUPS))
    parser.add_argument("--methods", nargs="+", choices=["lasgd", *PEERS])
    arguments = parser.parse_args()
    stored = StoredRuns(NAME, arguments, run_card({"steps": STEPS}, SEEDS), bars)
    data_file = arguments.cache.resolve() / "side_by_side.pt"
    write_data(arguments.data, arguments.cache, data_file)
    for task in arguments.tasks:
        experiment = Experiment(task, stored, data_file, arguments.torchft_python)
        experiment.measure_references()
        for delay in arguments.delays:
            for method in arguments.methods or ["lasgd", *PEERS]:
                experiment.measure(method, delay)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

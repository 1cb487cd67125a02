"""Runs four unedited DDP trainers through `-m lasgd.ddp`, on hosts with one core and shaped links.

The reference is the same command under plain DDP on an unlimited link, with the learning rate that
is best for it. D is the duration of an fp32 all-reduce on the link, in steps of the reference.

    links     lasgd at D = 10 and 100, each seed directly after its reference. DDP also runs with
              half of the steps, which gives the statistical efficiency
    launcher  `lasgd run` at D = 10, with the second host behind NAT
    far       the same with a round trip of 80 ms
    alone     one machine with the joint batch
    hooks     PyTorch's PowerSGD and post-local SGD at D = 10. They send more until they have DDP's
              loss or are slower than lasgd. One that is as fast but worse gets further rates

It needs root. public_trainers.py says how to set up the folder WORK.
"""

import functools
import itertools
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from operator import itemgetter
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from census.runs import efficiency
from ddp.hosts import NOT_AVERAGED, UNLIMITED, link_for, run_on_hosts
from ddp.public_trainers import COMMITS, TRAINERS
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_trainers"
SEEDS = (0, 1, 2)
MIN_EFFICIENCY = {10: 0.85, 100: 0.7}
"""The bar of `lasgd`, by D."""
MIN_SPEED = 0.8
FAR_ROUND_TRIP_S = 0.08
POWERSGD_RANKS = (1, 4)
POST_LOCAL_AVERAGES = (4, 8, 16)
"""The number of averages in a run, of which the last is close to its end. Each costs ten steps."""
LR_FACTORS = (1.5, 1 / 1.5)
WITH_HOOKS = ("lightning", "diffusers")
TOLERANCE = 1.02
"""A hook counts as having DDP's loss up to this factor."""


class Experiment:
    """The runs of one trainer. It begins by tuning the learning rate of DDP."""

    def __init__(self, name: str, work: Path, stored: StoredRuns, lr: float, delays: list[int]):
        self.delays = delays
        self.name = name
        self.trainer = TRAINERS[name](work)
        self.stored = stored
        if not self.trainer.assets.exists():
            self.trainer.assets.mkdir(parents=True)
            self.trainer.prepare()
        tried = (self.run("tuning", "ddp", lr=each) for each in self.trainer.rates)
        self.lr = lr or min(tried, key=itemgetter("loss"))["lr"]

    def run(self, part, method, delay=0, seed=0, lr=None) -> dict:
        lr = lr or self.lr
        hosts = 1 if part == "alone" else 2
        settings = {"trainer": self.name, "part": part, "method": method, "delay": delay}
        settings |= {"lr": lr, "seed": seed}
        link = UNLIMITED
        if delay:
            reference = self.run("links", "ddp", seed=seed)
            step_s = reference["training_s"] / reference["steps"]
            link = link_for(delay, step_s, self.trainer.trained_bytes)
        if part == "far":
            link = replace(link, latency_s=FAR_ROUND_TRIP_S / 2)

        def measure():
            command = self.trainer.command(lr, seed, hosts, is_half=part == "half")
            variables = self.trainer.variables | {"TORCH_SEED": str(seed)}
            with tempfile.TemporaryDirectory() as folder:
                outcome = run_on_hosts(method, command, Path(folder), link, (hosts, 1), variables)
                return settings | outcome.timing() | {"loss": self.trainer.loss(Path(folder, "0"))}

        key = ", ".join(map(str, settings.values()))
        self.stored.measure({key: measure}, keep=method == "ddp")
        return self.stored.runs[key]

    def links(self, seeds):
        for seed in seeds:
            for delay in self.delays:
                self.run("links", "lasgd", delay, seed)
            self.run("half", "ddp", seed=seed)

    def launcher(self, seeds):
        self.run("links", "run", 10, seeds[-1])

    def far(self, seeds):
        self.run("far", "run", 10, seeds[-1])

    def alone(self, seeds):
        self.run("alone", "ddp", seed=seeds[-1])

    def hooks(self, seeds):
        if self.name not in WITH_HOOKS:
            return
        reference = self.run("links", "ddp", seed=seeds[-1])
        ours = self.run("links", "lasgd", 10, seeds[-1])
        run_hook = functools.partial(self.run, "hooks", delay=10, seed=seeds[-1])
        powersgd = [f"powersgd:{rank}" for rank in POWERSGD_RANKS]
        post_local = [f"post-local:{reference['steps'] // n}" for n in POST_LOCAL_AVERAGES]
        for methods in (powersgd, post_local):
            fast = []
            for method in methods:  # each sends more than the one before
                run = run_hook(method)
                if run["loss"] <= TOLERANCE * reference["loss"]:
                    fast = []
                    break
                if run["training_s"] > 1.1 * ours["training_s"]:
                    break
                fast.append(run)
            for factor in LR_FACTORS if fast else ():
                best = min(fast, key=itemgetter("loss"))
                run_hook(best["method"], lr=round(factor * self.lr, 6))


def select(runs, **wanted) -> list:
    return [run for run in runs if wanted.items() <= run.items()]


def compare(runs: Sequence[Mapping], stored: Runs) -> tuple[float, list[float]]:
    """Returns the statistical efficiency of `runs`, and the speed of each relative to DDP's.

    The runs must have one trainer. They are compared with DDP's runs of the same seeds.
    """
    ddp = select(stored.values(), trainer=runs[0]["trainer"], method="ddp")
    whole, half = (
        [select(ddp, part=part, seed=run["seed"])[0] for run in runs] for part in ("links", "half")
    )
    speeds = [ddp["training_s"] / own["training_s"] for ddp, own in zip(whole, runs, strict=True)]
    losses = [[run["loss"] for run in each] for each in (runs, whole, half)]
    return efficiency(*losses), speeds


def bars(stored: Runs) -> Iterator[Bar]:
    for name, (delay, min_efficiency) in itertools.product(TRAINERS, MIN_EFFICIENCY.items()):
        runs = select(stored.values(), trainer=name)
        complete_seeds = [run["seed"] for run in select(runs, part="half")]
        ours = select(runs, method="lasgd", delay=delay)
        if ours := [run for run in ours if run["seed"] in complete_seeds]:
            own_efficiency, speeds = compare(ours, stored)
            yield Bar(f"{name}, D = {delay}: efficiency", own_efficiency, at_least=min_efficiency)
            yield Bar(f"{name}, D = {delay}: speed", median(speeds), at_least=MIN_SPEED)
    alarms = [run for run in stored.values() if re.search(NOT_AVERAGED, " ".join(run["messages"]))]
    yield Bar("false alarms", len(alarms), at_most=0)


def main() -> int:
    parts = ["links", "launcher", "far", "alone", "hooks"]
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("work", type=Path)
    parser.add_argument("--trainers", nargs="+", choices=TRAINERS, default=list(TRAINERS))
    parser.add_argument("--parts", nargs="*", choices=parts, default=parts)
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--delays", nargs="+", type=int, default=list(MIN_EFFICIENCY))
    parser.add_argument("--lr", type=float, default=0.0, help="in place of the tuned rate")
    arguments = parser.parse_args()
    card = run_card({"commits": COMMITS}, arguments.seeds)
    stored = StoredRuns(NAME, arguments, card, bars)
    for name in arguments.trainers:
        experiment = Experiment(
            name, arguments.work.resolve(), stored, arguments.lr, arguments.delays
        )
        for part in arguments.parts:
            getattr(experiment, part)(arguments.seeds)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

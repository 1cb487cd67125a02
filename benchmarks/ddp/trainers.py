"""Runs four unedited DDP trainers through `-m lasgd.ddp`, on hosts with one core and shaped links.

The reference is the same command under plain DDP on an unlimited link, with the learning rate that
is best for it. D is the duration of an fp32 all-reduce on the link, in steps of the reference.

    links     lasgd at D = 10 and 100, each seed directly after its reference. One seed also
              runs at D = 10 through `lasgd run`, with the second host behind NAT
    launcher  torchrun and `lasgd run` at D = 10 with the other seeds, one directly after the other
    relay     three hosts at D = 10, under torchrun and through `lasgd run`. Two of them are behind
              NAT, so they need the relay, and two share a core
    alone     one machine with the joint batch
    hooks     PyTorch's fp16 hook, PowerSGD and post-local SGD at D = 10. The last two send more
              until they have DDP's quality or are slower than lasgd. One that is as fast but worse
              gets further learning rates. fp16 is timed on its first steps, with DDP's result
    layouts   four hosts, and two hosts with two ranks each. Only these steps are padded by a sleep

It needs root. public_trainers.py says how to set up the folder WORK.
"""

from __future__ import annotations

import functools
import statistics
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import UNLIMITED, link_for, run_on_hosts
from ddp.public_trainers import COMMITS, TRAINERS
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_trainers"
SEEDS = (0, 1, 2)
LAUNCHER_SEED = 1
DELAYS = (10, 100)
POWERSGD_RANKS = (1, 4)
POST_LOCAL_AVERAGES = (4, 8, 16)
"""The number of averages in a run, of which the last is close to its end. Each costs ten steps."""
LR_FACTORS = (1.5, 1 / 1.5)
FP16_STEPS = 20
WITH_HOOKS = ("lightning", "diffusers")
WITH_LAYOUTS = "lightning"
LAYOUTS = ((4, 1), (2, 2))
PADDING_S = 0.2
TOLERANCE = 0.02


class Experiment:
    """The runs of one trainer. It begins by tuning the learning rate of DDP."""

    def __init__(self, name: str, work: Path, stored: StoredRuns):
        self.name = name
        self.trainer = TRAINERS[name](work)
        self.stored = stored
        if not self.trainer.assets.exists():
            self.trainer.assets.mkdir(parents=True)
            self.trainer.prepare()
        tried = [self.run("tuning", "ddp", lr=lr) for lr in self.trainer.rates]
        self.lr = self.best(tried)["lr"]

    def best(self, runs) -> dict:
        choose = max if self.trainer.higher_is_better else min
        return choose(runs, key=lambda run: run["result"])

    def run(self, part, method, delay=0, seed=0, layout=(2, 1), lr=None, reference=None) -> dict:
        lr = lr or self.lr
        hosts, local_ranks = layout
        settings = {"trainer": self.name, "part": part, "method": method, "delay": delay}
        settings |= {"layout": f"{hosts}x{local_ranks}", "lr": lr, "seed": seed}
        link = UNLIMITED
        if delay:
            link = link_for(delay, step_s(reference), self.trainer.trained_bytes, hosts)
        variables = self.trainer.variables | {"PADDING_S": str(PADDING_S * (part == "layouts"))}
        if method == "fp16":
            variables["MAX_STEPS"] = str(FP16_STEPS)

        def measure():
            command = self.trainer.command(lr, seed, hosts * local_ranks)
            with tempfile.TemporaryDirectory() as folder:
                outcome = run_on_hosts(method, command, Path(folder), link, layout, variables)
                timing = outcome.timing()
                if method == "fp16":
                    missing_s = (reference["steps"] - timing["steps"]) * step_s(timing)
                    times = {key: timing[key] + missing_s for key in ("training_s", "command_s")}
                    return reference | settings | times
                return settings | timing | {"result": self.trainer.result(Path(folder, "0"))}

        key = ", ".join(map(str, settings.values()))
        self.stored.measure({key: measure}, keep=part == "tuning")
        return self.stored.runs[key]

    def links(self, seeds):
        for seed in seeds:
            reference = self.run("links", "ddp", seed=seed)
            for delay in DELAYS:
                self.run("links", "lasgd", delay, seed, reference=reference)
                if delay == DELAYS[0] and seed == LAUNCHER_SEED:
                    self.run("launcher", "run", delay, seed, reference=reference)

    def launcher(self, seeds):
        reference = self.run("links", "ddp", seed=LAUNCHER_SEED)
        for seed in sorted(set(seeds) - {LAUNCHER_SEED}):
            for method in ("run", "lasgd"):
                self.run("launcher", method, DELAYS[0], seed, reference=reference)

    def relay(self, seeds):
        for method in ("lasgd", "run") if self.name == WITH_LAYOUTS else ():
            reference = self.run("links", "ddp", seed=LAUNCHER_SEED)
            self.run("relay", method, DELAYS[0], layout=(3, 1), reference=reference)

    def alone(self, seeds):
        self.run("alone", "ddp", layout=(1, 1))

    def hooks(self, seeds):
        if self.name not in WITH_HOOKS:
            return
        reference = self.run("links", "ddp", seed=SEEDS[-1])
        settings = {"delay": DELAYS[0], "seed": SEEDS[-1], "reference": reference}
        ours = self.run("links", "lasgd", **settings)
        run_hook = functools.partial(self.run, "hooks", **settings)
        run_hook("fp16")
        powersgd = [f"powersgd:{rank}" for rank in POWERSGD_RANKS]
        post_local = [f"post-local:{reference['steps'] // n}" for n in POST_LOCAL_AVERAGES]
        for methods in (powersgd, post_local):
            fast = []
            for method in methods:  # each sends more than the one before
                run = run_hook(method)
                if has_quality([run], [reference]):
                    fast = []
                    break
                if run["training_s"] > 1.1 * ours["training_s"]:
                    break
                fast.append(run)
            for factor in LR_FACTORS if fast else ():
                run_hook(self.best(fast)["method"], lr=round(factor * self.lr, 6))

    def layouts(self, seeds):
        for seed in seeds if self.name == WITH_LAYOUTS else ():
            reference = self.run("layouts", "ddp", layout=LAYOUTS[0])
            for layout in LAYOUTS:
                self.run("layouts", "lasgd", DELAYS[0], seed, layout, reference=reference)


def step_s(run) -> float:
    return run["training_s"] / run["steps"]


def select(runs, **wanted) -> list:
    return [run for run in runs if wanted.items() <= run.items()]


def mean(runs, key: str) -> float:
    return statistics.fmean(run[key] for run in runs)


def has_quality(runs, references) -> bool:
    """Returns whether the mean is no worse than DDP's worst seed, or than its mean by 2 %."""
    sign = -1 if TRAINERS[runs[0]["trainer"]].higher_is_better else 1
    worst = max(sign * run["result"] for run in references)
    tolerated = (sign + TOLERANCE) * mean(references, "result")
    return sign * mean(runs, "result") <= max(worst, tolerated)


def compare(what: str, runs, references, min_speed: float, timed=None) -> Iterator[Bar]:
    """Yields the bars of `runs`.

    The speed is the median over the seeds, each relative to its own reference or else to `timed`.
    """
    quality = speed = None
    what += f", {len(runs)} of {len(SEEDS)} seeds"
    if runs:
        quality = has_quality(runs, references)
        speed = statistics.median(
            mean(timed or select(references, seed=run["seed"]), "training_s") / run["training_s"]
            for run in runs
        )
    yield Bar(f"{what}: DDP's quality", quality)
    yield Bar(f"{what}: speed relative to DDP on an unlimited link", speed, at_least=min_speed)


def launcher_bars(name: str, runs) -> Iterator[Bar]:
    """Compares each run through `lasgd run` with the one under torchrun that was next to it."""
    for layout in ("2x1", "3x1"):
        launched = select(runs, method="run", layout=layout)
        if not launched:
            continue
        torchrun = []
        for run in launched:
            similar = select(runs, method="lasgd", layout=layout, seed=run["seed"])
            torchrun += select(similar, part=run["part"]) or similar
        pairs = zip(torchrun, launched, strict=True)
        speeds = [theirs["training_s"] / ours["training_s"] for theirs, ours in pairs]
        what = f"{name}, lasgd run on {layout}, {len(launched)} of {len(SEEDS)} seeds"
        yield Bar(f"{what}: the same quality", has_quality(launched, torchrun))
        what += ": speed relative to torchrun"
        extremes = min(speeds), max(speeds)
        yield Bar(what, statistics.median(speeds), at_least=0.9, value_range=extremes)


def bars(stored: Runs) -> Iterator[Bar]:
    runs = stored.values()
    for name in TRAINERS:
        references = select(runs, trainer=name, part="links", method="ddp")
        for delay in DELAYS:
            ours = select(runs, trainer=name, part="links", delay=delay)
            yield from compare(f"{name}, D = {delay}", ours, references, 0.8)
        ours = select(runs, trainer=name, part="links", delay=DELAYS[0])
        hooks = select(runs, trainer=name, part="hooks")
        if ours and hooks:
            good_s = [run["training_s"] for run in hooks if has_quality([run], references)]
            own_s = mean(select(ours, seed=SEEDS[-1]), "training_s")
            is_sooner = all(own_s < other_s for other_s in good_s)
            yield Bar(f"{name}: sooner than every hook that has DDP's quality", is_sooner)
        yield from launcher_bars(name, select(runs, trainer=name, delay=DELAYS[0]))
    padded = select(runs, part="layouts", method="ddp")
    # DDP draws the same joint batches with any number of ranks.
    references = select(runs, trainer=WITH_LAYOUTS, part="links", method="ddp")
    for hosts, ranks in LAYOUTS:
        ours = select(runs, part="layouts", method="lasgd", layout=f"{hosts}x{ranks}")
        yield from compare(f"{hosts} hosts of {ranks}, padded", ours, references, 0.9, padded)
    ours = select(runs, method="lasgd") + select(runs, method="run")
    alarms = [run for run in ours if "exact DDP" in " ".join(run["messages"])]
    yield Bar(f"false alarms in {len(ours)} runs", len(alarms), at_most=0)


def main() -> int:
    parts = ["links", "alone", "hooks", "layouts", "launcher", "relay"]
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("work", type=Path)
    parser.add_argument("--trainers", nargs="+", choices=TRAINERS, default=list(TRAINERS))
    parser.add_argument("--parts", nargs="*", choices=parts, default=parts)
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    arguments = parser.parse_args()
    card = run_card({"commits": COMMITS, "padding_s": PADDING_S}, SEEDS)
    stored = StoredRuns(NAME, arguments, card, bars)
    for name in arguments.trainers:
        experiment = Experiment(name, arguments.work.resolve(), stored)
        for part in arguments.parts:
            getattr(experiment, part)(arguments.seeds)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

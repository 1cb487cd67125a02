"""Trains a ResNet from scratch with timm's unedited ImageNet script, on a slow link. Needs root.

The data is 20 classes of Tiny ImageNet. Each of two hosts has one core, and no step is padded. The
reference is DDP on an unlimited link, with the best of three learning rates, which all methods use.
On the slow link, an fp32 all-reduce takes ten of its steps.

DDP and its fp16 hook would take ten minutes or more there, so they are timed on their first steps
and given the reference's accuracies. public_trainers.py says how to set up the folder WORK.
"""

import csv
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import fmean

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import UNLIMITED, link_for, run_on_hosts
from ddp.public_trainers import COMMITS, Trainer
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

OPTIONS = (
    "--model resnet10t --model-kwargs channels=(16,32,64,128) stem_width=8 --num-classes 20 "
    "--img-size 64 --scale 0.35 1 --channels-last --epochs 8 --warmup-epochs 1 --sched-on-updates "
    "--color-jitter 0 --workers 1 --device cpu --output . --experiment output"
)
MODEL_BYTES = 4 * 311_458
JOINT_BATCH = 128
RATES = (0.2, 0.4, 0.8)
SEEDS = (0, 1, 2)
DELAY = 10
TIMED_STEPS = 10


def measure(work: Path, method: str, lr: float, seed: int, reference=None, hosts: int = 2) -> dict:
    """Returns the times of a run, and its `curve`: the seconds and the top-1 after each epoch."""
    variables = Trainer(work).variables
    link = UNLIMITED
    if reference:
        link = link_for(DELAY, reference["training_s"] / reference["steps"], MODEL_BYTES)
        if method in ("ddp", "fp16"):
            variables["MAX_STEPS"] = str(TIMED_STEPS)
    command = [work / "pytorch-image-models" / "train.py", *OPTIONS.split()]
    command += ["--data-dir", work / "tiny-imagenet-20", "--lr", lr, "--seed", seed]
    command += ["--batch-size", JOINT_BATCH // hosts]
    with tempfile.TemporaryDirectory() as folder:
        begin_s = time.time()
        run = run_on_hosts(method, command, Path(folder), link, (hosts, 1), variables).timing()
        if "MAX_STEPS" in variables:
            run = extrapolate(reference, run["training_s"] / run["steps"])
        else:
            run["curve"] = read_curve(Path(folder, "0", "output"), begin_s)
    return run | {"lr": lr, "top1": run["curve"][-1][1], "mbit": 8e-6 * link.up_bytes_per_s}


def read_curve(output: Path, begin_s: float) -> list[tuple[float, float]]:
    curve = []
    for row in csv.DictReader((output / "summary.csv").read_text().splitlines()):
        saved_s = (output / f"checkpoint-{row['epoch']}.pth.tar").stat().st_mtime
        curve.append((saved_s - begin_s, float(row["eval_top1"])))
    return curve


def extrapolate(reference: dict, step_s: float) -> dict:
    """Returns the times of the `reference` if each of its steps had taken `step_s`."""
    extra_s = reference["steps"] * step_s - reference["training_s"]
    curve = []
    for epoch, (seconds, top1) in enumerate(reference["curve"], 1):
        curve.append((seconds + extra_s * epoch / len(reference["curve"]), top1))
    return {"command_s": reference["command_s"] + extra_s, "curve": curve}


def values(runs: Runs, method: str, key: str) -> list[float]:
    """Returns the field `key` of each seed that `method` has been run with."""
    return [run[key] for name, run in runs.items() if name.startswith(f"{method} |")]


def bars(runs: Runs) -> Iterator[Bar]:
    if ours := values(runs, "lasgd", "top1"):
        lowest = min(values(runs, "reference", "top1"))
        yield Bar(f"top-1, mean of {len(ours)} seeds", fmean(ours), at_least=lowest, unit=" %")
        own_s = fmean(values(runs, "lasgd", "command_s"))
        for method, factor in (("alone", 1.5), ("fp16", 4)):
            for seconds in values(runs, method, "command_s"):
                yield Bar(f"whole command, times as fast as {method}", seconds / own_s, factor)


def main() -> int:
    parser = make_parser("imagenet", __doc__)
    add_options(parser)
    parser.add_argument("work", type=Path)
    parser.add_argument("--powersgd-ranks", nargs="*", type=int, default=[4])
    arguments = parser.parse_args()
    card = run_card({"commits": COMMITS, "options": OPTIONS}, SEEDS)
    stored = StoredRuns("imagenet", arguments, card, bars)
    train = partial(measure, arguments.work.resolve())

    trials = {f"tuning | {lr}": partial(train, "ddp", lr, SEEDS[0]) for lr in RATES}
    stored.measure(trials, keep=True)
    best = max((stored.runs[name] for name in trials), key=lambda run: run["top1"])
    lr = best["lr"]
    stored.add(f"reference | {SEEDS[0]}", best)
    for seed in SEEDS:
        stored.measure({f"reference | {seed}": partial(train, "ddp", lr, seed)}, keep=True)
        methods = ["lasgd"]
        if seed == SEEDS[1]:  # the runs of the figure follow each other
            methods += ["fp16", "ddp", *(f"powersgd:{rank}" for rank in arguments.powersgd_ranks)]
            stored.measure({f"alone | {seed}": partial(train, "ddp", lr, seed, hosts=1)})
        reference = stored.runs[f"reference | {seed}"]
        for method in methods:
            stored.measure({f"{method} | {seed}": partial(train, method, lr, seed, reference)})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

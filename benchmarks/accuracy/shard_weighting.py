"""Measures the accuracy on each rank's classes when two ranks have different data and one is four
times slower.

    python benchmarks/accuracy/shard_weighting.py              AdamW and SGD, three seeds
    python benchmarks/accuracy/shard_weighting.py --quick      smoke test

A small MLP learns scikit-learn's digits. Rank 0 has the classes 0 to 4 and takes 5 ms per step.
Rank 1 has the classes 5 to 9 and takes 20 ms. DDP takes 400 steps at the speed of rank 1. `lasgd`
gets the same number of samples with each `weighting`, and with "shard" also 95% of DDP's time.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from typing import Any
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared.reporting import Bar, Report, make_parser, result_path, run_card

STEPS, BATCH_SIZE, STEP_S = 400, 32, (0.005, 0.02)
EQUAL_TIME = "shard, DDP's time"
NO_CORRECTION = "shard, without drift correction"
METHODS = {
    "adamw": ("ddp", "samples", "shard", EQUAL_TIME, NO_CORRECTION),
    "sgd": ("ddp", "samples", "shard", NO_CORRECTION),
}
MAX_GAP = 3.0
"""The allowed difference from DDP's mean accuracy on a shard, in percentage points."""
TIMEOUT_S = 900


def train(optimizer_name: str, method: str, seed: int, steps: int, ddp_s: float) -> dict[str, Any]:
    """Trains on this rank, and returns the test accuracy on both shards in percent, and the wall
    time.
    """
    import torch
    from sklearn.datasets import load_digits
    from torch import nn

    import lasgd

    rank, (images, labels) = (
        torch.distributed.get_rank(),
        map(torch.tensor, load_digits(return_X_y=True)),
    )
    images, shard, is_test = images.float() / 16, labels // 5, torch.arange(len(labels)) % 3 == 0
    own = ((shard == rank) & ~is_test).nonzero().flatten()
    order = own[
        torch.randint(
            len(own), (1000, BATCH_SIZE), generator=torch.Generator().manual_seed(2 * seed + rank)
        )
    ]
    batches: Any = [(images[indices], labels[indices]) for indices in order]
    torch.manual_seed(seed)
    model = module = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    if optimizer_name == "sgd":
        optimizer = torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.9)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    averaging = None
    if method == "ddp":
        module, batches = nn.parallel.DistributedDataParallel(model), batches[:steps]
    else:
        options: Any = (
            {"seconds": 0.95 * ddp_s}
            if method == EQUAL_TIME
            else {"samples": 2 * steps * BATCH_SIZE}
        )
        options["weighting"] = method.partition(",")[0]
        averaging = lasgd.attach(model, optimizer, batch_size=BATCH_SIZE, **options)
        batches = averaging.batches(batches)
    begin_s = due_s = time.monotonic()
    for x, y in batches:
        due_s = max(due_s + STEP_S[rank], time.monotonic())
        loss = nn.functional.cross_entropy(module(x), y)
        time.sleep(max(0.0, due_s - time.monotonic()))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    wall_s = time.monotonic() - begin_s
    if averaging is not None:
        averaging.close()
    is_right = (model(images).argmax(1) == labels).float()
    return {
        "accuracy": [100 * is_right[is_test & (shard == each)].mean().item() for each in (0, 1)],
        "wall_s": wall_s,
    }


def run_rank(steps: int, seeds: Sequence[int]) -> None:
    """Runs all trainings as one of two ranks. Rank 0 prints the records as one line of JSON."""
    import torch.distributed as dist

    from lasgd.runtime.optimizer import drift_correction

    dist.init_process_group("gloo")
    records = []
    for optimizer, seed in product(METHODS, seeds):
        for method in METHODS[optimizer]:
            gain = 0.0 if method == NO_CORRECTION else drift_correction.GAIN
            with mock.patch.object(drift_correction, "GAIN", gain):
                result = train(optimizer, method, seed, steps, ddp_s=steps * max(STEP_S))
            records.append({"optimizer": optimizer, "method": method, "seed": seed, **result})
    if dist.get_rank() == 0:
        print(json.dumps(records), flush=True)
    dist.destroy_process_group()


def summarize(records: Sequence[dict[str, Any]], optimizer: str, method: str) -> dict[str, Any]:
    """Returns the mean accuracy on each shard and the mean wall time over the seeds."""
    runs = [
        record
        for record in records
        if (record["optimizer"], record["method"]) == (optimizer, method)
    ]
    accuracy = [statistics.fmean(run["accuracy"][shard] for run in runs) for shard in (0, 1)]
    return {"accuracy": accuracy, "wall_s": statistics.fmean(run["wall_s"] for run in runs)}


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    arguments = make_parser("shard_weighting", __doc__).parse_args(argv)
    steps, seeds = (
        (20, [arguments.seed])
        if arguments.quick
        else (STEPS, [arguments.seed + i for i in range(3)])
    )
    if "TORCHELASTIC_RUN_ID" in os.environ:
        run_rank(steps, seeds)
        return 0
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--nproc-per-node=2",
        __file__,
    ]
    command += [f"--seed={arguments.seed}", *["--quick"] * arguments.quick]
    process = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    if process.returncode:
        raise SystemExit(f"the ranks ended with {process.returncode}:\n{process.stderr[-4000:]}")
    records = json.loads(process.stdout.splitlines()[-1])
    settings = {
        "quick": arguments.quick,
        "steps": steps,
        "batch_size": BATCH_SIZE,
        "step_s": STEP_S,
    }
    report = Report("shard_weighting", run_card(settings, seeds))
    means = {
        name: {method: summarize(records, name, method) for method in METHODS[name]}
        for name in METHODS
    }
    report.figures = {"means": means, "records": records}
    for optimizer, by_method in means.items():
        ddp = by_method["ddp"]
        for method, mean in by_method.items():
            accuracy = " and ".join(f"{value:.1f}%" for value in mean["accuracy"])
            print(f"    {optimizer}, {method}: {accuracy} in {mean['wall_s']:.1f} s")
            if method == NO_CORRECTION:
                report.notes.append(f"Without drift correction, {optimizer} reaches {accuracy}.")
            elif method not in ("ddp", "samples"):
                gap = max(
                    theirs - ours
                    for theirs, ours in zip(ddp["accuracy"], mean["accuracy"], strict=True)
                )
                what = f"{optimizer}, {method}"
                report.add(
                    Bar(
                        f"{what}: the worse shard's gap to DDP",
                        gap,
                        at_most=MAX_GAP,
                        unit=" points",
                    )
                )
                report.add(
                    Bar(
                        f"{what}: wall time relative to DDP",
                        mean["wall_s"] / ddp["wall_s"],
                        at_most=1.0,
                    )
                )
    return report.finish(result_path("shard_weighting", arguments))


if __name__ == "__main__":
    sys.exit(main())

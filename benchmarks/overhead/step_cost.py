"""Measures by how much `lasgd.attach` lengthens a step of 20 ms, with two ranks on one host.

Blocks of steps with and without `attach` take turns in the same processes. The gradients are fixed,
and a step has one of two things in place of the forward and the backward pass:

    waiting     It sleeps, as the host of a GPU does. The communicator then has a free core, so this
                is the cost on the training thread.
    computing   It multiplies matrices on one core per rank, which the communicator must share.

Waiting steps are also measured with a round in every step, and with rare rounds.

    python benchmarks/overhead/step_cost.py
"""

import json
import os
import statistics
import subprocess
import sys
import time
import timeit
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import lasgd
from lasgd.lab.recipe.models import BUILT_IN
from shared.char_lm import WIDTH, CharTransformer
from shared.reporting import Bar, Report, make_parser, result_path, run_card

STEP_S = 0.02
WARM_UP_STEPS = 20
TIMED_STEPS = 60
RARE_ROUND_STEPS = 20
MAX_COST_PERCENT = {"waiting": 4, "computing": 15}


def perceptron() -> nn.Module:
    """Returns a model with 19 k parameters. The two others have about 400 k."""
    return nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))


MODELS = {
    "perceptron": (perceptron, torch.optim.AdamW),
    "cnn4": (
        partial(BUILT_IN["cnn4"], 10, 3, nn.BatchNorm2d),
        partial(torch.optim.SGD, momentum=0.9, fused=True),
    ),
    "transformer": (partial(CharTransformer, 128, WIDTH), partial(torch.optim.AdamW, fused=True)),
}
"""The functions that create each model and its optimizer."""


def calibrated_computation() -> Callable[[], object]:
    """Returns a function that computes for about STEP_S."""
    matrix = torch.randn(256, 256)
    timer = timeit.Timer(lambda: matrix @ matrix)
    product_s = statistics.median(timer.repeat(repeat=200, number=1))
    return partial(timer.timeit, round(STEP_S / product_s))


def mean_step_s(
    name: str, work: Callable[[], object], steps_per_round: float | str | None
) -> float:
    """Takes one block of steps with a new model. Collective.

    If `steps_per_round` is None, the steps run without lasgd.
    """
    create_model, create_optimizer = MODELS[name]
    model = create_model()
    optimizer = create_optimizer(model.parameters(), lr=1e-4)
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    dist.barrier()
    averaging = None
    if steps_per_round is not None:
        config = lasgd.AveragingConfig(steps_per_round=steps_per_round)
        averaging = lasgd.attach(model, optimizer, seconds=3600, batch_size=1, config=config)

    def step() -> None:
        work()
        optimizer.step()

    timeit.timeit(step, number=WARM_UP_STEPS)
    seconds = timeit.timeit(step, setup="gc.enable()", number=TIMED_STEPS)
    if averaging is not None:
        assert averaging.stats().rounds * RARE_ROUND_STEPS > TIMED_STEPS / 2, "too few rounds"
        dist.barrier()
        averaging.stop()
        averaging.finish()
    return seconds / TIMED_STEPS


def run_rank(pairs: int) -> None:
    """Measures all cases. Rank 0 prints each one's pairs of step times, without and with lasgd."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    workloads = {"waiting": partial(time.sleep, STEP_S), "computing": calibrated_computation()}
    figures = {}
    for kind, work in workloads.items():
        for name in MODELS:
            block = partial(mean_step_s, name, work)
            figures[f"{kind}, {name}"] = [(block(None), block("auto")) for _ in range(pairs)]

    block = partial(mean_step_s, "cnn4", workloads["waiting"])
    for steps in (1, RARE_ROUND_STEPS):
        case = f"waiting, cnn4, steps_per_round={steps}"
        figures[case] = [(block(None), block(steps)) for _ in range(pairs)]
    if dist.get_rank() == 0:
        print(json.dumps(figures))
    dist.destroy_process_group()


def main() -> int:
    arguments = make_parser("step_cost", __doc__).parse_args()
    pairs = 1 if arguments.quick else 5
    if "RANK" in os.environ:
        run_rank(pairs)
        return 0

    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    output = subprocess.check_output([*torchrun, *sys.argv], text=True, timeout=600)
    figures = json.loads(output.splitlines()[-1])
    report = Report("step_cost", run_card({"pairs": pairs, "quick": arguments.quick}, []), figures)
    for case, step_times in figures.items():
        costs = [100 * (attached / plain - 1) for plain, attached in step_times]
        what = f"{case}: a step is slower by"
        extremes = min(costs), max(costs)
        limit = MAX_COST_PERCENT[case.partition(",")[0]]
        report.add(Bar(what, statistics.median(costs), None, limit, " %", extremes))
    return report.finish(result_path("step_cost", arguments))


if __name__ == "__main__":
    sys.exit(main())

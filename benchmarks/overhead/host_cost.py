"""Measures the CPU time that averaging takes for a model of ResNet-50's size. Needs root.

Two hosts have one core each. The gradients are fixed, and a sleep stands for the GPU that computes
them. The optimizer runs on the CPU. Each repetition times a plain all-reduce of the model over
Gloo, steps without lasgd, and steps with it, in the same processes.

    python benchmarks/overhead/host_cost.py
"""

import functools
import json
import os
import re
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import lasgd
from ddp.hosts import UNLIMITED, run_on_hosts
from lasgd.lab.emulation.cluster.spec import Link
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "host_cost"
GRADIENT_S = 0.15
LAYERS = 54
CHANNELS = 688
"""A layer has a square matrix and two vectors, which makes 25.6 M parameters in 162 tensors."""
REPETITIONS = 5
WARM_UP_STEPS = 25
TIMED_STEPS = 20
MAX_FUSED_STEPS = 0.5
GIGABIT = Link(125e6, 125e6)


class Case(NamedTuple):
    """A transport and a wire format, with the most all-reduces that a cycle may cost."""

    transport: str
    wire: str
    link: Link = UNLIMITED
    max_all_reduces: float | None = None
    channels: int = CHANNELS


CASES = {
    "Gloo, fp32": Case("gloo", "auto", max_all_reduces=3.5),
    "ZeroMQ, fp32": Case("zeromq", "fp32", max_all_reduces=7),
    "ZeroMQ, sparse": Case("zeromq", "sparse", max_all_reduces=7),
    "Gloo, int8": Case("gloo", "int8"),
    "Gloo, sparse": Case("gloo", "sparse"),
    "ZeroMQ, int8": Case("zeromq", "int8"),
    "Gloo, small model": Case("gloo", "fp32", channels=16),
    "Gloo, 1 Gbit/s": Case("gloo", "auto", GIGABIT),
    "ZeroMQ, 1 Gbit/s": Case("zeromq", "auto", GIGABIT),
}
"""The simulator's `MEASURED_CPU_COST` comes from the cases with Gloo on an unlimited link."""


class CpuTime(NamedTuple):
    """The CPU seconds of one call."""

    thread_s: float
    process_s: float


def time_calls(action: Callable[[], object], count: int) -> CpuTime:
    thread_s = time.thread_time()
    process_s = time.process_time()
    for _ in range(count):
        action()
    thread_s = time.thread_time() - thread_s
    process_s = time.process_time() - process_s
    return CpuTime(thread_s / count, process_s / count)


def create_step(channels: int) -> tuple[nn.Module, torch.optim.Optimizer, Callable[[], None]]:
    """Returns a model with fixed gradients, its optimizer, and a function that takes a step."""
    layers = [(nn.Linear(channels, channels), nn.RMSNorm(channels)) for _ in range(LAYERS)]
    model = nn.ModuleList(module for pair in layers for module in pair)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9, fused=True)
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)

    def step() -> None:
        time.sleep(GRADIENT_S)
        optimizer.step()

    step()
    return model, optimizer, step


def run_rank(case: Case, repetitions: int) -> None:
    """Prints the ratios of each repetition, and the wire format at the end."""
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    model, optimizer, step = create_step(case.channels)
    flat = torch.zeros(sum(parameter.numel() for parameter in model.parameters()))
    all_reduce = functools.partial(dist.all_reduce, flat)
    all_reduce()
    all_reduces = [time_calls(all_reduce, 2) for _ in range(repetitions)]
    plain_steps = [time_calls(step, 4) for _ in range(repetitions)]

    config = lasgd.AveragingConfig(wire=case.wire, transport=case.transport)
    averaging = lasgd.attach(model, optimizer, seconds=3600, batch_size=1, config=config)
    time_calls(step, WARM_UP_STEPS)
    record = defaultdict(list)
    for limit, plain in zip(all_reduces, plain_steps, strict=True):
        earlier_rounds = averaging.stats().rounds
        attached = time_calls(step, TIMED_STEPS)
        stats = averaging.stats()
        cycle_steps = TIMED_STEPS * stats.fragments / (stats.rounds - earlier_rounds)
        cycle_s = (attached.process_s - plain.process_s) * cycle_steps
        record["all_reduces"].append(cycle_s / limit.process_s)
        record["fused_steps"].append(attached.thread_s / plain.thread_s - 1)
        record["cycle_s"].append(cycle_s)
        record["cycle_steps"].append(cycle_steps)
        record["all_reduce_s"].append(limit.process_s)
    final = {"wire": stats.wire, "elements": len(flat), "fragments": stats.fragments}
    print("RESULT", json.dumps(record | final), flush=True)
    dist.barrier()
    averaging.stop()
    averaging.finish()
    dist.destroy_process_group()


def measure(name: str, is_quick: bool) -> dict:
    command = [Path(__file__).resolve(), "--cases", name, *["--quick"] * is_quick]
    with tempfile.TemporaryDirectory() as folder:
        outcome = run_on_hosts("unpatched", command, Path(folder), CASES[name].link)
    if any(outcome.exit_codes):
        raise RuntimeError("\n".join(outcome.logs))
    return json.loads(re.findall("RESULT (.*)", outcome.logs[0])[0])


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        max_all_reduces = CASES[name].max_all_reduces
        if CASES[name].link == GIGABIT:
            yield Bar(f"{name}: rounds are dense", run["wire"] != "sparse")
        if max_all_reduces is None:
            continue
        for what, values, limit in (
            ("CPU time of a cycle, in all-reduces", run["all_reduces"], max_all_reduces),
            ("added to the training thread, in fused steps", run["fused_steps"], MAX_FUSED_STEPS),
        ):
            extremes = min(values), max(values)
            median = statistics.median(values)
            yield Bar(f"{name}: {what}", median, at_most=limit, value_range=extremes)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    arguments = parser.parse_args()
    if "RANK" in os.environ:
        run_rank(CASES[arguments.cases[0]], 1 if arguments.quick else REPETITIONS)
        return 0
    stored = StoredRuns(NAME, arguments, run_card({"gradient_s": GRADIENT_S}, []), bars)
    stored.measure(
        {name: functools.partial(measure, name, arguments.quick) for name in arguments.cases}
    )
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

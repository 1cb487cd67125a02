"""Measures the CPU time that each safety check adds to a step, for small and large models."""

import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.averaging.model.write_detector import WriteDetector
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.ddp.checks.shard_copies import ShardCheck
from lasgd.ddp.checks.skipped_steps import SkipWatch
from lasgd.ddp.clipping.norm_ratios import NormRatios
from lasgd.ddp.interception import program_calls
from lasgd.ddp.ranks.call_log import CallLog
from lasgd.system.threads import TrainingThread
from shared.reporting import Bar, Report, make_parser, result_path, run_card

NAME = "check_cost"
STEP_S = 0.05
STEPS = 640
COLLECTIVES_PER_STEP = 10
MODELS = {"0.1 M parameters": (128, 6), "1 M parameters": (256, 15), "10 M parameters": (512, 38)}
"""The width and the number of layers."""


class Shards:
    """A model in which nothing drifts."""

    def __init__(self, model: nn.Module):
        self.read_shards = model.parameters
        self.read_drifting = tuple


def time_step(step: Callable[[], object], steps: int) -> float:
    begin_s = time.thread_time()
    for _ in range(steps):
        step()
    return (time.thread_time() - begin_s) / steps


def measure_checks(model: nn.Module, steps: int) -> dict[str, float]:
    detector = WriteDetector(FlatLayout(model))
    gradients = [torch.randn_like(each) for each in model.parameters()]
    norms = NormRatios([0], is_leader=True)
    skips = SkipWatch(bool)
    # A single rank, since the messages are sent by another thread.
    ignored = dict.fromkeys(("send", "begin", "wait_sent"), lambda *_: None)
    check = ShardCheck(SimpleNamespace(rank=0, others=[], **ignored), [[0]])
    check.add(shards := Shards(model))
    checks = {
        "writes": lambda: (detector.check(), detector.accept()),
        "norms": lambda: (norms.read(1, gradients), norms.pop()),
        "skips": lambda: (skips.add_pass(True), skips.add_step(True)),
        "shards": lambda: shards and check.wait_different(is_one_model=True),
    }
    return {name: time_step(step, steps) for name, step in checks.items()}


def measure_calls(steps: int) -> float:
    """Returns what observing the program's collectives adds to a step."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    values = torch.zeros(1)
    plain_s = time_step(lambda: dist.all_reduce(values), steps)
    program_calls.CollectiveHooks().handlers.append(CallLog([0], TrainingThread()).add_call)
    dist.all_reduce(values)  # which imports the compiler, as a program's optimizer does
    observed_s = time_step(lambda: dist.all_reduce(values), steps)
    dist.destroy_process_group()
    return COLLECTIVES_PER_STEP * max(0.0, observed_s - plain_s)


def main() -> int:
    arguments = make_parser(NAME, __doc__).parse_args()
    torch.set_num_threads(1)
    steps = 8 if arguments.quick else STEPS
    report = Report(NAME, run_card({"step_s": STEP_S}, [0]))
    calls_s = measure_calls(steps)
    for name, (width, layers) in MODELS.items():
        model = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))
        seconds = report.figures[name] = measure_checks(model, steps) | {"calls": calls_s}
        others_s = sum(seconds.values()) - seconds["writes"]
        for label, cost_s in (("writes", seconds["writes"]), ("all other checks", others_s)):
            report.add(Bar(f"{name}, {label}: share of a step", cost_s / STEP_S, at_most=0.01))
    return report.finish(result_path(NAME, arguments))


if __name__ == "__main__":
    sys.exit(main())

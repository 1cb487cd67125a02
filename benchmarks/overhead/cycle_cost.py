"""Compares the CPU time of a cycle on the host with that of an earlier commit.

    python benchmarks/overhead/cycle_cost.py

The communicator of one of two ranks averages 34 M parameters in host memory, on one thread. That is
all that the CPU does for a GPU model with offloaded averages. The peer mirrors this rank, so no
transport is included. The two versions take turns, each in a new process.
"""

import os
import queue
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import lasgd
from lasgd.elastic.membership import initial_sync
from mirror_transport import MirrorTransport
from shared.reporting import FOLDER, Bar, Report, make_parser, result_path, run_card

NAME = "cycle_cost"
BASELINE = "2c827c09"
MAX_RATIO = 2 / 3
REPETITIONS = 5
WIDTH = 1024
LAYERS = 32
FRAGMENTS = 4
WARM_UP_CYCLES = 4
TIMED_CYCLES = 6
TIMEOUT_S = 600.0


def time_cycles(wire: str, width: int) -> float:
    """Returns the communicator's nanoseconds per parameter in a cycle, with a step per round."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(LAYERS)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    initial_sync.wait_broadcast = lambda *_, **__: None  # a mirrored peer has equal weights
    config = lasgd.AveragingConfig(wire=wire, fragments=FRAGMENTS, steps_per_round=1e-6)
    peers = MirrorTransport(0, 2)
    averaging = lasgd.attach(
        model, optimizer, samples=10**9, batch_size=1, group=peers, config=config
    )

    thread_times_s: queue.SimpleQueue[float] = queue.SimpleQueue()
    steps: queue.SimpleQueue[None] = queue.SimpleQueue()

    def wait_for_step(kind: str, *_: float) -> None:
        if kind == "round":
            thread_times_s.put(time.thread_time())
            steps.get(timeout=TIMEOUT_S)

    averaging.runtime.on_record(wait_for_step)
    optimizer.step()
    marks_s = []
    for _ in range((WARM_UP_CYCLES + TIMED_CYCLES) * FRAGMENTS + 1):
        marks_s.append(thread_times_s.get(timeout=TIMEOUT_S))
        optimizer.step()
        steps.put(None)
    cycle_s = (marks_s[-1] - marks_s[WARM_UP_CYCLES * FRAGMENTS]) / TIMED_CYCLES
    return 1e9 * cycle_s / sum(parameter.numel() for parameter in model.parameters())


def measure(tree: Path, wire: str, is_quick: bool) -> float:
    """Runs the `time_cycles` of the commit in `tree`, which knows where its modules are."""
    script = tree / "benchmarks" / "overhead" / Path(__file__).name
    command = [sys.executable, script, "--time", wire, *["--quick"] * is_quick]
    environment = os.environ | {"PYTHONPATH": str(tree / "src")}
    return float(subprocess.check_output(command, env=environment, timeout=TIMEOUT_S))


def main() -> int:
    parser = make_parser(NAME, __doc__)
    parser.add_argument("--baseline", default=BASELINE, help="the earlier commit")
    parser.add_argument("--wires", nargs="+", default=["int8", "fp32", "sparse"])
    parser.add_argument("--time", metavar="WIRE", help="only print the time of this version")
    arguments = parser.parse_args()
    if arguments.time:
        print(time_cycles(arguments.time, 64 if arguments.quick else WIDTH), flush=True)
        os._exit(0)  # the communicator still waits for a step

    report = Report(NAME, run_card({"baseline": arguments.baseline}, [0]))
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "archive", arguments.baseline], cwd=FOLDER.parent)
        subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
        sources = [Path(folder), FOLDER.parent]
        for wire in arguments.wires:
            pairs = [
                [measure(source, wire, arguments.quick) for source in sources]
                for _ in range(1 if arguments.quick else REPETITIONS)
            ]
            ratios = [now / before for before, now in pairs]
            report.figures[wire] = {"ns_per_parameter_before_and_now": pairs}
            limit = MAX_RATIO if wire == "int8" else 1.0
            extremes = min(ratios), max(ratios)
            what = f"{wire}: CPU time of a cycle, relative to the baseline"
            report.add(Bar(what, statistics.median(ratios), at_most=limit, value_range=extremes))
    return report.finish(result_path(NAME, arguments))


if __name__ == "__main__":
    sys.exit(main())

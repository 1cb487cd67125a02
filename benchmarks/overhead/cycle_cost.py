"""Compares the CPU time of a cycle on the host with that of an earlier commit.

    python benchmarks/overhead/cycle_cost.py

The communicator of one of two ranks averages 34 M parameters in host memory, on one thread. That is
all that the CPU does for a GPU model with offloaded averages. The peer mirrors this rank, so no
transport is included. The two versions take turns, each in a new process. The duration of an
int8 cycle is also compared between one thread and two.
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
from lasgd.averaging import spare_cores
from lasgd.elastic.membership import initial_sync
from mirror_transport import MirrorTransport
from shared.reporting import FOLDER, Bar, Report, extract_commit, make_parser, result_path, run_card

NAME = "cycle_cost"
BASELINE = "e9d3e05a"
MAX_RATIO = 0.6
MAX_RATIO_OF_TWO_THREADS = 0.65
REPETITIONS = 5
WIDTH = 1024
LAYERS = 32
FRAGMENTS = 4
WARM_UP_CYCLES = 4
TIMED_CYCLES = 6
TIMEOUT_S = 600.0


def time_cycles(wire: str, width: int, threads: int | None) -> float:
    """Returns the communicator's nanoseconds per parameter in a cycle, with a step per round.

    That is its CPU time on one thread, or else its duration with so many `threads`.
    """
    torch.set_num_threads(1)
    spare_cores.count_threads = lambda _: threads or 1
    read_clock = time.perf_counter if threads else time.thread_time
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

    durations_s: queue.SimpleQueue[float] = queue.SimpleQueue()
    begin_s = 0.0
    steps: queue.SimpleQueue[None] = queue.SimpleQueue()

    def wait_for_step(kind: str, *_: float) -> None:
        nonlocal begin_s
        if kind == "round":
            durations_s.put(read_clock() - begin_s)
            steps.get(timeout=TIMEOUT_S)
            begin_s = read_clock()

    averaging.runtime.on_record(wait_for_step)
    optimizer.step()
    rounds_s = []
    for _ in range((WARM_UP_CYCLES + TIMED_CYCLES) * FRAGMENTS + 1):
        rounds_s.append(durations_s.get(timeout=TIMEOUT_S))
        optimizer.step()
        steps.put(None)
    cycle_s = sum(rounds_s[-TIMED_CYCLES * FRAGMENTS :]) / TIMED_CYCLES
    return 1e9 * cycle_s / sum(parameter.numel() for parameter in model.parameters())


def measure(tree: Path, wire: str, is_quick: bool, *options: str) -> float:
    """Runs the `time_cycles` of the commit in `tree`, which knows where its modules are."""
    script = tree / "benchmarks" / "overhead" / Path(__file__).name
    command = [sys.executable, script, "--time", wire, *["--quick"] * is_quick, *options]
    environment = os.environ | {"PYTHONPATH": str(tree / "src")}
    return float(subprocess.check_output(command, env=environment, timeout=TIMEOUT_S))


def main() -> int:
    parser = make_parser(NAME, __doc__)
    parser.add_argument("--baseline", default=BASELINE, help="the earlier commit")
    parser.add_argument("--wires", nargs="+", default=["int8", "fp32", "sparse"])
    parser.add_argument("--time", metavar="WIRE", help="only print the time of this version")
    parser.add_argument("--threads", type=int, help="with --time, print the duration instead")
    arguments = parser.parse_args()
    if arguments.time:
        width = 64 if arguments.quick else WIDTH
        print(time_cycles(arguments.time, width, arguments.threads), flush=True)
        os._exit(0)  # the communicator still waits for a step

    report = Report(NAME, run_card({"baseline": arguments.baseline}, [0]))
    with tempfile.TemporaryDirectory() as folder:
        sources = [extract_commit(arguments.baseline, Path(folder)), FOLDER.parent]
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
    ratios = []
    for _ in range(1 if arguments.quick else REPETITIONS):
        one, two = (measure(FOLDER.parent, "int8", arguments.quick, f"--threads={n}") for n in "12")
        ratios.append(two / one)
    what = "int8: duration of a cycle with two threads, relative to one"
    extremes = min(ratios), max(ratios)
    limit = MAX_RATIO_OF_TWO_THREADS
    report.add(Bar(what, statistics.median(ratios), at_most=limit, value_range=extremes))
    return report.finish(result_path(NAME, arguments))


if __name__ == "__main__":
    sys.exit(main())

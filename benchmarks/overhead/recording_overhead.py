"""Measures the overhead of recording: a run folder, TensorBoard, and logging the loss at every
step.

Recording adds work to every step, and a writer thread that runs once per second. Both are measured
in CPU time: the former as the difference between runs of a tiny model with and without recording,
the latter on the thread itself. Other load only adds time, so the minimum over all runs is used.
The sum is compared with one step of `cnn4`, which is shorter than the step of most models.

    python benchmarks/overhead/recording_overhead.py            ten pairs of runs, about a minute
    python benchmarks/overhead/recording_overhead.py --quick    smoke test
"""

from __future__ import annotations

import sys
import tempfile
import threading
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn

import lasgd

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from attach_options import attach_arguments
from lasgd.communication.transport.gloo import GlooTransport
from shared.reporting import Bar, Report, make_parser, result_path, run_card, spread
from thread_ranks import run_ranks

MAX_OVERHEAD = 0.005
"""The allowed overhead as a fraction of a step."""
BATCH_SIZE = 16


@dataclass(frozen=True)
class CpuCost:
    """The CPU time that one run used for training and for writing metrics."""

    per_step_s: float
    """CPU seconds of the training thread per step."""
    writer_load: float
    """CPU seconds of the writer thread per second, or 0 without recording."""


def run(seconds: float, out: Path | None) -> CpuCost:
    """Trains a tiny model on one rank and returns its CPU time.

    The run is recorded in `out`, if given.
    """

    def body(rank: int, group: GlooTransport) -> CpuCost:
        model = nn.Linear(8, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        options = {} if out is None else {"run": out, "trackers": ["tensorboard"]}
        averaging = lasgd.attach(
            model,
            optimizer,
            seconds=seconds,
            batch_size=1,
            group=group,
            **attach_arguments(**options),
        )
        x = torch.ones(1, 8)
        with averaging:
            begin_s = time.thread_time()
            while not averaging.finished:
                loss = model(x).square().sum()
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                if out is not None:
                    averaging.log(loss=loss)
            end_s = time.thread_time()
            writing_s = sum(
                thread_cpu_s(t) for t in threading.enumerate() if t.name == "lasgd-metrics"
            )
        return CpuCost(
            (end_s - begin_s) / averaging.runtime.counters.local_steps, writing_s / seconds
        )

    [cost] = run_ranks(1, body)
    return cost


def thread_cpu_s(thread: threading.Thread) -> float:
    """Returns the CPU time that a thread has used."""
    assert thread.ident is not None
    return time.clock_gettime(time.pthread_getcpuclockid(thread.ident))


def real_step_s(repeats: int, steps: int = 20) -> float:
    """Returns the CPU time of one training step of `cnn4`."""
    from lasgd.recipe.models import build_model

    model = build_model("cnn4", num_classes=10, channels=3, norm="group")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, fused=True)
    images, labels = torch.randn(BATCH_SIZE, 3, 32, 32), torch.zeros(BATCH_SIZE, dtype=torch.long)
    times_s = []
    for _ in range(repeats):
        begin_s = time.thread_time()
        for _ in range(steps):
            nn.functional.cross_entropy(model(images), labels).backward()
            optimizer.step()
            optimizer.zero_grad()
        times_s.append((time.thread_time() - begin_s) / steps)
    return min(times_s)


def main() -> int:
    arguments = make_parser("recording_overhead", __doc__).parse_args()
    pairs, seconds, repeats = (1, 1.5, 2) if arguments.quick else (10, 2.5, 20)
    torch.set_num_threads(1)
    torch.manual_seed(arguments.seed)
    step_s = real_step_s(repeats)
    costs: dict[bool, list[CpuCost]] = {True: [], False: []}
    with tempfile.TemporaryDirectory() as folder:
        run(1.0, Path(folder, "first"))  # imports TensorBoard
        for pair in range(pairs):
            for is_recorded in (True, False) if pair % 2 else (False, True):
                costs[is_recorded].append(
                    run(seconds, Path(folder, str(pair)) if is_recorded else None)
                )

    settings = {"pairs": pairs, "seconds": seconds, "model": "cnn4", "batch_size": BATCH_SIZE}
    report = Report("recording_overhead", run_card(settings, [arguments.seed]))
    with_recording, baseline = (
        spread([cost.per_step_s for cost in costs[is_recorded]]) for is_recorded in (True, False)
    )
    writing = spread([cost.writer_load for cost in costs[True]])
    report.figures = {
        "step of cnn4, s": step_s,
        "short step, watched, s": with_recording,
        "short step, s": baseline,
        "writing, s per s": writing,
    }
    added = (with_recording["min"] - baseline["min"]) / step_s
    report.add(
        Bar(
            "recording overhead as a fraction of a step",
            added + writing["min"],
            at_most=MAX_OVERHEAD,
        )
    )
    return report.finish(result_path("recording_overhead", arguments))


if __name__ == "__main__":
    sys.exit(main())

"""What it costs to be watched: a run folder, TensorBoard, and a loss that is logged at every step.

Watching adds a little to every step, and a thread that writes once a second. Both are measured in processor time: the
first on the training thread, in runs with and without, whose steps are so short that the difference shows; the second
on the thread itself. Other programs on the machine only ever add time, so the least of all runs counts. The sum is held
against the steps of a small convolutional network, which are shorter than those of most models.

    python benchmarks/overhead/watching.py            ten pairs of runs, about a minute
    python benchmarks/overhead/watching.py --quick    does it work?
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

from lasgd.transport.gloo_transport import GlooTransport
from shared.reporting import Bar, Report, arguments_for, run_card, spread, where_to_store
from shared.thread_ranks import run_ranks

BAR = 0.005
"""Of a step."""
BATCH_SIZE = 16


@dataclass(frozen=True)
class Cost:
    """Processor seconds of one run."""

    of_step_s: float
    """Of the training thread, for one step."""
    of_second_s: float
    """Of the thread that writes, in one second; 0 if there is none."""


def run(seconds: float, out: Path | None) -> Cost:
    """Trains a tiny model on one rank; watched, if there is a folder for it."""

    def body(rank: int, group: GlooTransport) -> Cost:
        model = nn.Linear(8, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        options = {} if out is None else {"run": out, "trackers": ["tensorboard"]}
        averaging = lasgd.attach(model, optimizer, seconds=seconds, batch_size=1, group=group, **options)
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
            writing_s = sum(processor_s(t) for t in threading.enumerate() if t.name == "lasgd-logbook")
        return Cost((end_s - begin_s) / averaging.counters.local_steps, writing_s / seconds)

    [cost] = run_ranks(1, torch.device("cpu"), body)
    return cost


def processor_s(thread: threading.Thread) -> float:
    """Processor seconds that a thread has used."""
    assert thread.ident is not None
    return time.clock_gettime(time.pthread_getcpuclockid(thread.ident))


def real_step_s(repeats: int, steps: int = 20) -> float:
    """Processor seconds of a step of the network that steps are held against."""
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
    arguments = arguments_for("watching", __doc__).parse_args()
    pairs, seconds, repeats = (1, 1.5, 2) if arguments.quick else (10, 2.5, 20)
    torch.set_num_threads(1)
    torch.manual_seed(arguments.seed)
    step_s = real_step_s(repeats)
    costs: dict[bool, list[Cost]] = {True: [], False: []}
    with tempfile.TemporaryDirectory() as folder:
        run(1.0, Path(folder, "first"))  # imports TensorBoard
        for pair in range(pairs):
            for is_watched in (True, False) if pair % 2 else (False, True):
                costs[is_watched].append(run(seconds, Path(folder, str(pair)) if is_watched else None))

    settings = {"pairs": pairs, "seconds": seconds, "model": "cnn4", "batch_size": BATCH_SIZE}
    report = Report("watching", run_card(settings, [arguments.seed]))
    watched, alone = (spread([cost.of_step_s for cost in costs[is_watched]]) for is_watched in (True, False))
    writing = spread([cost.of_second_s for cost in costs[True]])
    report.figures = {
        "step of cnn4, s": step_s,
        "short step, watched, s": watched,
        "short step, s": alone,
        "writing, s per s": writing,
    }
    added = (watched["min"] - alone["min"]) / step_s
    report.add(Bar("share of a step that watching costs", added + writing["min"], at_most=BAR))
    return report.finish(where_to_store("watching", arguments))


if __name__ == "__main__":
    sys.exit(main())

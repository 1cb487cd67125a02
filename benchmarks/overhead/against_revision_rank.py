"""One rank of against_revision.py. It uses only the stable API, so that every revision can run it.

python against_revision_rank.py language_model|resnet50 SEED STEPS RESULT_FILE
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from pathlib import Path

import psutil
import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import lasgd
from shared.char_lm import CharTask
from shared.resnet50 import seeded_resnet50

PLAIN_STEPS = 30
"""The steps without averaging that give the reference for time and memory."""
MB = 1_000_000


def time_padded_step_s(
    task: CharTask,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    generator: torch.Generator,
    progress: float,
) -> float:
    """Takes one step, and returns its duration."""
    begin_s = time.monotonic()
    task.loss(model, generator, task.batch_size).backward()
    # The padding precedes the optimizer, or it would hide the time that the hooks take.
    time.sleep(max(0.0, begin_s + task.step_s - time.monotonic()))
    task.update(model, optimizer, progress)
    return time.monotonic() - begin_s


def train_language_model(seed: int, steps: int) -> dict[str, float]:
    """Trains for about `steps` steps per rank. Returns the held-out loss and the retention."""
    task = CharTask()
    rank = int(os.environ["RANK"])
    samples = steps * task.batch_size * int(os.environ["WORLD_SIZE"])

    model = task.model(seed)
    state = (task, model, task.optimizer(model), task.generator(seed, rank))
    plain_s = [time_padded_step_s(*state, progress=0.0) for _ in range(PLAIN_STEPS)]

    model = task.model(seed)
    optimizer = task.optimizer(model)
    state = (task, model, optimizer, task.generator(seed, rank))
    averaged_s = []
    with lasgd.attach(model, optimizer, samples=samples, batch_size=task.batch_size) as averaging:
        while not averaging.finished:
            averaged_s.append(time_padded_step_s(*state, progress=averaging.progress))
        rounds = averaging.stats().rounds
    del averaged_s[-1]  # the step in which the run ends also waits for the final average
    # The first steps are slow while other ranks are still importing, hence the median.
    retention = statistics.median(plain_s) / statistics.fmean(averaged_s)
    return {"loss": task.held_out_loss(model), "retention": retention, "rounds": rounds}


def step_resnet50(seed: int, steps: int) -> dict[str, float]:
    """Steps an optimizer on constant gradients. Returns the peak memory that averaging adds."""
    model = seeded_resnet50(seed)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    for _ in range(PLAIN_STEPS):
        optimizer.step()
    # The ranks start with equal weights, so that none are sent, and then move apart.
    torch.manual_seed(int(os.environ["RANK"]))
    for parameter in model.parameters():
        parameter.grad.normal_()

    process = psutil.Process()
    plain_bytes = process.memory_info().rss
    peak_bytes = plain_bytes
    samples = steps * int(os.environ["WORLD_SIZE"])
    with lasgd.attach(model, optimizer, samples=samples, batch_size=1) as averaging:
        while not averaging.finished:
            optimizer.step()
            peak_bytes = max(peak_bytes, process.memory_info().rss)
    return {"extra_mb": (peak_bytes - plain_bytes) / MB}


JOBS = {"language_model": train_language_model, "resnet50": step_resnet50}

if __name__ == "__main__":
    job, seed, steps, result_file = sys.argv[1:]
    torch.set_num_threads(1)
    figures = JOBS[job](int(seed), int(steps))
    Path(result_file).write_text(json.dumps(figures | {"package": lasgd.__file__}))

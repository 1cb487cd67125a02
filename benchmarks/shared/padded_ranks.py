"""Trains a task of development_tasks.py in real processes, on links that the kernel limits.

Sleeping pads every step to the speed of its rank. Requires root.
"""

from __future__ import annotations

import contextlib
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

import lasgd
from emulated_runs import emulated_run
from lasgd.communication.transport.cost import ring_bytes_sent
from lasgd.emulation.cluster.network_model import payload_fraction
from rank_processes import TIMEOUT_S, fork_server
from shared.coordinate_search import Settings
from shared.development_clusters import Cluster
from shared.development_runs import STEP_S, create_loops
from shared.development_tasks import Task, find_task


@dataclass(frozen=True)
class PaddedRun:
    """What the ranks of one run do."""

    task_name: str
    cluster: Cluster
    steps: int
    """The length of the run, in steps of the fastest rank."""
    settings: Settings
    """The peak learning rate `lr`, and the settings of the method."""
    seed: int
    # `measure` sets these two.
    folder: Path = Path()
    server_address: tuple[str, int] = ("", 0)

    def task(self) -> Task:
        """Returns the task, which cannot be pickled."""
        return find_task(self.task_name)


class PaddedRank:
    """The training loop and the measurements of one rank."""

    def __init__(self, run: PaddedRun, index: int, barrier: Any):
        task = run.task()
        self.run = run
        self.speed = run.cluster.speeds[index]
        self.batch_size = task.batch_size
        self.loop = create_loops(task, index + 1, run.settings["lr"], run.seed)[index]
        self.record: dict[str, Any] = {}
        self._barrier = barrier
        self._step_starts_s: list[float] = []

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        """Records the wall time of the block, which the ranks enter together once connected."""
        self._barrier.wait(TIMEOUT_S)
        begin_s = time.monotonic()
        yield
        self.record["seconds"] = time.monotonic() - begin_s
        starts_s = self._step_starts_s
        mean_step_s = (starts_s[-1] - starts_s[0]) / (len(starts_s) - 1)
        self.record["step_ratio"] = mean_step_s * self.speed / STEP_S

    def step(self, progress: float) -> None:
        """Takes a step whose gradient is padded.

        The optimizer and any work of the method come after the padding, but shorten the next one.
        """
        self._step_starts_s.append(time.monotonic())
        self.loop.gradient()
        due_s = self._step_starts_s[0] + len(self._step_starts_s) * STEP_S / self.speed
        time.sleep(max(0.0, due_s - time.monotonic()))
        self.loop.update(progress)


def train_lasgd(rank: PaddedRank) -> None:
    """Trains with `lasgd.attach`. The last step waits for the final average."""
    settings = dict(rank.run.settings)
    del settings["lr"]
    fragments = settings.pop("fragments", "auto")
    averaging = lasgd.attach(
        rank.loop.model,
        rank.loop.optimizers,
        samples=round(rank.run.steps * rank.batch_size * sum(rank.run.cluster.speeds)),
        batch_size=rank.batch_size,
        config=lasgd.AveragingConfig(fragments=fragments, algorithm_settings=settings),
    )
    with averaging, rank.timed():
        while not averaging.finished:
            rank.step(averaging.progress)
        rank.record["rounds"] = averaging.stats().rounds


def link_kbit_per_s(run: PaddedRun) -> float:
    """Returns the rate, with packet headers, of links that have the cluster's delay."""
    model_bytes = sum(parameter.nbytes for parameter in run.task().model().parameters())
    sent_bytes = ring_bytes_sent(model_bytes, len(run.cluster.speeds))
    payload_per_s = sent_bytes / (run.cluster.delay * STEP_S)
    return round(8e-3 * payload_per_s / payload_fraction(payload_per_s), 1)


def measure(
    run: PaddedRun,
    train: Callable[[PaddedRank], None],
    serve: Callable[[PaddedRun, Any], None] | None = None,
) -> dict[str, Any]:
    """Runs `train` on every rank, and returns the held-out loss and the seconds of the first one.

    `serve` runs on an unlimited link, and must set the event that it gets when it is listening.
    """
    ranks = len(run.cluster.speeds)
    kbit_per_s = link_kbit_per_s(run)
    context = fork_server()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hosts = stack.enter_context(emulated_run(f"link={kbit_per_s}kbit", ranks, is_elastic=False))
        run = replace(run, folder=folder, server_address=hosts.lighthouse_address)
        if serve is not None:
            is_listening = context.Event()
            server = context.Process(target=serve, args=(run, is_listening))
            server.start()
            stack.callback(server.kill)
            if not is_listening.wait(TIMEOUT_S):
                raise TimeoutError("the server has not started")
        barrier = context.Barrier(ranks)
        for index in range(ranks):
            hosts.start(_run_rank, run, train, index, barrier)
        hosts.wait_finished()
        records = [json.loads((folder / f"{index}.json").read_text()) for index in range(ranks)]
        sent_bytes, _ = hosts.traffic(0)
    return records[0] | {
        "step_ratio": max(record["step_ratio"] for record in records),
        "kbit_per_s": kbit_per_s,
        # It can exceed 1, because the bytes include those before the first step.
        "link_usage": 8e-3 * sent_bytes / records[0]["seconds"] / kbit_per_s,
        "settings": run.settings,
    }


def _run_rank(
    run: PaddedRun, train: Callable[[PaddedRank], None], index: int, barrier: Any
) -> None:
    os.environ.setdefault("LOCAL_WORLD_SIZE", "1")
    torch.set_num_threads(1)
    rank = PaddedRank(run, index, barrier)
    train(rank)
    if index == 0:
        rank.record["loss"] = run.task().held_out_loss(rank.loop.model)
    (run.folder / f"{index}.json").write_text(json.dumps(rank.record))

"""Trains a language-modeling task on four ranks with shaped links, where sleeping pads every step.

Requires root.

A link is described by its *delay* D, the number of local steps that one fp32 all-reduce of the
model takes. A training loop is a module-level function of a `PacedRank`, such as `train_lasgd`.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import nn

import lasgd
from emulated_runs import EmulatedRun, emulated_run
from lasgd.communication.transport.cost import ring_bytes_sent
from lasgd.emulation.cluster.network_model import payload_fraction
from rank_processes import TIMEOUT_S, fork_server
from shared.char_lm import CharTask

RANKS = 4
MAX_STEP_RATIO = 1.05
"""A run whose steps take longer than this, relative to their padded duration, was disturbed by
other load."""


@dataclass(frozen=True)
class Plan:
    """What the ranks of one run do."""

    task: CharTask
    train: Callable[[PacedRank], None]
    settings: Mapping[str, Any]
    """The budget and the hyperparameters, which `train` interprets."""
    delay: float
    seed: int = 0
    slowdown: int = 1
    """How many times longer the last rank takes for a sample."""
    is_balanced: bool = False
    """Whether the last rank has a batch that is `slowdown` times smaller, so that nobody waits for
    it."""
    is_elastic: bool = False
    ranks: int = RANKS
    evaluations: int = 0
    """How many times the first rank copies its replica during the run, to evaluate it afterwards.
    """


@dataclass
class PacedRank:
    """The model, data and clock of one rank."""

    plan: Plan
    index: int
    wait_all_ready: Callable[[], Any] = lambda: None
    record: dict[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        plan, task = self.plan, self.plan.task
        self.model, self._generator = task.model(plan.seed), task.generator(plan.seed, self.index)
        self._slowdown = plan.slowdown if self.index == plan.ranks - 1 else 1
        self.batch_size = task.batch_size // (self._slowdown if plan.is_balanced else 1)
        self.begin_s = self.end_s = 0.0
        self.step_ratios: list[float] = []
        self.copies: list[tuple[float, list[torch.Tensor]]] = []

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        """Measures the wall time of the block, which all ranks enter together."""
        self.wait_all_ready()
        self.begin_s = time.monotonic()
        yield
        self.end_s = time.monotonic()

    def step(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, progress: float, batches: int = 1
    ) -> None:
        """Takes an optimizer step on `batches` batches, and sleeps for the rest of its padded
        duration.

        The padding precedes the communication: a DDP hook or an optimizer hook that blocks calls
        `wait_padded` first.
        """
        task, begin_s = self.plan.task, time.monotonic()
        self._padded_s = task.step_s * self._slowdown * batches * self.batch_size / task.batch_size
        self._padded_s += task.step_s * self.plan.settings.get("transfer_steps", 0)
        self._step_begin_s: float | None = begin_s
        if (
            self.index == 0
            and progress * (self.plan.evaluations + 1) >= len(self.copies) + 1
            and progress < 1
        ):
            self.copies.append(
                (begin_s - self.begin_s, [each.detach().clone() for each in model.parameters()])
            )
        task.loss(model, self._generator, batches * self.batch_size).backward()
        task.update(model, optimizer, progress)
        self.wait_padded()

    def wait_padded(self, *_: Any) -> None:
        """Sleeps until the current step has taken its padded duration.

        Only the first call in a step does.
        """
        if self._step_begin_s is not None:
            time.sleep(max(0.0, self._step_begin_s + self._padded_s - time.monotonic()))
            self.step_ratios.append(
                (time.monotonic() - self._step_begin_s) / (self._padded_s or 1.0)
            )
            self._step_begin_s = None


def train_lasgd(rank: PacedRank) -> None:
    """Trains with `lasgd.attach`, whose arguments are the settings of the plan."""
    optimizer, rounds = rank.plan.task.optimizer(rank.model), [(0, 0, 0.0, 0)]
    with (
        rank.timed(),
        lasgd.attach(
            rank.model, optimizer, batch_size=rank.batch_size, **rank.plan.settings
        ) as run,
    ):
        first_step_s = last_step_s = time.monotonic()
        while not run.finished:
            last_step_s = time.monotonic()  # the step in which the run ends also waits for the end
            rank.step(rank.model, optimizer, run.progress)
            if run.runtime.run_state.round > rounds[-1][0]:
                rounds.append(
                    (
                        run.runtime.run_state.round,
                        len(rank.step_ratios),
                        time.monotonic(),
                        run.runtime.bytes_sent,
                    )
                )
        stats = run.stats()
    del rank.step_ratios[-1]
    rank.record |= {"start_s": first_step_s - rank.begin_s, "end_s": rank.end_s - last_step_s}
    rank.record |= {
        "samples": stats.samples,
        "wire": stats.wire,
        "fragments": stats.fragments,
        "rounds": stats.rounds,
    }
    rank.record["round_log"] = rounds[1:]  # (rounds, local steps, time.monotonic(), bytes sent)


@functools.cache
def parameter_count(task: CharTask) -> int:
    """Returns the number of parameters of the task's model."""
    return sum(parameter.numel() for parameter in task.model(0).parameters())


def link_bytes_per_s(task: CharTask, delay: float) -> float:
    """Returns the rate of links, with packet headers, on which an fp32 ring all-reduce takes
    `delay` steps.
    """
    payload_per_s = ring_bytes_sent(4 * parameter_count(task), RANKS) / (delay * task.step_s)
    return payload_per_s / payload_fraction(payload_per_s)


def measure(
    plan: Plan, meanwhile: Callable[[EmulatedRun], None] = lambda run: None
) -> dict[str, Any]:
    """Runs a plan and returns the first rank's record.

    `meanwhile` is called when the ranks' clocks start.
    """
    kbit_per_s = round(8e-3 * link_bytes_per_s(plan.task, plan.delay), 1)
    barrier = fork_server().Barrier(plan.ranks + 1)
    network = emulated_run(f"link={kbit_per_s}kbit", plan.ranks, is_elastic=plan.is_elastic)
    with tempfile.TemporaryDirectory() as folder, network as run:
        for index in range(plan.ranks):
            run.start(_run_rank, plan, index, barrier, Path(folder))
        run.wait_until(lambda: barrier.n_waiting == plan.ranks)
        barrier.wait(TIMEOUT_S)
        meanwhile(run)
        run.wait_finished()
        sent_bytes, _ = run.traffic(0)
        records = [
            json.loads(Path(folder, f"{index}.json").read_text()) for index in range(plan.ranks)
        ]
    is_identical = len({record.pop("checksum") for record in records}) == 1
    slowest = {
        key: max(record[key] for record in records)
        for key in records[-1].keys() & _MAXIMUM_OVER_RANKS
    }
    return (
        records[0]
        | slowest
        | {"is_identical": is_identical, "kbit_per_s": kbit_per_s, "sent_bytes": sent_bytes}
    )


_MAXIMUM_OVER_RANKS = ("wall_s", "start_s", "step_ratio")


def _run_rank(plan: Plan, index: int, barrier: Any, folder: Path) -> None:
    os.environ.setdefault("LOCAL_WORLD_SIZE", "1")
    rank = PacedRank(plan, index, lambda: barrier.wait(TIMEOUT_S))
    plan.train(rank)
    checksum = hashlib.sha256()
    for parameter in rank.model.parameters():
        checksum.update(parameter.detach().numpy())
    record = rank.record | {"wall_s": rank.end_s - rank.begin_s, "checksum": checksum.hexdigest()}
    record |= {"steps": len(rank.step_ratios), "step_ratio": statistics.fmean(rank.step_ratios)}
    if index == 0:
        record["loss"], record["curve"] = plan.task.held_out_loss(rank.model), []
        for seconds, parameters in rank.copies:
            for parameter, copy in zip(rank.model.parameters(), parameters, strict=True):
                parameter.data = copy
            record["curve"].append((seconds, plan.task.held_out_loss(rank.model)))
    (folder / f"{index}.json").write_text(json.dumps(record))

"""The training script of every rank, in virtual time and in real processes.

Its model records the steps that it holds.

Every step of every process adds about 1 to an element that no other step touches. Averaging dilutes
that value, and no wire format turns a zero into anything else. So the nonzero elements are the set
of steps that a model holds. Such sets are integers with one bit per step.
"""

import hashlib
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

import lasgd
from lasgd.elastic.checkpoint.file_format import read_newest
from simulated_device import current_device, on_host

MAX_PROCESSES = 32
BATCH_SIZE = 2
ZERO, NONZERO = 1e-5, 0.02
"""A model lacks a step below the first magnitude, which allows for rounding. Above the second it
certainly holds it."""
STEP_SETS = ("possible", "certain")
"""The details of events that are sets of steps."""
STRIDE = 1237
"""An odd distance between the elements of consecutive steps, which spreads them over all fragments.
"""

LIBRARY_CONSTANTS = {
    # A rank is never reset for divergence, which a step that changes a single element can resemble.
    "WARM_UP_STEPS": math.inf,
    # A rank gives up sooner than after ten minutes if the lighthouse has exited.
    "MAX_OUTAGE_S": 45.0,
}
"""The constants of the library that these runs replace."""

Record = Callable[..., None]
"""Adds an event of this process to the history: `record(kind, **details)`."""


@dataclass(frozen=True)
class Workload:
    """The settings of a run, which are equal on all ranks."""

    wire: str = "fp32"
    fragments: int = 2
    steps_per_round: float = 1.0
    momentum: float = 0.0
    samples: int | None = 300
    """The budget, or None if it is `seconds`."""
    seconds: float | None = None
    shares_data: bool = True
    """Whether the ranks divide one epoch of a dataset. Otherwise each has endless data of its own.
    """
    saves: bool = True
    """Whether the run has a folder, with checkpoints."""
    transport: str = "zeromq"
    max_steps: int = 128
    """The steps of one process that have an element, a power of two. Later ones change nothing."""
    matrix_size: int = 0
    """The size of a square matrix with real gradients, whose values depend on all rounding."""


class StepSetModel(torch.nn.Module):
    def __init__(self, max_steps: int, process: int, matrix_size: int = 0):
        super().__init__()
        size = MAX_PROCESSES * max_steps
        self.steps = torch.nn.Parameter(torch.zeros(size))
        # tells initial weights from each other
        self.origin = torch.nn.Parameter(torch.tensor([100.0 + process]))
        if matrix_size:
            self.matrix = torch.nn.Parameter(torch.zeros(matrix_size, matrix_size))
        self.elements = np.arange(size) * STRIDE % size
        # If all steps had one length, a compression error that cancels one of them exactly would
        # cancel its neighbours too, and they would look lost.
        self.lengths = np.random.default_rng(0).uniform(1.0, 1.1, size)

    def compute_matrix_gradient(self) -> None:
        """Trains the matrix to reproduce random inputs."""
        inputs = torch.randn(16, len(self.matrix), device=self.matrix.device)
        self.matrix.grad = None
        (torch.tanh(inputs @ self.matrix) - inputs).square().mean().backward()

    def describe(self) -> dict[str, Any]:
        """Returns the steps that the model may hold and certainly holds, and its extreme values."""
        values = _numpy(self.steps)[self.elements]
        magnitudes = np.abs(values)
        return {
            "possible": _to_set(magnitudes > ZERO),
            "certain": _to_set(magnitudes > NONZERO),
            "origin": _numpy(self.origin).item() - 100.0,
        }

    def weights_by_step(self) -> dict[int, float]:
        values = _numpy(self.steps)[self.elements] / self.lengths
        return {step: float(values[step]) for step in np.flatnonzero(values).tolist()}

    def digest(self) -> str:
        return hashlib.sha256(
            b"".join(_numpy(each).tobytes() for each in self.parameters())
        ).hexdigest()[:12]


def _numpy(tensor: torch.Tensor) -> np.ndarray:
    """Returns a view. Copying from a simulated device would synchronize, and so hide races."""
    return on_host(tensor.detach()).numpy()


def _to_set(mask: np.ndarray) -> int:
    return int.from_bytes(np.packbits(mask, bitorder="little").tobytes(), "little")


def train(
    workload: Workload,
    process: int,
    folder: Path,
    record: Record,
    compute: Callable[[], None],
    on_attached: Callable[[lasgd.Averaging], None] = lambda averaging: None,
) -> None:
    """Trains until the run has finished or this rank has left it, and records how that has ended.

    `process` is a number below MAX_PROCESSES that no other process of the run has. `compute` takes
    the time of a step.
    """
    model = StepSetModel(workload.max_steps, process, workload.matrix_size).to(current_device())
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=workload.momentum)
    config = lasgd.AveragingConfig(
        wire=workload.wire,
        fragments=workload.fragments,
        steps_per_round=workload.steps_per_round,
        transport=workload.transport,
        checkpoints=4,
        checkpoint_every_s=0.0,
    )
    budget = {"samples": workload.samples, "seconds": workload.seconds, "batch_size": BATCH_SIZE}
    try:
        averaging = lasgd.attach(
            model,
            optimizer,
            **budget,
            run=folder if workload.saves else None,
            config=config,
            # The runs without momentum keep the plain mean, in which a step has a known weight.
            adapt_steps=workload.momentum > 0,
        )
        with averaging:
            _observe(averaging, model, record)
            on_attached(averaging)
            _take_steps(workload, process, averaging, model, optimizer, record, compute)
    except SystemExit:  # how a rank of `lasgd run` leaves
        record("left")
        raise
    except Exception as error:
        record("failed", error=type(error).__name__, message=str(error))
        raise
    if not averaging.runtime.run_state.has_final_average:
        record("left")
        return
    record(
        "finished",
        progress=averaging.progress,
        is_leader=averaging.is_leader,
        digest=model.digest(),
        weights=model.weights_by_step(),
        **model.describe(),
    )


def _observe(averaging: lasgd.Averaging, model: StepSetModel, record: Record) -> None:
    def on_interval(kind: str, begin_s: float, end_s: float) -> None:
        if kind == "round":
            generation = averaging.runtime.group.rendezvous.generation
            members = list(averaging.runtime.group.members)
            wire, has_ended = (
                averaging.runtime.run_state.wire,
                averaging.runtime.run_state.has_final_average,
            )
            record("round", generation=generation, members=members, wire=wire, has_ended=has_ended)
            if hasattr(model, "matrix") and not has_ended:
                _record_mean(averaging, record)
            if averaging.runtime.run_state.uses_latest_mean:
                record("latest_mean_end")

    record(
        "attached",
        number=averaging.rank,
        has_joined=averaging.has_joined,
        resumed_samples=averaging.runtime.run_state.resumed_samples,
        **model.describe(),
    )
    averaging.runtime.on_record(on_interval)


def _record_mean(averaging: lasgd.Averaging, record: Record) -> None:
    """Records a digest of the latest mean, which all members of a round must have bit for bit."""
    runtime = averaging.runtime
    latest_mean = runtime.replica.latest_mean
    if latest_mean is not None and runtime.replica.is_healthy:
        round_ = f"{runtime.group.rendezvous.generation}/{runtime.run_state.round}"
        digest = hashlib.sha256(_numpy(latest_mean.values).tobytes()).hexdigest()[:12]
        record("mean", round=round_, digest=digest)


def _take_steps(
    workload: Workload,
    process: int,
    averaging: lasgd.Averaging,
    model: StepSetModel,
    optimizer: torch.optim.Optimizer,
    record: Record,
    compute: Callable[[], None],
) -> None:
    if workload.shares_data:
        dataset = list(range(workload.samples))
        sampler = lasgd.ElasticSampler(dataset)
        loader = torch.utils.data.DataLoader(dataset, BATCH_SIZE, sampler=sampler, collate_fn=list)
    else:
        loader = ([process, number] for number in itertools.count())
    model.steps.grad = torch.zeros_like(model.steps)
    for number, batch in enumerate(averaging.batches(loader)):
        compute()
        step = process * workload.max_steps + number if number < workload.max_steps else None
        model.steps.grad.zero_()
        if step is not None:
            _numpy(model.steps.grad)[model.elements[step]] = -model.lengths[step]
        if workload.matrix_size:
            model.compute_matrix_gradient()
        record("computed", step=step, samples=batch if workload.shares_data else [])
        optimizer.step()
        record(
            "stepped",
            step=step,
            is_late=averaging.runtime.run_state.end
            is not None,  # the final average discards such a step
            is_healthy=averaging.runtime.replica.is_healthy,
            **model.describe(),
        )


def checkpoint_samples(folder: Path) -> int:
    """Returns the samples of the newest usable checkpoint in a run folder, or 0."""
    checkpoint, _ = read_newest(folder / "checkpoints")
    return 0 if checkpoint is None else checkpoint.contents.samples

"""Makes a virtual cluster and its model from the settings, and checks that the replicas fit into memory."""

from __future__ import annotations

import copy
import statistics
import time
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch
from torch import nn

from lasgd.core.layout import Layout
from lasgd.errors import ConfigurationError
from lasgd.lab.cluster.compute_models import ComputeModel
from lasgd.lab.cluster.network_model import NetworkModel
from lasgd.lab.cluster.spec_syntax import BYTES, Reader
from lasgd.lab.simulator.compute_text import parse_compute
from lasgd.lab.simulator.conditions import from_condition, slowed
from lasgd.lab.simulator.network_text import parse_network
from lasgd.lab.simulator.simulation import SimulationConfig
from lasgd.lab.simulator.timing_replica import VectorSize
from lasgd.recipe import local_step
from lasgd.recipe.data.batches import TrainingBatchDataset
from lasgd.recipe.data.dataset import ImageData
from lasgd.recipe.settings import SimulationSettings
from lasgd.recipe.setup import budget, make_algorithm, make_model, make_optimizer, open_dataset, pick_device

DEFAULT_STEP_S = 0.1
BYTES_A_RANK = 20_000
"""Most memory of a rank that computes no gradients. benchmarks/simulator/scale.py measures it."""

_READ = Reader("--model-bytes")


@dataclass(frozen=True)
class Subject:
    """What the simulated ranks average: a model with its data, or only a number of bytes (--model-bytes)."""

    vector: VectorSize
    data: ImageData | None = None
    model: nn.Module | None = None


def load_workload(settings: SimulationSettings) -> Subject:
    """Opens the data and makes the model on the chosen device. Raises ConfigurationError, DataError."""
    if settings.model_bytes is not None:
        text = settings.model_bytes
        n_bytes = _READ.quantity(text, text.strip().casefold(), "a size", BYTES, "102MB")
        if n_bytes < 4:
            _READ.refuse(text, "a vector needs at least one element of 4 bytes", "102MB")
        return Subject(VectorSize(int(n_bytes) // 4))
    data = open_dataset(settings)
    model = make_model(settings, data).to(pick_device(settings.device))
    layout = Layout(model)
    return Subject(VectorSize(layout.size, torch.finfo(layout.dtype).bits // 8), data, model)


def build_cluster_models(settings: SimulationSettings, own_step_s: float) -> tuple[ComputeModel, NetworkModel]:
    """The compute model and the network that the settings describe. `own_step_s` is the step time if they give none.

    Raises ConfigurationError for settings that contradict each other or cannot be understood, and DataError for a trace
    that cannot be read.
    """
    condition, world_size = settings.condition, settings.world_size
    if settings.compute is not None and condition.step_s is not None:
        raise ConfigurationError(
            f"--compute {settings.compute} and step= in --condition {condition} both say how long a local "
            "step takes. Keep one."
        )
    own_network, joiners = None, sum(fault.kind == "join" for fault in settings.faults.planned)
    if settings.network is not None:
        if condition.bandwidth_bytes_per_s is not None:
            raise ConfigurationError(
                f"--network {settings.network} and link= in --condition {condition} both describe the links. Keep one."
            )
        own_network = parse_network(settings.network, world_size, joiners)
    compute, network = from_condition(condition, world_size, settings.seed, own_step_s, own_network)
    if settings.compute not in (None, "measured"):
        own = parse_compute(settings.compute, world_size, settings.seed)
        compute = slowed(own, condition, world_size, settings.seed)
    if network.nodes is not None and joiners:
        raise ConfigurationError("--faults: join: a --network with nodes has no place for it. Leave one of them out.")
    network.all_reduce_cost(tuple(range(world_size)), settings.all_reduce)  # raises if the method does not suit it
    return compute, network


def check_memory(ranks: int, replica: VectorSize | None = None, vectors: int = 1) -> None:
    """Raises ConfigurationError if the ranks do not fit into memory. Allocates nothing.

    Each rank holds this many `vectors` as large as a `replica`. Without a `replica`, ranks compute no gradients.
    """
    needed = ranks * (BYTES_A_RANK if replica is None else vectors * replica.nbytes)
    available = available_bytes()
    if needed > available:
        each = "" if replica is None else f" of {vectors} times {replica.nbytes / 1e6:.3g} MB each"
        advice = "Use fewer ranks" if replica is None else "Use fewer ranks, a smaller model, or --no-gradients"
        raise ConfigurationError(
            f"--ranks: {ranks:,} replicas{each} need about {needed / 1e9:.3g} GB of memory, and "
            f"{available / 1e9:.3g} GB are free. {advice}."
        )


def available_bytes() -> int:
    """Bytes of memory that this process may still use, as the machine and its control group allow."""
    available = psutil.virtual_memory().available
    try:
        limit, used = (int(Path(f"/sys/fs/cgroup/memory.{name}").read_text()) for name in ("max", "current"))
    except (OSError, ValueError):  # there is no control group, or its limit is "max"
        return available
    return min(available, max(0, limit - used))


def lacks_step_time(settings: SimulationSettings) -> bool:
    """Whether neither --compute nor --condition says how long a local step takes."""
    return settings.compute in (None, "measured") and settings.condition.step_s is None


@dataclass(frozen=True)
class StepTime:
    """How long a local step takes if the settings do not say so."""

    seconds: float
    said: str  # where the figure comes from


def default_step_time(settings: SimulationSettings, subject: Subject) -> StepTime:
    """The step time that `cluster` needs: measured here, or the default. Raises ConfigurationError."""
    if settings.compute != "measured":
        return StepTime(DEFAULT_STEP_S, "assumed, because neither --compute nor step= in --condition is given")
    if subject.model is None or subject.data is None:
        raise ConfigurationError("--compute measured needs a model to measure; with --model-bytes give a duration.")
    return StepTime(_measured_step_s(settings, subject.model, subject.data), "measured here")


def _measured_step_s(settings: SimulationSettings, model: nn.Module, data: ImageData) -> float:
    """Median seconds of a local step on this machine. Leaves `model` unchanged."""
    model = copy.deepcopy(model)
    optimizer = make_optimizer(settings, model)
    batch = TrainingBatchDataset(data, settings.seed, rank=0, batch_size=settings.batch_size)[0]
    if isinstance(batch, Exception):
        raise batch
    device = next(model.parameters()).device
    images, labels = batch.on(device)
    seconds = []
    for _ in range(12):
        begin_s = time.perf_counter()
        local_step.compute_gradients(model, images, labels, settings)
        local_step.step_optimizer(optimizer, settings, 0.5)
        if device.type == "cuda":
            torch.cuda.current_stream(device).synchronize()
        seconds.append(time.perf_counter() - begin_s)
    return statistics.median(seconds[2:])  # the first ones are slower


def build_simulation(settings: SimulationSettings, subject: Subject, own_step_s: float) -> SimulationConfig:
    """The simulation that the settings describe. Raises ConfigurationError, DataError."""
    compute, network = build_cluster_models(settings, own_step_s)
    return SimulationConfig(
        make_algorithm(settings),
        ranks=settings.world_size,
        compute=compute,
        network=network,
        vector=subject.vector,
        samples=budget(settings, subject.data),
        seconds=settings.seconds,
        batch_size=settings.batch_size,
        steps_per_round=settings.steps_per_round,
        fragments=settings.fragments,
        evaluations=0 if settings.no_gradients else settings.evaluations,
        wire=settings.wire,
        all_reduce=settings.all_reduce,
        faults=settings.faults,
    )

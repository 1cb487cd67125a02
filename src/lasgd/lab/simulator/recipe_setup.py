"""Builds a simulation from the settings of `lasgd simulate`, and checks that it fits in memory."""

from __future__ import annotations

import copy
import statistics
import time
from dataclasses import dataclass, replace

import torch
from torch import nn

from lasgd.emulation.cluster.compute_models import ComputeModel
from lasgd.emulation.cluster.network_model import NetworkModel
from lasgd.emulation.cluster.spec import parse_compute, parse_network
from lasgd.emulation.cluster.spec_syntax import SIZE, OptionTermParser
from lasgd.lab.simulator.simulation import SimulationConfig
from lasgd.lab.simulator.size_only_replica import ModelSize
from lasgd.library.common import devices
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.system.host_memory import available_bytes
from lasgd.recipe import local_step
from lasgd.recipe.data.batches import ShardBatchDataset
from lasgd.recipe.data.dataset import ImageSplits
from lasgd.recipe.settings import SimulationSettings
from lasgd.recipe.setup import (
    budget,
    make_algorithm,
    make_model,
    make_optimizer,
    open_dataset,
)

DEFAULT_STEP_S = 0.1
_FP32_BYTES = 4
_MEASURED_STEPS = 10
_UNMEASURED_STEPS = 2  # a warm-up before the measured steps

BYTES_PER_TIMING_RANK = 20_000
"""An upper bound on the memory of a rank without gradients. benchmarks/simulator/scale.py measures
it."""


@dataclass(frozen=True)
class SimulatedWorkload:
    """What the simulated ranks train: a model with its dataset, or only a size (--model-bytes)."""

    vector: ModelSize
    data: ImageSplits | None = None
    model: nn.Module | None = None
    default_step_s: float = DEFAULT_STEP_S
    """The step time to use if the settings give none. It is measured with `--compute measured`."""


def load_workload(settings: SimulationSettings) -> SimulatedWorkload:
    """Opens the dataset and creates the model for a simulation.

    Raises ConfigurationError or DataError.
    """
    if settings.model_bytes is not None:
        term = OptionTermParser("--model-bytes", settings.model_bytes, {"": "102MB"})
        n_bytes = term.parse_quantity(term.text, SIZE)
        if n_bytes < _FP32_BYTES:
            term.fail("a vector needs at least one element of 4 bytes")
        if settings.compute == "measured":
            raise ConfigurationError(
                "--compute measured needs a model to measure; with --model-bytes give a duration."
            )
        return SimulatedWorkload(ModelSize(int(n_bytes) // _FP32_BYTES))
    data = open_dataset(settings)
    model = make_model(settings, data).to(devices.select_device(settings.device))
    layout = FlatLayout(model)
    vector = ModelSize(layout.size, torch.finfo(layout.dtype).bits // 8)
    step_s = DEFAULT_STEP_S
    if settings.compute == "measured":
        step_s = _measure_step_s(settings, model, data)
    return SimulatedWorkload(vector, data, model, step_s)


def build_cluster_models(
    settings: SimulationSettings, default_step_s: float
) -> tuple[ComputeModel, NetworkModel]:
    """Returns the compute and network models that --condition, --network and --compute describe.

    Raises ConfigurationError for invalid or contradictory options, and DataError for an unreadable
    trace file.
    """
    spec = settings.condition
    world_size = settings.world_size
    if settings.compute is not None and spec.step_s is not None:
        raise ConfigurationError(
            f"--compute {settings.compute} and step= in --condition {spec} both set the step time. "
            "Keep one."
        )
    if settings.network is not None:
        if spec.bandwidth_bytes_per_s is not None:
            raise ConfigurationError(
                f"--network {settings.network} and link= in --condition {spec} both describe the "
                "links. Keep one."
            )
        spec = replace(spec, network=parse_network(settings.network, world_size))
    if settings.compute not in (None, "measured"):
        spec = replace(spec, compute=parse_compute(settings.compute, world_size, settings.seed))
    network = spec.network_model(world_size)
    # This call raises ConfigurationError if the all-reduce method does not suit the network.
    network.all_reduce_s(0, range(world_size), settings.all_reduce)
    return spec.compute_model(world_size, settings.seed, default_step_s), network


def check_memory(ranks: int, replica: ModelSize | None = None, vectors: int = 1) -> None:
    """Raises ConfigurationError if the simulated ranks would not fit into memory.

    Each rank holds `vectors` tensors of the size `replica`. If `replica` is None, the ranks compute
    no gradients.
    """
    if replica is None:
        needed = ranks * BYTES_PER_TIMING_RANK
        size = ""
        advice = "Use fewer ranks"
    else:
        needed = ranks * vectors * replica.nbytes
        size = f" of {vectors} times {replica.nbytes / 1e6:.3g} MB each"
        advice = "Use fewer ranks, a smaller model, or --no-gradients"
    available = available_bytes()
    if needed > available:
        raise ConfigurationError(
            f"--ranks: {ranks:,} replicas{size} need about {needed / 1e9:.3g} GB of memory, and "
            f"{available / 1e9:.3g} GB are free. {advice}."
        )


def lacks_step_time(settings: SimulationSettings) -> bool:
    """Returns whether neither --compute nor --condition specifies the duration of a local step."""
    return settings.compute in (None, "measured") and settings.condition.step_s is None


def _measure_step_s(settings: SimulationSettings, model: nn.Module, data: ImageSplits) -> float:
    """Returns the median step time on this machine, measured on a copy of `model`."""
    model = copy.deepcopy(model)
    optimizer = make_optimizer(settings, model)
    batch = ShardBatchDataset(data, settings.seed, settings.batch_size, shards=1)[0, 0]
    if isinstance(batch, Exception):
        raise batch
    device = next(model.parameters()).device
    images, labels = batch.on(device)
    seconds = []
    for _ in range(_UNMEASURED_STEPS + _MEASURED_STEPS):
        begin_s = time.perf_counter()
        local_step.compute_gradients(model, images, labels, settings)
        local_step.step_optimizer(optimizer, settings, 0.5)
        devices.wait_device(device)
        seconds.append(time.perf_counter() - begin_s)
    return statistics.median(seconds[_UNMEASURED_STEPS:])


def build_simulation(settings: SimulationSettings, workload: SimulatedWorkload) -> SimulationConfig:
    """Converts command-line settings into a `SimulationConfig`.

    Raises ConfigurationError or DataError.
    """
    compute, network = build_cluster_models(settings, workload.default_step_s)
    evaluations = 0 if settings.no_gradients else settings.evaluations
    return SimulationConfig(
        make_algorithm(settings),
        ranks=settings.world_size,
        compute=compute,
        network=network,
        vector=workload.vector,
        samples=budget(settings, workload.data),
        seconds=settings.seconds,
        batch_size=settings.batch_size,
        steps_per_round=settings.steps_per_round,
        fragments=settings.fragments,
        evaluations=evaluations,
        wire=settings.wire,
        all_reduce=settings.all_reduce,
        adapts_steps=settings.supports_outer_momentum,
    )

"""Trains a small network on CIFAR-10 in virtual time, with the timing of ResNet-50.

The links and DDP's gradient buckets are scaled down by the ratio of the models' sizes, so that
every transfer takes as many steps as it would with ResNet-50.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import nn

from lasgd.emulation.cluster.compute_models import StepTimes
from lasgd.emulation.cluster.network_model import NetworkModel
from lasgd.emulation.cluster.spec import FLOW_WEIGHT_SIGMA
from lasgd.lab.simulator.cpu_cost import MEASURED_CPU_COST, CpuCost
from lasgd.lab.simulator.ddp_buckets import DDPOverlapModel
from lasgd.lab.simulator.simulation import ModelSize, SimulationConfig
from lasgd.library.algorithms import registry
from lasgd.library.core.collectives.codecs import WIRE_FORMATS
from lasgd.library.core.tensors.flat_layout import FlatLayout
from lasgd.library.core.update_rule.outer_momentum import DEFAULT_BOOST, MIN_FRAGMENTS
from lasgd.library.runtime.engine.rounds import MAX_INTERPRETER_S
from shared.fast_cifar import FastCifar, lr_factor, make_optimizer
from shared.paper_setups import BATCH_SIZES, JITTER, RESNET50_BYTES, SLOWDOWN, STEP_S, Setup
from shared.push_sum_network import without_push_sum_contention
from shared.virtual_training import TrainingLoop, train_timed

LATENCY_S = 25e-6
OUTER_MOMENTUM = 0.8
"""What `lasgd.attach` derives from a momentum of 0.9."""

_VARIANTS = {
    "fragments": ({}, "fp32"),
    "outer_momentum": ({"outer_momentum": OUTER_MOMENTUM}, "fp32"),
    "compression": ({"outer_momentum": OUTER_MOMENTUM}, "auto"),
    "lasgd": ({"outer_momentum": OUTER_MOMENTUM, "boost": DEFAULT_BOOST}, "auto"),
}
"""The settings and the wire format of the methods that are variants of `lasgd`."""


def train(setup: Setup, lr: float, images: Path) -> dict[str, float]:
    """Returns the final top-1 accuracy in percent, which is 0 after divergence, and the duration.

    `images` is a folder of `small_images.cache_images`.
    """
    torch.set_num_threads(1)
    task = FastCifar(images, BATCH_SIZES[setup.cluster.ranks], setup.seed)
    loops = []
    for _ in range(setup.cluster.ranks):
        model = copy.deepcopy(task.initial_model)
        loops.append(TrainingLoop(model, [make_optimizer(model, lr)], task.next_loss, lr_factor))
    mean, seconds = _simulate(setup, task, loops)
    top1 = 0.0 if mean is None else task.top1(mean)
    return {"top1": top1, "seconds": seconds, "lr": lr}


def duration_s(setup: Setup, images: Path) -> float:
    """Returns the `seconds` of `train` for a synchronous method, without any real gradients."""
    torch.set_num_threads(1)
    task = FastCifar(images, BATCH_SIZES[setup.cluster.ranks], setup.seed)
    placeholder = nn.Linear(FlatLayout(task.initial_model).size, 1, bias=False)
    loops = []
    for _ in range(setup.cluster.ranks):
        model = copy.deepcopy(placeholder)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        loops.append(TrainingLoop(model, [optimizer], lambda model: model.weight.sum()))
    _, seconds = _simulate(setup, task, loops)
    return seconds


def _cpu_cost(scale: float) -> CpuCost:
    """Returns the cost for ranks with a GPU, whose model has `scale` times ResNet-50's size.

    LASGD pays for averaging on the host. The baselines pay nothing, because they could use NCCL.
    """
    rates = {}
    for wire in WIRE_FORMATS:
        round_s, element_s = MEASURED_CPU_COST.rates[wire]
        rates[wire] = (round_s, element_s / scale)
    return CpuCost(rates, max_delay_s=MAX_INTERPRETER_S)


def _simulate(
    setup: Setup, task: FastCifar, loops: Sequence[TrainingLoop]
) -> tuple[nn.Module | None, float]:
    cluster = setup.cluster
    settings, wire = _VARIANTS.get(setup.method, ({}, "fp32"))
    algorithm = "lasgd" if setup.method in _VARIANTS else setup.method
    stragglers = {cluster.ranks - 1: SLOWDOWN} if cluster.has_straggler else {}

    vector = ModelSize(FlatLayout(task.initial_model).size)
    scale = vector.nbytes / RESNET50_BYTES
    bytes_per_s = scale * 1e9 * cluster.gbit / 8
    buckets = DDPOverlapModel()
    simulation = SimulationConfig(
        registry.find(algorithm, settings),
        cluster.ranks,
        StepTimes(STEP_S, stragglers, JITTER, seed=setup.seed),
        NetworkModel(
            cluster.ranks, bytes_per_s, latency_s=LATENCY_S, flow_weight_sigma=FLOW_WEIGHT_SIGMA
        ),
        vector,
        samples=round(setup.epochs * task.samples_per_epoch),
        batch_size=BATCH_SIZES[cluster.ranks],
        fragments=MIN_FRAGMENTS,
        wire=wire,
        adapts_steps="outer_momentum" in settings,
        buckets=DDPOverlapModel(scale * buckets.first_bytes, scale * buckets.other_bytes),
        cpu_cost=_cpu_cost(scale),
    )
    with without_push_sum_contention(algorithm):
        return train_timed(simulation, loops)

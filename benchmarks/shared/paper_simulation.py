"""Trains a small network on CIFAR-10 in virtual time, with the timing of ResNet-50.

The links and DDP's gradient buckets are scaled down by the ratio of the models' sizes, so that
every transfer takes as many steps as it would with ResNet-50.
"""

import copy
from collections.abc import Sequence

import torch
from torch import nn

from lasgd.algorithms import registry
from lasgd.averaging.communicator import MAX_INTERPRETER_S
from lasgd.averaging.compression.codecs import WIRE_FORMATS
from lasgd.averaging.round_options import DEFAULT_FRAGMENTS
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.lab.emulation.cluster.compute_models import StepTimes
from lasgd.lab.emulation.cluster.network_model import NetworkModel
from lasgd.lab.emulation.cluster.spec import FLOW_WEIGHT_SIGMA
from lasgd.lab.simulator.costs import MEASURED_CPU_COST, CpuCost, DDPOverlapModel
from lasgd.lab.simulator.simulation import ModelSize, SimulationConfig
from shared.paper_setups import JITTER, RESNET50_BYTES, SLOWDOWN, STEP_S, Setup
from shared.patch_network import PatchCifar, lr_factor, make_optimizer
from shared.push_sum_network import without_push_sum_contention
from shared.virtual_training import TrainingLoop, train_timed

LATENCY_S = 25e-6


class HalfPrecisionLoop(TrainingLoop):
    """Rounds a rank's share of the mean gradient to fp16, and the mean too, as DDP's hook does."""

    ranks = 1

    def gradient(self) -> None:
        super().gradient()
        self._round(self.ranks)

    def update(self, progress: float) -> None:
        self._round(1)
        super().update(progress)

    def _round(self, divisor: int) -> None:
        for parameter in self.model.parameters():
            parameter.grad.copy_(parameter.grad.half().div_(divisor)).mul_(divisor)


def train(setup: Setup, task: PatchCifar, lr: float) -> dict[str, float]:
    """Returns the final accuracies in percent, which are 0 after divergence, and the duration."""
    torch.set_num_threads(1)
    loops = []
    for _ in range(setup.cluster.ranks):
        model = copy.deepcopy(task.initial_model)
        optimizer = make_optimizer(model, lr)
        if setup.method == "sync_sgd":
            loops.append(HalfPrecisionLoop(model, [optimizer], task.next_loss, lr_factor))
            loops[-1].ranks = setup.cluster.ranks
        else:
            loops.append(TrainingLoop(model, [optimizer], task.next_loss, lr_factor))
    mean, seconds = _simulate(setup, task, loops)
    accuracies = {"top1": 0.0, "held_out": 0.0} if mean is None else task.accuracies(mean)
    return {**accuracies, "seconds": seconds, "lr": lr}


def duration_s(setup: Setup, task: PatchCifar) -> float:
    """Returns the `seconds` of `train` for a synchronous method, without any real gradients."""
    torch.set_num_threads(1)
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
    setup: Setup, task: PatchCifar, loops: Sequence[TrainingLoop]
) -> tuple[nn.Module | None, float]:
    cluster = setup.cluster
    is_default = setup.method == "lasgd"
    stragglers = {cluster.ranks - 1: SLOWDOWN} if cluster.has_straggler else {}

    vector = ModelSize(FlatLayout(task.initial_model).size)
    scale = vector.nbytes / RESNET50_BYTES
    bytes_per_s = scale * 1e9 * cluster.gbit / 8
    if setup.method == "sync_sgd":  # the simulator counts four bytes for each value
        bytes_per_s *= 2
    buckets = DDPOverlapModel()
    simulation = SimulationConfig(
        registry.find(setup.method),
        cluster.ranks,
        StepTimes(STEP_S, stragglers, JITTER, seed=setup.seed),
        NetworkModel(
            cluster.ranks, bytes_per_s, latency_s=LATENCY_S, flow_weight_sigma=FLOW_WEIGHT_SIGMA
        ),
        vector,
        samples=round(setup.epochs * task.samples_per_epoch),
        batch_size=task.batch_size,
        fragments=DEFAULT_FRAGMENTS,
        wire="auto" if is_default else "fp32",
        adapts_steps=is_default,
        buckets=DDPOverlapModel(scale * buckets.first_bytes, scale * buckets.other_bytes),
        cpu_cost=_cpu_cost(scale),
    )
    with without_push_sum_contention(setup.method):
        return train_timed(simulation, loops)

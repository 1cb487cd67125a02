"""Decoupled DiLoCo with MuLoCo's compression, in one process with a cost model of the network.

Sources: A. Douillard et al., "Decoupled DiLoCo for Resilient Distributed Pre-training", arXiv
2604.21428 (2026), of which we have read only summaries; B. Thérien et al., "MuLoCo", arXiv
2505.23725 (2025), and the configurations of its code (facebookresearch/MuLoCo).

Ranks take local steps at their own speed and never wait. The tensors are merged in turn:

    compress     d_i = Q(theta - x_i)                       with error feedback
    merge        d   = Q(mean of the d_i with weights w_i)  w_i: i's steps since the last merge
    outer step   v <- mu v + d ;  theta <- theta - eta (d + mu v)
    receive      x_i <- alpha x_i + (1 - alpha) theta       when the transfer has ended

The quorum is one, so a merge leaves out the ranks without a new step and waits for none. *Radial*
averaging gives d the mean norm of the d_i, except for embedding tables. With Muon as the local
optimizer and without radial averaging, this is streaming MuLoCo whose ranks do not wait.

The cost model favors this method. A merge costs the bits of an ideal ring all-reduce, without
latency, headers or the quantizer's scales, and the syncer needs no machine of its own.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize

from shared.development_clusters import Cluster
from shared.development_runs import create_loops
from shared.development_tasks import Task

ERROR_DECAY = 0.9
"""The share of the quantization error that the next message carries, as in MuLoCo's code."""

START = {
    "lr_factor": 0.5,
    "outer_lr": 1.0,
    "outer_momentum": 0.6,
    "bits": 2,
    "alpha": 0.0,
    "radial": 0,
    "slack": 1,
}
VALUES = {
    "lr_factor": (0.125, 0.18, 0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0),
    "outer_lr": (0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8),
    "outer_momentum": (0.0, 0.3, 0.6, 0.8, 0.9),
    "bits": (1, 2, 4, 8),
    "alpha": (0.0, 0.25, 0.5, 0.75),
    "radial": (0, 1),
    "slack": (1, 2, 4),
}
"""The values that tuning may try. `lr_factor` multiplies DDP's learning rate, and `slack` the
shortest cycle that the link allows."""


def quantize(values: Tensor, bits: int) -> Tensor:
    """Returns `values` with 2^bits levels, in units of the RMS of their row.

    The bins are equally wide, and each level is the mean of its bin.
    """
    rows = values.reshape(-1, values.shape[-1])
    scales = rows.square().mean(1, keepdim=True).sqrt().clamp_min(1e-30)
    scaled = (rows / scales).flatten()
    count = 2**bits
    # The bins cover a range that is about optimal for normally distributed values.
    width = (3 + bits / 2) / count
    bins = (scaled / width + count / 2).floor().clamp(0, count - 1).long()
    sums = torch.bincount(bins, scaled, minlength=count)
    levels = sums / torch.bincount(bins, minlength=count).clamp_min(1)
    return (levels[bins].view_as(rows) * scales).view_as(values)


def radial_mean(updates: Tensor, weights: Tensor) -> Tensor:
    """Returns the mean direction of `updates` (R, D) with their mean norm. `weights` sum to 1."""
    direction = normalize(weights @ normalize(updates), dim=0)
    return (weights @ updates.norm(dim=1)) * direction


class Fragment:
    """One tensor of the model: its replicas, and the syncer's state for it."""

    def __init__(self, replicas: Sequence[Tensor], is_table: bool, settings: Mapping[str, Any]):
        self._replicas = [replica.detach() for replica in replicas]
        self._settings = settings
        self._is_radial = settings["radial"] and not is_table
        self.theta = self._replicas[0].clone()
        self._velocity = torch.zeros_like(self.theta)
        self._errors = [torch.zeros_like(self.theta) for _ in replicas]
        self._syncer_error = torch.zeros_like(self.theta)
        self._merged_steps = torch.zeros(len(replicas))

    def merge(self, steps: Tensor) -> None:
        """Takes an outer step. `steps` counts the local steps of each rank."""
        new_steps = steps - self._merged_steps
        self._merged_steps = steps.clone()
        ranks = new_steps.nonzero().flatten().tolist()
        if not ranks:
            return
        weights = new_steps[ranks] / new_steps.sum()
        sent = [self._compress(self.theta - self._replicas[i], self._errors[i]) for i in ranks]
        updates = torch.stack(sent).flatten(1)
        mean = radial_mean(updates, weights) if self._is_radial else weights @ updates
        update = self._compress(mean.view_as(self.theta), self._syncer_error)

        momentum = self._settings["outer_momentum"]
        self._velocity.mul_(momentum).add_(update)
        self.theta -= self._settings["outer_lr"] * (update + momentum * self._velocity)

    def receive(self) -> None:
        """Moves the replicas to the result of the latest merge."""
        for replica in self._replicas:
            replica.lerp_(self.theta, 1 - self._settings["alpha"])

    def _compress(self, update: Tensor, error: Tensor) -> Tensor:
        error.mul_(ERROR_DECAY).add_(update)
        sent = quantize(error.nan_to_num(), self._settings["bits"])
        error -= sent
        return sent


def _trained(model: nn.Module) -> list[Tensor]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def train_decoupled_diloco(
    task: Task, cluster: Cluster, lr: float, seed: int, settings: Mapping[str, Any]
) -> float:
    """Returns the held-out loss of the syncer's model. The model must have no buffers."""
    loops = create_loops(task, len(cluster.speeds), settings["lr_factor"] * lr, seed)
    model = loops[0].model
    tables = {each.weight for each in model.modules() if isinstance(each, nn.Embedding)}
    fragments = []
    for replicas in zip(*(_trained(loop.model) for loop in loops), strict=True):
        fragments.append(Fragment(replicas, replicas[0] in tables, settings))

    # All times are in steps of the fastest rank.
    size = sum(fragment.theta.numel() for fragment in fragments)
    time_per_value = cluster.delay * settings["bits"] / 32 / size
    steps = torch.zeros(len(loops))
    elapsed = 0

    def train_until(time: float) -> None:
        nonlocal elapsed
        while elapsed + 1 <= min(time, task.steps):
            for rank, loop in enumerate(loops):
                if math.floor((elapsed + 1) * cluster.speeds[rank]) > steps[rank]:
                    loop.gradient()
                    loop.update(elapsed / task.steps)
                    steps[rank] += 1
            elapsed += 1

    begin = 0.0
    for fragment in itertools.cycle(fragments):
        transfer = time_per_value * fragment.theta.numel()
        if begin + transfer > task.steps:
            break
        train_until(begin)
        fragment.merge(steps)
        train_until(begin + transfer)
        fragment.receive()
        begin += settings["slack"] * transfer

    for parameter, fragment in zip(_trained(model), fragments, strict=True):
        parameter.data = fragment.theta
    return task.held_out_loss(model)

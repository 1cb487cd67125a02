"""Conditions in virtual time: models with the same slow ranks, stalls and links that real runs emulate."""

from __future__ import annotations

import dataclasses
import math

from lasgd.errors import ConfigurationError
from lasgd.lab.cluster.compute_models import (
    ComputeModel,
    ConstantStepTime,
    StepTimesWithStalls,
    StepTimesWithStragglers,
)
from lasgd.lab.cluster.network_model import ORDINARY_BYTES, NetworkModel, mtu_bytes, payload_fraction
from lasgd.lab.cluster.spec import ClusterSpec

SHARE_SPREAD = 0.2
"""How unevenly messages that begin together share a link (`NetworkModel.share_spread`); see `Post` for the reason.

The value was chosen by comparison with measured runs of a parameter server: its workers take turns there, and with a
much larger spread they would not do so in virtual time.
"""
FIRST_FRAMES = 10
"""The frames that TCP sends before the first acknowledgement. Source: RFC 6928, Chu et al. (2013)."""


def from_condition(
    condition: ClusterSpec,
    world_size: int,
    seed: int,
    own_step_s: float | None = None,
    own_network: NetworkModel | None = None,
) -> tuple[ComputeModel, NetworkModel]:
    """The compute model and the network of `world_size` ranks under `condition`, with the stalls of `seed`.

    Where the condition has no `step=`, a step takes `own_step_s`. Where it has no `link=`, the network is `own_network`
    (None: one that costs nothing). `link=` gives the speed of the wire; frames and headers use a part of it.

    Raises ConfigurationError where the condition names a rank that does not exist, or neither it nor `own_step_s` says
    how long a step takes.
    """
    condition.check(world_size)
    step_s = condition.step_s if condition.step_s is not None else own_step_s
    if step_s is None:
        raise ConfigurationError(
            f"condition '{condition}' does not say how long a step takes. Expected step=, as in step=100ms, or "
            "a measured step time."
        )
    if condition.bandwidth_bytes_per_s is not None:
        link = condition.bandwidth_bytes_per_s
        network = NetworkModel(world_size, link * payload_fraction(link), latency_s=condition.latency_s)
        frame_bytes = mtu_bytes(link)
    else:
        network = own_network or NetworkModel(world_size, math.inf)
        frame_bytes = ORDINARY_BYTES
    network = dataclasses.replace(
        network,
        round_s=condition.round_s or network.round_s,
        share_spread=SHARE_SPREAD,
        first_window_bytes=FIRST_FRAMES * frame_bytes,
    )
    return slowed(ConstantStepTime(step_s), condition, world_size, seed), network


def slowed(model: ComputeModel, condition: ClusterSpec, world_size: int, seed: int) -> ComputeModel:
    """`model` with the stragglers and stalls of `condition`. A straggler's stalls are as long as everybody's."""
    condition.check(world_size)
    factors = {rank: condition.factor(rank, world_size) for rank in range(world_size)}
    if slow := {rank: factor for rank, factor in factors.items() if factor != 1.0}:
        model = StepTimesWithStragglers(model, slow)
    if condition.stall_probability:
        model = StepTimesWithStalls(model, condition.stall_s, condition.stall_probability, seed)
    return model

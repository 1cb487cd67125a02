"""The arguments of `attach`, and what the ranks have decided before their run begins."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from torch.optim import Optimizer

from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.elastic.loop.role import Role
from lasgd.elastic.progress.config import AveragingConfig
from lasgd.network.rendezvous.group import RankGroup


@dataclass(frozen=True, kw_only=True)
class AttachArguments:
    """The arguments of `attach`, after they have been normalized."""

    optimizers: Sequence[Optimizer]
    config: AveragingConfig
    samples: int | None
    seconds: float | None
    batch_size: int
    algorithm: Any
    """An `Algorithm`, of which a run of LASGD reads only the name and the settings."""
    adapt_steps: bool
    weighting: str | None
    timeout_s: float
    warn: Callable[[str], None] = logging.getLogger("lasgd").warning
    """Receives the problems that do not end the run. Any thread may call it."""

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The parameter groups of all optimizers."""
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    @property
    def can_weight(self) -> bool:
        """Whether learning rates can be scaled to weight the ranks."""
        return self.adapt_steps and all(each.get("lr") is not None for each in self.param_groups)


@dataclass(frozen=True, kw_only=True)
class RunPlan(AttachArguments):
    """What this rank trains, with whom, and how.

    On a multi-GPU node, `batch_size` is the sum over the node's ranks.
    """

    role: Role
    group: RankGroup
    layout: FlatLayout
    may_unfreeze: bool
    """Whether the layout grows when frozen parameters begin to train."""
    low_precision: Sequence[bool]
    """For each parameter group, whether it has 16 bits on any initial rank."""

    @property
    def weights_ranks(self) -> bool:
        """Whether the run weights its ranks, by their speeds or by their shards."""
        return self.can_weight and self.group.planned_world_size > 1

    @property
    def chooses_weighting(self) -> bool:
        """Whether the run may change from weighting by speed to weighting by shard."""
        return self.weights_ranks and self.weighting is None

"""The arguments and the decisions from which a rank's runtime is built."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch.optim import Optimizer

from lasgd.algorithms.registry import Algorithm, find
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.elastic.loop.role import Role
from lasgd.elastic.state.config import MAX_TIMEOUT_S, AveragingConfig
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.rendezvous.rank_state_file import detail_level

UNLIMITED_SAMPLES = 10**15
"""The budget of a run whose end only its program knows."""


def _log_rule(description: str) -> None:
    logging.getLogger("lasgd.hyperparameters").log(detail_level(), description)


@dataclass(frozen=True, kw_only=True)
class RunArguments:
    """What the runtime needs to know. The first fields are the arguments of `attach`.

    By default, LASGD runs without a budget and without a timeout, until the workers are closed.
    """

    optimizers: Sequence[Optimizer]
    config: AveragingConfig
    samples: int | None = UNLIMITED_SAMPLES
    seconds: float | None = None
    batch_size: int = 1
    algorithm: Algorithm = field(default_factory=lambda: find("lasgd"))
    adapt_steps: bool = True
    weighting: str | None = None
    timeout_s: float = MAX_TIMEOUT_S

    warn: Callable[[str], None] = logging.getLogger("lasgd").warning
    """Receives the problems that do not end the run. Any thread may call it."""
    inform: Callable[[str], None] = _log_rule
    """Receives the description of the update rule."""
    node_sizes: Mapping[int, int] | None = None
    """The number of ranks of each member. It is set only if all ranks take the same steps, as in a
    DDP program."""

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The parameter groups of all optimizers."""
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    @property
    def can_weight(self) -> bool:
        """Whether learning rates can be scaled to weight the ranks."""
        has_lr = all(group.get("lr") is not None for group in self.param_groups)
        return self.adapt_steps and self.algorithm.supports_outer_momentum and has_lr


@dataclass(frozen=True, kw_only=True)
class RunPlan(RunArguments):
    """What this rank trains, with whom, and how.

    On a multi-GPU node, `batch_size` is the sum over the node's ranks.
    """

    role: Role
    group: RankGroup
    layout: FlatLayout
    adapts_steps: bool
    """Whether local hyperparameters replace the user's values during optimizer steps."""
    low_precision: Sequence[bool]
    """For each parameter group, whether it has 16 bits on any initial rank."""

    @property
    def fragments(self) -> int:
        """The requested number of fragments. A model with few rows may yield fewer fragments."""
        return self.algorithm.fragments(self.config.fragments, self.layout.size, self.adapts_steps)

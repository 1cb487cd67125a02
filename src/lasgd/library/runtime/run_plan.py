"""The decisions of `lasgd.attach`, from which a rank's runtime is built."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from torch.optim import Optimizer

from lasgd.library.algorithms.registry import Algorithm
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.config.averaging_config import AveragingConfig
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.runtime.nodes.role import Role


@dataclass(frozen=True, kw_only=True)
class RunPlan:
    """What this rank trains, with whom, and how. The arguments of `attach` explain most fields."""

    role: Role
    group: RankGroup
    optimizers: Sequence[Optimizer]
    layout: FlatLayout
    algorithm: Algorithm
    """The algorithm with the settings on which the ranks have agreed."""
    config: AveragingConfig
    samples: int | None
    seconds: float | None
    batch_size: int
    """The samples per step of this member, summed over the ranks of a node."""
    timeout_s: float
    weighting: str | None
    can_weight: bool
    """Whether learning rates can be scaled to weight the ranks by shard."""
    adapts_steps: bool
    """Whether local hyperparameters replace the user's during optimizer steps."""
    warn: Callable[[str], None]
    """Receives the problems that do not end the run. Any thread may call it."""
    has_other_saver: bool
    """Whether a recorder saves the final model, even if the leader is lost."""
    low_precision: Sequence[bool] = ()
    """For each parameter group, whether it has 16 bits on any initial rank."""

"""The arguments and the decisions of `lasgd.attach`, from which a rank's runtime is built."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch.optim import Optimizer

from lasgd.algorithms.registry import Algorithm
from lasgd.communication.rendezvous.group import RankGroup
from lasgd.config import AveragingConfig
from lasgd.core.tensors.flat_layout import FlatLayout
from lasgd.runtime.nodes.role import Role


@dataclass(frozen=True, kw_only=True)
class RunArguments:
    """The arguments of `attach` that the runtime needs, in normalized form."""

    optimizers: Sequence[Optimizer]
    samples: int | None
    seconds: float | None
    batch_size: int
    algorithm: Algorithm
    adapt_steps: bool
    weighting: str | None
    timeout_s: float
    config: AveragingConfig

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
    warn: Callable[[str], None]
    """Receives the problems that do not end the run. Any thread may call it."""
    inform: Callable[[str], None]
    """Receives the description of the update rule."""
    has_other_saver: bool
    """Whether a recorder saves the final model, even if the leader is lost."""
    node_sizes: Mapping[int, int] | None = None
    """The number of ranks of each member. It is set only if all ranks take the same steps, as in a
    DDP program."""

    @property
    def fragments(self) -> int:
        """The requested number of fragments. A model with few rows may yield fewer fragments."""
        return self.algorithm.fragments(self.config.fragments, self.layout.size, self.adapts_steps)

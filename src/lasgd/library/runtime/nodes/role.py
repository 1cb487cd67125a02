"""The interface of a rank's role, and the usual role, in which a rank averages its own model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor, nn

from lasgd.library.algorithms.registry import Algorithm
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.config.averaging_config import AveragingConfig
from lasgd.library.runtime.data.shared_data import BatchSplit
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.nodes.loop_sync import LoopSync


class Role:
    """Everything that depends on whether a rank is alone or belongs to a multi-GPU node.

    The defaults are those of a lone rank. On a node, the `wait_...` methods are collective.
    """

    is_member = True
    """Whether this rank takes part in rounds."""
    is_alone = True
    """Whether the rank may change its model, its layout and its gradients without other ranks."""
    averages_a_copy = False
    """Whether `averaged` is a copy that is updated from the trained model only when needed."""
    batch_split: BatchSplit | None = None
    """How the ranks of a node divide the batches that they draw as one member."""

    def __init__(self, model: nn.Module):
        self.model = model
        """The model as the script has passed it, possibly wrapped with DDP."""
        self.module = model
        """The model without its DDP wrapper."""
        self.averaged = model
        """The module whose tensors this rank sends."""
        self.whole = model
        """The module that this rank saves."""

    # While attaching

    def check(self, algorithm: Algorithm, has_group: bool) -> None:
        """Raises ConfigurationError if this role does not support these arguments of `attach`."""

    def wait_batch_size(self, batch_size: int) -> int:
        """Returns the samples per step of the member, given those of this rank."""
        return batch_size

    def wait_group(self, config: AveragingConfig, connect: Callable[[], RankGroup]) -> RankGroup:
        """Returns the group of the members. `connect` returns that of a lone rank."""
        return connect()

    def wait_members(self, group: RankGroup) -> None:
        """Makes `group` show the current members on all ranks of the node."""

    def wait_first(self, topic: str, value: Any) -> Any:
        """Returns the JSON-serializable `value` of local rank 0."""
        return value

    def wait_loaded(self) -> None:
        """Updates `averaged` after all ranks have loaded a checkpoint into `module`."""

    def create_sync(self, context: RankContext, reset_optimizers: Callable[[], None]) -> LoopSync:
        """Returns the object that synchronizes the training loop with the results of rounds."""
        return LoopSync(context, reset_optimizers)

    # During the run

    def rank_in(self, group: RankGroup) -> int:
        """Returns the rank of this process, which is unique in the run."""
        return group.rank

    def data_shard(self, group: RankGroup, members: Sequence[int]) -> tuple[int, int]:
        """Returns the index of this process among all processes, and their number."""
        index = members.index(group.rank) if group.rank in members else 0
        return index, len(members)

    def trained_tensor(self, averaged: Tensor) -> Tensor:
        """Returns the tensor of `module` for which a tensor of `averaged` stands."""
        return averaged

    def close(self, reason: str | None = None) -> None:
        """Disconnects from the other ranks of the node, whose errors quote `reason`."""

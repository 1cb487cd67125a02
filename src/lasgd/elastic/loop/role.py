"""The base classes that hide whether a rank is alone or belongs to a multi-GPU node.

`Role` and `LoopSync` implement the usual case: a *lone* rank, which averages its own model.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor, nn

from lasgd.algorithms.registry import Algorithm
from lasgd.averaging.interface.rank_counters import RankRequestFlags
from lasgd.averaging.tensors.flat_layout import ModelFragment
from lasgd.averaging.update_rule.hyperparameters import Conditions
from lasgd.elastic.data.shared_samples import BatchSplit
from lasgd.elastic.state.config import AveragingConfig
from lasgd.network.rendezvous.group import RankGroup
from lasgd.runtime.engine.rank_context import RankContext
from lasgd.runtime.lifecycle.component import RuntimeComponent


class LoopSync(RuntimeComponent):
    """Decides at which step the results of averaging take effect in the training loop.

    On a lone rank, results take effect at once. The subclasses in step_sync.py defer them until the
    ranks of a node have exchanged their status. In those subclasses, every `wait_...` method is
    collective over the node.
    """

    def __init__(self, context: RankContext, reset_optimizers: Callable[[], None]):
        self.loop_state = context.run_state
        """The progress of the run as the training loop sees it, equal on all ranks of a node."""
        self._context = context
        self._reset_optimizers = reset_optimizers
        self._may_merge = True

    def conditions(self) -> Conditions:
        """Returns the values that determine the hyperparameters of this rank's next local step."""
        context = self._context
        return context.run_state.conditions(context.counters, len(context.replica.fragments))

    def may_merge(self) -> bool:
        """Returns whether the pending corrections may be applied now."""
        return self._may_merge

    def merge(self) -> None:
        """Applies the pending corrections, and defers further ones until the next call."""
        self._may_merge = True
        self._context.replica.merge()
        self._may_merge = False

    def record_applied(self, fragment: ModelFragment) -> None:
        """Called when a correction has changed `fragment` of the model."""

    def record_recovery(self) -> None:
        """Called when the model has been reset to the mean of the other ranks."""
        self._reset_optimizers()

    def request_leave(self) -> None:
        """Makes this rank leave the run. Signal-safe."""
        self._context.counters.request(RankRequestFlags.LEAVING)

    def wait_attached(self) -> None:
        """Gives all ranks of the node the initial model and state."""

    def wait_synchronized(self) -> None:
        """Exchanges the status with the other ranks of the node, outside of a step boundary."""

    def wait_mean_distributed(
        self, model: nn.Module, state: dict[str, Tensor], mean: Tensor | None
    ) -> None:
        """Writes the leader's flat `mean` into `state`, a copy of the state dict of `model`."""

    def wait_loop_ended(self) -> None:
        """Passes the last local steps and requests to the leader, before the run ends."""

    def wait_ended(self) -> None:
        """Distributes the final average, if there is one, and the final state of the run."""


class Role:
    """Everything that depends on whether a rank is alone or belongs to a multi-GPU node.

    The base class implements a lone rank. On a node, the `wait_...` methods are collective.
    """

    is_member = True
    """Whether this rank takes part in rounds."""
    is_alone = True
    """Whether the rank may change its model, its layout and its gradients without other ranks."""
    batch_split = BatchSplit()
    """How the ranks of a node divide the batches that they draw as one member."""

    def __init__(self, model: nn.Module):
        self.model = model
        """The model as the script has passed it, possibly wrapped with DDP."""
        self.module = model
        """The model without its DDP wrapper."""
        self.averaged = model
        """The module whose tensors this rank sends."""

    # While attaching

    def check(self, algorithm: Algorithm, has_group: bool) -> None:
        """Raises ConfigurationError if this role does not support these arguments of `attach`."""

    def wait_batch_size(self, batch_size: int) -> int:
        """Returns the batch size of the whole node, or `batch_size` on a lone rank."""
        return batch_size

    def wait_group(self, config: AveragingConfig, connect: Callable[[], RankGroup]) -> RankGroup:
        """Returns the group of the run's members. A lone rank gets it by calling `connect`."""
        return connect()

    def wait_members(self, group: RankGroup) -> None:
        """Makes `group` show the current members on all ranks of the node."""

    def wait_first(self, topic: str, value: Any) -> Any:
        """Returns the JSON-serializable `value` of local rank 0."""
        return value

    def create_sync(self, context: RankContext, reset_optimizers: Callable[[], None]) -> LoopSync:
        """Returns the object that synchronizes the training loop with the results of rounds."""
        return LoopSync(context, reset_optimizers)

    # During the run

    def rank_in(self, group: RankGroup) -> int:
        """Returns the rank of this process, which is unique in the run."""
        return group.rank

    def data_shard(self, group: RankGroup, members: Sequence[int]) -> tuple[int, int]:
        """Returns the index of this process among all processes, and the number of processes."""
        index = members.index(group.rank) if group.rank in members else 0
        return index, len(members)

    def close(self, reason: str | None = None) -> None:
        """Disconnects from the other ranks of the node, whose errors quote `reason`."""

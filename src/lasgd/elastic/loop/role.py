"""`Role`, which hides whether a rank of `attach` is alone or belongs to a multi-GPU node.

The base class is the usual case, a lone rank. node_roles.py has the others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor, nn

from lasgd.averaging.averager import Averager
from lasgd.averaging.interface.status import RankCounters, RankRequestFlags
from lasgd.elastic.data.shared_samples import BatchSplit
from lasgd.elastic.progress.config import AveragingConfig
from lasgd.network.rendezvous.group import RankGroup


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

    def check(self, has_group: bool) -> None:
        """Raises ConfigurationError if this role cannot take a `group` from the script."""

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

    def create_averager(self, *arguments: Any, timeout_s: float, **options: Any) -> Averager:
        """Returns the averager, which takes ownership of the role's connections."""
        return Averager(self.module, *arguments, **options)

    def wait_attached(self) -> None:
        """Gives all ranks of the node the initial model and state."""

    # During the run

    def rank_in(self, group: RankGroup) -> int:
        """Returns the rank of this process, which is unique in the run."""
        return group.rank

    def data_shard(self, group: RankGroup, members: Sequence[int]) -> tuple[int, int]:
        """Returns the index of this process among all processes, and the number of processes."""
        index = members.index(group.rank) if group.rank in members else 0
        return index, len(members)

    def request_leave(self, counters: RankCounters) -> None:
        """Makes this rank leave the run. Signal-safe."""
        counters.request(RankRequestFlags.LEAVING)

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

    def close(self, reason: str | None = None) -> None:
        """Disconnects from the other ranks of the node, whose errors quote `reason`."""

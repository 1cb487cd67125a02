"""The process groups of a model that is sharded within each machine.

            local rank 0   local rank 1
machine 0   shard 0        shard 1         a row is exact, on the program's own backend
machine 1   shard 0        shard 1         a column is averaged, like the ranks of a DDP program
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.ddp.ranks.cluster import Cluster
from lasgd.system.torch_distributed import group_timeout_s, plain_parts

Library = Literal["fsdp", "zero"]


class Grid:
    """The process groups of this rank's row and column."""

    def __init__(self, cluster: Cluster, device: torch.device):
        """Creates the groups on the program's backend. Collective."""
        self.cluster = cluster
        self.device = device
        self.columns = list(map(list, zip(*cluster.nodes, strict=True)))
        self.ranks = next(column for column in self.columns if cluster.rank in column)
        """The ranks of this rank's column. The first is on the first machine."""
        self.row_size = len(self.columns)
        self._rows: dict[Library, Any] = {}
        self.column = _wait_group(self.columns)
        # NCCL allocates at the first use, outside PyTorch's cache, which may later hold all memory.
        dist.all_reduce(torch.zeros(1, device=device), group=self.column)

    def wait_row(self, library: Library) -> Any:
        """Returns the process group of this row. The first call for a `library` is collective.

        Each has its own, because what travels over FSDP's may be the program's, unlike ZeRO's.
        """
        if library not in self._rows:
            self._rows[library] = _wait_group(self.cluster.nodes)
        return self._rows[library]

    def is_row(self, group: Any, library: Library) -> bool:
        """Returns whether a process group is the result of `wait_row`."""
        return library in self._rows and group is self._rows[library]

    def wait_first_machine(self, shards: Iterable[Tensor], machine: int = 0) -> None:
        """Gives `shards` the values of the first machine, or another. Collective over the column.

        The plain program has a single copy of each weight, so it need not create equal ones.
        """
        parts = [part for shard in shards for part in plain_parts(shard)]
        self.cluster.wait_broadcast(parts, "the weights", self.ranks, machine)


def _wait_group(groups: list[list[int]]) -> Any:
    timeout = timedelta(seconds=group_timeout_s(dist.group.WORLD))
    with torch.device("cpu"):  # the program may be creating its model on the meta device
        return dist.new_subgroups_by_enumeration(groups, timeout)[0]

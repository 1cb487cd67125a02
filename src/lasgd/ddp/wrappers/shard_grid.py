"""What all sharded models of a process have in common, whether FSDP2 or DeepSpeed shards them."""

from __future__ import annotations

import weakref
from typing import Any

import torch

from lasgd.ddp.checks.shard_copies import ShardCheck
from lasgd.ddp.marking.own_shards import OwnShards
from lasgd.ddp.ranks.grid import Grid
from lasgd.ddp.ranks.handshake import Handshake
from lasgd.ddp.training.coordinator import Coordinator

REPAIRED = (
    "the machines' copies of some weights have come to differ, so all take those of the first "
    "machine"
)


class ShardGrid(Grid):
    """A grid, with the checks of the shards on it."""

    def __init__(
        self, coordinator: Coordinator, handshake: Handshake, device: torch.device, shards: int
    ):
        """The plain program has so many `shards`. Collective."""
        super().__init__(coordinator.run.cluster, device)
        self.coordinator = coordinator
        self.run = coordinator.run
        self.handshake = handshake
        self.mesh: Any = None
        """The row as a device mesh, once `fully_shard` has used it."""
        self.has_distributed = False
        """Whether the program has distributed a tensor over the row since the latest pass."""
        self.before_gradient_read: list[weakref.WeakMethod] = []
        """What must run before the program reads a whole gradient of ZeRO."""
        self.check = ShardCheck(self.cluster, self.columns)
        self.own_shards: OwnShards | None = None
        """It exists if the shards are not those of the plain program."""
        if shards != self.row_size:
            self.own_shards = OwnShards(self.run, self.row_size, self.column, shards)

    def begin_forward(self) -> None:
        """Notes a forward pass of a sharded model, with or without gradients."""
        if self.own_shards:
            self.own_shards.begin_forward()

    def wait_checked(self) -> None:
        """Compares the weights that should be equal on all machines. Call it per pass."""
        different = self.check.wait_different(self.run.models.have_equal_replicas)
        if different is not None:
            self.run.monitor.say(REPAIRED)
            self.wait_first_machine(different)

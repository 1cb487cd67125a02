"""What FSDP2 and DeepSpeed programs have in common: shards within a machine, replicas between them.

                local rank 0   local rank 1
    machine 0   shard 0        shard 1         a row is exact, on the program's own backend
    machine 1   shard 0        shard 1         a column is averaged, like the ranks of a DDP program

See docs/explanation/sharding.md.
"""

from __future__ import annotations

import functools
import time
import weakref
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lasgd.ddp.checks.own_shards import OwnShards
from lasgd.ddp.checks.shard_copies import ShardCheck
from lasgd.ddp.choice.coordinator import Coordinator
from lasgd.ddp.choice.reduction import Reduction
from lasgd.ddp.interception.first_replica import save_first_replica
from lasgd.ddp.ranks.cluster import FAST_BYTES_PER_S
from lasgd.ddp.ranks.handshake import Handshake
from lasgd.ddp.wrappers import modes
from lasgd.ddp.wrappers.registration import NOT_CONNECTED, wait_connected
from lasgd.system.torch_distributed import group_timeout_s, plain_parts

FAST_GPU_BYTES_PER_S = 5e9
"""On a faster link, which is InfiniBand or RoCE, a program on GPUs is left as it is. The choice
cannot wait for measured steps, because a model cannot change its shards later."""
MAX_DISTRIBUTING_PASSES = 3
REPAIRED = (
    "the machines' copies of some weights have come to differ, so all take those of the first "
    "machine"
)

Library = Literal["fsdp", "zero"]

_grids: dict[Any, Grid | None] = {}
"""The result of `wait_grid` for the current default process group."""


class Grid:
    """The process groups of this rank's row and column."""

    def __init__(
        self, coordinator: Coordinator, handshake: Handshake, device: torch.device, shards: int
    ):
        """Creates the groups on the program's backend, which has so many `shards`. Collective."""
        self.coordinator = coordinator
        self.handshake = handshake
        self.device = device
        self.mesh: Any = None
        """The row as a device mesh, once `fully_shard` has used it."""
        cluster = coordinator.cluster
        columns = list(map(list, zip(*cluster.nodes, strict=True)))
        self.ranks = next(column for column in columns if cluster.rank in column)
        """The ranks of this rank's column. The first is on the first machine."""
        self.row_size = len(columns)
        self._rows: dict[Library, Any] = {}
        self.column = _wait_group(columns)
        # NCCL allocates at the first use, outside PyTorch's cache, which may later hold all memory.
        dist.all_reduce(torch.zeros(1, device=device), group=self.column)
        self.has_distributed = False
        """Whether the program has distributed a tensor over the row since the latest pass."""
        self.before_gradient_read: list[weakref.WeakMethod] = []
        """What must run before the program reads a whole gradient of ZeRO."""
        self.check = ShardCheck(cluster, columns)
        self.own_shards: OwnShards | None = None
        """It exists if the shards are not those of the plain program."""
        if shards != self.row_size:
            self.own_shards = OwnShards(coordinator, self.row_size, self.column, shards)

    def wait_row(self, library: Library) -> Any:
        """Returns the process group of this row. The first call for a `library` is collective.

        Each has its own, because what travels over FSDP's may be the program's, unlike ZeRO's.
        """
        if library not in self._rows:
            self._rows[library] = _wait_group(self.coordinator.cluster.nodes)
        return self._rows[library]

    def is_row(self, group: Any, library: Library) -> bool:
        """Returns whether a process group is the result of `wait_row`."""
        return library in self._rows and group is self._rows[library]

    def begin_forward(self) -> None:
        """Notes a forward pass of a sharded model, with or without gradients."""
        if self.own_shards:
            self.own_shards.begin_forward()

    def wait_first_machine(self, shards: Iterable[Tensor], machine: int = 0) -> None:
        """Gives `shards` the values of the first machine, or another. Collective over the column.

        The plain program has a single copy of each weight, so it need not create equal ones.
        """
        parts = [part for shard in shards for part in plain_parts(shard)]
        self.coordinator.cluster.wait_broadcast(parts, "the weights", self.ranks, machine)

    def wait_checked(self) -> None:
        """Compares the weights that should be equal on all machines. Call it per pass."""
        different = self.check.wait_different(self.coordinator.has_equal_replicas)
        if different is not None:
            self.coordinator.monitor.say(REPAIRED)
            self.wait_first_machine(different)


def _wait_group(groups: list[list[int]]) -> Any:
    timeout = timedelta(seconds=group_timeout_s(dist.group.WORLD))
    with torch.device("cpu"):  # the program may be creating its model on the meta device
        return dist.new_subgroups_by_enumeration(groups, timeout)[0]


def wait_grid(device: torch.device, shards: int, *, needs_same_shards: bool = False) -> Grid | None:
    """Returns the grid, or None if the program stays as it is, and says which. Collective.

    Args:
        device: The device of this rank.
        shards: The number of ranks over which the plain program shards its model.
        needs_same_shards: Whether there must be one shard for each rank of a machine, whatever the
            link and the number of machines.
    """
    if dist.group.WORLD not in _grids:
        for grid in _grids.values():
            if grid and grid.own_shards:
                grid.own_shards.close()
        _grids.clear()
        # The program may be creating its model on the meta device.
        with torch.device("cpu"):
            _grids[dist.group.WORLD] = _wait_new_grid(device, shards, needs_same_shards)
    return _grids[dist.group.WORLD]


def current_grid() -> Grid | None:
    """Returns the grid if the model is sharded within each machine, without communicating."""
    return _grids.get(dist.group.WORLD)


def _wait_new_grid(device: torch.device, shards: int, needs_same_shards: bool) -> Grid | None:
    mode = modes.read_mode()
    if mode == "off" or dist.get_world_size() == 1:
        return modes.report_unchanged(modes.IS_OFF if mode == "off" else "there is only one rank")
    handshake = Handshake(dist.group.WORLD, device)
    coordinator = wait_connected(handshake, mode, [])
    if coordinator is None:
        return modes.report_unchanged(NOT_CONNECTED)
    cluster = coordinator.cluster
    sizes = [len(node) for node in cluster.nodes]
    # To average on one machine, each rank would hold a whole replica.
    if cluster.is_one_machine and (mode in ("auto", "exact") or needs_same_shards):
        return modes.report_unchanged("all ranks are on one machine")
    if len(set(sizes)) > 1:
        return modes.report_unchanged(
            f"the machines have different numbers of ranks ({', '.join(map(str, sizes))}), so "
            "their shards would not match. Start equally many on each"
        )
    fast_bytes_per_s = FAST_BYTES_PER_S if device.type == "cpu" else FAST_GPU_BYTES_PER_S
    is_fast = cluster.cost.bytes_per_s > fast_bytes_per_s
    if mode == "auto" and is_fast and not needs_same_shards:
        return modes.report_unchanged(
            f"the link is fast ({8e-9 * cluster.cost.bytes_per_s:.1f} Gbit/s). "
            "LASGD_DDP=averaging averages all the same"
        )

    line = f"each machine holds one replica of the model, sharded over its {sizes[0]} ranks"
    if sizes[0] == 1:
        line = "each machine holds one replica of the model, on its only rank"
    if shards > sizes[0]:
        line += (
            f". That needs more memory per GPU than the program's {shards} shards. "
            "LASGD_DDP=off leaves the program as it is"
        )
    modes.mark_explained()
    coordinator.monitor.is_sharded = True
    coordinator.monitor.say(line)
    save_first_replica()
    return Grid(coordinator, handshake, device, shards)


class ShardReduction(Reduction):
    """The shards of one model that this rank trains. An adapter reduces their gradients."""

    grid: Grid

    def __init__(self, grid: Grid, owner: object, module: nn.Module, shards: list[Tensor]):
        """Adds the `shards` of `module` to the training, for as long as `owner` exists. Collective.

        Raises PeerError.
        """
        proxy: Any = weakref.proxy(module)
        super().__init__(modes.read_mode(), grid.coordinator, grid.handshake, proxy, shards)
        self.grid = grid
        self.device = grid.device
        # All columns share the link, which the ring over all ranks that was timed has used more.
        cluster = grid.coordinator.cluster
        share = (1 - 1 / len(grid.ranks)) / (1 - 1 / cluster.ring_size)
        self.gradient_bytes = round(self.gradient_bytes * grid.row_size * share)
        self.obstacle = ""
        """Why the adapter cannot let these shards be averaged."""
        self.has_program_hook = False
        self.frozen: list[Tensor] = []
        """This rank's part of the model's other weights."""
        self.adapter: weakref.ref[Any] | None = None
        self._comparison: Any = None
        self._is_check_due = False
        self._distributing_passes = 0  # in a row
        self.coordinator.wait_wrapper()
        self.coordinator.add(owner, self)

    def find_obstacle(self) -> str:
        """Returns why these shards cannot be averaged, or ""."""
        return super().find_obstacle() or self.obstacle

    def find_need_for_exact(self) -> str:
        """Returns why these shards can be neither averaged nor compressed, or ""."""
        if self.has_program_hook:
            return "the program has called set_all_reduce_hook"
        return super().find_need_for_exact()

    def find_frozen(self) -> list[Tensor]:
        """Returns `frozen`."""
        return self.frozen

    def submit(self, gradients: Iterable[Tensor]) -> None:
        """Begins to replace `gradients` with their compressed mean over the machines."""
        self.coordinator.safe.submit(self, gradients, 1 / len(self.grid.ranks))

    def read_drifting(self) -> set[Tensor]:
        """Returns the shards in which the replicas may differ."""
        return set(self.parameters if self.is_averaged or self.has_drifted else ())

    def renew_gathered(self) -> None:
        """Makes the adapter drop what it has gathered."""
        if self.adapter is not None and (adapter := self.adapter()):
            adapter.renew_gathered()

    def compare_gradients(self, parameters: Mapping[Tensor, Tensor]) -> None:
        """Looks for unlike data in the gradients of the values of `parameters`, by their keys.

        The values are whole parameters, whose gradients no collective has reduced yet.
        """
        self.compared = list(parameters)
        for key, parameter in parameters.items():
            self._handles.append(parameter.register_hook(functools.partial(self._on_gradient, key)))

    def _on_gradient(self, key: Tensor, gradient: Tensor | None) -> None:
        if self._comparison:
            self._comparison.add_gradient(key, gradient)

    def begin_forward(self) -> None:
        """Notes a forward pass with gradients."""
        self.coordinator.thread.claim()
        self.expects_pass = True
        # A comparison that begins within a backward pass would miss the output layer.
        self._comparison = self.coordinator.gradients
        if self.first_forward_s is None:
            self.first_forward_s = time.perf_counter()

    def wait_pass(self) -> None:
        """Lets the coordinator choose how this pass is reduced. Collective."""
        # Weights that the first machine keeps overwriting would learn nothing from the others.
        self._distributing_passes = (self._distributing_passes + 1) * self.grid.has_distributed
        self.grid.has_distributed = False
        if self._distributing_passes >= MAX_DISTRIBUTING_PASSES:
            self.obstacle = "the program distributes tensors from its first rank in every step"
        self.coordinator.begin_forward(self)
        self.coordinator.add_backward(self.parameters[0])
        super().wait_pass()
        self.has_drifted |= self.is_averaged
        self._is_check_due = True

    def wait_equalized(self) -> bool:
        """Makes the replicas equal if averaging has ended, and returns whether it has done so.

        Call it where the weights may change. It also repairs those that should have been equal.
        """
        is_due = self.has_drifted and not self.is_averaged
        if is_due:
            self.coordinator.wait_equalized(self)
        if self._is_check_due:
            self._is_check_due = False
            self.grid.wait_checked()
        return is_due

"""What FSDP2 and DeepSpeed programs have in common: shards within a machine, replicas between them.

See docs/explanation/sharding.md.
"""

from __future__ import annotations

import functools
import time
import weakref
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lasgd.ddp.checks.unlike_data import GradientComparison
from lasgd.ddp.interception.first_replica import save_first_replica
from lasgd.ddp.pauses.model_reads import Access
from lasgd.ddp.program.wrapped_models import WrappedModel
from lasgd.ddp.ranks.cluster import FAST_BYTES_PER_S
from lasgd.ddp.ranks.handshake import Handshake
from lasgd.ddp.states.safe import ExactState, SafeState
from lasgd.ddp.wrappers import modes
from lasgd.ddp.wrappers.registration import NOT_CONNECTED, wait_connected
from lasgd.ddp.wrappers.shard_grid import ShardGrid
from lasgd.ddp.wrappers.this_process import PROCESS

FAST_GPU_BYTES_PER_S = 5e9
"""On a faster link, which is InfiniBand or RoCE, a program on GPUs is left as it is. The choice
cannot wait for measured steps, because a model cannot change its shards later."""
MAX_DISTRIBUTING_PASSES = 3


def wait_grid(
    device: torch.device, shards: int, *, needs_same_shards: bool = False
) -> ShardGrid | None:
    """Returns the grid, or None if the program stays as it is, and says which. Collective.

    Args:
        device: The device of this rank.
        shards: The number of ranks over which the plain program shards its model.
        needs_same_shards: Whether there must be one shard for each rank of a machine, whatever the
            link and the number of machines.
    """
    if dist.group.WORLD not in PROCESS.grids:
        for grid in PROCESS.grids.values():
            if grid and grid.own_shards:
                grid.own_shards.close()
        PROCESS.grids.clear()
        # The program may be creating its model on the meta device.
        with torch.device("cpu"):
            PROCESS.grids[dist.group.WORLD] = _wait_new_grid(device, shards, needs_same_shards)
    return PROCESS.grids[dist.group.WORLD]


def reading(access: Access, module: nn.Module | None = None) -> AbstractContextManager[None]:
    """Returns a context in which the program reads a sharded `module`, or else any model."""
    grid = current_grid()
    return grid.coordinator.step.reading(module, access) if grid else nullcontext()


def wait_read(access: Access, module: nn.Module | None = None) -> None:
    """Like `reading`, for a read that has no duration."""
    with reading(access, module):
        pass


def current_grid() -> ShardGrid | None:
    """Returns the grid if the model is sharded within each machine, without communicating."""
    return PROCESS.grids.get(dist.group.WORLD)


def _wait_new_grid(device: torch.device, shards: int, needs_same_shards: bool) -> ShardGrid | None:
    mode = modes.read_mode()
    if mode == "off" or dist.get_world_size() == 1:
        return modes.report_unchanged(modes.IS_OFF if mode == "off" else "there is only one rank")
    handshake = Handshake(dist.group.WORLD, device)
    coordinator = wait_connected(handshake, mode, [])
    if coordinator is None:
        return modes.report_unchanged(NOT_CONNECTED)
    cluster = coordinator.run.cluster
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
    coordinator.run.monitor.is_sharded = True
    coordinator.run.monitor.say(line)
    save_first_replica()
    return ShardGrid(coordinator, handshake, device, shards)


class ShardedModel(WrappedModel):
    """The shards of one model that this rank trains. An adapter reduces their gradients."""

    grid: ShardGrid

    def __init__(self, grid: ShardGrid, owner: object, module: nn.Module, shards: list[Tensor]):
        """Adds the `shards` of `module` to the training, for as long as `owner` exists. Collective.

        Raises PeerError.
        """
        proxy: Any = weakref.proxy(module)
        super().__init__(modes.read_mode(), grid.handshake, proxy, shards)
        self.grid = grid  # pyright: ignore[reportIncompatibleVariableOverride]
        self.run = grid.run
        self.step = grid.coordinator.step
        self.safe_state: SafeState = ExactState()
        """What reduces the gradients of the latest pass, unless the model is averaged."""
        self.device = grid.device
        # All columns share the link, which the ring over all ranks that was timed has used more.
        cluster = grid.cluster
        share = (1 - 1 / len(grid.ranks)) / (1 - 1 / cluster.ring_size)
        self.gradient_bytes = round(self.gradient_bytes * grid.row_size * share)
        self.obstacle = ""
        """Why the adapter cannot let these shards be averaged."""
        self.has_program_hook = False
        self.frozen: list[Tensor] = []
        """This rank's part of the model's other weights."""
        self.drop_gathered: weakref.WeakMethod | None = None
        """What makes the library forget the weights that it has gathered from the shards."""
        self._comparison: GradientComparison | None = None
        self._is_check_due = False
        self._distributing_passes = 0  # in a row
        grid.coordinator.wait_wrapper()
        grid.coordinator.add(owner, self)

    @property
    def is_compressed(self) -> bool:
        """Whether the gradients of the latest pass are compressed."""
        return self.safe_state.kind == "compressed" and not self.is_averaged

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
        """Begins to replace `gradients` with their mean over the machines."""
        self.safe_state.submit(gradients, self.grid)

    def read_drifting(self) -> set[Tensor]:
        """Returns the shards in which the replicas may differ."""
        return set(self.parameters if self.is_averaged or self.has_drifted else ())

    def renew_gathered(self) -> None:
        """Makes the adapter drop what it has gathered."""
        if self.drop_gathered and (drop := self.drop_gathered()):
            drop()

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
        self.run.thread.claim()
        self.expects_pass = True
        # A comparison that begins within a backward pass would miss the output layer.
        self._comparison = self.step.comparison
        if self.first_forward_s is None:
            self.first_forward_s = time.perf_counter()

    def wait_pass(self) -> None:
        """Reports a synchronized backward pass, which may change the state. Collective."""
        # Weights that the first machine keeps overwriting would learn nothing from the others.
        self._distributing_passes = (self._distributing_passes + 1) * self.grid.has_distributed
        self.grid.has_distributed = False
        if self._distributing_passes >= MAX_DISTRIBUTING_PASSES:
            self.obstacle = "the program distributes tensors from its first rank in every step"
        self.step.begin_forward(self)
        self.step.begin_backward(self.parameters[0])
        self.safe_state = self.step.wait_first_gradient(self)
        self.has_drifted |= self.is_averaged
        self._is_check_due = True

    def wait_equalized(self) -> bool:
        """Makes the replicas equal if averaging has ended, and returns whether it has done so.

        Call it where the weights may change. It also repairs those that should have been equal.
        """
        is_due = self.has_drifted and not self.is_averaged
        if is_due:
            self.step.switch.wait_equalized(self)
        if self._is_check_due:
            self._is_check_due = False
            self.grid.wait_checked()
        return is_due

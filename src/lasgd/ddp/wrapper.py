"""The class `lasgd.DistributedDataParallel`.

`-m lasgd.ddp` imports this module into every process that imports PyTorch, such as the workers of a
data loader. The rest of lasgd is therefore imported only by the constructor.
"""

from __future__ import annotations

import contextlib
import inspect
import multiprocessing.util
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel.distributed import DistributedDataParallel as TorchDDP

from lasgd.common.errors import ConfigurationError, PeerError, unknown_name_error
from lasgd.ddp.coordinator import Coordinator
from lasgd.ddp.handshake import Handshake
from lasgd.ddp.machines import Cluster
from lasgd.ddp.notices import report
from lasgd.ddp.reduction import Reduction

# Connects each new wrapper to the coordinator of its process, and ends that with the program.


MIN_TIMEOUT_S = 5.0

_coordinators: dict[Any, Coordinator] = {}
"""The coordinator of the default process group. A program may destroy that and create another."""


def wait_registered(wrapper: Any, mode: str, arguments: Mapping[str, Any]) -> Reduction | None:
    """Compares the ranks and gives them the weights of rank 0, as DDP's constructor does.

    Returns None if lasgd cannot connect the ranks. Raises ConfigurationError and PeerError.
    """
    tensors = list(wrapper._module_parameters)
    if arguments.get("broadcast_buffers") is not False:
        tensors += wrapper.modules_buffers
    coordinator = _coordinators.get(dist.group.WORLD)
    if coordinator:
        coordinator.wait_reached("wrapper")
    handshake = Handshake(wrapper)
    handshake.wait_compared(mode, tensors)
    coordinator = coordinator or _wait_coordinator(handshake)

    if arguments.get("init_sync", True):
        values = [tensor.detach() for tensor in tensors]
        is_plain = all(type(each) is Tensor and not each.is_sparse for each in values)
        if coordinator and is_plain and not coordinator.cluster.is_fast:
            coordinator.cluster.wait_broadcast(values, "the initial weights")
        else:
            wrapper._distributed_broadcast_coalesced(values, wrapper.broadcast_bucket_size)
    return coordinator.add(wrapper, mode) if coordinator else None


def wait_ended() -> None:
    """Prints the last line and disconnects. Raises PeerError if other ranks are still training."""
    while _coordinators:
        _, coordinator = _coordinators.popitem()
        coordinator.wait_closed()


def _wait_coordinator(handshake: Handshake) -> Coordinator | None:
    wait_ended()
    timeout_s = _read_timeout_s()
    cluster = Cluster(handshake)
    if not cluster.is_connected:
        cluster.peers.leave()
        report(
            "using exact DDP, because lasgd cannot connect the ranks. Allow TCP connections "
            "between them, name their interface in GLOO_SOCKET_IFNAME, and set LASGD_SECRET "
            "equally or not at all"
        )
        return None
    _coordinators[dist.group.WORLD] = Coordinator(cluster, timeout_s)
    # Unlike `atexit`, this also runs in a forked rank, and never in a fork of this process.
    multiprocessing.util.Finalize(None, _wait_ended_at_exit, exitpriority=0)
    return _coordinators[dist.group.WORLD]


def _wait_ended_at_exit() -> None:
    try:
        wait_ended()
    except PeerError as error:
        report(str(error))


def _read_timeout_s() -> float:
    text = os.environ.get("LASGD_DDP_TIMEOUT_S") or "60"
    with contextlib.suppress(ValueError):
        if float(text) >= MIN_TIMEOUT_S:
            return float(text)
    raise ConfigurationError(
        f"LASGD_DDP_TIMEOUT_S should be a number of seconds from {MIN_TIMEOUT_S:g} on, got {text!r}"
    )


if TYPE_CHECKING:
    from lasgd.ddp.reduction import Reduction

MODES = ("auto", "exact", "averaging")
EXACT_ARGUMENTS = (
    "delay_all_reduce_named_params",
    "mixed_precision",
    "skip_all_reduce_unused_params",
)
"""With these arguments, DDP reduces gradients in a way that lasgd cannot replace."""


class DistributedDataParallel(TorchDDP):
    """PyTorch's DistributedDataParallel, which averages in the background if the network is slow.

    It measures the link and the first steps. If the all-reduce of the gradients costs little, it
    is exactly DDP. Otherwise each machine takes local steps, while the replicas are averaged in the
    background. All ranks must then draw from the same distribution and make the same decisions,
    although their weights and gradients differ slightly. See docs/how-to/ddp.md.

    Args:
        module: The model. All further arguments of PyTorch's class keep their meaning.
        mode: "exact" or "averaging" forces that choice, and "auto" measures. The default is the
            environment variable LASGD_DDP, or else "auto". A program that cannot be averaged, such
            as one with a sharded optimizer, stays exact in every mode.

    Raises:
        ConfigurationError: There is no process group, or the ranks have different models, modes
            or versions of lasgd.
        PeerError: A rank was lost, or has made another decision than the others. `backward()` may
            raise it too.
    """

    _reduction: Reduction | None = None
    _is_in_use = False  # whether this process has created a wrapper

    def __init__(
        self,
        module: nn.Module,
        *args: Any,
        mode: Literal["auto", "exact", "averaging"] | None = None,
        **kwargs: Any,
    ):
        chosen = mode or os.environ.get("LASGD_DDP") or "auto"
        if chosen not in MODES:
            raise unknown_name_error("mode (LASGD_DDP)", chosen, MODES)
        if not (dist.is_available() and dist.is_initialized()):
            raise ConfigurationError(
                "DistributedDataParallel needs a process group. Start the program with a launcher "
                "such as torchrun, and call torch.distributed.init_process_group first"
            )
        DistributedDataParallel._is_in_use = True
        arguments = inspect.signature(TorchDDP).bind(module, *args, **kwargs).arguments
        if all(parameter.is_cpu for parameter in module.parameters()):
            # Programs pass their device even if it is a CPU, which PyTorch refuses.
            arguments.update(device_ids=None, output_device=None)

        if reason := _reason_for_plain_ddp(arguments):
            super().__init__(**arguments)
            if dist.get_rank() == 0:
                report(f"using exact DDP, because {reason}")
            return

        # DDP would also send the weights that are equal already.
        super().__init__(**{**arguments, "init_sync": False})
        self._reduction = wait_registered(self, chosen, arguments)

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Runs the module, as PyTorch's class does."""
        if self._reduction is None:
            return super().forward(*inputs, **kwargs)
        own_group = self.process_group
        self._prepare_forward()
        try:
            return super().forward(*inputs, **kwargs)
        finally:
            self.process_group = own_group

    @torch._disable_dynamo  # unlike torch.compiler.disable, it does not import the compiler yet
    def _prepare_forward(self) -> None:
        assert self._reduction is not None
        # DDP broadcasts its buffers in this group.
        self.process_group = self._reduction.begin_forward(self)

    def join_hook(self, **kwargs: Any) -> Any:
        """Supports uneven inputs as PyTorch's class does. The run then uses exact DDP."""
        if self._reduction is not None:
            self._reduction.coordinator.allow_uneven_inputs()
        return super().join_hook(**kwargs)

    def __getstate__(self) -> Any:
        # A copy, such as a moving average, is a plain DDP wrapper.
        return {**super().__getstate__(), "_reduction": None}


def _reason_for_plain_ddp(arguments: dict[str, Any]) -> str:
    """Returns why lasgd leaves a wrapper with these arguments alone, or ""."""
    if dist.get_world_size() == 1:
        return "there is only one rank"
    ranks = arguments.get("process_group") or arguments.get("device_mesh")
    if ranks is not None and ranks.size() != dist.get_world_size():
        return "the wrapper spans only some of the ranks"
    for name in EXACT_ARGUMENTS:
        if arguments.get(name):
            return f"the wrapper has the argument {name}"
    return ""

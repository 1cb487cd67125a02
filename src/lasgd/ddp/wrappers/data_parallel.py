"""The class `lasgd.DistributedDataParallel`.

`-m lasgd.ddp` imports this module into every process that imports PyTorch, such as the workers of a
data loader. The rest of lasgd is therefore imported only by the constructor.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel.distributed import DistributedDataParallel as TorchDDP

from lasgd.ddp.wrappers import modes
from lasgd.errors import ConfigurationError
from lasgd.system.output import report

if TYPE_CHECKING:
    from lasgd.ddp.wrappers.gradient_hooks import DdpModel

EXACT_ARGUMENTS = (
    "delay_all_reduce_named_params",
    "mixed_precision",
    "skip_all_reduce_unused_params",
)
"""With these arguments, DDP reduces gradients in a way that lasgd cannot replace."""


class _Base(TorchDDP):
    def __init__(self) -> None:
        # Containers such as mmengine's call `super(DistributedDataParallel, self).__init__()` to
        # bypass DDP's constructor. With lasgd's class under that name, the call arrives here.
        super(TorchDDP, self).__init__()


class DistributedDataParallel(_Base):
    """PyTorch's DistributedDataParallel, which averages in the background if the network is slow.

    It measures how long the steps wait for the all-reduce of the gradients. While that is little,
    it is exactly DDP. Otherwise each machine takes local steps, and the replicas are averaged in
    the background. Whenever the program pauses to evaluate or save, its model is their mean.
    All ranks must draw from the same distribution. See docs/how-to/ddp.md.

    Args:
        module: The model. All further arguments of PyTorch's class keep their meaning.
        mode: "exact", "compressed" or "averaging" forces that choice, and "auto" measures. The
            default is the environment variable LASGD_DDP, or else "auto". A program that cannot be
            averaged, such as one with a sharded optimizer, gets compressed gradients on a slow
            link, which are the same on all ranks. With "off", this is PyTorch's class.

    Raises:
        ConfigurationError: There is no process group, or the ranks have different models, modes
            or versions of lasgd.
        PeerError: A rank was lost, or has made a different decision than the other ranks.
            `backward()` may raise this error too.
    """

    _wrapped: DdpModel | None = None

    def __init__(
        self,
        module: nn.Module,
        *args: Any,
        mode: Literal["auto", "exact", "compressed", "averaging", "off"] | None = None,
        **kwargs: Any,
    ):
        chosen = modes.read_mode(mode)
        if not (dist.is_available() and dist.is_initialized()):
            raise ConfigurationError(
                "DistributedDataParallel needs a process group. Start the program with a launcher "
                "such as torchrun, and call torch.distributed.init_process_group first"
            )
        modes.mark_explained()
        arguments = inspect.signature(TorchDDP).bind(module, *args, **kwargs).arguments
        if all(parameter.is_cpu for parameter in module.parameters()):
            # Programs pass their device even if it is a CPU, which PyTorch refuses.
            arguments.update(device_ids=None, output_device=None)

        if reason := _reason_for_plain_ddp(chosen, arguments):
            TorchDDP.__init__(self, **arguments)
            if dist.get_rank() == 0:
                report(f"using exact DDP, because {reason}")
            return

        from lasgd.ddp.wrappers.registration import wait_registered

        # DDP's own initial broadcast would also send weights that are already equal.
        TorchDDP.__init__(self, **{**arguments, "init_sync": False})
        self._wrapped = wait_registered(self, chosen, arguments)

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Runs the module, as PyTorch's class does."""
        if self._wrapped is None:
            return super().forward(*inputs, **kwargs)
        own_group = self.process_group
        self._prepare_forward()
        try:
            return super().forward(*inputs, **kwargs)
        finally:
            self.process_group = own_group

    @torch._disable_dynamo  # unlike torch.compiler.disable, it does not import the compiler yet
    def _prepare_forward(self) -> None:
        assert self._wrapped is not None
        # DDP broadcasts its buffers in this group.
        self.process_group = self._wrapped.begin_forward()

    def join_hook(self, **kwargs: Any) -> Any:
        """Supports uneven inputs as PyTorch's class does. Steps within a join are not averaged."""
        from lasgd.ddp.wrappers.joins import observe_joins

        observe_joins()
        return super().join_hook(**kwargs)

    def _match_all_reduce_for_bwd_pass(self) -> None:
        if self._wrapped is not None:
            self._wrapped.wait_joined_pass()
        super()._match_all_reduce_for_bwd_pass()

    def register_comm_hook(self, state: object, hook: Callable) -> None:
        """Registers a communication hook as PyTorch's class does. The run then uses exact DDP."""
        if self._wrapped is None or not self._wrapped.has_hook:
            super().register_comm_hook(state, hook)
        else:  # a reducer takes only one hook, and has lasgd's
            self._check_comm_hook(hook)
            self._wrapped.wait_hook_replaced(functools.partial(hook, state))

    def __getstate__(self) -> Any:
        # A copy, such as a moving average, is a plain DDP wrapper.
        return {**super().__getstate__(), "_wrapped": None}


def _reason_for_plain_ddp(mode: str, arguments: dict[str, Any]) -> str:
    """Returns why a wrapper with these arguments must be plain DDP, or ""."""
    if mode == "off":
        return modes.IS_OFF
    if dist.get_world_size() == 1:
        return "there is only one rank"
    ranks = arguments.get("process_group") or arguments.get("device_mesh")
    if ranks is not None and ranks.size() != dist.get_world_size():
        return "the wrapper spans only some of the ranks"
    for name in EXACT_ARGUMENTS:
        if arguments.get(name):
            return f"the wrapper has the argument {name}"
    return ""

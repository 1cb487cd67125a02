"""Reduces the gradients of one wrapper, either over all ranks or within its node.

No communication hook is registered until averaging begins, so the results are bit-identical to
those of plain DDP until then.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.futures import Future
from torch.utils.hooks import RemovableHandle


class Reduction:
    """The hooks of one wrapper. They refer to the wrapper weakly, so that it can be freed."""

    def __init__(self, wrapper: Any, mode: str, coordinator: Any):
        """Reports the passes of `wrapper` to a `Coordinator`."""
        self.mode = mode
        self.coordinator = coordinator
        self.node_group: Any = None
        """The process group of this node while the coordinator averages this wrapper, else None."""
        self.module: nn.Module = wrapper.module
        self.parameters = [each for each in wrapper._module_parameters if each.requires_grad]
        """The parameters whose gradients DDP reduces."""
        self.gradient_bytes = sum(parameter.nbytes for parameter in self.parameters)
        self.shares_buffers = vars(wrapper).get("forward_sync_buffers")
        if self.shares_buffers is None:  # the attribute had another name before PyTorch 2.13
            self.shares_buffers = wrapper.broadcast_buffers
        self._wrapper = weakref.proxy(wrapper)
        self._world = wrapper.process_group
        self._group = self._world  # the process group of the current pass
        self._handles: list[RemovableHandle] = []
        self.expects_pass = False
        self._has_hook = False
        self._has_drifted = False
        self._bucket_sums: list[Tensor] = []

    def find_obstacle(self) -> str:
        """Returns why this wrapper cannot be averaged, or ""."""
        if self.mode == "exact":
            return 'the mode is "exact"'
        if self._wrapper._get_ddp_logging_data().get("comm_hook"):
            return "the program has registered a communication hook"
        if getattr(self._wrapper, "_use_python_reducer", False):
            return "the all-reduce is compiled into the backward pass"
        return ""

    def begin_forward(self, wrapper: Any) -> Any:
        """Returns the process group of this forward pass and of its backward pass.

        It does not communicate, because one rank may run a forward pass alone.
        """
        group = self.node_group or self._world
        if not torch.is_grad_enabled():
            return group
        self._group = group
        if self._has_hook and wrapper.find_unused_parameters and not wrapper.static_graph:
            # Such a reducer has an all-reduce of its own, for the parameters that were used.
            wrapper.reducer._update_process_group(group)

        is_new_pass = wrapper.require_backward_grad_sync
        self.expects_pass |= is_new_pass
        self.coordinator.begin_forward(self.gradient_bytes * is_new_pass)
        if not self.coordinator.watches_passes:
            self.remove_hooks()
        elif not self._handles:
            for parameter in self.parameters:
                if parameter.requires_grad:
                    handle = parameter.register_post_accumulate_grad_hook(self._on_gradient)
                    self._handles.append(handle)
        return group

    def remove_hooks(self) -> None:
        """Stops observing the backward passes."""
        self.expects_pass = False
        while self._handles:
            self._handles.pop().remove()

    def _on_gradient(self, _: Tensor) -> None:
        """Reports a pass to the coordinator, before DDP sees the first gradient of that pass."""
        if not self.expects_pass:
            return
        self.expects_pass = False
        self.coordinator.wait_pass(self)
        if self.node_group is None:
            return
        self._group = self.node_group
        if not self._has_hook:
            self._has_hook = True
            dist._register_comm_hook(self._wrapper.reducer, self, Reduction._reduce)

    def _reduce(self, bucket: dist.GradBucket) -> Future[Tensor]:
        if self._group is not self._world:
            self._has_drifted = True
            if self.coordinator.has_scaler:
                self._wait_overflow_shared(bucket)
        elif self._has_drifted and bucket.is_last():  # all gradients have been computed
            self._has_drifted = not self.coordinator.wait_equalized(self)
        if self._group.size() == 1:
            return noop_hook(None, bucket)
        return allreduce_hook(self._group, bucket)

    def _wait_overflow_shared(self, bucket: dist.GradBucket) -> None:
        """Makes a GradScaler skip the step on all ranks if any rank overflows, as under DDP."""
        self._bucket_sums.append(bucket.buffer().sum(dtype=torch.float32))
        if bucket.is_last():
            zero_or_nan = torch.stack(self._bucket_sums).sum() * 0
            self._bucket_sums.clear()
            dist.all_reduce(zero_or_nan, group=self._world)
            bucket.buffer().mul_(1 + zero_or_nan)

"""Compresses the gradients of an FSDP2 model while its backward pass goes on.

FSDP expects its hook to return with the mean, which would stop the backward pass until that has
arrived. So the hook leaves the machine's own gradients, FSDP adds them to the shards' `grad`, and
those are sent when the next hook runs. A gradient that was accumulated earlier is equal on all
machines, so it keeps its value in the mean, as under DDP.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd import Variable

from lasgd.ddp.wrappers.shards import ShardedModel
from lasgd.system import devices
from lasgd.system.torch_distributed import local_tensor


class CompressedShards:
    """The gradients of one model that have yet to be sent, or to arrive."""

    def __init__(self) -> None:
        self._unsent: list[Tensor] = []  # the shards of the previous hook
        self._stream: Any = None  # on which FSDP completes their gradients
        self._sent: set[Tensor] = set()
        self._backward = -1  # autograd's number of the pass at whose end they are awaited

    def add(
        self, wrapped: ShardedModel, entries: Sequence[Any], gradients: Tensor, stream: Any
    ) -> None:
        """Takes the flat `gradients` of FSDP's `entries`. `stream` is that of the training."""
        self._submit(wrapped)
        shards = [entry.sharded_param for entry in entries]
        # An optimizer may step in a hook of the shard, and offloading copies the gradient at once.
        is_used_at_once = any(each._post_accumulate_grad_hooks for each in shards)
        if is_used_at_once or any(entry.offload_to_cpu for entry in entries):
            wrapped.submit([gradients])
            self._wait(wrapped, stream)
            return
        if not self._sent.isdisjoint(shards):  # a module that has run twice is reduced twice
            self._wait(wrapped, stream)
        self._unsent = shards
        if devices.has_streams(wrapped.device):
            self._stream = devices.current_stream(wrapped.device)
        if (backward := torch._C._current_graph_task_id()) != self._backward:
            self._backward = backward
            # It follows FSDP's own callback, which reduces the remaining modules.
            Variable._execution_engine.queue_callback(lambda: self._wait_all(wrapped, stream))

    def _submit(self, wrapped: ShardedModel) -> None:
        shards, self._unsent = self._unsent, []
        self._sent.update(shards)
        with devices.use_stream(wrapped.device, self._stream):
            wrapped.submit(local_tensor(each.grad) for each in shards if each.grad is not None)

    def _wait(self, wrapped: ShardedModel, stream: Any) -> None:
        self._sent.clear()
        with devices.use_stream(wrapped.device, stream), wrapped.run.timer.waiting():
            wrapped.safe_state.wait()

    @torch._disable_dynamo
    def _wait_all(self, wrapped: ShardedModel, stream: Any) -> None:
        self._backward = -1
        self._submit(wrapped)
        self._wait(wrapped, stream)

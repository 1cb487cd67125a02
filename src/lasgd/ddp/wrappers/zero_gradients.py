"""Gives the partitions of ZeRO's gradients their mean over the machines, in the safe state.

Compressed gradients leave as soon as ZeRO has reduced their bucket within the machine. The step
exchanges every partition whose memory has not been exchanged by then. So a release or a
configuration that keeps its gradients elsewhere loses only the overlap. Offloading does, and so
does gradient accumulation in stages 1 and 2.
"""

from __future__ import annotations

import functools
import math
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from lasgd.ddp.wrappers.shards import ShardedModel, current_grid
from lasgd.system import devices
from lasgd.system.replacements import ZERO_STEPS

Memory = dict[tuple[int, int], Tensor]
"""Tensors by their address and size. Holding them keeps an address from being used again."""


def averaging_first(read: Callable) -> Callable:
    """Wraps `safe_get_full_grad`, which all ranks call, so that it returns their one gradient."""

    @functools.wraps(read)
    def read_mean(*args: Any, **kwargs: Any) -> Any:
        grid = current_grid()
        for reference in grid.before_gradient_read if grid else ():
            if wait_mean_gradients := reference():
                wait_mean_gradients()
        return read(*args, **kwargs)

    return read_mean


class ZeroGradients:
    """The gradients of one ZeRO optimizer on this rank."""

    def __init__(
        self, engine: Any, wrapped: ShardedModel, read_partitions: Callable[[], Sequence[Any]]
    ):
        """`read_partitions` returns the flat master weights of each parameter group."""
        self._zero = zero = engine.optimizer
        self._wrapped = wrapped
        self._read_partitions = read_partitions
        self._is_offloaded = engine.zero_cpu_offload()
        self._exchanged: Memory = {}  # as of the end of the latest backward pass
        self._sent: Memory = {}  # in the current backward pass
        self._unsent: list[Tensor] = []
        self._stream: Any = None  # on which ZeRO completes the unsent gradients
        self._is_ending = False
        wrapped.grid.before_gradient_read.append(weakref.WeakMethod(self.wait_mean))
        ZERO_STEPS.wrap(zero, "independent_gradient_partition_epilogue", self._ending)
        if self._is_offloaded:
            return
        if engine.zero_optimization_stage() == 3:
            ZERO_STEPS.wrap(zero, "partition_grads", self._partitioning)
        elif engine.gradient_accumulation_steps() == 1:  # earlier micro-batches are added later
            ZERO_STEPS.wrap(zero, "copy_grads_in_partition", self._copying)
            ZERO_STEPS.wrap(zero, "reduce_ipg_grads", self._reducing)

    def read(self) -> Iterator[Tensor]:
        """Yields the gradients of this rank's partitions, which ZeRO has not yet clipped."""
        if self._is_offloaded:
            # ZeRO is copying them to the host.
            torch.get_device_module(self._wrapped.device).synchronize()
            yield from (each.grad for group in self._read_partitions() for each in group)
            return
        for group in self._zero.averaged_gradients.values():
            yield from group or ()

    def wait_mean(self) -> None:
        """Replaces the gradients with their mean, unless the run is averaged. Collective."""
        wrapped = self._wrapped
        remaining = [each for each in self.read() if _locate(each) not in self._exchanged]
        if wrapped.is_averaged or not remaining:
            return
        self._exchanged |= _by_address(remaining)
        wrapped.submit(remaining)
        wrapped.safe_state.wait()
        if self._is_offloaded:
            # ZeRO has already taken a norm for each parameter, and uses the sum of their squares.
            norms = self._zero.norm_for_param_grads.values()
            total = torch.nn.utils.get_total_norm(remaining).item()
            for norm in norms:
                norm.fill_(total / math.sqrt(len(norms)))

    def release(self) -> None:
        """Forgets the gradients, which ZeRO frees in its step."""
        self._exchanged = {}

    @property
    def _sends_early(self) -> bool:
        wrapped = self._wrapped
        # The state is chosen at ZeRO's step, so this is that of the previous one.
        is_current = wrapped.safe_state is wrapped.step.switch.state
        if not (is_current and wrapped.is_compressed):
            return False
        is_last = self._zero.is_gradient_accumulation_boundary
        if callable(is_last):  # older releases have an attribute
            is_last = is_last()
        return bool(is_last)

    def _partitioning(self, original: Callable) -> Callable:
        """Sends a bucket of stage 3, to which ZeRO has added the earlier micro-batches."""
        seen = set()

        def partition(parameters: Sequence[Any], *args: Any, **kwargs: Any) -> Any:
            # A module that has run twice may be reduced twice, into memory that is being sent.
            is_repeated = not seen.isdisjoint(parameters)
            if is_repeated:
                self._wait_sent()
            if is_repeated or not self._sent:
                seen.clear()
            seen.update(parameters)
            gradients = original(parameters, *args, **kwargs)
            if gradients and self._sends_early:
                self._submit(gradients)
            return gradients

        return partition

    def _copying(self, original: Callable) -> Callable:
        """Notes this rank's part of a gradient of stage 1 or 2."""

        def copy(parameter: Any, *args: Any, **kwargs: Any) -> None:
            original(parameter, *args, **kwargs)
            gradient, storage = parameter.grad, self._zero.grads_in_partition
            # Any other memory is that of a bucket, which ZeRO is about to reuse.
            if not (self._sends_early and parameter._hp_mapping and _is_view(gradient, storage)):
                return
            part = parameter._hp_mapping.lp_fragment_address
            self._unsent.append(gradient.view(-1).narrow(0, part.start, part.numel))
            if devices.has_streams(gradient.device):
                self._stream = devices.current_stream(gradient.device)

        return copy

    def _reducing(self, original: Callable) -> Callable:
        """Sends a bucket of stage 1 or 2."""

        def reduce(*args: Any, **kwargs: Any) -> None:
            original(*args, **kwargs)
            gradients, self._unsent = self._unsent, []
            if gradients:
                with devices.use_stream(self._wrapped.device, self._stream):
                    self._submit(gradients)
            if self._is_ending:  # ZeRO reads the gradients after this last bucket
                self._wait_sent()

        return reduce

    def _ending(self, original: Callable) -> Callable:
        def end_backward() -> None:
            self._is_ending = True
            original()
            self._is_ending = False
            self._wait_sent()
            self._exchanged, self._sent = self._sent, {}

        return end_backward

    def _submit(self, gradients: Sequence[Tensor]) -> None:
        self._sent |= _by_address(gradients)
        self._wrapped.submit(gradients)

    def _wait_sent(self) -> None:
        if self._sent:
            with self._wrapped.run.timer.waiting():
                self._wrapped.safe_state.wait()


def _locate(tensor: Tensor) -> tuple[int, int]:
    return tensor.data_ptr(), tensor.nbytes


def _by_address(tensors: Iterable[Tensor]) -> Memory:
    return {_locate(each): each for each in tensors}


def _is_view(view: Tensor | None, base: Tensor | None) -> bool:
    if view is None or base is None:
        return False
    return view.untyped_storage().data_ptr() == base.untyped_storage().data_ptr()

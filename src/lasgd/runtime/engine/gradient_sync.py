"""Synchronous SGD with DistributedDataParallel (DDP), which averages in the backward pass.

1. The communication hook starts a bucket's all-reduce and returns a future. Hooks run in the same
   order on all ranks.
2. A thread for each bucket waits for the previous bucket and for its own all-reduce, and completes
   the future. The communicator cannot do this, because its collectives may queue behind a bucket.
3. DDP ends the backward pass when all futures are complete, so the training thread then sees their
   writes.
4. If an all-reduce fails, the failure is recorded and the future is completed anyway. The
   optimizer's hook raises the failure before the invalid gradients are used.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from lasgd.averaging.interface.requests import (
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    FailedResponse,
)
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.optimizer.step_hooks import CopySafeHook
from lasgd.averaging.tensors.flat_layout import Section, local_names, real_view
from lasgd.errors import ConfigurationError, PeerError
from lasgd.network.rendezvous.broadcast import wait_broadcast
from lasgd.network.transport.base import DDPProcessGroup, Transport
from lasgd.network.transport.gloo_process_group import release_process_group
from lasgd.runtime.engine.rank_context import RankContext
from lasgd.runtime.engine.rounds import BlockingRounds
from lasgd.runtime.lifecycle.component import RequestHandlers, RuntimeComponent
from lasgd.system import devices

_EMPTY = torch.empty(0)


class GradientSyncedReplica(Replica):
    """A replica whose gradients DDP has already averaged during the backward pass."""

    @torch.no_grad()
    def gradient(self) -> AllReduceInput:
        """Returns an empty all-reduce input, whose weight is 0 if any gradient is NaN or Inf."""
        gradients = []
        for slot in self.layout.slots:
            if slot.section is Section.BUFFER:
                continue
            parameter = slot.tensor()
            if parameter.grad is not None and parameter.numel():
                gradients.append(real_view(parameter.grad))
        return AllReduceInput(_EMPTY, weight=float(_is_finite(gradients)), is_gradient=True)

    def set_gradient(self, outcome: AllReduceResult | FailedResponse) -> None:
        """Does nothing, because DDP averages the gradients and broadcasts the buffers itself."""


def _is_finite(tensors: list[Tensor]) -> bool:
    """Returns whether no element is NaN or Inf, reading each tensor only once."""
    if all(devices.has_streams(tensor.device) for tensor in tensors):
        extremes = torch._foreach_norm(tensors, math.inf)  # few kernels; on a CPU it is slow
    else:
        extremes = []
        for tensor in tensors:
            extremes.extend(torch.aminmax(tensor))  # which propagates NaN
    return bool(torch.stack(extremes).isfinite().all())


class DDPGradientSync(RuntimeComponent):
    """Wraps the model in DDP, measures its communication time and converts its errors."""

    def __init__(
        self, context: RankContext, model: nn.Module, rounds: BlockingRounds, transport: Transport
    ):
        """Opens a process group for the gradients. Collective."""
        self._bucket_callbacks: list[Callable[[], None]] = []
        self.waited_s = 0.0
        """The total time for which forward and backward passes have blocked on the network."""
        self._context = context
        self._lifecycle = context.lifecycle
        self._model = model
        self._rounds = rounds
        self._timeout_s = context.config.start_timeout_s  # until the first step is complete

        gradient_group = transport.wait_gradient_group(self._timeout_s)
        self._gradient_group = gradient_group
        self._waiter: threading.Thread | None = None  # the thread of the latest bucket
        # The training thread may be blocked inside DDP when this rank or a peer fails. Both
        # callbacks close the process group, which makes its pending collectives fail.
        context.lifecycle.call_on_failure(gradient_group.leave)
        rounds.watch_peers(gradient_group.check_peers)

        # This request is submitted again after each optimizer step.
        self._header_request: AllReduceMean | None = None
        self._waits: list[tuple[float, float]] = []  # since the latest local step
        self._is_reduced = False  # whether the current gradients have been all-reduced
        self._forward_begin_s: float | None = None  # set while DDP prepares the forward pass
        self._is_finished = False
        self._is_closed = False

        self._ddp = _ReleasableDDP(model, gradient_group, self._forward)
        self.module = self._ddp
        """The wrapper that the training loop calls instead of the model."""
        # `_reduce` carries no annotations because DDP compares them with classes, and here they
        # would be strings.
        self._ddp.register_comm_hook(None, self._reduce)
        first = next(parameter for parameter in model.parameters() if parameter.requires_grad)
        self._handles = [
            # Ahead of the model's own hooks, whose errors would be mistaken for DDP's errors.
            model.register_forward_pre_hook(CopySafeHook(self._on_forward), prepend=True),
            # Detects local gradient accumulation after the all-reduce. For speed, only one
            # parameter is watched.
            first.register_post_accumulate_grad_hook(CopySafeHook(self._on_accumulate)),
        ]

    def on_bucket(self, callback: Callable[[], None]) -> None:
        """Registers a callback that runs before the all-reduce of each bucket. It may sleep."""
        self._bucket_callbacks.append(callback)

    def request_handlers(self) -> RequestHandlers:
        """Returns a handler that all-reduces only the status header, as DDP averages the gradients.

        The header is sent after an optimizer step and read at the next gradient, so it overlaps
        with computation.
        """
        return {AllReduceMean: self._wait_header}

    def _wait_header(self, request: AllReduceMean) -> AllReduceResult | FailedResponse:
        if self._header_request is None:  # in the first step, which no `step_done` has preceded
            self._rounds.submit(request)
        self._header_request = request
        return self._rounds.wait_result()

    def step_done(self) -> None:
        """Starts the all-reduce of the next status header, which overlaps with the forward pass."""
        if self._header_request is not None:
            self._rounds.submit(self._header_request)

    def gradient_done(self) -> None:
        """Records the time spent waiting for DDP.

        Raises ConfigurationError if the gradients were not all-reduced.
        """
        self._lifecycle.raise_failure()  # the gradients are invalid after a failure
        if not self._is_reduced:
            raise ConfigurationError(
                "this local step's gradients have not been averaged. With ddp=True call "
                "averaging.model(x) instead of model(x), outside of no_sync() for the last "
                "micro-batch, and let every trainable parameter take part in the loss "
                "(requires_grad_(False) before lasgd.attach excludes a parameter)"
            )
        if self._timeout_s != self._context.timeout_s:
            self._timeout_s = self._context.timeout_s
            self._gradient_group.set_timeout(self._timeout_s)
        *earlier, last = self._waits  # the last wait is in the backward pass
        for begin_s, end_s in earlier:
            self._context.step_timer.record_wait(begin_s, end_s, before="update")
        self._context.step_timer.record_wait(*last, before="compute")
        self._waits = []
        self._is_reduced = False

    def wait_equal_buffers(self) -> None:
        """Broadcasts rank 0's buffers, which the last forward pass has changed on each rank."""
        local = local_names(self._model)
        buffers = [buffer for name, buffer in self._model.named_buffers() if name not in local]
        wait_broadcast(self._context.group, buffers, self._context.timeout_s)

    def finish(self) -> None:
        """Stops the all-reduces of gradients, which the other ranks would no longer join."""
        self._is_finished = True

    def close(self) -> None:
        """Releases the process group. Afterwards the wrapper calls the plain model."""
        if self._is_closed:
            return
        self._is_closed = True
        for handle in self._handles:
            handle.remove()
        # The connections close with the last reference to the process group, which notifies the
        # other ranks.
        release_process_group(self._ddp.pop_references())

    def wait_closed(self, timeout_s: float) -> None:
        """Joins the latest thread that waits for gradient all-reduces."""
        if self._waiter is not None:
            self._waiter.join(timeout_s)

    def _forward(self, ddp_forward: Callable[..., Any], *inputs: Any, **kwargs: Any) -> Any:
        """Runs DDP's forward pass, and turns a failure of its buffer broadcast into a PeerError."""
        if self._is_closed:
            return self._model(*inputs, **kwargs)
        begin_s = self._forward_begin_s = time.perf_counter()
        try:
            return ddp_forward(*inputs, **kwargs)
        except RuntimeError as error:
            has_reached_model = self._forward_begin_s is None
            if has_reached_model or "Expected to have finished reduction" in str(error):
                raise  # an error in the model, not in the network
            if self._lifecycle.failure is not None:
                raise self._lifecycle.failure from error
            elapsed_s = time.perf_counter() - begin_s
            failure = self._gradient_group.failure(error, "DDP's broadcast", elapsed_s)
            raise PeerError(f"{self._lifecycle.where}: {failure}") from error

    def _on_forward(self, *_: Any) -> None:
        """Records the time of DDP's buffer broadcast, which has just preceded the model's call."""
        begin_s = self._forward_begin_s
        self._forward_begin_s = None
        if begin_s is None or not self._ddp.will_sync_module_buffers():
            return
        buffer_bytes = sum(buffer.nbytes for buffer in self._ddp.modules_buffers)
        self._gradient_group.wait_emulated_broadcast(buffer_bytes)
        self._record_wait(begin_s, time.perf_counter())

    def _on_accumulate(self, _: Tensor) -> None:
        self._is_reduced = False

    def _reduce(self, state, bucket):
        """Starts the all-reduce of a bucket and returns its future. This is DDP's comm hook."""
        for callback in self._bucket_callbacks:
            callback()
        tensor = bucket.buffer().div_(self._context.group.world_size)
        gpus = [tensor.device] if devices.has_streams(tensor.device) else []
        future = torch.futures.Future(devices=gpus)
        if self._is_finished:  # the optimizer's hook refuses this step
            future.set_result(tensor)
            return future
        ready_s = time.perf_counter()
        handle = None
        try:
            handle = self._gradient_group.start_all_reduce(tensor, self._timeout_s)
        except PeerError as error:
            self._lifecycle.fail_by_peer(error)
        self._is_reduced = is_last = bucket.is_last()
        previous = self._waiter

        def complete() -> None:
            if previous is not None:
                previous.join()
            self._wait_reduced(handle)
            if is_last:  # earlier buckets overlap with the backward pass
                self._record_wait(ready_s, time.perf_counter())
            future.set_result(tensor)  # even after a failure, or the backward pass would hang

        self._waiter = threading.Thread(target=complete, name="lasgd-reducer", daemon=True)
        self._waiter.start()
        return future

    def _wait_reduced(self, handle: Any) -> None:
        """Waits for a bucket's all-reduce, and stores any error as this rank's failure."""
        begin_s = time.perf_counter()
        try:
            if self._lifecycle.failure is None:
                self._gradient_group.wait_all_reduce(handle)
                self._context.record_interval("round", begin_s, time.perf_counter())
        except PeerError as error:
            self._lifecycle.fail_by_peer(error)
        except BaseException as error:
            self._lifecycle.fail(error, "the reducer")

    def _record_wait(self, begin_s: float, end_s: float) -> None:
        self._waits.append((begin_s, end_s))
        self.waited_s += end_s - begin_s


class _ReleasableDDP(DistributedDataParallel):
    """A DDP wrapper that calls back in its forward pass, and can release its process group."""

    def __init__(
        self,
        model: nn.Module,
        gradient_group: DDPProcessGroup,
        forward: Callable[..., Any],
    ):
        # `attach` has broadcast the model already.
        super().__init__(model, process_group=gradient_group.process_group, init_sync=False)
        self._around_forward = forward
        self._backend = gradient_group.backend

    def pop_references(self) -> list[Any]:
        """Removes and returns all references that this wrapper holds to its process group."""
        names = ("_backend", "process_group", "logger", "reducer")
        return [vars(self).pop(name, None) for name in names]

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        return self._around_forward(super().forward, *inputs, **kwargs)

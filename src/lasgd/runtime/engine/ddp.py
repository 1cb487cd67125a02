"""Gradients that are averaged during the backward pass, by torch's DistributedDataParallel (DDP).

DDP puts the gradients into buckets and hands each over as soon as it is full, while the backward pass goes on:

    training thread   forward | backward ...  bucket 0 ....  bucket 1 |  waits  | gradients = mean | optimizer
                                              starts         starts             ^
    reducer                                     ~~~ all-reduce ~~~  ~~~~~~~~~~~~~ settles the last

 1. The hook, on the thread of the backward pass, starts the bucket's all-reduce over the group's lane and returns a
    future. Hooks run in the order of the buckets, the same on all ranks.
 2. The reducer, a thread of its own, waits for the all-reduces in that order and settles the futures. The communicator
    could not do it in time, because its headers may queue behind a bucket.
 3. DDP ends the backward pass when all futures are settled, so whatever the reducer wrote before can be read then.
 4. If an all-reduce fails, the reducer notes the failure and settles the future all the same. The backward pass ends
    with gradients that mean nothing, and the optimizer's hook raises the failure before anybody uses them.
"""

from __future__ import annotations

import math
import queue
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from lasgd.core.counters import IntervalCallback, StepTimer
from lasgd.core.layout import Section
from lasgd.core.replica import Replica
from lasgd.core.requests import AllReduceMean, Contribution, Failure, Mean
from lasgd.errors import ConfigurationError, PeerError
from lasgd.rendezvous.group import Group
from lasgd.runtime.engine.communicator import Communicator
from lasgd.runtime.lifecycle.component import Component, RequestHandlers
from lasgd.runtime.lifecycle.optimizer_hooks import ModelHook
from lasgd.runtime.lifecycle.phase import Lifecycle
from lasgd.runtime.membership.broadcast import wait_broadcast
from lasgd.transport.base import GradientGroup
from lasgd.transport.gloo_process_group import release_process_group


class DDPReplica(Replica):
    """A replica whose gradients are the mean of all ranks' gradients as soon as its backward pass has ended."""

    @torch.no_grad()
    def gradient(self) -> Contribution:
        """Contributes only its weight, which is 0 if a gradient is NaN or Inf; then it is so on every rank."""
        parameters = [slot.tensor() for slot in self.layout.slots if slot.section is not Section.BUFFER]
        gradients = [parameter.grad for parameter in parameters if parameter.grad is not None and parameter.numel()]
        return Contribution(_NOTHING, weight=float(_is_finite(gradients)), is_gradient=True)

    def set_gradient(self, outcome: Mean | Failure) -> None:
        """Has nothing to do: the mean is there, and DDP broadcasts rank 0's buffers at the next forward pass."""


_NOTHING = torch.empty(0)


def _is_finite(tensors: list[Tensor]) -> bool:
    """Whether no element is NaN or Inf. One pass over the memory, because plain DDP does not ask at all."""
    if all(tensor.is_cuda for tensor in tensors):
        extremes = torch._foreach_norm(tensors, math.inf)  # few kernels; on a CPU it is slow
    else:
        extremes = [extreme for tensor in tensors for extreme in torch.aminmax(tensor)]  # NaN where anything is
    return bool(torch.stack([extreme.double() for extreme in extremes]).isfinite().all())


@dataclass
class Bucket:
    """One bucket of gradients on its way."""

    tensor: Tensor  # flat, DDP's own; the sum when settled
    future: torch.futures.Future[Tensor]
    started: Any  # what the lane waits for, or the PeerError for which it could not start
    ready_s: float
    on_settled: Callable[[Bucket], None]

    def settle(self) -> None:
        """Lets the backward pass continue. The reducer calls it once."""
        self.on_settled(self)
        self.future.set_result(self.tensor)


class Reducer(threading.Thread):
    """The thread that waits for the buckets' all-reduces, in their order. It starts with the first bucket."""

    def __init__(self, gradient_group: GradientGroup, lifecycle: Lifecycle, record: IntervalCallback):
        super().__init__(name="lasgd-reducer", daemon=True)
        self._gradient_group, self._lifecycle, self._record = gradient_group, lifecycle, record
        self._handed: queue.SimpleQueue[Bucket | None] = queue.SimpleQueue()
        self._ended = threading.Event()

    def hand_over(self, bucket: Bucket) -> None:
        """Takes a bucket from the backward pass; it will be settled in any case."""
        self._handed.put(bucket)
        if self.ident is None:
            self.start()
        if self._ended.is_set():  # either `run` has seen the bucket, or this does
            self._settle_rest()

    def finish(self) -> None:
        """Ends the thread after the buckets that it has. May be called twice."""
        self._handed.put(None)

    def run(self) -> None:
        """The thread's body."""
        while (bucket := self._handed.get()) is not None:
            begin_s = time.monotonic()
            if self._lifecycle.failure is None:
                self._guard(lambda bucket=bucket: self._wait_reduced(bucket))
            bucket.settle()
            self._guard(lambda begin_s=begin_s: self._record("round", begin_s, time.monotonic()))
        self._ended.set()
        self._settle_rest()

    def _guard(self, action: Callable[[], None]) -> None:
        """Runs `action`. Its error becomes the failure of this rank, and later buckets are settled all the same."""
        try:
            action()
        except PeerError as error:
            self._lifecycle.fail_by_peer(error)
        except BaseException as error:
            self._lifecycle.fail(error, "the reducer")

    def _wait_reduced(self, bucket: Bucket) -> None:
        if isinstance(bucket.started, PeerError):
            raise bucket.started
        self._gradient_group.wait_all_reduce(bucket.started)

    def _settle_rest(self) -> None:
        while True:
            try:
                bucket = self._handed.get_nowait()
            except queue.Empty:
                return
            if bucket is not None:
                bucket.settle()


class ModelWrapper(Component):
    """The forward and backward passes of a model that is not wrapped."""

    def __init__(self, model: nn.Module):
        self.module: nn.Module = model
        """What the loop calls."""
        self.before_bucket: Callable[[], None] = lambda: None
        """Called when a bucket of gradients is full, before its all-reduce starts; may sleep."""
        self.waited_s = 0.0
        """Seconds in which the training thread has stood still for the network, within forward and backward passes."""

    def wait_equal_buffers(self, group: Group, timeout_s: float) -> None:
        """Makes those buffers equal that averaging leaves unequal. Called at the end, on all ranks."""


class DDPModelWrapper(ModelWrapper):
    """The passes of a model within DDP. Used by the training thread, except for `Bucket.settle`."""

    def __init__(
        self,
        model: nn.Module,
        gradient_group: GradientGroup,
        communicator: Communicator,
        lifecycle: Lifecycle,
        stopwatch: StepTimer,
        record: IntervalCallback,
        world_size: int,
        timeout_s: tuple[float, float],
    ):
        """To be made on all ranks, with equal models. `timeout_s`: for the first local step, and for all others."""
        super().__init__(model)
        self._model, self._gradient_group, self._communicator = model, gradient_group, communicator
        self._lifecycle, self._stopwatch = lifecycle, stopwatch
        self._reducer = Reducer(gradient_group, lifecycle, record)
        lifecycle.on_failure = gradient_group.leave  # whoever waits for its collectives hears of it
        self._late: AllReduceMean | None = None  # what the ranks say of themselves, which goes out after the update
        self._world_size = world_size
        self._present_timeout_s, self._timeout_s = timeout_s
        self._waits: list[tuple[float, float]] = []  # since the latest local step
        self._is_reduced = False
        self._forward_begin_s: float | None = None  # while DDP is at work before the model's own forward pass
        self._is_closed = False
        self.module = self._ddp = _Ddp(model, gradient_group, self._forward)
        # The method carries no annotations because DDP compares them with classes, and here they would be strings.
        self._ddp.register_comm_hook(None, self._reduce)
        first = next(parameter for parameter in model.parameters() if parameter.requires_grad)
        self._handles = [
            # Ahead of the model's own hooks, whose errors would be taken for those of DDP.
            model.register_forward_pre_hook(ModelHook(self._model_begins), prepend=True),
            # One parameter stands for all, for a hook on each would cost time; DDP's comes after this one. So what a
            # rank adds by itself is missed where its loss leaves out just this parameter.
            first.register_post_accumulate_grad_hook(ModelHook(self._gradient_grows)),
        ]

    def answers(self) -> RequestHandlers:
        """Rounds carry the header alone, because the mean of the gradients is there already.

        The header leaves after the update and is read at the next gradient, so that nobody waits for it. It says what
        it would say at that gradient, since it counts complete steps.
        """
        return {AllReduceMean: self._wait_said}

    def _wait_said(self, request: AllReduceMean) -> Mean | Failure:
        if self._late is None:
            self._communicator.ask(request)
        self._late = request
        return self._communicator.wait_answer()

    def step_done(self) -> None:
        """Sends the next header, while the next step computes."""
        if self._late is not None:
            self._communicator.ask(self._late)

    def gradient_done(self) -> None:
        """Counts how long the passes have waited for the network.

        Raises ConfigurationError if the gradient is not the ranks' mean.
        """
        self._lifecycle.raise_failure()  # the gradients mean nothing then
        if not self._is_reduced:
            raise ConfigurationError(
                "this local step's gradients have not been averaged. With ddp=True call averaging.model(x) instead of "
                "model(x), outside of no_sync() for the last micro-batch, and let every trainable parameter take part "
                "in the loss (requires_grad_(False) before lasgd.attach takes the others out)"
            )
        if self._present_timeout_s != self._timeout_s:
            self._present_timeout_s = self._timeout_s
            self._gradient_group.set_timeout(self._timeout_s)
        *earlier, last = self._waits  # the last is that of the backward pass
        for begin_s, end_s in earlier:
            self._stopwatch.record_wait(begin_s, end_s, before="update")
        self._stopwatch.record_wait(*last, before="compute")
        self._waits, self._is_reduced = [], False

    def wait_equal_buffers(self, group: Group, timeout_s: float) -> None:
        """Gives all ranks rank 0's buffers: each forward pass has changed them since DDP's latest broadcast."""
        wait_broadcast(group, self._model.buffers(), timeout_s)

    def finish(self) -> None:
        """Stops averaging gradients, as there is no local step left to take."""
        self._reducer.finish()

    def close(self) -> None:
        """Turns the module into the plain model."""
        if self._is_closed:
            return
        self._is_closed = True
        self.finish()
        for handle in self._handles:
            handle.remove()
        # Gloo's connections close, and the other ranks hear of it, with the last reference to the process group. To
        # give it up may take until a collective has ended that is on its way; so a thread does.
        release_process_group(self._ddp.given_up())

    def wait_closed(self, timeout_s: float) -> None:
        """Waits until the reducer has ended."""
        if self._reducer.ident is not None:
            self._reducer.join(timeout_s)

    def _forward(self, ddp_forward: Callable[..., Any], *inputs: Any, **kwargs: Any) -> Any:
        if self._is_closed:
            return self._model(*inputs, **kwargs)
        begin_s = self._forward_begin_s = time.monotonic()
        try:
            return ddp_forward(*inputs, **kwargs)
        except RuntimeError as error:
            if self._forward_begin_s is None or "Expected to have finished reduction" in str(error):
                raise  # the model's own, or DDP's about the model
            if self._lifecycle.failure is not None:
                raise self._lifecycle.failure from error
            failure = self._gradient_group.failure(error, "DDP's broadcast", time.monotonic() - begin_s)
            raise PeerError(f"{self._lifecycle.where}: {failure}") from error

    def _model_begins(self, *_: Any) -> None:
        begin_s, self._forward_begin_s = self._forward_begin_s, None
        if begin_s is None or not self._ddp.will_sync_module_buffers():
            return
        self._gradient_group.wait_emulated_broadcast(sum(buffer.nbytes for buffer in self._ddp.modules_buffers))
        self._note_wait(begin_s, time.monotonic())

    def _gradient_grows(self, _: Tensor) -> None:
        self._is_reduced = False

    def _reduce(self, state, bucket):
        self.before_bucket()
        tensor = bucket.buffer().div_(self._world_size)
        future = torch.futures.Future(devices=[tensor.device] if tensor.is_cuda else [])
        ready_s = time.monotonic()
        try:
            started = self._gradient_group.start_all_reduce(tensor, self._present_timeout_s)
        except PeerError as error:
            started = error
        is_last = bucket.is_last()
        self._is_reduced = is_last
        on_settled = self._note_settled if is_last else lambda bucket: None
        self._reducer.hand_over(Bucket(tensor, future, started, ready_s, on_settled))
        return future

    def _note_settled(self, last: Bucket) -> None:
        self._note_wait(last.ready_s, time.monotonic())

    def _note_wait(self, begin_s: float, end_s: float) -> None:
        self._waits.append((begin_s, end_s))
        self.waited_s += end_s - begin_s


class _Ddp(DistributedDataParallel):
    """PyTorch's DDP over a lane; `forward` is called around every forward pass."""

    def __init__(self, model: nn.Module, gradient_group: GradientGroup, forward: Callable[..., Any]):
        super().__init__(
            model, process_group=gradient_group.process_group, init_sync=False
        )  # attach has broadcast the model
        self._look_after, self._backend = forward, gradient_group.backend

    def given_up(self) -> list[Any]:
        """Gives back all references to the process group, for `release_process_group`. The wrapper never calls DDP again."""
        return [vars(self).pop(name, None) for name in ("_backend", "process_group", "logger", "reducer")]

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        return self._look_after(super().forward, *inputs, **kwargs)

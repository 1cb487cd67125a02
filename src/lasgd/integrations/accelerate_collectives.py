"""Replacements for the collectives of `accelerate.utils` and `PartialState`, which would block during training."""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any, ClassVar

import torch
from accelerate.state import AcceleratorState, PartialState
from accelerate.utils import operations, recursively_apply
from torch import Tensor

from lasgd.errors import ConfigurationError
from lasgd.integrations.accelerate_loop import TrainingLoop
from lasgd.integrations.ranks import COLLECTIVE_TIMEOUT_S, Ranks
from lasgd.runtime.averaging import Averaging

FUNCTIONS = ("gather", "gather_object", "reduce", "broadcast", "broadcast_object_list", "pad_across_processes")
MAX_EPOCH_VALUES = 16
"""The most elements of a tensor that is gathered between two epochs. Each takes one round."""
POLL_INTERVAL_S = 0.005


class Collectives:
    """Accelerate's collectives: exact when the ranks are aligned, and otherwise computed locally or refused.

    The methods that are named after a function of Accelerate receive that function as their first argument.
    """

    active: ClassVar[Collectives | None] = None
    """The instance that receives the calls of Accelerate's functions. Without one, they behave as usual."""

    def __init__(self, ranks: Ranks, loop: TrainingLoop):
        self._ranks, self.loop = ranks, loop
        self.is_aligned = not ranks.is_joining
        """Whether all ranks make the same calls, as before and after training, and so may wait for each other."""
        self.has_all_data = False
        """Whether each rank evaluates all data, so that its own values are the whole result."""
        _redirect()

    def may_wait(self) -> bool:
        """Returns `is_aligned`, after finishing the run if the script has broken out of its loop."""
        self.loop.settle()
        return self.is_aligned

    def is_exact(self) -> bool:
        """Returns whether a gather or a reduction collects the values of all ranks."""
        return self.may_wait() and not self.has_all_data

    @contextlib.contextmanager
    def alone(self) -> Iterator[None]:
        """Context manager in which Accelerate acts as the main process, and waits for no other."""
        states, Collectives.active = (PartialState._shared_state, AcceleratorState._shared_state), None
        earlier = {name: states[0][name] for name in ("process_index", "local_process_index")}
        for state in states:
            state.update(dict.fromkeys(earlier, 0))
        try:
            yield
        finally:
            for state in states:
                state.update(earlier)
            Collectives.active = self

    def wait_for_everyone(self, *_: Any) -> None:
        """Waits for all ranks, except during training."""
        if self.may_wait():
            self._ranks.wait_barrier()

    def gather(self, _: Any, tensor: Any) -> Any:
        """Concatenates the ranks' tensors."""
        return self._apply("gather", tensor, lambda values: torch.cat([torch.atleast_1d(each) for each in values]))

    def reduce(self, _: Any, tensor: Any, reduction: str = "mean", scale: float = 1.0) -> Any:
        """Returns the sum, mean or maximum of the ranks' tensors. Like Accelerate, it uses `scale` only on TPUs."""

        def reduce(values: list[Tensor]) -> Tensor:
            stacked = torch.stack(values)
            total = stacked.amax(0) if reduction == "max" else stacked.sum(0, dtype=stacked.dtype)
            return total / len(values) if reduction == "mean" else total

        return self._apply("reduce", tensor, reduce)

    def gather_object(self, _: Any, object: Any) -> Any:
        """Concatenates the ranks' lists."""
        if self.is_exact():
            return [item for items in self._ranks.wait_gather(object) for item in items]
        return list(object) if self.has_all_data or self.loop.run is None else _refuse("gather_object")

    def broadcast(self, _: Any, tensor: Any, from_process: int = 0) -> Any:
        """Overwrites the tensors with those of one rank."""
        return recursively_apply(lambda each: each.detach().copy_(self._broadcast(each, from_process)), tensor)

    def broadcast_object_list(self, _: Any, object_list: list[Any], from_process: int = 0) -> list[Any]:
        """Overwrites the list with that of one rank."""
        object_list[:] = self._broadcast(object_list, from_process)
        return object_list

    def pad_across_processes(self, original: Any, tensor: Any, *args: Any, **kwargs: Any) -> Any:
        """Pads the tensors to the same size, if they are going to be gathered."""
        return original(tensor, *args, **kwargs) if self.is_exact() else tensor

    @contextlib.contextmanager
    def split_between_processes(self, original: Any, state: Any, inputs: Any, *args: Any, **kwargs: Any) -> Iterator:
        """Yields this rank's part of the inputs, which during training is all of them."""
        self.has_all_data = not self.may_wait()
        with original(state, inputs, *args, **kwargs) if self.is_aligned else contextlib.nullcontext(inputs) as part:
            yield part

    def _broadcast(self, value: Any, source: int) -> Any:
        if not self.may_wait() and not self._ranks.is_joining:
            _refuse("broadcast")
        return self._ranks.wait_broadcast(value, source)

    def _apply(self, name: str, data: Any, combine: Callable[[list[Tensor]], Tensor]) -> Any:
        is_exact, run, numbers = self.is_exact(), self.loop.run, count()

        def values(tensor: Tensor) -> list[Tensor]:
            if is_exact:
                return [each.to(tensor.device) for each in self._ranks.wait_gather(tensor.clone())]
            if self.has_all_data or run is None:
                return [tensor] * (1 if self.has_all_data else self._ranks.world_size)
            if self.loop.is_between_epochs and 0 < tensor.numel() <= MAX_EPOCH_VALUES:
                return self._wait_epoch_values(run.averaging, tensor)
            # A loss estimates that of other ranks. Counts depend on the speed, and features on the batch.
            if not tensor.is_floating_point() or tensor.dim() > 1 or self.loop.is_between_epochs:
                _refuse(f"{name} of a {tensor.dtype} tensor of shape {tuple(tensor.shape)}")
            if tensor.numel() == 1 and self._ranks.is_training and not tensor.is_cuda:
                mean = run.averaging.all_reduce(f"{_call_site()} {next(numbers)}", tensor)
                tensor = torch.full_like(tensor, mean)
            return [tensor] * self._ranks.world_size

        return recursively_apply(lambda tensor: combine(values(tensor.detach())), data, error_on_other_type=True)

    def _wait_epoch_values(self, averaging: Averaging, tensor: Tensor) -> list[Tensor]:
        """Waits for the ranks' statistics of an epoch, which they all end at about the same time."""
        self.loop.calls += 1
        names = [f"epoch {self.loop.epoch} call {self.loop.calls} {index}" for index in range(tensor.numel())]
        for name, value in zip(names, tensor.flatten().tolist(), strict=True):
            averaging.all_reduce(name, value)
        deadline_s = time.monotonic() + COLLECTIVE_TIMEOUT_S * (not self.loop.has_missed_epoch)
        while True:
            values = [averaging.values_by_rank(name) for name in names]
            ranks = set(values[0]).intersection(*values)
            training = {each.rank for each in averaging.stats().ranks if each.state != "left"}
            if ranks >= training or not averaging.is_running or time.monotonic() > deadline_s:
                break
            time.sleep(POLL_INTERVAL_S)
        if len(ranks) < averaging.world_size:
            warnings.warn(f"{_call_site()}: the result lacks the ranks that are not in this epoch", stacklevel=1)
        return [
            torch.tensor([each[r] for each in values], dtype=torch.float64).view(tensor.shape).to(tensor)
            for r in sorted(ranks)
        ]


def _refuse(call: str) -> Any:
    raise ConfigurationError(
        f"{_call_site()}: {call} needs all ranks at the same step, but they train at their own speeds. For totals, use "
        'accelerator.averaging.all_reduce(name, total_of_this_rank, "sum"); for metrics, gather_for_metrics in a loop '
        "over a prepared loader; for decisions, set_trigger and check_trigger; and compute the loss from this rank's "
        "batch alone. All collectives work before the first batch and after accelerator.end_training()"
    )


def _call_site() -> str:
    """Returns the place in the script that has called a collective. It is the same on all machines."""
    frame: Any = inspect.currentframe()
    while frame.f_globals.get("__name__", "").partition(".")[0] in ("lasgd", "accelerate"):
        frame = frame.f_back
    return f"line {frame.f_lineno} of {frame.f_globals.get('__name__')}"


@functools.cache
def _redirect() -> None:
    """Replaces Accelerate's functions, also in the modules that have imported them by name already."""

    def redirected(original: Any) -> Any:
        @functools.wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            if Collectives.active is None:
                return original(*args, **kwargs)
            return getattr(Collectives.active, original.__name__)(original, *args, **kwargs)

        return call

    replacements = {id(original): redirected(original) for original in map(vars(operations).get, FUNCTIONS)}
    for module in list(sys.modules.values()):
        for name, value in list(getattr(module, "__dict__", {}).items()):
            if id(value) in replacements:
                setattr(module, name, replacements[id(value)])
    state: Any = PartialState
    for name in ("wait_for_everyone", "split_between_processes"):
        setattr(state, name, redirected(getattr(state, name)))
    is_distributed = state.use_distributed.fget  # otherwise `on_main_process` and the trackers act on every rank
    state.use_distributed = property(
        lambda self: self.num_processes > 1 if Collectives.active else is_distributed(self)
    )

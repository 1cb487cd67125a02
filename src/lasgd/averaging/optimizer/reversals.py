"""Notices that a program reverses a gradient, which makes some parameters ascend its loss.

It may do so in an autograd function, in a hook of a tensor or a module, or in `.grad` after the
backward pass. In each case, what goes in is compared with what comes out. Nothing synchronizes a
GPU, so a result may arrive a step later.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd import Variable
from torch.autograd.function import BackwardCFunction
from torch.nn.utils.rnn import pad_sequence
from torch.optim import Optimizer
from torch.utils.hooks import BackwardHook, RemovableHandle

from lasgd.averaging.optimizer.inspection import optimizer_parameters
from lasgd.system.devices import HostCopy
from lasgd.system.replacements import REVERSED_GRADIENTS
from lasgd.system.torch_distributed import local_tensor

MAX_COSINE = -0.999
SAMPLE_ELEMENTS = 64
"""So much of each `.grad` is kept from the end of a backward pass until the step."""


class ReversalProbe:
    """Looks for reversed gradients between `begin` and `end`."""

    def __init__(self, optimizers: Sequence[Optimizer], watched: Sequence[Tensor]):
        """Every backward pass is expected to reach one of the `watched` parameters."""
        self._optimizers = optimizers
        self._watched = watched
        self._has_found = False
        self.cosines: deque[HostCopy] = deque()
        """The comparisons that have not been read yet. Each has a vector of cosines."""
        self._handles: list[RemovableHandle] = []
        self._hooks: list[tuple[dict[int, Any], int, Callable]] = []  # the program's own
        self._pass = -1  # the latest one that has been seen
        self._samples: tuple[list[Tensor], Tensor] | None = None  # parameters, and a row for each
        if not REVERSED_GRADIENTS.is_active:
            _observe_autograd()

    def has_found(self) -> bool:
        """Returns whether any gradient has been reversed so far."""
        while self.cosines and self.cosines[0].is_complete:
            cosines = self.cosines.popleft().wait()
            is_reversed = cosines < MAX_COSINE
            # If all of several gradients are reversed, the program maximizes one objective.
            has_others = len(cosines) == 1 or bool((cosines >= MAX_COSINE).any())
            self._has_found |= has_others and bool(is_reversed.any())
        return self._has_found

    def begin(self) -> None:
        """Starts looking."""
        REVERSED_GRADIENTS.add_listener(self)
        for parameter in self._watched:
            if parameter.requires_grad:
                self._handles.append(parameter.register_post_accumulate_grad_hook(self._on_pass))
        # The hooks of parameters have usually been registered before the training.
        for parameter in optimizer_parameters(self._optimizers):
            hooks: Any = parameter._backward_hooks or {}
            for key, hook in hooks.items():
                self._hooks.append((hooks, key, hook))
                hooks[key] = _comparing(hook)

    def end(self) -> None:
        """Compares each `.grad` with what the backward pass has left, and stops looking."""
        REVERSED_GRADIENTS.remove_listener(self)
        while self._handles:
            self._handles.pop().remove()
        while self._hooks:
            hooks, key, hook = self._hooks.pop()
            if key in hooks:
                hooks[key] = hook
        if self._samples is None:
            return
        parameters, earlier = self._samples
        self._samples = None
        later = _sample_gradients(parameters) if all(map(_has_plain_gradient, parameters)) else None
        if later is not None and (later.shape, later.device) == (earlier.shape, earlier.device):
            self.cosines.append(HostCopy(_cosines(earlier, later)))

    @torch._disable_dynamo
    def _on_pass(self, _: Tensor) -> None:
        number = torch._C._current_graph_task_id()
        if number not in (-1, self._pass):
            self._pass = number
            # DDP and FSDP complete the gradients in callbacks of their own, which must run first.
            queue = Variable._execution_engine.queue_callback
            queue(lambda: queue(self._take_samples))

    def _take_samples(self) -> None:
        parameters = list(filter(_has_plain_gradient, optimizer_parameters(self._optimizers)))
        if len({each.grad.device for each in parameters if each.grad is not None}) == 1:
            self._samples = parameters, _sample_gradients(parameters)


def _has_plain_gradient(parameter: Tensor) -> bool:
    return parameter.grad is not None and _is_plain(local_tensor(parameter.grad))


def _is_plain(gradient: Any) -> bool:
    is_dense = type(gradient) is Tensor and gradient.layout is torch.strided
    return is_dense and gradient.is_floating_point() and gradient.numel() > 0


@torch.no_grad()
def _sample_gradients(parameters: Sequence[Any]) -> Tensor:
    """Returns the first elements of each gradient as a row, which is padded with zeros."""
    rows = []
    for parameter in parameters:
        gradient = local_tensor(parameter.grad)
        while gradient.dim() > 1 and not gradient.is_contiguous():  # flattening it would copy
            gradient = gradient[0]
        rows.append(gradient.flatten()[:SAMPLE_ELEMENTS].float())
    return pad_sequence(rows, batch_first=True)


def _cosines(first: Tensor, second: Tensor) -> Tensor:
    """Returns the cosine between each two rows, or NaN if that says nothing."""
    cosines = (first * second).sum(1) / (first.norm(dim=1) * second.norm(dim=1))
    # Noise or a penalty can change the sign of a single number, but then not only the sign.
    is_single = first.count_nonzero(1) == 1
    is_changed = (first.abs() != second.abs()).any(1)
    return cosines.masked_fill(is_single & is_changed, torch.nan)


# Functions and hooks


def _active_probes() -> list[ReversalProbe]:
    return REVERSED_GRADIENTS.listeners(ReversalProbe)


def _observe_autograd() -> None:
    apply = BackwardCFunction.apply
    register_hook = Tensor.register_hook
    construct_module_hook = BackwardHook.__init__

    def apply_and_compare(node: Any, *received: Any) -> Any:
        result = apply(node, *received)
        if _active_probes() and len(received) == 1:
            _compare(received, result)
        return result

    @functools.wraps(register_hook)
    def register_comparing(self: Tensor, hook: Callable) -> Any:
        is_wanted = not torch.compiler.is_compiling() and _active_probes() and not self.is_leaf
        return register_hook(self, _comparing(hook) if is_wanted else hook)

    def construct_comparing(self: Any, module: Any, hooks: Any, pre_hooks: Any) -> None:
        if not torch.compiler.is_compiling() and _active_probes():
            hooks = [_comparing(each, position=1) for each in hooks]
            pre_hooks = [_comparing(each, position=1) for each in pre_hooks]
        construct_module_hook(self, module, hooks, pre_hooks)

    REVERSED_GRADIENTS.assign(BackwardCFunction, "apply", apply_and_compare)
    REVERSED_GRADIENTS.assign(Tensor, "register_hook", register_comparing)
    REVERSED_GRADIENTS.assign(BackwardHook, "__init__", construct_comparing)


def _comparing(hook: Callable, position: int = 0) -> Callable:
    """Returns a stand-in for a `hook` that may replace the gradient at a `position`."""

    @functools.wraps(hook)
    def call_and_compare(*arguments: Any) -> Any:
        result = hook(*arguments)
        if _active_probes():
            _compare(arguments[position], result)
        return result

    return call_and_compare


def _first_of(gradients: Any) -> Any:
    return gradients[0] if isinstance(gradients, tuple) and gradients else gradients


def _compare(received: Any, returned: Any) -> None:
    """Compares two gradients, or the first of two tuples."""
    first, second = map(_first_of, (received, returned))
    if not (_is_plain(first) and _is_plain(second)) or first is second:
        return
    if (first.shape, first.device) == (second.shape, second.device) and first.numel() > 1:
        first, second = (each.detach().flatten().float() for each in (first, second))
        cosine = first.dot(second) / (first.norm() * second.norm())
        for probe in _active_probes():
            probe.cosines.append(HostCopy(cosine.view(1)))

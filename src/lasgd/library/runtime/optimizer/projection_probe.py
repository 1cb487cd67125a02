"""Detects optimizers that mask, clamp or project the parameters within their `step`.

Such a change does not shrink with the local learning rate, so it must not be amplified. A sparse
round would move the mean beyond the constraint, by more than the distance that was projected away,
and training would diverge. The probe therefore reports these changes as external writes
(docs/design/0037-external-writes.md).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._python_dispatch import TorchDispatchMode, is_traceable_wrapper_subclass
from torch.utils._pytree import tree_leaves

from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.optimizer.optimizer_hooks import (
    optimizer_parameters,
    register_step_hooks,
    wrap_closure,
)

PROBE_INTERVAL_STEPS = 16
"""A constraint may begin at any time, as in pruning after a warm-up. Observing a step makes its
operators slower, so it is repeated only in sparse rounds, and after this many steps."""

UPDATE_OPERATORS = ("add", "sub", "lerp", "fused")
"""The operators whose names begin like this add an update to a parameter."""


class ProjectionProbe(RuntimeComponent):
    """Observes the operators of some of an optimizer's steps, without changing their result."""

    def __init__(
        self,
        optimizer: Optimizer,
        report: Callable[[Iterable[Tensor]], None],
        is_sparse: Callable[[], bool],
    ):
        """Calls `report` after each observed step with the parameters that it has overwritten."""
        self._report = report
        self._is_sparse = is_sparse
        self._has_probed = False
        # The run starts within the first step, and may itself write to the parameters.
        self._steps_until_probe = 1
        self._recorder = _OverwriteRecorder()
        self._recording = ExitStack()
        self._addresses: dict[Tensor, int] = {}  # of the parameters, during an observed step
        self._handles = register_step_hooks(optimizer, self._before_step, self._after_step)

    def close(self) -> None:
        """Stops observing, and removes the optimizer hooks."""
        self._recording.close()
        for handle in self._handles:
            handle.remove()

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        if self._steps_until_probe > 0:
            return None
        if self._has_probed and not self._is_sparse():
            return None
        # The recorder is still active if the previous step has raised, or if a step calls its
        # parent's.
        self._recording.close()
        self._addresses = {p: _storage_address(p) for p in optimizer_parameters([optimizer])}
        self._recording.enter_context(self._recorder)
        return wrap_closure(args, kwargs, self._run_closure)

    def _run_closure(self, closure: Callable[[], Any]) -> Any:
        # The closure belongs to the script, and may run the whole forward and backward pass.
        self._recording.close()
        loss = closure()
        self._recording.enter_context(self._recorder)
        return loss

    def _after_step(self, *_: Any) -> None:
        if not self._addresses:
            self._steps_until_probe -= 1
            return
        self._recording.close()
        overwritten = []
        for parameter, address in self._addresses.items():
            # An assignment to `.data` runs no operator, but changes the address.
            if address in self._recorder.addresses or address != _storage_address(parameter):
                overwritten.append(parameter)
        self._addresses = {}
        self._recorder.addresses.clear()
        self._has_probed = True
        self._steps_until_probe = PROBE_INTERVAL_STEPS - 1
        self._report(overwritten)


class _OverwriteRecorder(TorchDispatchMode):
    """Records the storages that operators change in another way than by adding an update."""

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()
        self.addresses: set[int] = set()

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Lets compiled functions run as usual, which hides their operators."""
        return True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func.namespace == "aten" and func._schema.is_mutable and not _is_update(func, args):
            for target in tree_leaves(kwargs.get("out", args[:1])):
                if isinstance(target, Tensor):
                    self.addresses.add(_storage_address(target))
        return func(*args, **kwargs)


def _is_update(operator: Any, args: Any) -> bool:
    """Returns whether an operator that changes a tensor is one that any optimizer may use."""
    name = operator.__name__.removeprefix("_foreach").lstrip("_")
    if name.startswith("mul"):  # a number is a weight decay, and a tensor may be a mask
        return not any(isinstance(factor, Tensor) for factor in tree_leaves(args[1:]))
    if operator.__name__.startswith("copy_"):
        # Many optimizers end with `p.copy_(p.float())`, which does nothing to a float32 parameter.
        return _storage_address(args[0]) == _storage_address(args[1])
    return name.startswith(UPDATE_OPERATORS)


def _storage_address(tensor: Tensor) -> int:
    """Returns a number that is equal for a tensor, its `.data` and its views."""
    if tensor.layout is not torch.strided or is_traceable_wrapper_subclass(tensor):
        return id(tensor)  # it has no storage of its own
    return tensor.untyped_storage().data_ptr()

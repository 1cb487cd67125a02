"""Finds out whether a program's backward passes could hide adversarial training.

Its gradients are not those of one loss. If nothing is reversed, each network must be kept from the
gradient of the other's loss. That leaves one of these traces in the autograd graph:

- The passes reach different parameters, as with `detach`, `inputs` or `requires_grad_`.
- A gradient flows through a layer whose weight gets none.
- The graph is compiled, or has stand-ins for the parameters, so that it says nothing.

Many programs with one objective leave them too, so they are a reason for caution, and no proof.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from lasgd.averaging.optimizer.inspection import optimizer_parameters
from lasgd.system.replacements import AUTOGRAD_GRAPHS
from lasgd.system.threads import is_in_backward
from lasgd.system.torch_distributed import is_dtensor

FIRST_STEPS = 16
"""All of these steps are examined, which span a turn of each network. Later ones are examined if
their number is a power of two."""
INPUTS_POSITION = 3
"""Among the arguments that follow the roots of a pass."""
LAYERS = {"AddmmBackward0": (1, 2), "MmBackward0": (0, 1), "ConvolutionBackward0": (0, 1)}
"""The positions of the input and of the weight among the operands of a node."""


class GraphProbe:
    """Examines the graphs of some backward passes, until it has found a reason for caution."""

    def __init__(self, optimizers: Sequence[Optimizer]):
        self.doubt = ""
        """Why the training may be adversarial. Once set, it stays."""
        parameters = list(optimizer_parameters(optimizers))
        self._own = set(map(id, parameters))
        # The graph of a sharded model has gathered parameters in place of the optimizer's.
        is_view = any(getattr(each, "is_view", False) for each in optimizers)
        self._is_sharded = is_view or any(map(is_dtensor, parameters))
        self._reached: set[int] = set()
        self._has_reached: bool | None = None  # in any pass since the latest step, if there was one
        if not AUTOGRAD_GRAPHS.is_active:
            _observe_passes()
        AUTOGRAD_GRAPHS.add_listener(self)

    def record_steps(self, steps: int) -> None:
        """Decides from the number of `steps` so far whether to examine the next passes."""
        if self._has_reached is False:
            self.doubt = self.doubt or "the gradients do not come from the parameters' own graph"
        self._has_reached = None
        is_due = steps < FIRST_STEPS or (steps + 1).bit_count() == 1
        if is_due and not self.doubt:
            AUTOGRAD_GRAPHS.add_listener(self)
        else:
            self.close()

    def close(self) -> None:
        """Stops examining passes."""
        AUTOGRAD_GRAPHS.remove_listener(self)

    def add_pass(self, reached: set[int], doubt: str) -> None:
        """Records the ids of the parameters that a pass has `reached`, and what it has shown."""
        if not self._is_sharded:
            reached = reached & self._own
        self._has_reached = self._has_reached or bool(reached)
        if not reached:  # the pass of another model, or of a penalty for its input's gradient
            return
        if self._reached and reached != self._reached:
            doubt = "the backward passes reach different parameters"
        self._reached = reached
        self.doubt = self.doubt or doubt


def _observe_passes() -> None:
    """Wraps the function in which `backward` and `grad` end, however they were imported."""
    from torch._dynamo.eval_frame import skip_code

    run_backward = getattr(torch.autograd, "_engine_run_backward", None)
    if run_backward is None:  # a later release may rename it
        return

    def examine_and_run(roots: Any, *args: Any, **kwargs: Any) -> Any:
        # Reentrant checkpointing runs a pass for a part of the model within the program's pass.
        is_own = not torch.compiler.is_compiling() and not is_in_backward()
        if is_own and AUTOGRAD_GRAPHS.listeners(GraphProbe):
            _examine(roots, inputs=args[INPUTS_POSITION])
        return run_backward(roots, *args, **kwargs)

    skip_code(examine_and_run.__code__)  # or a compiled step would trace it instead of running it
    AUTOGRAD_GRAPHS.assign(torch.autograd, "_engine_run_backward", examine_and_run)


@torch._disable_dynamo
def _examine(roots: Sequence[Any], inputs: Sequence[Any]) -> None:
    nodes = [each.grad_fn for each in roots if getattr(each, "grad_fn", None)]
    if not nodes:
        return
    doubt = ""
    leaves = []
    for node in _walk(nodes):
        doubt = doubt or _find_doubt(node)
        leaves.append(getattr(node, "variable", None))
    reached = {id(each) for each in leaves if isinstance(each, nn.Parameter)}
    if inputs:
        reached &= set(map(id, inputs))
    for probe in AUTOGRAD_GRAPHS.listeners(GraphProbe):
        probe.add_pass(reached, doubt)


def _walk(pending: list[Any]) -> Iterator[Any]:
    """Yields each node that can be reached from the `pending` ones, once."""
    seen = {None}
    while pending:
        node = pending.pop()
        if node not in seen:
            seen.add(node)
            pending += [operand for operand, _ in node.next_functions]
            yield node


def _find_doubt(node: Any) -> str:
    name = node.name()
    if name == "CompiledFunctionBackward":
        return "the backward pass is compiled"
    if name in LAYERS:
        has_input, has_weight = (node.next_functions[each][0] is not None for each in LAYERS[name])
        if has_input and not has_weight:
            return "gradients flow through a frozen layer or a constant matrix"
    return ""

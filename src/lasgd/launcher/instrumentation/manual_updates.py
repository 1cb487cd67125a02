"""Recognizes a program that trains without a `torch.optim.Optimizer`, as Keras does."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from torch import nn

MIN_CHANGES = 4
"""Weights must change in this many intervals in a row. An initialization may change them, too."""


class ManualUpdateDetector:
    """Compares the weights after 1, 2, 4, 8, ... backward passes."""

    def __init__(self, modules: Callable[[], Iterable[nn.Module]]):
        """`modules` returns all modules of the program."""
        self._modules = modules
        self._backward_passes = 0
        self._norms: dict[int, float] = {}  # by the ID of a parameter
        self._changes = 0

    @property
    def is_training(self) -> bool:
        """Whether weights with gradients keep changing."""
        return self._changes >= MIN_CHANGES

    def after_backward(self) -> None:
        """Counts a backward pass. Call it only while no optimizer exists."""
        self._backward_passes += 1
        if self._backward_passes.bit_count() > 1:
            return
        norms = {}
        for module in self._modules():
            for parameter in module.parameters(recurse=False):
                if parameter.grad is not None and not parameter.is_meta:
                    norms[id(parameter)] = parameter.detach().norm().item()
        if any(norms[key] != self._norms[key] for key in norms.keys() & self._norms.keys()):
            self._changes += 1
        else:
            self._changes = 0
        self._norms = norms

"""Describes a stage of a program: which optimizers train which parameters on which data."""

from __future__ import annotations

import gc
import itertools
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lasgd.launcher.instrumentation.batch_division import smallest_part
from lasgd.launcher.instrumentation.passes import Pass
from lasgd.library.common.errors import format_count
from lasgd.library.core.replica.write_detector import sampling_stride

MODEL = "the model"
DATA = "the data"
CHECKSUM_ELEMENTS = 2**14
"""The checksum of a larger tensor covers this many evenly spaced elements."""


class Stage:
    """The objects that a loop trains, under names that are equal on all machines."""

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        trained: Sequence[Tensor],
        modules: Callable[[], list[nn.Module]],
        pass_: Pass | None,
    ):
        """`modules` returns all live modules in the order of their creation."""
        self.optimizers = optimizers
        self._modules = modules
        self._pass = pass_
        self.models: list[nn.Module] = []
        self.parameters: dict[str, Tensor] = {}
        """The trained ones."""
        self.statistics: dict[str, Tensor] = {}
        """The running statistics of BatchNorm, which are the only buffers that are averaged."""

        remaining = {id(tensor): tensor for tensor in trained}

        def count_trained(module: nn.Module) -> int:
            return sum(id(parameter) in remaining for parameter in module.parameters())

        # The largest come first, so that a module which only shares parameters is skipped.
        for module in sorted(_outermost(modules()), key=count_trained, reverse=True):
            if count_trained(module):
                self._add_model(module, remaining)
        for index, tensor in enumerate(remaining.values()):  # these belong to no module
            self.parameters[f"tensor {index}"] = tensor
        self.layers = [layer for model in self.models for layer in model.modules()]

        self.batch_size = 0 if pass_ is None else pass_.batch_size
        self.has_batch_norm = any(
            isinstance(layer, _BatchNorm) and layer.training for layer in self.layers
        )
        self.min_part = smallest_part(self.batch_size, self.has_batch_norm)
        """The smallest part of a batch, or 0 if batches cannot be divided."""

    def _add_model(self, model: nn.Module, remaining: dict[int, Tensor]) -> None:
        prefix = f"model{len(self.models)}" if self.models else ""
        self.models.append(model)
        for name, parameter in model.named_parameters(prefix):
            if remaining.pop(id(parameter), None) is not None:
                self.parameters[name] = parameter
        for name, layer in model.named_modules(prefix=prefix):
            if isinstance(layer, _BatchNorm):
                self.statistics |= dict(layer.named_buffers(name, recurse=False))

    @cached_property
    def description(self) -> dict[str, str]:
        """What must be equal on all machines, in words."""
        parameters = [parameter for model in self.models for parameter in model.parameters()]
        layout = [type(layer).__name__ for layer in self.layers], [p.shape for p in parameters]
        names = " and ".join(type(model).__name__ for model in self.models) or "tensors"
        trained = [(name, tensor.dtype) for name, tensor in self.parameters.items()]
        data = "batches that come from no single DataLoader with indices"
        if self._pass is not None:
            data = format_count(len(self._pass.dataset), "sample")
        return {
            MODEL: f"{names} with {_count(parameters):,} parameters (layout {_digest(layout)})",
            DATA: data,
            "the optimizer": " and ".join(map(_describe_optimizer, self.optimizers))[:200],
            "what is trained": (
                f"{_count(self.parameters.values()):,} parameters (names and types "
                f"{_digest(trained)})"
            ),
        }

    def untrained_tensors(self) -> dict[str, Tensor]:
        """Returns the frozen parameters and the buffers of all modules, also of a teacher.

        A key that exists on two machines stands for tensors of the same shape and type.
        """
        kinds = Counter(type(module) for module in _outermost(self._modules()))
        if any(count > 1 for count in kinds.values()):
            gc.collect()  # a discarded copy would shift the numbers on one machine only
        averaged = set(map(id, [*self.parameters.values(), *self.statistics.values()]))
        numbers: Counter[str] = Counter()
        tensors = {}
        for module in _outermost(self._modules()):
            kind = type(module).__name__
            numbers[kind] += 1
            for name, tensor in itertools.chain(module.named_parameters(), module.named_buffers()):
                if id(tensor) not in averaged and is_plain(tensor):
                    key = f"{kind} {numbers[kind]} {name} {list(tensor.shape)} {tensor.dtype}"
                    tensors[key] = tensor
        return tensors

    def tensors_to_copy(self, untrained: dict[str, Tensor], keys: Iterable[str]) -> list[Tensor]:
        """Returns the averaged tensors, followed by the `untrained` ones with these keys."""
        return [
            *self.parameters.values(),
            *self.statistics.values(),
            *map(untrained.__getitem__, keys),
        ]


def checksum(tensor: Tensor) -> int:
    """Returns a checksum of a tensor's values, which is equal on all devices. Synchronizes."""
    stride = sampling_stride(tensor.numel(), CHECKSUM_ELEMENTS)
    sample = tensor.detach().reshape(-1)[::stride].cpu().clone()
    return zlib.crc32(sample.view(torch.uint8).numpy().data)


def is_plain(tensor: Tensor) -> bool:
    """Returns whether a tensor has elements that can be read as bytes."""
    if is_lazy(tensor) or type(tensor.data) is not Tensor:
        return False
    is_dense = tensor.layout == torch.strided and not tensor.is_quantized
    return is_dense and not tensor.is_meta and tensor.numel() > 0


def _outermost(modules: Sequence[nn.Module]) -> list[nn.Module]:
    """Returns the modules that are no part of another one, each of them once."""
    children = {id(child) for module in modules for child in module.children()}
    return list({id(each): each for each in modules if id(each) not in children}.values())


def _describe_optimizer(optimizer: Optimizer) -> str:
    return f"{type(optimizer).__name__} with {format_count(len(optimizer.param_groups), 'group')}"


def _count(tensors: Iterable[Tensor]) -> int:
    return sum(tensor.numel() for tensor in tensors)


def _digest(value: object) -> str:
    return f"{zlib.crc32(repr(value).encode()):08x}"

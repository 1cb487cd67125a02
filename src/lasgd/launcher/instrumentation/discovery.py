"""Finds out what a program trains: its models, their optimizers and their moving averages."""

from __future__ import annotations

import gc
import itertools
import re
import sys
import weakref
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from types import FrameType, FunctionType, ModuleType
from typing import TypeVar

from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lasgd.library.runtime.optimizer.optimizer_hooks import optimizer_parameters

T = TypeVar("T")

_SEARCH = "find|finder|search|scale|tune|auto"
_SUBJECT = "lr|learning_rate|batch|batch_size"
TRIAL_FUNCTION = re.compile(
    f"(^|_)(({_SEARCH})_?({_SUBJECT})|({_SUBJECT})_?({_SEARCH})|range_test)(_|$)"
)
"""The names of functions that search for a learning rate or a batch size, such as `lr_find` and
`scale_batch_size`."""


@dataclass(frozen=True)
class TrainedObjects:
    """What a run averages."""

    models: Sequence[nn.Module]
    copies: Sequence[nn.Module]
    """Modules with the same parameter shapes as a model, which no optimizer trains."""
    optimizers: Sequence[Optimizer]

    def as_module(self) -> nn.Module:
        """Returns a new module with all models and copies, under the same names on all ranks."""
        modules = {}
        for index, model in enumerate(self.models):
            modules[f"model{index or ''}"] = model
        for index, copy in enumerate(self.copies):
            modules[f"copy{index or ''}"] = copy
        return nn.ModuleDict(modules)

    def describe_plain_layers(self) -> str:
        """Returns the numbers of activation and pooling layers, which no tensor shape reveals."""
        modules = ("torch.nn.modules.activation", "torch.nn.modules.pooling")
        counts: Counter[str] = Counter()
        for model in self.models:
            for layer in model.modules():
                if type(layer).__module__ in modules:
                    counts[type(layer).__name__] += 1
        return ", ".join(f"{count} {name}" for name, count in sorted(counts.items())) or "none"


class Registry:
    """The live modules and optimizers of a process, in the order of their creation.

    That order is equal on all ranks.
    """

    def __init__(self) -> None:
        self._objects: weakref.WeakValueDictionary[int, nn.Module | Optimizer] = (
            weakref.WeakValueDictionary()
        )
        self._numbers = itertools.count()

    def add(self, created: nn.Module | Optimizer) -> None:
        """Remembers an object without keeping it alive."""
        self._objects[next(self._numbers)] = created

    def modules(self) -> list[nn.Module]:
        """Returns the modules that are alive."""
        return [created for created in self._objects.values() if isinstance(created, nn.Module)]

    def find_trained(self, stepping: Optimizer, unused: Iterable[Optimizer]) -> TrainedObjects:
        """Returns what `stepping` trains, and what other optimizers may train later.

        The `unused` optimizers are ignored.
        """
        gc.collect()  # discarded models would otherwise be found on some ranks and not on others
        objects = _unique(self._objects.values())
        optimizers = [stepping]
        trained = _ids(optimizer_parameters([stepping]))
        for other in objects:
            if not isinstance(other, Optimizer) or other in unused:
                continue
            parameters = _ids(optimizer_parameters([other]))
            if trained.isdisjoint(parameters):
                optimizers.append(other)
                trained |= parameters

        outermost = _outermost([module for module in objects if isinstance(module, nn.Module)])
        models = _find_models(outermost, optimizers)

        signatures = [_signature(model) for model in models]
        copies = []
        for module in outermost:
            if trained.isdisjoint(_ids(module.parameters())) and _signature(module) in signatures:
                copies.append(module)
        return TrainedObjects(models, copies, optimizers)


def _find_models(modules: Sequence[nn.Module], optimizers: Sequence[Optimizer]) -> list[nn.Module]:
    """Returns modules that together hold all parameters of the `optimizers`."""
    trained = _ids(optimizer_parameters(optimizers))

    def count_trained(module: nn.Module) -> int:
        return len(trained & _ids(module.parameters()))

    models = []
    remaining = set(trained)
    # The largest come first, so that a module which only shares a model's parameters is skipped.
    for module in sorted(modules, key=count_trained, reverse=True):
        parameters = _ids(module.parameters())
        if not remaining.isdisjoint(parameters):
            models.append(module)
            remaining -= parameters
    if remaining:
        tensors = [tensor for tensor in optimizer_parameters(optimizers) if id(tensor) in remaining]
        models.append(_hold(tensors))
    return models


def _ids(objects: Iterable[object]) -> set[int]:
    return set(map(id, objects))


def _unique(objects: Iterable[T]) -> list[T]:
    """Returns `objects` in their order, without repetitions of the same object."""
    return list({id(item): item for item in objects}.values())


def _outermost(modules: Sequence[nn.Module]) -> list[nn.Module]:
    """Returns the modules that are no part of another one, without the wrappers around them."""
    children = _ids(child for module in modules for child in module.children())
    return _unique(_unwrap(module) for module in modules if id(module) not in children)


def _unwrap(module: nn.Module) -> nn.Module:
    """Removes wrappers that have no weights of their own, as from `torch.compile`.

    They often change the names of the parameters.
    """
    children = [child for child in module.children() if _has_weights(child, recurse=True)]
    if len(children) == 1 and not _has_weights(module, recurse=False):
        return _unwrap(children[0])
    return module


def _has_weights(module: nn.Module, recurse: bool) -> bool:
    tensors = itertools.chain(module.parameters(recurse), module.buffers(recurse))
    return any(tensor.is_floating_point() or tensor.is_complex() for tensor in tensors)


def _hold(tensors: Sequence[Tensor]) -> nn.Module:
    """Returns a module for trained tensors that belong to none."""
    holder = nn.Module()
    holder._parameters.update({f"tensor{index}": tensor for index, tensor in enumerate(tensors)})  # type: ignore[misc]
    return holder


def _signature(module: nn.Module) -> list[object]:
    """Returns a value that is equal for a module and its copies."""
    signature: list[object] = []
    for parameter in module.parameters():
        if is_lazy(parameter):  # it has no shape yet
            signature.append(None)
        else:
            signature.append((parameter.shape, parameter.device))
    return signature


def calling_frames() -> Iterator[FrameType]:
    """Yields the frames of the current call stack that are not lasgd's, the innermost first."""
    frame = sys._getframe()
    while (frame := frame.f_back) is not None:
        if not _is_ours(frame.f_globals.get("__name__")):
            yield frame


def find_search() -> str | None:
    """Returns the name of a caller that searches for the learning rate or batch size, or None."""
    names = (frame.f_code.co_name for frame in calling_frames())
    return next(filter(TRIAL_FUNCTION.search, names), None)


def uses_lasgd() -> bool:
    """Returns whether the program imports lasgd itself, and so decides what is averaged."""
    # An import inside a function leaves no global variable, but its name is in the function's code.
    for frame in calling_frames():
        if frame.f_code.co_name != "<module>" and "lasgd" in frame.f_code.co_names:
            return True
    # The instrumentation has imported lasgd too, so its presence in `sys.modules` says nothing.
    for name, module in list(sys.modules.items()):
        if name == "lasgd.launcher.ray":
            return True
        if type(module) is ModuleType and not _is_ours(name) and _refers_to_lasgd(module):
            return True
    return False


def _refers_to_lasgd(module: ModuleType) -> bool:
    """Returns whether a global variable of `module` is a module, function or class of lasgd."""
    for value in list(vars(module).values()):
        kind = type(value)  # `isinstance` would make lazy objects load themselves
        if kind is ModuleType and _is_ours(value.__name__):
            return True
        is_definition = kind is FunctionType or kind is type
        if is_definition and _is_ours(value.__module__):
            return True
    return False


def _is_ours(module_name: object) -> bool:
    return isinstance(module_name, str) and module_name.partition(".")[0] == "lasgd"

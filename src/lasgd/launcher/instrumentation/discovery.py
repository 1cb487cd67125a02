"""Finds out what a program trains: its models, their optimizers, and the copies that hold a moving average."""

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

from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lasgd.library.runtime.optimizer.optimizer_hooks import optimizer_parameters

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
        """Returns a new module that contains all models and copies, under names that are equal on all ranks."""
        models = {f"model{index or ''}": model for index, model in enumerate(self.models)}
        return nn.ModuleDict(
            models | {f"copy{index or ''}": copy for index, copy in enumerate(self.copies)}
        )

    def describe_plain_layers(self) -> str:
        """Returns how many activation and pooling layers of each kind the models have, which no shape reveals."""
        modules = ("torch.nn.modules.activation", "torch.nn.modules.pooling")
        kinds = [type(layer) for model in self.models for layer in model.modules()]
        counts = Counter(kind.__name__ for kind in kinds if kind.__module__ in modules)
        return ", ".join(f"{count} {name}" for name, count in sorted(counts.items())) or "none"


class Registry:
    """The live modules and optimizers of a process, in the order of their creation, which is equal on all ranks."""

    def __init__(self) -> None:
        self._objects: weakref.WeakValueDictionary[int, nn.Module | Optimizer] = (
            weakref.WeakValueDictionary()
        )
        self._numbers = itertools.count()

    def add(self, created: nn.Module | Optimizer) -> None:
        """Remembers an object without keeping it alive."""
        self._objects[next(self._numbers)] = created

    def find_trained(self, stepping: Optimizer, unused: Iterable[Optimizer]) -> TrainedObjects:
        """Returns what is trained by `stepping` and by the optimizers that may start later, except `unused` ones."""
        gc.collect()  # discarded models would otherwise be found on some ranks and not on others
        objects = list({id(each): each for each in self._objects.values()}.values())
        optimizers = [stepping]
        trained = _ids(optimizer_parameters([stepping]))
        for other in objects:
            if not isinstance(other, Optimizer) or other in unused:
                continue
            if trained.isdisjoint(parameters := _ids(optimizer_parameters([other]))):
                optimizers.append(other)
                trained |= parameters

        outermost = _outermost([each for each in objects if isinstance(each, nn.Module)])
        models = []
        remaining = set(trained)
        for module in sorted(
            outermost, key=lambda module: -len(trained & _ids(module.parameters()))
        ):
            if not remaining.isdisjoint(parameters := _ids(module.parameters())):
                models.append(module)
                remaining -= parameters
        if remaining:
            models.append(
                _hold([each for each in optimizer_parameters(optimizers) if id(each) in remaining])
            )

        signatures = [_signature(model) for model in models]
        untrained = [
            module for module in outermost if trained.isdisjoint(_ids(module.parameters()))
        ]
        copies = [module for module in untrained if _signature(module) in signatures]
        return TrainedObjects(models, copies, optimizers)


def _ids(objects: Iterable[object]) -> set[int]:
    return set(map(id, objects))


def _outermost(modules: Sequence[nn.Module]) -> list[nn.Module]:
    """Returns the modules that are no part of another one, without the wrappers around them."""
    children = _ids(child for module in modules for child in module.children())
    unwrapped = [_unwrap(module) for module in modules if id(module) not in children]
    return list({id(module): module for module in unwrapped}.values())


def _unwrap(module: nn.Module) -> nn.Module:
    """Removes wrappers that have no weights of their own, as from `torch.compile`.

    They often rename things.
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
    return [None if is_lazy(each) else (each.shape, each.device) for each in module.parameters()]


def calling_frames() -> Iterator[FrameType]:
    """Yields the frames of the current call stack that are not lasgd's, the innermost first."""
    frame = sys._getframe()
    while (frame := frame.f_back) is not None:
        if not _is_ours(frame.f_globals.get("__name__")):
            yield frame


def find_search() -> str | None:
    """Returns the name of a calling function that searches for the learning rate or the batch size, if any does."""
    names = (frame.f_code.co_name for frame in calling_frames())
    return next(filter(TRIAL_FUNCTION.search, names), None)


def uses_lasgd() -> bool:
    """Returns whether the program has imported lasgd itself, and so decides on its own what is averaged."""
    if any(
        "lasgd" in frame.f_code.co_names
        for frame in calling_frames()
        if frame.f_code.co_name != "<module>"
    ):
        return True
    for name, module in list(sys.modules.items()):
        if name == "lasgd.launcher.ray":
            return True
        if type(module) is not ModuleType or _is_ours(name):
            continue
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

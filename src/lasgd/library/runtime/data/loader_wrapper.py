"""Supports wrappers around a DataLoader, such as a prefetcher or one that moves batches to a GPU.

To divide a dataset among the ranks, lasgd must choose the batches. It finds the loader in the
wrapper's attributes, and replaces it for one pass with an object that yields these batches.
"""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from types import FunctionType, ModuleType
from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.runtime.data.sampler_tree import sharding_samplers
from lasgd.library.runtime.data.shared_loader import LoadedBatch, SharedLoader

MAX_NESTED_WRAPPERS = 4

MAX_SEARCH_DEPTH = 10
"""The search for hidden loaders follows this many references in a row."""

MAX_REFERENTS = 200
"""That search skips objects with more references than this, which are data."""

REMEDY = (
    "Pass the DataLoader itself, which averaging.batches restarts as needed, and put the wrapper "
    "around the result, as in enumerate(averaging.batches(loader))"
)


def find_wrapped(wrapper: Any) -> Any:
    """Returns the loader in the attributes of `wrapper` or of the wrappers inside it.

    Returns `wrapper` itself if there is no loader, or more than one.
    """
    # Several attributes may refer to the same loader.
    loaders = {id(loader): loader for _, _, loader in _loader_attributes(wrapper)}
    if len(loaders) != 1:
        return wrapper
    (loader,) = loaders.values()
    return loader


def _loader_attributes(wrapper: Any, depth: int = 0) -> Iterator[tuple[dict[str, Any], str, Any]]:
    """Yields the `__dict__`, the name and the value of each attribute that holds a loader."""
    if depth == MAX_NESTED_WRAPPERS or _is_loader(wrapper):
        return
    attributes = getattr(wrapper, "__dict__", {})
    for name, value in list(attributes.items()):
        if _is_loader(value):
            yield attributes, name, value
        elif isinstance(value, _Feed):
            # It is left from a pass that the script has abandoned without closing it.
            yield attributes, name, value.wrapped_loader
        elif isinstance(value, Iterable):
            yield from _loader_attributes(value, depth + 1)


def _is_loader(value: Any) -> bool:
    # A proxy, such as a loader that Accelerate has prepared, passes `isinstance` but is a wrapper.
    return issubclass(type(value), DataLoader | SharedLoader)


def through_wrapper(
    wrapper: Iterable[Any], batches: Iterator[LoadedBatch]
) -> Generator[LoadedBatch, None, None]:
    """Passes `batches` through `wrapper`, and yields its results with their sample counts.

    The wrapper may read ahead, also on another thread. Raises ConfigurationError unless it yields
    exactly one result for each batch, because nothing else tells which samples a step has trained
    on.
    """
    holders = list(_loader_attributes(wrapper))
    _, _, wrapped_loader = holders[0]
    feed = _Feed(wrapped_loader, batches, type(wrapper).__name__)
    for attributes, name, _ in holders:
        attributes[name] = feed
    try:
        for result in wrapper:
            if not feed.pending:
                raise feed.error(
                    "yields more batches than it reads from its loader, or has started the loader "
                    "early"
                )
            positions, samples = feed.pending.popleft()
            yield LoadedBatch(result, positions, samples)
        if feed.pending or not feed.is_exhausted:
            raise feed.error("yields fewer batches than its loader")
    finally:
        for attributes, name, loader in holders:
            attributes[name] = loader


class _Feed:
    """Replaces the loader of a wrapper for one pass.

    All other attributes are those of the loader.
    """

    def __init__(self, loader: Any, batches: Iterator[LoadedBatch], wrapper_name: str):
        self.wrapped_loader = loader
        self._batches = batches
        self._wrapper_name = wrapper_name
        self.pending: deque[tuple[int, int]] = deque()
        """The positions and the samples of each batch that the wrapper has read and not yielded."""
        self.is_exhausted = False

    def __iter__(self) -> Iterator[Any]:
        if self.is_exhausted:
            raise self.error("restarts its loader by itself")
        for batch, positions, samples in self._batches:
            self.pending.append((positions, samples))
            yield batch
        self.is_exhausted = True

    def __len__(self) -> int:
        return len(self.wrapped_loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wrapped_loader, name)

    def error(self, problem: str) -> ConfigurationError:
        return ConfigurationError(
            f"the {self._wrapper_name} around the DataLoader {problem}, so the ranks cannot divide "
            f"the samples among them. {REMEDY}"
        )


def find_hidden_sharding(iterator: Any) -> list[Any]:
    """Returns the sharding samplers and the SharedLoaders behind a started `iterator`."""
    running, reachable = _find_loaders(iterator)
    # A loader that is only reachable may be that of the validation. It counts only if no running
    # one was found, because the real source may then be out of reach on another thread.
    sources = running or reachable
    sharding = []
    for source in sources:
        if isinstance(source, SharedLoader):
            sharding.append(source)
        else:
            sharding += sharding_samplers(source._index_sampler)
    return sharding


def _find_loaders(iterator: Any) -> tuple[list[Any], list[Any]]:
    """Returns the running loaders and the other DataLoaders that `iterator` refers to.

    Generators and objects such as `enumerate` have no attribute that leads to their source, so this
    is a breadth-first search over the references that the garbage collector knows.
    """
    level = [iterator]
    visited = set()
    running = []
    reachable = []
    for _ in range(MAX_SEARCH_DEPTH):
        next_level = []
        for value in level:
            if id(value) in visited:
                continue
            visited.add(id(value))
            # Unlike isinstance, this runs no code of proxies and lazy modules.
            if issubclass(type(value), _BaseDataLoaderIter | SharedLoader):
                running.append(value)
            elif issubclass(type(value), DataLoader):
                reachable.append(value)
            else:
                next_level += _referents(value)
        level = next_level
    return running, reachable


def _referents(value: Any) -> list[Any]:
    """Returns the objects that `value` refers to, as far as they may lead to a loader."""
    kind = type(value)
    if kind is FunctionType:  # its globals lead to everything
        return list(value.__closure__ or ())
    is_map_style = issubclass(kind, Dataset) and not issubclass(kind, IterableDataset)
    if is_map_style or issubclass(kind, type | ModuleType | Tensor | nn.Module):
        return []
    referents = gc.get_referents(value)
    if len(referents) > MAX_REFERENTS:
        return []
    return referents

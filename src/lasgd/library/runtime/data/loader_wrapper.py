"""Finds the DataLoader inside a wrapper, such as a device mover or a prefetcher, and feeds the wrapper in its place."""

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
MAX_REFERENTS = 200
"""The search for hidden loaders follows this many references in a row, and skips objects with more,
which are data."""

REMEDY = (
    "Pass the DataLoader itself, which averaging.batches restarts as needed, and put the wrapper "
    "around the result, as in enumerate(averaging.batches(loader))"
)


def find_wrapped(wrapper: Any) -> Any:
    """Returns the only loader in the attributes of `wrapper` or of the wrappers inside it, or else `wrapper` itself."""
    loaders = {id(loader): loader for _, _, loader in _loader_attributes(wrapper)}
    return next(iter(loaders.values())) if len(loaders) == 1 else wrapper


def _loader_attributes(wrapper: Any, depth: int = 0) -> Iterator[tuple[dict[str, Any], str, Any]]:
    """Yields the `__dict__`, the name and the value of each attribute that holds a loader."""
    if depth == MAX_NESTED_WRAPPERS or isinstance(wrapper, DataLoader | SharedLoader):
        return
    attributes = getattr(wrapper, "__dict__", {})
    for name, value in list(attributes.items()):
        if isinstance(value, DataLoader | SharedLoader):
            yield attributes, name, value
        elif isinstance(value, _Feed):  # of a pass that the script has abandoned without closing it
            yield attributes, name, value.wrapped_loader
        elif isinstance(value, Iterable):
            yield from _loader_attributes(value, depth + 1)


def through_wrapper(
    wrapper: Iterable[Any], batches: Iterator[LoadedBatch]
) -> Generator[LoadedBatch, None, None]:
    """Iterates over `wrapper` while its loader yields `batches`, and returns its results with their sample counts.

    The wrapper may read ahead, also on another thread. Raises ConfigurationError unless it yields
    exactly one result for each batch, because nothing else tells which samples a step has trained
    on.
    """
    holders = list(_loader_attributes(wrapper))
    feed = _Feed(holders[0][2], batches, type(wrapper).__name__)
    for attributes, name, _ in holders:
        attributes[name] = feed
    try:
        for result in wrapper:
            if not feed.pending:
                raise feed.error(
                    "yields more batches than it reads from its loader, or has started the loader "
                    "early"
                )
            yield LoadedBatch(result, *feed.pending.popleft())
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
    """Returns the sharding samplers and the SharedLoaders from which a started `iterator` takes its batches.

    Generators and objects such as `enumerate` have no attribute that leads to their source, so this
    follows the references that the garbage collector knows.
    """
    level = [iterator]
    visited = set()
    running = []
    reachable = []
    for _ in range(MAX_SEARCH_DEPTH):
        next_level = []
        for each in level:
            if id(each) in visited:
                continue
            visited.add(id(each))
            # Unlike isinstance, this runs no code of proxies and lazy modules.
            if issubclass(type(each), _BaseDataLoaderIter | SharedLoader):
                running.append(each)
            elif issubclass(type(each), DataLoader):
                reachable.append(each)
            else:
                next_level += _referents(each)
        level = next_level
    # A loader that is only reachable may be that of the validation. It counts if the real source is
    # out of reach, because it runs on another thread.
    sharding = []
    for source in running or reachable:
        sharding += (
            [source]
            if isinstance(source, SharedLoader)
            else sharding_samplers(source._index_sampler)
        )
    return sharding


def _referents(value: Any) -> list[Any]:
    kind = type(value)
    if kind is FunctionType:  # its globals lead to everything
        return list(value.__closure__ or ())
    is_map_style = issubclass(kind, Dataset) and not issubclass(kind, IterableDataset)
    if is_map_style or issubclass(kind, type | ModuleType | Tensor | nn.Module):
        return []
    referents = gc.get_referents(value)
    return referents if len(referents) <= MAX_REFERENTS else []

"""Inspects and copies a sampler together with the samplers that it wraps."""

from __future__ import annotations

import copy
import random
from collections import deque
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Sampler

from lasgd.library.runtime.data.sampler import ElasticSampler

SHARD_COUNT_ATTRIBUTES = ("num_replicas", "world_size", "num_processes")
"""The names under which the samplers of PyTorch and of other libraries store the number of ranks.
"""


def index_sampler(loader: DataLoader[Any]) -> Any:
    """Returns the loader's sampler, or its batch sampler if that does more than group indices."""
    batches: Any = loader.batch_sampler
    if batches is None:
        return loader.sampler
    if loader.batch_size is not None or type(batches) is BatchSampler:
        return batches.sampler
    return batches


def is_plain_distributed(sampler: Any) -> bool:
    """Returns whether the sampler is a DistributedSampler or an ElasticSampler.

    That includes subclasses, unless they override `__iter__`.
    """
    iterate = getattr(type(sampler), "__iter__", None)
    return iterate in (DistributedSampler.__iter__, ElasticSampler.__iter__)


def count_shards(sampler: Any) -> int:
    """Returns among how many ranks the sampler divides the data, judging by its attributes."""
    counts = [_attributes(sampler).get(name) for name in SHARD_COUNT_ATTRIBUTES]
    return max((count for count in counts if isinstance(count, int)), default=1)


def is_replaceable(sampler: Any) -> bool:
    """Returns whether `copy_for_pass` can make the sampler yield all samples, not one shard."""
    return is_plain_distributed(sampler) or isinstance(sampler, ElasticSampler)


def sharding_samplers(sampler: Any) -> list[Any]:
    """Returns the samplers that give each rank a shard, among `sampler` and those inside it."""
    sharding = []
    for nested in nested_samplers(sampler):
        if is_replaceable(nested) or count_shards(nested) > 1:
            sharding.append(nested)
    return sharding


def nested_samplers(sampler: Any) -> list[Any]:
    """Returns `sampler` and all samplers inside it."""
    samplers = [sampler]
    for outer in samplers:  # the loop also visits the samplers that it appends
        for name, value in _attributes(outer).items():
            is_new = not any(value is known for known in samplers)
            if _is_sampler(name, value) and is_new:
                samplers.append(value)
            elif _is_sampler_list(value):
                samplers += [inner for inner in value if inner not in samplers]
    return samplers


def copy_for_pass(sampler: Any, dataset: Any, number: int, seed: int) -> Any:
    """Returns a copy of `sampler` that yields pass `number` for all ranks together.

    Ranks evaluate different passes, and some of them twice. The copy therefore shares nothing that
    iterating may change, such as a list that is shuffled in place, and its random number generators
    are seeded with `seed`.
    """
    return _SamplerCopier(dataset, number, seed).copy_sampler(sampler)


class _SamplerCopier:
    """Makes the recursive copy of `copy_for_pass`."""

    def __init__(self, dataset: Any, number: int, seed: int):
        self._number = number
        self._seed = seed
        self._generator = torch.Generator().manual_seed(seed)
        # The copies by the id of their original. The dataset maps to itself, so it is not copied.
        self._copies: dict[int, Any] = {id(dataset): dataset}

    def copy_sampler(self, original: Any) -> Any:
        result = copy.copy(original)
        self._copies[id(original)] = result  # before the attributes, which may refer back to it
        attributes = _attributes(result)
        copied = {name: self._copy_value(name, value) for name, value in attributes.items()}
        attributes.update(copied)

        if is_replaceable(result):
            # As the only rank, it yields the whole dataset.
            result.num_replicas = 1
            result.rank = 0
            result.num_samples = len(result.dataset)
            result.total_size = result.num_samples
        set_epoch = getattr(result, "set_epoch", None)
        if callable(set_epoch):
            set_epoch(self._number)
        return result

    def _copy_value(self, name: str, value: Any) -> Any:
        """Copies the attribute `name` of a sampler. The items of containers have an empty name."""
        if id(value) in self._copies:
            return self._copies[id(value)]

        if isinstance(value, torch.Generator):
            return self._generator
        if isinstance(value, random.Random):
            return random.Random(self._seed)
        if isinstance(value, np.random.Generator):
            return np.random.default_rng(self._seed)
        if isinstance(value, np.random.RandomState):
            return np.random.RandomState(self._seed % 2**32)

        if _is_sampler(name, value):
            return self.copy_sampler(value)
        if isinstance(value, torch.Tensor):
            return value.clone()
        if isinstance(value, np.ndarray):
            return value.copy()
        if isinstance(value, list) or _is_sampler_list(value):
            return self._copy_list(value)
        if type(value) is tuple:
            return tuple(self._copy_list(value))
        if isinstance(value, deque):
            return deque(self._copy_list(value), value.maxlen)
        if isinstance(value, set):
            return copy.copy(value)
        if isinstance(value, dict):
            result = copy.copy(value)  # it keeps a subclass such as defaultdict
            result.update({key: self._copy_value("", item) for key, item in value.items()})
            return result
        return value

    def _copy_list(self, items: Iterable[Any]) -> list[Any]:
        result = []
        for item in items:
            # This is a shortcut, because a list may have an item per sample.
            if isinstance(item, int | float | str):
                result.append(item)
            else:
                result.append(self._copy_value("", item))
        return result


def _attributes(value: Any) -> dict[str, Any]:
    return getattr(value, "__dict__", {})


def _is_sampler(name: str, value: Any) -> bool:
    """Returns whether an attribute holds a sampler.

    Many samplers are plain classes, which only the name reveals.
    """
    if isinstance(value, Sampler):
        return True
    if "sampler" not in name or not isinstance(value, Iterable):
        return False
    # A list or a tensor of indices is only data.
    return type(value).__module__ not in ("builtins", "torch")


def _is_sampler_list(value: Any) -> bool:
    return isinstance(value, list | tuple) and len(value) > 0 and isinstance(value[0], Sampler)

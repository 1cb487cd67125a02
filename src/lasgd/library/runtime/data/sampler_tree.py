"""Inspects and copies a sampler together with the samplers that it wraps."""

from __future__ import annotations

import copy
import random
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
    """Returns the loader's sampler of single indices, or its batch sampler if that does more than group them."""
    batches: Any = loader.batch_sampler
    if batches is None:
        return loader.sampler
    if loader.batch_size is not None or type(batches) is BatchSampler:
        return batches.sampler
    return batches


def is_plain_distributed(sampler: Any) -> bool:
    """Returns whether the sampler is a DistributedSampler or an ElasticSampler whose order is unchanged."""
    return getattr(type(sampler), "__iter__", None) in (
        DistributedSampler.__iter__,
        ElasticSampler.__iter__,
    )


def count_shards(sampler: Any) -> int:
    """Returns the number of ranks among which the sampler itself divides the data, as far as its attributes tell."""
    counts = [_attributes(sampler).get(name) for name in SHARD_COUNT_ATTRIBUTES]
    return max((count for count in counts if isinstance(count, int)), default=1)


def is_replaceable(sampler: Any) -> bool:
    """Returns whether `copy_for_pass` makes the sampler yield the samples of all ranks instead of a shard."""
    return is_plain_distributed(sampler) or isinstance(sampler, ElasticSampler)


def sharding_samplers(sampler: Any) -> list[Any]:
    """Returns those of `sampler` and the samplers inside it that are made to give each rank a shard."""
    return [
        each for each in nested_samplers(sampler) if is_replaceable(each) or count_shards(each) > 1
    ]


def nested_samplers(sampler: Any) -> list[Any]:
    """Returns `sampler` and all samplers inside it."""
    samplers = [sampler]
    for outer in samplers:  # the list grows
        for name, value in _attributes(outer).items():
            is_new = not any(value is known for known in samplers)
            if _is_sampler(name, value) and is_new:
                samplers.append(value)
            elif _is_sampler_list(value):
                samplers += [each for each in value if each not in samplers]
    return samplers


def copy_for_pass(sampler: Any, dataset: Any, number: int, seed: int) -> Any:
    """Returns a copy of `sampler` that yields pass `number` for all ranks together, whatever was iterated before.

    Ranks evaluate different passes, and some of them twice. The copy therefore shares nothing that
    iterating may change, such as a list that is shuffled in place, and its random number generators
    are seeded with `seed`.
    """
    generator = torch.Generator().manual_seed(seed)
    copies: dict[int, Any] = {id(dataset): dataset}

    def copy_value(name: str, value: Any) -> Any:
        if id(value) in copies:
            return copies[id(value)]
        if isinstance(value, torch.Generator):
            return generator
        if isinstance(value, random.Random):
            return random.Random(seed)
        if isinstance(value, np.random.Generator):
            return np.random.default_rng(seed)
        if isinstance(value, np.random.RandomState):
            return np.random.RandomState(seed % 2**32)
        if _is_sampler(name, value):
            return copy_sampler(value)
        if isinstance(value, torch.Tensor):
            return value.clone()
        if isinstance(value, np.ndarray):
            return value.copy()
        if isinstance(value, list) or _is_sampler_list(value):
            return [each if isinstance(each, int) else copy_value("", each) for each in value]
        if isinstance(value, dict):
            result = copy.copy(value)
            result.update({key: copy_value("", each) for key, each in value.items()})
            return result
        return value

    def copy_sampler(original: Any) -> Any:
        result = copies[id(original)] = copy.copy(original)
        attributes = _attributes(result)
        attributes.update({name: copy_value(name, value) for name, value in attributes.items()})
        if is_replaceable(result):
            result.num_replicas = 1
            result.rank = 0
            result.num_samples = result.total_size = len(result.dataset)
        if callable(set_epoch := getattr(result, "set_epoch", None)):
            set_epoch(number)
        return result

    return copy_sampler(sampler)


def _attributes(value: Any) -> dict[str, Any]:
    return getattr(value, "__dict__", {})


def _is_sampler(name: str, value: Any) -> bool:
    """Returns whether an attribute holds a sampler.

    Many samplers are plain classes, which only the name reveals.
    """
    if isinstance(value, Sampler):
        return True
    return (
        "sampler" in name
        and isinstance(value, Iterable)
        and type(value).__module__ not in ("builtins", "torch")
    )


def _is_sampler_list(value: Any) -> bool:
    return isinstance(value, list | tuple) and len(value) > 0 and isinstance(value[0], Sampler)

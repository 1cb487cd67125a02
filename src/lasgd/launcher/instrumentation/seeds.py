"""Gives each rank different random numbers during training, even from the program's own generators and fixed seeds."""

from __future__ import annotations

import functools
import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch

from lasgd.launcher.instrumentation.discovery import calling_frames

RANK_STRIDE = 1_000_003


def decorrelate_generators(rank: int) -> None:
    """Reseeds the generators that the training loop can reach, and offsets the global seeds that it sets later."""
    if rank == 0:
        return
    generators = {id(value): value for value in _reachable_values() if type(value) in _RESEEDERS}
    for generator in generators.values():
        _RESEEDERS[type(generator)](generator, rank * RANK_STRIDE)
    for module, name in ((torch, "manual_seed"), (np.random, "seed"), (random, "seed")):
        setattr(module, name, _with_offset(getattr(module, name), rank * RANK_STRIDE))


def _reachable_values() -> Iterator[object]:
    """Yields the variables of all calling functions and their modules, and the attributes of those."""
    for frame in calling_frames():
        for value in [*frame.f_locals.values(), *frame.f_globals.values()]:
            yield value
            if type(value).__module__ != "builtins" and hasattr(type(value), "__weakref__"):
                yield from list(getattr(value, "__dict__", {}).values())


def _reseed_numpy(generator: np.random.Generator, offset: int) -> None:
    bits: Any = generator.bit_generator
    bits.state = type(bits)(int(generator.integers(2**62)) + offset).state


_RESEEDERS: dict[type, Callable[[Any, int], object]] = {
    torch.Generator: lambda generator, offset: generator.manual_seed(
        (generator.initial_seed() + offset) % 2**63
    ),
    random.Random: lambda generator, offset: generator.seed(generator.getrandbits(62) + offset),
    np.random.RandomState: lambda generator, offset: generator.seed(
        (generator.randint(2**31) + offset) % 2**32
    ),
    np.random.Generator: _reseed_numpy,
}


def _with_offset(set_seed: Callable[..., Any], offset: int) -> Callable[..., Any]:
    @functools.wraps(set_seed)
    def set_offset_seed(*args: Any, **kwargs: Any) -> Any:
        if args and isinstance(args[0], int):
            args = ((args[0] + offset) % 2**32, *args[1:])
        return set_seed(*args, **kwargs)

    return set_offset_seed

"""Gives each rank different random numbers during training.

This includes the program's own generators, and fixed seeds that it sets again later.
"""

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
    """Reseeds the generators that the training loop can reach, and offsets later global seeds."""
    if rank == 0:  # it keeps the random numbers that the program would draw alone
        return
    offset = rank * RANK_STRIDE
    # Several variables may refer to one generator, which must be reseeded only once.
    generators = {id(value): value for value in _reachable_values() if type(value) in _RESEEDERS}
    for generator in generators.values():
        _RESEEDERS[type(generator)](generator, offset)
    for module, name in ((torch, "manual_seed"), (np.random, "seed"), (random, "seed")):
        setattr(module, name, _with_offset(getattr(module, name), offset))


def _reachable_values() -> Iterator[object]:
    """Yields the variables of all calling functions and their modules, and their attributes."""
    for frame in calling_frames():
        for value in [*frame.f_locals.values(), *frame.f_globals.values()]:
            yield value
            if type(value).__module__ != "builtins" and hasattr(type(value), "__weakref__"):
                yield from list(getattr(value, "__dict__", {}).values())


def _reseed_torch(generator: torch.Generator, offset: int) -> None:
    generator.manual_seed((generator.initial_seed() + offset) % 2**63)


def _reseed_python(generator: random.Random, offset: int) -> None:
    generator.seed(generator.getrandbits(62) + offset)


def _reseed_random_state(generator: np.random.RandomState, offset: int) -> None:
    generator.seed((generator.randint(2**31) + offset) % 2**32)


def _reseed_numpy(generator: np.random.Generator, offset: int) -> None:
    # It has no method for seeding, so it gets the state of a new bit generator of the same type.
    bits: Any = generator.bit_generator
    seed = int(generator.integers(2**62)) + offset
    bits.state = type(bits)(seed).state


_RESEEDERS: dict[type, Callable[[Any, int], None]] = {
    torch.Generator: _reseed_torch,
    random.Random: _reseed_python,
    np.random.RandomState: _reseed_random_state,
    np.random.Generator: _reseed_numpy,
}


def _with_offset(set_seed: Callable[..., Any], offset: int) -> Callable[..., Any]:
    @functools.wraps(set_seed)
    def set_offset_seed(*args: Any, **kwargs: Any) -> Any:
        if args and isinstance(args[0], int):
            args = ((args[0] + offset) % 2**32, *args[1:])
        return set_seed(*args, **kwargs)

    return set_offset_seed

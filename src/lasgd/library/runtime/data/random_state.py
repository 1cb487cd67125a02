"""Swaps the state of the global random number generators, to reproduce a data order."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch


def get_random_state() -> dict[str, Any]:
    """Returns the state of the CPU generators of torch, `random` and NumPy."""
    return {
        "torch": torch.get_rng_state(),
        "python": random.getstate(),
        "numpy": _without_arrays(np.random.get_state()),
    }


def seeded_random_state(seed: int) -> dict[str, Any]:
    """Returns the state that the generators would have after seeding each with `seed`."""
    numpy_generator = np.random.RandomState(seed % 2**32)  # it accepts only 32 bits
    return {
        "torch": torch.Generator().manual_seed(seed).get_state(),
        "python": random.Random(seed).getstate(),
        "numpy": _without_arrays(numpy_generator.get_state()),
    }


def _without_arrays(numpy_state: Any) -> tuple[Any, ...]:
    # Checkpoints store the state, and `torch.load(weights_only=True)` rejects NumPy arrays.
    name, keys, *rest = numpy_state
    return name, torch.from_numpy(keys.astype(np.int64)), *rest


def set_random_state(state: dict[str, Any]) -> None:
    """Restores a result of `get_random_state`."""
    torch.set_rng_state(state["torch"])
    random.setstate(state["python"])
    name, keys, *rest = state["numpy"]
    np.random.set_state((name, keys.numpy().astype(np.uint32), *rest))


@contextlib.contextmanager
def use_random_state(state: dict[str, Any]) -> Iterator[None]:
    """Gives the global generators `state` within the block, and updates it in place on exit."""
    outer = get_random_state()
    set_random_state(state)
    try:
        yield
    finally:
        state.update(get_random_state())
        set_random_state(outer)

"""Runs code with another state of the global random number generators, so that a data order can be reproduced."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch


def get_random_state() -> dict[str, Any]:
    """Returns the state of the CPU generators of torch, `random` and NumPy, in types that `weights_only` loads."""
    state: Any = np.random.get_state()
    numpy = state[0], torch.from_numpy(state[1].astype(np.int64)), *state[2:]
    return {"torch": torch.get_rng_state(), "python": random.getstate(), "numpy": numpy}


def seeded_random_state(seed: int) -> dict[str, Any]:
    """Returns the state that the generators would have after seeding each with `seed`."""
    state: Any = np.random.RandomState(seed % 2**32).get_state()
    numpy = state[0], torch.from_numpy(state[1].astype(np.int64)), *state[2:]
    generator = torch.Generator().manual_seed(seed)
    return {
        "torch": generator.get_state(),
        "python": random.Random(seed).getstate(),
        "numpy": numpy,
    }


def set_random_state(state: dict[str, Any]) -> None:
    """Restores a result of `get_random_state`."""
    torch.set_rng_state(state["torch"])
    random.setstate(state["python"])
    name, keys, *rest = state["numpy"]
    np.random.set_state((name, keys.numpy().astype(np.uint32), *rest))


@contextlib.contextmanager
def use_random_state(state: dict[str, Any]) -> Iterator[None]:
    """Context manager in which the global generators have `state`, which is updated in place on exit."""
    outer = get_random_state()
    set_random_state(state)
    try:
        yield
    finally:
        state.update(get_random_state())
        set_random_state(outer)

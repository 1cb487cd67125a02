"""Saves and restores the state of the global random number generators."""

from __future__ import annotations

import random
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

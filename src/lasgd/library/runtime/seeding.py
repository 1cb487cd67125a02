"""Gives each rank different random numbers during a run, even if all ranks set the same seed."""

from __future__ import annotations

import random
import weakref

import numpy as np
import torch

BaseSeeds = tuple[int, int, list[int]]
"""Values from the torch, `random` and NumPy generators, from which new seeds are derived."""

_active_runs: weakref.WeakSet[object] = weakref.WeakSet()

_common_seeds: BaseSeeds
"""The seeds from before the first active run, when the generators were still equal on all ranks."""


def seed_per_rank(rank: int, run: object) -> None:
    """Reseeds torch, `random` and NumPy on every rank except 0.

    Otherwise the usual `torch.manual_seed(0)` would give all ranks the same batches and the same
    dropout masks. The new seeds depend only on the script's seeds and on the rank.
    """
    global _common_seeds
    seeds = _peek_seeds()
    if not _active_runs:
        _common_seeds = seeds
    _active_runs.add(run)
    if rank != 0:
        _seed(seeds, rank)


def reseed_after_resume(samples: int) -> None:
    """Gives a resumed rank new seeds, so that it does not repeat the dropout masks of its start."""
    _seed(_peek_seeds(), samples)


def restore_common_seed(run: object) -> None:
    """Reseeds the generators identically on all ranks once the last active run has ended.

    Random operations after training, such as a new train/validation split, then agree across ranks.
    Idempotent.
    """
    if run in _active_runs:
        _active_runs.remove(run)
        if not _active_runs:
            _seed(_common_seeds, 0)  # `seed_per_rank` does not use stream 0


def _peek_seeds() -> BaseSeeds:
    """Returns values from the global random generators without advancing their state."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    # Only torch can tell its seed. The other generators are identified by their next values.
    python_seed = random.getrandbits(64)
    numpy_seeds = np.random.randint(2**31, size=4).tolist()
    random.setstate(python_state)
    np.random.set_state(numpy_state)
    return torch.initial_seed(), python_seed, numpy_seeds


def _seed(seeds: BaseSeeds, stream: int) -> None:
    torch_seed, python_seed, numpy_seeds = seeds
    torch.manual_seed(random.Random(f"{torch_seed} {stream}").getrandbits(63))
    random.seed(f"{python_seed} {stream}")
    np.random.seed([*numpy_seeds, stream])

"""Gives each rank different random numbers during a run, even if the script sets the same seed on all ranks."""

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
    """Reseeds torch, `random` and NumPy on every rank except 0, reproducibly, from the script's seeds and the rank.

    Otherwise the usual `torch.manual_seed(0)` would give all ranks the same batches and the same
    dropout masks.
    """
    global _common_seeds
    seeds = _peek_seeds()
    if not _active_runs:
        _common_seeds = seeds
    _active_runs.add(run)
    if rank != 0:
        _seed(seeds, rank)


def reseed_after_resume(samples: int, unchanged: torch.Tensor) -> None:
    """Gives a resumed rank new seeds, unless the script has restored torch's generator since it was `unchanged`.

    Otherwise a resumed run would repeat the shuffling and the dropout masks of its first steps.
    """
    if samples and torch.equal(torch.get_rng_state(), unchanged):
        _seed(_peek_seeds(), samples)


def restore_common_seed(run: object) -> None:
    """Reseeds the generators identically on all ranks once the last active run has ended.

    Idempotent.

    Random operations after training, such as a new train/validation split, then agree across ranks.
    """
    if run in _active_runs:
        _active_runs.remove(run)
        if not _active_runs:
            _seed(_common_seeds, 0)  # `seed_per_rank` does not use stream 0


def _peek_seeds() -> BaseSeeds:
    """Returns values from the global random generators without advancing their state."""
    states = random.getstate(), np.random.get_state()
    seeds = torch.initial_seed(), random.getrandbits(64), np.random.randint(2**31, size=4).tolist()
    random.setstate(states[0])
    np.random.set_state(states[1])
    return seeds


def _seed(seeds: BaseSeeds, stream: int) -> None:
    torch_seed, python_seed, numpy_seeds = seeds
    torch.manual_seed(random.Random(f"{torch_seed} {stream}").getrandbits(63))
    random.seed(f"{python_seed} {stream}")
    np.random.seed([*numpy_seeds, stream])

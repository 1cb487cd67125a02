"""Gives each rank different random numbers inside its training loop, and equal numbers outside."""

from __future__ import annotations

import random
from collections.abc import Iterator

import numpy as np
import torch

BaseSeeds = tuple[int, int, list[int]]
"""Values from the torch, `random` and NumPy generators, from which new seeds are derived."""


class RunSeeds:
    """Reseeds torch, `random` and NumPy. New seeds depend only on the script's seeds and rank.

    In the loop, the usual `torch.manual_seed(0)` would give all ranks the same batches and dropout
    masks. Outside the loop, the ranks must agree on random choices such as a validation split.
    """

    def __init__(self, rank: int):
        self._rank = rank
        self._initial: BaseSeeds | None = _peek_seeds()  # None once the run has ended

    def iterate[T](self, loop: Iterator[T]) -> Iterator[T]:
        """Yields from `loop`, during which this rank has its own random numbers."""
        outer = _peek_seeds()
        if self._initial and self._rank != 0:
            _seed(outer, self._rank)
        try:
            yield from loop
        finally:
            if self._initial:
                _seed(outer, 0)

    def close(self) -> None:
        """Makes the generators equal on all ranks, however many steps each took. Idempotent."""
        if self._initial:
            _seed(self._initial, 2**31)  # no rank has this stream
            self._initial = None


def reseed_after_resume(samples: int) -> None:
    """Gives a resumed rank new seeds, so that it does not repeat the dropout masks of its start."""
    _seed(_peek_seeds(), samples)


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

"""Random numbers that differ between ranks while a run goes on, although their scripts are seeded alike."""

from __future__ import annotations

import random
import weakref

import numpy as np
import torch

Drawn = tuple[int, int, list[int]]
"""A number from each generator, or several: equal on all ranks whose scripts are seeded alike."""

_going_on: weakref.WeakSet[object] = weakref.WeakSet()
"""The runs of this process that have not ended."""

_before: Drawn
"""Drawn before the first of them, so before this rank's numbers differed from those of the others."""


def seed_per_rank(rank: int, run: object) -> None:
    """Seeds torch (on all devices), `random` and NumPy's global generator anew, on every rank but 0, for this `run`.

    The new seeds follow from the rank and from how its script has seeded these generators, so a run can be repeated.
    Otherwise the usual `torch.manual_seed(0)` would give all ranks the same batches and the same dropout.
    """
    global _before
    drawn = _drawn()
    if not _going_on:
        _before = drawn
    _going_on.add(run)
    if rank != 0:
        _seed(drawn, rank)


def restore_common_seed(run: object) -> None:
    """Seeds them anew when `run` has ended, and alike on all ranks, however many numbers each has drawn meanwhile.

    What the script draws next, say a split of the data for another run, is to be the same everywhere. Where the process
    has several runs, this waits for the last one's end. Does nothing when called again.
    """
    if run in _going_on:
        _going_on.remove(run)
        if not _going_on:
            _seed(_before, 0)  # which `seed_per_rank` leaves free


def _drawn() -> Drawn:
    """Draws, and puts the generators back to where they were."""
    states = random.getstate(), np.random.get_state()
    drawn = torch.initial_seed(), random.getrandbits(64), np.random.randint(2**31, size=4).tolist()
    random.setstate(states[0])
    np.random.set_state(states[1])
    return drawn


def _seed(drawn: Drawn, number: int) -> None:
    of_torch, of_random, of_numpy = drawn
    torch.manual_seed(random.Random(f"{of_torch} {number}").getrandbits(63))
    random.seed(f"{of_random} {number}")
    np.random.seed([*of_numpy, number])

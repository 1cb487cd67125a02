"""Batches for a GPU are in pinned memory before they are asked for."""

from __future__ import annotations

import threading

import pytest
import torch

from helpers import LIMIT_S
from lasgd.errors import DataError
from lasgd.recipe.data.batches import training_batches
from lasgd.recipe.data.dataset import open_data
from lasgd.recipe.data.pinned import PinnedBatches
from lasgd.recipe.data.workers import InOrder

pytestmark = pytest.mark.processes


def batches() -> InOrder:
    return training_batches(open_data("digits"), seed=0, rank=0, batch_size=4, position=0, workers=1)


def test_they_are_the_same_batches_and_the_next_one_is_ready_ahead_of_time():
    pinned, copied = threading.Semaphore(0), []

    def pin(tensor: torch.Tensor) -> torch.Tensor:
        copied.append(tensor)
        pinned.release()
        return tensor.clone()

    ahead = PinnedBatches(batches(), pin)
    with batches() as plain:
        for _ in range(3):
            ours, theirs = next(ahead), next(plain)
            assert torch.equal(ours.pixels, theirs.pixels) and torch.equal(ours.labels, theirs.labels)
    for _ in range(8):  # pixels and labels of three batches, and of a fourth, which nobody has asked for
        assert pinned.acquire(timeout=LIMIT_S)
    ahead.close()
    ahead.close()
    assert not ahead._thread.is_alive()
    with pytest.raises(StopIteration):
        next(ahead)


def test_what_goes_wrong_is_raised_where_the_next_batch_is_asked_for():
    class Broken:
        def __getitem__(self, key: int) -> DataError:
            return DataError("no image can be read")

    ahead = PinnedBatches(InOrder(Broken(), range(9), 0), torch.clone)
    with pytest.raises(DataError, match="no image can be read"):
        next(ahead)
    assert not ahead._thread.is_alive()


def test_closing_ends_the_workers_too():
    behind = batches()
    assert behind._workers
    ahead = PinnedBatches(behind, torch.clone)
    next(ahead)
    ahead.close()
    assert behind._workers == []
    assert not ahead._thread.is_alive()

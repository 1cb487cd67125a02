"""The training loop's checkpoints: which of them count as saved."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from lasgd.api import attach
from lasgd.recipe.checkpoint import Checkpoints
from lasgd.recipe.loop import Notes, Saver
from lasgd.run_folder.background_writer import BackgroundWriter
from lasgd.transport.scripted import ScriptedNetwork


@pytest.fixture
def rank(tmp_path):
    """A rank that only saves checkpoints: its model, its averaging, and save(number)."""
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    group = ScriptedNetwork(1, deliver_at_once=True).group(0)
    averaging = attach(model, optimizer, samples=1000, batch_size=1, group=group)
    checkpoints = Checkpoints(tmp_path, 0, 1)

    def state() -> dict:
        return {"model": model.state_dict(), "averaging": averaging.state_dict()}

    def save(number: int) -> list[int]:
        """The checkpoints that are there afterwards."""
        writer = BackgroundWriter(pytest.fail)
        saver = Saver(checkpoints, writer, averaging, Notes())
        averaging.run_state.durable_checkpoint = averaging.counters.saved_checkpoint  # what the next round would tell
        averaging.run_state.checkpoint = number
        saver.save_if_due(state)
        assert writer.wait_written(10)
        saver.save_if_due(state)
        return checkpoints.numbers()

    yield model, averaging, save
    averaging.close()


def test_a_checkpoint_with_nan_does_not_count_as_saved_and_keeps_the_older_ones(rank):
    model, averaging, save = rank
    assert save(1) == [1]
    assert averaging.counters.saved_checkpoint == 1
    with torch.no_grad():
        model.bias.fill_(torch.nan)
    assert save(2) == [1, 2]
    assert averaging.counters.saved_checkpoint == 1
    assert save(3) == [1, 2, 3]
    with torch.no_grad():
        model.bias.fill_(0.5)
    assert save(4) == [1, 2, 3, 4]
    assert averaging.counters.saved_checkpoint == 4
    assert save(5) == [4, 5]

"""A correction that follows from the codes equals one from the snapshot and the mean."""

import pytest
import torch
from torch import nn

from lasgd.averaging.compression.codecs import find_codec
from lasgd.averaging.compression.compressed_all_reduce import CompressedAllReduce
from lasgd.averaging.interface.requests import AllReduceInput, AllReduceResult
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model.replica import Replica


def create_replica() -> tuple[nn.Module, Replica]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(20, 30), nn.BatchNorm1d(30)).double()
    return model, Replica(model, RankCounters(1), keeps_mean=True, sends_from_device=True)


def average(sent: AllReduceInput, other: torch.Tensor, latest: torch.Tensor) -> AllReduceResult:
    """Runs an int8 round with a second rank, and returns the result of the first."""
    inputs = sent, AllReduceInput(other, 1.0, buffers=sent.buffers)
    rounds = [
        CompressedAllReduce(rank, [0, 1], mean).encode(find_codec("int8"), own, [True, True])
        for rank, (own, mean) in enumerate(zip(inputs, (latest, latest.clone()), strict=True))
    ]
    rows = [each.rows(each.blocks) for each in rounds]
    for rank, each in enumerate(rounds):
        torch._foreach_copy_(rows[rank].incoming, [sender.outgoing[rank] for sender in rows])
        each.reduce([1.0, 1.0], each.blocks)
    rows[0].gathered[1].copy_(rows[1].gathered[1])
    return AllReduceResult(latest, add_update=rounds[0].finish())


@pytest.mark.parametrize("merges", [True, False], ids=["merged each round", "piled up"])
@pytest.mark.parametrize("momentum", [0.0, 0.5])
@pytest.mark.parametrize("tile_size", [256, 2**19])
def test_parameters_and_buffers_get_the_same_correction(momentum, merges, tile_size, monkeypatch):
    monkeypatch.setattr("lasgd.averaging.compression.codecs.CPU_TILE_SIZE", tile_size)
    (coded_model, coded), (plain_model, plain) = create_replica(), create_replica()
    latest = coded.parameters(coded.latest_mean.values)
    for _ in range(3):
        step = 0.01 * torch.randn(30, dtype=torch.float64)
        for model in (coded_model, plain_model):
            model[0].bias.data += step
            model[1].running_var += step
        fragment = coded.next_fragment()
        previous = latest.clone()
        sent = coded.snapshot(fragment)
        outcome = average(sent, latest + 0.01 * torch.randn_like(latest), latest)

        effective = plain.snapshot(plain.next_fragment())
        effective.values.copy_(sent.values)
        effective.values[: -sent.buffers] += previous[: -sent.buffers]
        for begin in (0, -7, -300, -5000):
            torch.testing.assert_close(
                coded.read_correction(sent, outcome, begin),
                plain.read_correction(effective, AllReduceResult(latest), begin),
                rtol=0,
                atol=1e-12,
            )
        plain.correct(fragment, effective, AllReduceResult(latest.clone()), momentum)
        coded.correct(fragment, sent, outcome, momentum)
        for replica in (coded, plain) if merges else ():
            replica.merge()
    coded.merge()
    plain.merge()
    torch.testing.assert_close(coded.parameters(), plain.parameters(), rtol=0, atol=1e-12)
    assert not torch.allclose(coded.parameters(), create_replica()[1].parameters(), atol=1e-3)

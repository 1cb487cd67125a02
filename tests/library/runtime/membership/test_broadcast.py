"""Ranks receive only those tensors and checkpoints that they lack."""

from __future__ import annotations

import math
from collections import Counter

import pytest
import torch
from torch import nn

import lasgd
from helpers import LIMIT_S, raise_any, train_step, values, wait_all, write_state
from lasgd.library.checkpoint.transfer import wait_newest
from lasgd.library.common.transfer_progress import TransferProgress
from lasgd.library.communication.network.messenger import LinkStatus
from lasgd.library.runtime.membership.broadcast import PIECE_BYTES, Pieces, _cut, wait_broadcast
from scripted_network import ScriptedNetwork, ScriptedTransport


@pytest.fixture
def received(monkeypatch) -> Counter[int | str]:
    """The bytes of tensors that each rank has received, and the number and the bytes of rank 0's
    exchanges.
    """
    counts = Counter()
    all_to_all, exchange = ScriptedTransport.wait_all_to_all, ScriptedTransport.wait_exchange

    def counted_all_to_all(self, header, chunks, rows, timeout_s):
        counts[self.rank] += sum(row.nbytes for row in rows)
        return all_to_all(self, header, chunks, rows, timeout_s)

    def counted_exchange(self, topic, value, timeout_s):
        counts.update({"exchanges": 1, "exchanged": len(value)} if self.rank == 0 else {})
        return exchange(self, topic, value, timeout_s)

    monkeypatch.setattr(ScriptedTransport, "wait_all_to_all", counted_all_to_all)
    monkeypatch.setattr(ScriptedTransport, "wait_exchange", counted_exchange)
    return counts


def on_all_ranks(n: int, function) -> list:
    network = ScriptedNetwork(n, deliver_at_once=True)
    groups = [lasgd.RankGroup.from_transport(network.group(rank)) for rank in range(n)]
    return raise_any(wait_all([lambda group=group: function(group) for group in groups]))


def adapted_model(base_seed: int, adapter_seed: int) -> nn.Sequential:
    """A small trainable model that carries 1.2 MB of frozen weights."""
    torch.manual_seed(adapter_seed)
    model = nn.Sequential(nn.Linear(4, 2))
    base = torch.randn(300_000, generator=torch.Generator().manual_seed(base_seed))
    model.base = nn.Parameter(base, requires_grad=False)
    return model


def test_each_rank_receives_only_the_pieces_that_it_lacks(received):
    large, small = torch.randn(PIECE_BYTES), torch.arange(5)  # four pieces, and one
    tensors = [[large.clone(), small.clone()] for _ in range(4)]
    tensors[0][0][-1] = tensors[3][0][0] = tensors[3][1][0] = 7
    on_all_ranks(4, lambda group: wait_broadcast(group, tensors[group.rank], LIMIT_S, source=1))
    assert all(torch.equal(own[0], large) and torch.equal(own[1], small) for own in tensors)
    assert [received[rank] for rank in range(4)] == [PIECE_BYTES, 0, 0, PIECE_BYTES + small.nbytes]


def sent_in_models(n: int, source: int) -> list[float]:
    """Broadcasts 32 pieces and a few bytes, and returns how many copies each rank has sent."""
    tensors = [torch.full((8 * PIECE_BYTES + 3,), -1.0) for _ in range(n)]
    expected = tensors[source].uniform_().clone()

    def rank(group: lasgd.RankGroup) -> float:
        wait_broadcast(group, [tensors[group.rank]], LIMIT_S, source)
        return group.bytes_sent / expected.nbytes

    sent = on_all_ranks(n, rank)
    assert all(torch.equal(tensor, expected) for tensor in tensors)
    return sent


@pytest.mark.parametrize("n", [2, 3, 8])
def test_no_rank_sends_more_than_one_copy_however_many_receive_it(n):
    # The last rank of the chain only receives. The tolerance is for the headers.
    expected = [0] + [1] * (n - 1)
    assert sorted(sent_in_models(n, source=1)) == pytest.approx(expected, abs=0.001)


@pytest.mark.parametrize(
    ("rates", "expected"),
    [
        pytest.param([9e6, 9e6, 1e5, 9e6], [1, 2, 0, 0], id="its predecessor sends instead"),
        pytest.param([9e6, 1e5, 1e5, 1e5], [3, 0, 0, 0], id="only the source is fast"),
        pytest.param([9e6, 9e6, 4e6, 9e6], [1, 1, 1, 0], id="a small difference"),
        pytest.param([9e6, math.nan, -1, 9e6], [1, 1, 1, 0], id="absurd rates"),
    ],
)
def test_a_receiver_with_a_thin_uplink_stops_forwarding(monkeypatch, rates, expected):
    def links(self) -> dict[int, LinkStatus]:
        status = LinkStatus(bytes_per_s=rates[self.rank])
        return {peer: status for peer in range(4) if peer != self.rank}

    monkeypatch.setattr(ScriptedTransport, "links", links)
    # It forwards one of the 32 chunks before its rate is known.
    assert sent_in_models(4, source=0) == pytest.approx(expected, abs=2.1 / 32)


def test_chunks_have_equal_sizes_whatever_the_sizes_of_the_tensors():
    chunks = _cut(range(4), [208, 208, 3, 400], chunk_bytes=256)
    assert [sum(span.size for span in spans) for spans in chunks] == [256, 243, 256, 64]
    assert all(span.begin % 16 == 0 for spans in chunks for span in spans)


def test_a_piece_whose_transfer_is_interrupted_has_the_digest_of_what_it_holds():
    tensor, wanted = torch.zeros(8), Pieces([torch.ones(8)])
    pieces = Pieces([tensor])
    assert pieces.digests != wanted.digests
    pieces.write(0, wanted.views[0][:16], wanted.digests[0])
    pieces.flush()
    assert tensor.sum() == 4 and pieces.digests == Pieces([tensor]).digests


def test_tensors_of_any_dtype_and_strides_arrive_and_the_source_may_be_in_a_backward_pass():
    def make(seed: int) -> list[torch.Tensor]:
        x = torch.randn(600, 600, generator=torch.Generator().manual_seed(seed))
        return [
            x.clone().t(),
            x[0, :3] > 0,
            x[0, 0].double(),
            x.bfloat16()[:1, 0],
            x[:0],
            x.clone()[::2, 1],
        ]

    tensors = [make(0), make(1)]
    loss = (torch.ones(1, requires_grad=True) * tensors[0][0]).sum()
    on_all_ranks(2, lambda group: wait_broadcast(group, tensors[group.rank], LIMIT_S))
    loss.backward()  # raises if a saved tensor was modified in place
    assert all(map(torch.equal, tensors[1], make(0)))


def test_ranks_with_equal_weights_start_after_exchanging_precisions_and_digests(received):
    models = [adapted_model(0, 0) for _ in range(3)]

    def rank(group: lasgd.RankGroup) -> None:
        model = models[group.rank]
        lasgd.attach(
            model, torch.optim.SGD(model.parameters(), lr=0.1), samples=9, batch_size=1, group=group
        ).close()

    on_all_ranks(3, rank)
    assert received.keys() == {"exchanges", "exchanged"}
    assert received["exchanges"] == 2 and received["exchanged"] < 110


def test_a_checkpoint_travels_without_the_weights_that_the_receiver_has(received, tmp_path):
    models = [adapted_model(0, 0), adapted_model(0, 1), adapted_model(1, 1)]
    path = write_state(tmp_path / "0", 1, models[0].state_dict())

    def rank(group: lasgd.RankGroup):
        known = models[group.rank].state_dict().values()
        return wait_newest(group, tmp_path / str(group.rank), known, LIMIT_S, print).path

    assert {copy.read_bytes() for copy in on_all_ranks(3, rank)} == {path.read_bytes()}
    assert 0 < received[1] < 5000 and received[2] == path.stat().st_size


def test_a_resumed_run_sends_neither_initial_weights_nor_frozen_weights_that_a_rank_has(
    received, tmp_path
):
    def launch(folders: str, models: list[nn.Sequential], steps: int) -> list[torch.Tensor]:
        def rank(group: lasgd.RankGroup) -> torch.Tensor:
            model, run = models[group.rank], tmp_path / folders[group.rank]
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            with lasgd.attach(
                model, optimizer, samples=10**9, batch_size=1, run=run, group=group
            ) as averaging:
                at_start = values(model)
                for seed in averaging.batches([group.rank]) if steps else ():
                    train_step(model, optimizer, seed)
                    if averaging.runtime.counters.local_steps == steps:
                        averaging.stop()
                averaging.stop()
            return at_start

        received.clear()
        return on_all_ranks(2, rank)

    first, _ = launch("aa", [adapted_model(0, 0), adapted_model(0, 0)], steps=3)
    # rank 1 has the checkpoint, or else the frozen weights
    for folders, base_seed in (("aa", 1), ("ab", 0)):
        _, resumed = launch(folders, [adapted_model(2, 2), adapted_model(base_seed, 1)], steps=0)
        assert torch.equal(resumed[:300_000], first[:300_000])
        assert received[1] < 50_000


def test_the_progress_of_a_large_transfer_is_logged(caplog):
    def transfer(total_bytes: int) -> None:
        progress = TransferProgress("rank 1 receives weights", total_bytes)
        for _ in range(100):
            progress.advance(total_bytes // 100)

    transfer(1000)
    transfer(5 * 10**6)
    assert [message.partition(" in ")[0] for message in caplog.messages] == [
        "rank 1 receives weights: 0.0 of 5.0 MB",
        "rank 1 receives weights: 5.0 of 5.0 MB",
    ]

"""Ranks receive only those tensors and checkpoints that they lack."""

import itertools
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import lasgd
from helpers import LIMIT_S, raise_any, train_step, values, wait_all, write_state
from lasgd.elastic.checkpoint.transfer import wait_newest
from lasgd.errors import PeerError
from lasgd.network.rendezvous.broadcast import MIN_CHUNK_BYTES, TransferProgress, wait_broadcast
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


def test_only_the_tensors_that_differ_travel_and_only_to_ranks_that_lack_some(received):
    wanted = [torch.randn(100_000), torch.arange(5), torch.randn(7)]
    tensors = [[tensor.clone() for tensor in wanted] for _ in range(4)]
    tensors[0][0][-1] = tensors[3][1][0] = 7
    on_all_ranks(4, lambda group: wait_broadcast(group, tensors[group.rank], LIMIT_S, source=1))
    assert all(
        all(itertools.starmap(torch.equal, zip(own, wanted, strict=True))) for own in tensors
    )
    differing_bytes = wanted[0].nbytes + wanted[1].nbytes
    assert [received[rank] for rank in range(4)] == [differing_bytes, 0, 0, differing_bytes]


def test_known_tensors_do_not_travel_and_a_rank_may_want_none(received):
    wanted = [torch.randn(100), torch.randn(3)]
    tensors = [wanted, [], [torch.zeros(100), torch.zeros(3)]]
    known = [wanted[0].view(10, 10)]
    on_all_ranks(3, lambda group: wait_broadcast(group, tensors[group.rank], LIMIT_S, known=known))
    assert all(itertools.starmap(torch.equal, zip(tensors[2], wanted, strict=True)))
    assert [received[rank] for rank in range(3)] == [0, 0, wanted[1].nbytes]


def test_a_rank_with_another_precision_converts_what_it_receives():
    weights = torch.randn(3, 5)
    tensors = [[torch.tensor([True]), weights], [torch.tensor([False]), torch.zeros(3, 5).half()]]
    on_all_ranks(2, lambda group: wait_broadcast(group, tensors[group.rank], LIMIT_S))
    assert tensors[1][0].item() and torch.equal(tensors[1][1], weights.half())


def test_an_interrupted_transfer_keeps_the_complete_tensors_and_writes_no_part_of_another(
    monkeypatch,
):
    all_to_all = ScriptedTransport.wait_all_to_all
    steps = Counter()

    def fail_in_third_step(self, *arguments):
        steps[self.rank] += 1
        if steps[self.rank] == 3:
            raise PeerError("lost")
        return all_to_all(self, *arguments)

    def rank(group: lasgd.RankGroup) -> None:
        with pytest.raises(PeerError, match="lost"):
            wait_broadcast(group, tensors[group.rank], LIMIT_S)

    monkeypatch.setattr(ScriptedTransport, "wait_all_to_all", fail_in_third_step)
    size = 3 * MIN_CHUNK_BYTES // 8  # one and a half chunks
    tensors = [[torch.full((size,), value) for _ in range(2)] for value in (1.0, 0.0)]
    on_all_ranks(2, rank)
    assert tensors[1][0].all() and not tensors[1][1].any()


def sent_in_models(n: int, source: int) -> list[float]:
    """Broadcasts 32 chunks and a few bytes, and returns how many copies each rank has sent."""
    tensors = [torch.full((8 * MIN_CHUNK_BYTES + 3,), -1.0) for _ in range(n)]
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
    assert all(itertools.starmap(torch.equal, zip(tensors[1], make(0), strict=True)))


def test_ranks_with_equal_weights_start_after_exchanging_only_settings_and_digests(received):
    models = [adapted_model(0, 0) for _ in range(3)]

    def rank(group: lasgd.RankGroup) -> None:
        model = models[group.rank]
        lasgd.attach(
            model, torch.optim.SGD(model.parameters(), lr=0.1), samples=9, batch_size=1, group=group
        ).close()

    on_all_ranks(3, rank)
    assert received.keys() == {"exchanges", "exchanged"}
    assert received["exchanged"] < 1000


def test_a_checkpoint_travels_without_the_weights_that_the_receiver_has(received, tmp_path):
    models = [adapted_model(0, 0), adapted_model(0, 1), adapted_model(0, 2)]
    path = write_state(tmp_path / "0", 1, models[0].state_dict())

    def rank(group: lasgd.RankGroup):
        known = models[group.rank].state_dict().values()
        return wait_newest(group, tmp_path / str(group.rank), known, LIMIT_S, print).path

    assert {copy.read_bytes() for copy in on_all_ranks(3, rank)} == {path.read_bytes()}
    assert 0 < received[1] < 5000 and 0 < received[2] < 5000


@pytest.mark.parametrize(("original", "expected"), [(990, 990), (500, 1000)])
def test_the_checkpoint_of_a_late_joiner_is_used_only_if_it_is_clearly_newer(
    tmp_path, original, expected
):
    write_state(tmp_path / "0", 1000, {}, has_joined=True)
    write_state(tmp_path / "1", original, {})

    def rank(group: lasgd.RankGroup):
        return wait_newest(group, tmp_path / str(group.rank), (), LIMIT_S, print).contents.samples

    assert on_all_ranks(2, rank) == [expected, expected]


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


def test_only_the_progress_of_a_long_transfer_is_logged(caplog, monkeypatch):
    for seconds in (0.01, 4.0):
        clock = SimpleNamespace(perf_counter=itertools.count(0.0, seconds).__next__)
        monkeypatch.setattr("lasgd.network.rendezvous.broadcast.time", clock)
        progress = TransferProgress("rank 1 receives weights", 3 * 10**6)
        for _ in range(3):
            progress.advance(10**6)
    assert caplog.messages == [
        "rank 1 receives weights: 1.0 of 3.0 MB, 8 s left",
        "rank 1 receives weights: 3.0 of 3.0 MB in 12.0 s",
    ]

"""SparseLoCo's message format, and its update against the equations in its docstring."""

from __future__ import annotations

import pytest
import torch

from lasgd.algorithms import registry
from lasgd.algorithms.baselines.sparseloco import BLOCK, TopKCodec
from lasgd.common.errors import ConfigurationError, PeerError
from quadratics import Run


def decoded(codec: TopKCodec, message: torch.Tensor, size: int) -> torch.Tensor:
    values = torch.zeros(size)
    codec.outer_step(values, {0: message}, -1.0)
    return values


def test_a_message_holds_the_largest_entries_of_each_block_in_14_bits_and_the_buffers_exactly():
    size = 2 * BLOCK + 10 + 3  # the last block has fewer values than k
    update = torch.randn(size, generator=torch.Generator().manual_seed(0))
    codec, error = TopKCodec(size, buffers=3, top_k=64), update.clone()
    message = codec.take(error, update)
    assert message.nbytes == 3 * (64 * 14 // 8 + 4) + 3 * 4
    sent = decoded(codec, message, size)
    assert torch.equal(error[:-3], (update - sent)[:-3])
    assert torch.equal(sent[-3:], update[-3:])
    for block, of_update in zip(sent[: 2 * BLOCK].split(BLOCK), update.split(BLOCK), strict=False):
        largest = of_update.abs().topk(64).indices.sort().values
        assert torch.equal(block.nonzero().flatten(), largest)
        assert torch.equal(block[largest].sign(), of_update[largest].sign())
        assert len(block[largest].abs().unique()) == 2
        # bfloat16
        assert block.abs().sum() == pytest.approx(of_update[largest].abs().sum(), rel=2**-8)


def test_an_update_of_zeros_stays_zero():
    codec = TopKCodec(5, 0, 64)
    assert not decoded(codec, codec.take(torch.zeros(5), torch.zeros(5)), 5).any()


def test_buffers_become_the_mean_of_the_ranks_whatever_they_were_before():
    codec, theta = TopKCodec(3, 1, 64), torch.tensor([0.0, 0.0, 9.0])
    messages = {
        rank: codec.take(torch.zeros(3), torch.tensor([0.0, 0.0, 1.0 + rank])) for rank in range(2)
    }
    codec.outer_step(theta, messages, 0.5)
    assert theta.tolist() == [0, 0, 1.5]


def test_a_coordinate_is_averaged_over_the_ranks_that_have_sent_it():
    codec, theta = TopKCodec(3, 0, 1), torch.zeros(3)
    updates = torch.tensor([[2.0, 0.0, 1.0], [4.0, 0.0, 1.0], [1.0, 8.0, 1.0]])
    messages = {rank: codec.take(update, theta) for rank, update in enumerate(updates)}
    codec.outer_step(theta, messages, 1.0)
    assert theta.tolist() == [-3, -8, 0]


def test_a_message_of_the_wrong_length_names_its_sender():
    with pytest.raises(PeerError, match="rank 2"):
        TopKCodec(5, 0, 2).outer_step(torch.zeros(5), {2: torch.zeros(3, dtype=torch.uint8)}, 1.0)


def test_the_iterates_are_those_of_the_equations():
    targets = torch.tensor([[4.0, -1.0, 2.5], [0.5, 3.0, -2.0]], dtype=torch.float64)
    settings = {"top_k": 1, "error_decay": 0.5, "outer_lr": 0.75}
    ended = Run(
        "sparseloco", targets.tolist(), steps=20, lr=0.25, steps_per_round=2, settings=settings
    )
    theta, errors = torch.zeros(3, dtype=torch.float64), torch.zeros_like(targets)
    for point in ended.works[0].points[::2]:
        torch.testing.assert_close(point, theta, rtol=0, atol=1e-12)
        errors = 0.5 * errors + (1 - 0.75**2) * (theta - targets)  # two local steps
        sent = (errors * (errors.abs() == errors.abs().amax(1, keepdim=True))).bfloat16().double()
        senders = sent.count_nonzero(0).clamp_min(1)
        errors, theta = errors - sent, theta - 0.75 * sent.sum(0) / senders


@pytest.mark.parametrize(
    "settings", [{"top_k": 0}, {"top_k": 1.5}, {"error_decay": 1.1}, {"outer_lr": 0.0}]
)
def test_settings_out_of_range_are_refused(settings):
    with pytest.raises(ConfigurationError, match="expected outer_lr"):
        registry.find("sparseloco", settings)

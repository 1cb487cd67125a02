"""A rank with a thin uplink sends less, loses no progress, and gets its share back when the link
recovers.
"""

from __future__ import annotations

import json
import random

import pytest
import torch

from compressed_rounds import Ranks
from lasgd.library.core.upload_shares import HOLD_S, RoundShares, UploadShares

BLOCK = 256


def periods_after(
    shares: UploadShares, *uploads_s: float, now_s: float = 0.0, harmless_s: float = 0.0
) -> dict:
    shares.update(dict(enumerate(uploads_s)), harmless_s, now_s)
    return shares.periods


def test_shares_stay_equal_on_equal_links_with_noisy_measurements():
    shares, noise = UploadShares(), random.Random(0)
    assert not any(
        periods_after(shares, *(noise.uniform(1, 2.5) for _ in range(4)), now_s=t)
        for t in range(200)
    )


def test_the_period_is_the_factor_by_which_a_rank_is_late_and_ignores_small_changes():
    shares = UploadShares()
    assert periods_after(shares, 1, 1, 1, 10) == {3: 10}
    assert (
        periods_after(shares, 1, 1, 1, 12, now_s=10)
        == periods_after(shares, 1, 1, 1, 8, now_s=20)
        == {3: 10}
    )
    assert periods_after(shares, 1, 1, 1, 20, now_s=20) == {3: 20}
    assert periods_after(shares, 1, 1, 1, 2, now_s=30) == {3: 10}


def test_a_slower_link_that_delays_nobody_is_not_thin():
    assert periods_after(UploadShares(), 0.01, 0.01, 0.01, 0.1, harmless_s=0.5) == {}


def test_a_recovered_link_gets_its_share_back_step_by_step():
    shares = UploadShares()
    periods_after(shares, 1, 1, 1, 12)
    periods = [periods_after(shares, 1, 1, 1, 1, now_s=i * HOLD_S / 2).get(3) for i in range(1, 7)]
    assert periods == [12, 6, 6, 3, 3, None]


def test_at_least_half_of_the_members_reduce_whatever_the_links_and_the_membership():
    shares, noise = UploadShares(), random.Random(0)
    for now_s in range(500):
        members = noise.sample(range(6), noise.randint(1, 6))
        shares.set_members(members)
        shares.update({rank: 10 ** noise.uniform(-2, 2) for rank in members}, 0.0, now_s)
        assert shares.periods.keys() <= set(members)
        assert 2 * len(shares.periods) <= len(members)


def test_a_joining_rank_takes_the_same_decisions():
    shares = UploadShares()
    periods_after(shares, 1, 1, 12, now_s=100)
    copy = UploadShares(json.loads(json.dumps(shares.state_dict())))
    for now_s in range(100, 110):
        assert periods_after(copy, 1, 1, 1, now_s=now_s) == periods_after(
            shares, 1, 1, 1, now_s=now_s
        )


@pytest.mark.parametrize("name", ["int8", "bf16"])
@pytest.mark.parametrize("size", [1, 3 * BLOCK + 7, 40 * BLOCK + 1])
@pytest.mark.parametrize("periods", [(0, 0, 0, 5), (5, 0, 3, 0), (0, 1, 0, 0)])
def test_the_progress_of_a_thin_rank_reaches_all_ranks_once_with_its_usual_weight(
    name, size, periods
):
    ranks = Ranks(name, 4, size)
    models = torch.randn(4, size, generator=torch.Generator().manual_seed(0))
    is_thin = torch.tensor(periods) > 1
    expected = models[~is_thin].mean(0) + models[is_thin].sum(0) / 4
    for turn in range(15):  # each repetition leaves 1/127 of the quantization error
        ranks.average(models, [1.0] * 4, RoundShares(periods, turn, size))
    torch.testing.assert_close(models, expected.expand(4, -1), atol=1e-4, rtol=0)


def test_a_thin_rank_sends_a_fraction_of_the_bytes_and_no_buffers():
    size = 30 * BLOCK
    ranks, models = Ranks("int8", 4, size), torch.zeros(4, size)
    models[3] = 4.0
    for turn in range(10):
        ranks.average(models, [1.0] * 4, RoundShares((0, 0, 0, 10), turn, size - 5))
        assert [len(row) for row in ranks.rows[3].outgoing] == [BLOCK + 4] * 3 + [0]
    assert models[0].tolist() == pytest.approx([1.0] * (size - 5) + [0.0] * 5)


def test_the_mean_stays_finite_if_only_a_thin_rank_is_healthy():
    ranks, models = Ranks("int8", 4, 6 * BLOCK), torch.ones(4, 6 * BLOCK)
    for turn in range(2):
        ranks.average(models, [0.0, 0.0, 0.0, 1.0], RoundShares((0, 0, 0, 2), turn, 6 * BLOCK))
    torch.testing.assert_close(ranks.latest, torch.ones(6 * BLOCK))

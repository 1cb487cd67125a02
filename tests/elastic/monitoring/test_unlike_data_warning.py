"""`attach` warns if the ranks have different classes, but not if one of them is only slower."""

import time

import pytest
import torch
from torch import nn

import lasgd
from thread_ranks import run_ranks

CENTERS = torch.randn(60, 24, generator=torch.Generator().manual_seed(0))


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("lr", [0.0003, 0.01])
@pytest.mark.parametrize(("is_unlike", "slowdown"), [(True, 1), (False, 1), (False, 4)])
def test_only_unlike_data_is_reported(caplog, is_unlike, slowdown, lr):
    def train(rank, group):
        generator = torch.Generator().manual_seed(rank)
        model = nn.Sequential(nn.Linear(24, 128), nn.ReLU(), nn.Linear(128, 6))
        optimizer = torch.optim.AdamW(model.parameters(), lr)
        with lasgd.attach(model, optimizer, samples=600, batch_size=1, group=group) as averaging:
            while not averaging.finished:
                clusters = torch.randint(60, (32,), generator=generator)
                if is_unlike:
                    clusters += rank - clusters % 2
                x = CENTERS[clusters] + torch.randn(32, 24, generator=generator)
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x), clusters % 6).backward()
                optimizer.step()
                time.sleep(0.008 * slowdown**rank)

    run_ranks(2, train)
    assert ("data seems unlike" in caplog.text) == is_unlike

"""The boost of the mean: what it adds, that every CPU gets the same bits, and that it does not
diverge.
"""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn

from lasgd.core.tensors.flat_layout import FlatLayout
from lasgd.core.update_rule import boost_preconditioner as boost_module
from lasgd.core.update_rule.boost_preconditioner import (
    DAMPING,
    ROWS,
    BatchLimits,
    BoostPreconditioner,
    find_blocks,
)


def noise(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def booster(rows: int, columns: int):
    """A function that boosts the mean of one matrix, and the mean before it, in place."""
    (whole,) = FlatLayout(nn.Linear(columns, rows, bias=False)).cut(1)
    boost = BoostPreconditioner([whole], torch.device("cpu"))
    return lambda mean, before: boost.add(
        whole, mean.view(-1), before.view(-1), strength=3.0, momentum=0.8
    )


def boost_after(*movements: Tensor) -> Tensor:
    """The boost of the last of these movements of a matrix."""
    add = booster(*movements[0].shape)
    for moved in movements:
        mean, before = moved.clone(), torch.zeros_like(moved)
        add(mean, before)
        # both get it, so that momentum sees the same movement
        torch.testing.assert_close(mean - before, moved)
    return before


@pytest.mark.parametrize("rows, columns", [(32, 100), (10, 256), (32, 27), (2, 16)])
@pytest.mark.parametrize("scale", [1e-20, 1.0])
def test_a_steady_movement_is_boosted_with_its_singular_values_evened_out(rows, columns, scale):
    left, values, right = torch.linalg.svd(noise(rows, columns), full_matrices=False)
    values = scale * torch.logspace(0, -1.5, len(values), dtype=torch.float64)
    moved = left * values @ right
    expected = 3.0 * values / (values**2 / (values.square().sum() / ROWS) + DAMPING).sqrt()
    found = left.T @ boost_after(moved, moved) @ right.T / expected
    # the iteration ends up to a tenth short
    assert ((found.diagonal() > 0.89) & (found.diagonal() < 1.01)).all()
    assert (found - found.diagonal().diag()).abs().max() < 0.02  # movements are rounded to 13 bits


def test_there_is_none_at_first_none_without_movement_and_none_for_a_mean_that_oscillates():
    moved = noise(32, 40)
    assert not boost_after(moved).any()
    assert not boost_after(moved, moved, torch.zeros_like(moved)).any()
    assert not boost_after(moved, -moved, moved).any()


def test_weights_that_the_user_keeps_still_stay_where_they_are():
    is_kept = noise(32, 40, seed=1) > 0
    moved = noise(32, 40).masked_fill(is_kept, 0)
    found = boost_after(moved, moved)
    assert found.any() and not found[is_kept].any()


def test_the_bits_depend_neither_on_the_order_of_sums_nor_on_how_many_tiles_are_taken_at_once(
    monkeypatch,
):
    movements = [
        noise(70, 2048) + 30 * noise(1, 2048) + noise(70, 2048, seed=seed) for seed in (1, 2, 3)
    ]
    usual, bmm, baddbmm = boost_after(*movements), torch.bmm, Tensor.baddbmm_
    monkeypatch.setattr(torch, "bmm", lambda a, b, **out: bmm(a.flip(2), b.flip(1), **out))
    monkeypatch.setattr(
        Tensor,
        "baddbmm_",
        lambda out, a, b, **factors: baddbmm(out, a.flip(2), b.flip(1), **factors),
    )
    monkeypatch.setattr(boost_module, "CPU_LIMITS", BatchLimits(1, 1))
    assert usual.any() and torch.equal(boost_after(*movements), usual)


@pytest.mark.parametrize("fragments", [1, 4])
def test_tiles_cover_each_weight_matrix_once_and_nothing_else(fragments):
    model = nn.Sequential(
        nn.Conv2d(3, 70, 3), nn.BatchNorm2d(70), nn.Linear(4099, 40), nn.Linear(15, 40)
    )
    model.register_buffer("table", torch.zeros(40, 40))
    layout = FlatLayout(model)
    covered = torch.zeros(layout.size)
    for fragment in layout.cut(fragments):
        for block in find_blocks(fragment, 1 << 16):
            block.view(covered[fragment.begin : fragment.end]).add_(1)
    for place in layout.slots:
        assert (
            covered[place.begin : place.end] == (place.name in ("0.weight", "2.weight"))
        ).all(), place.name


@pytest.mark.parametrize("steepness", [0.02, 0.06, 0.1, 0.4, 1.6])
def test_the_mean_comes_to_rest_even_if_all_directions_are_equally_steep(steepness):
    """Cycles of four steps, and means that are two steps late.

    With rho = 1 it would grow without end at 0.1.
    """
    add, x = booster(32, 64), noise(32, 64)
    before, two_steps = x.clone(), (1 - steepness) ** 2
    for _ in range(150):
        mean = x.clone()
        add(mean, before)
        correction, before = mean - x + 0.8 * (mean - before), mean
        x = (x * two_steps + correction) * two_steps
    assert x.std() < 0.5

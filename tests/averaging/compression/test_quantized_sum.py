"""Stochastic rounding is unbiased, and its all-reduce gives all members the same bits."""

import math

import numpy as np
import pytest
import torch

from lasgd.averaging.compression import quantized_sum
from lasgd.averaging.compression.quantized_sum import Blocks, cut_into_parts
from lasgd.averaging.compression.stochastic import CODECS, bits_per_element

each_codec = pytest.mark.parametrize("codec", CODECS.values(), ids=lambda codec: codec.name)


def rounded(codec, values, seed=0):
    codes = torch.empty(len(values) // codec.block, codec.block_bytes, dtype=torch.uint8)
    codec.quantize(values.clone(), codes, np.random.default_rng(seed))
    total = torch.zeros_like(values)
    codec.add_decoded(codes.unsqueeze(0), total)
    return total


def randn(size, seed=0):
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def test_the_formats_have_their_documented_sizes():
    assert [bits_per_element(codec) for codec in CODECS.values()] == [8.125, 4.5]


@each_codec
def test_the_mean_of_many_roundings_is_the_input_and_their_errors_are_uncorrelated(codec):
    values = randn(256) * randn(256, seed=1)
    errors = torch.stack([rounded(codec, values, seed) - values for seed in range(1000)])
    level = errors.abs().max()
    # An error has a standard deviation of at most half a level. These bounds are five of them.
    assert errors.mean(0).abs().max() < 5 * level / 2 / math.sqrt(1000)
    assert 0.8 < errors.sum(1).var() / errors.var(0).sum() < 1.25


@each_codec
@pytest.mark.parametrize("size", [1e-44, 1e-38, 1e-20, 1.0, 3e38])
def test_zeros_stay_zero_and_no_value_moves_by_more_than_a_level(codec, size):
    values = size * randn(2**14).clamp(-1, 1) * (torch.arange(2**14) % 3 > 0)
    result = rounded(codec, values)
    assert not result[values == 0].any()
    assert (result - values).abs().max() <= max(size / 6.9, 1.2e-38)


@each_codec
@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
def test_a_value_that_is_not_finite_stays_so_and_harms_only_its_block(codec, value):
    values = randn(4 * codec.block)
    values[codec.block + 3] = value
    is_finite = rounded(codec, values).isfinite().view(4, -1)
    assert is_finite.all(1).tolist() == [True, False, True, True]
    assert not is_finite[1, 3]


def test_a_small_gradient_keeps_its_precision_beside_a_large_one():
    large, small = 1e6 * randn(33), 1e-6 * randn(5)
    expected = small.clone()
    blocks = Blocks([large, small], 32, chunks=2)
    assert len(blocks.values) == 128
    blocks.values.copy_(rounded(CODECS[4], blocks.values))
    blocks.write_back()
    assert (small - expected).abs().max() <= expected.abs().max() / 6.9


def test_the_parts_are_views_of_all_elements(monkeypatch):
    monkeypatch.setattr(quantized_sum, "PART_ELEMENTS", 10)
    tensors = [torch.zeros(size) for size in (3, (5, 5), 0, (), 4)]
    tensors.append(torch.zeros(2, dtype=torch.complex64))
    parts = list(cut_into_parts(tensors))
    assert [[len(vector) for vector in part] for part in parts] == [[3], [10], [10], [5, 1, 4], [4]]
    for vector in (each for part in parts for each in part):
        vector += 1
    assert all((tensor.real == 1).all() for tensor in tensors)

"""Codecs keep what they promise to keep, and a compressed all-reduce loses nothing of the rest."""

import itertools
import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from compressed_rounds import Ranks, codec_named
from lasgd.averaging.compression import codecs, compressed_all_reduce
from lasgd.averaging.compression import codecs as codec_implementations
from lasgd.errors import ConfigurationError, PeerError

DENSE = tuple(name for name in codecs.WIRE_FORMATS if name not in ("fp32", "sparse"))
FORMATS = (*DENSE, "sparse3", "sparse7", "sparse15")
BLOCK = 256


def randn(*shape: int, seed: int = 0, dtype=torch.float32) -> Tensor:
    return torch.randn(shape, dtype=dtype, generator=torch.Generator().manual_seed(seed))


def encoded(name: str, values: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the codes of `values`, and what encoding leaves in their place."""
    codec, values = codec_named(name), values.clone()
    codes = torch.zeros(-(-len(values) // codec.block), codec.block_bytes, dtype=torch.uint8)
    codec.encode(values, codes)
    return codes, values


def test_tables_that_are_in_use_are_not_replaced_by_those_of_a_slower_thread(monkeypatch):
    cpu = torch.device("cpu")
    create_tables = codec_implementations._create_tables
    in_use = []

    def create_after_another_thread(entry_bits: int, device: torch.device):
        monkeypatch.setattr(codec_implementations, "_create_tables", create_tables)
        in_use.append(codec_implementations._sparse_tables(entry_bits, device))
        return create_tables(entry_bits, device)

    monkeypatch.setattr(codec_implementations, "_tables", {})
    monkeypatch.setattr(codec_implementations, "_create_tables", create_after_another_thread)
    assert codec_implementations._sparse_tables(4, cpu) is in_use[0]
    assert codec_implementations._sparse_tables(4, cpu) is in_use[0]


def test_a_decay_counts_a_share_of_the_unsent_values_as_sent_and_changes_no_code():
    values = randn(1000)
    codes, sent = encoded("sparse3", values)
    decayed_codes, counted = torch.zeros_like(codes), values.clone()
    codec_implementations.SparseCodec(3).encode(counted, decayed_codes, decay=0.25)
    assert torch.equal(decayed_codes, codes)
    assert torch.equal(counted[sent != 0], sent[sent != 0])
    is_decayed = counted == 0.25 * values
    assert is_decayed.sum() == 1000 - math.ceil(1000 / 7)


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("size", [1, 2, 223, 224, 225, BLOCK, 3 * BLOCK + 7, 50_000])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_decoding_gives_what_encoding_has_left_behind(name, size, dtype, monkeypatch):
    monkeypatch.setattr(codec_implementations, "CPU_TILE_SIZE", 10_000)
    values, out = randn(size, dtype=dtype), torch.full((size,), 7.0, dtype=dtype)
    codes, sent = encoded(name, values)
    codec_named(name).add_decoded(codes.unsqueeze(0), out)
    assert torch.equal(out, 7 + sent)
    assert (values - sent).norm() < values.norm(), (
        "error feedback converges only if every round reduces the error"
    )
    assert codec_named(name).find_defect(codes.unsqueeze(0), size) is None


@pytest.mark.parametrize("name", FORMATS)
def test_several_tensors_are_added_with_their_factors_even_if_they_select_the_same_elements(name):
    (codes, sent), (other_codes, other) = (
        encoded(name, randn(5000)),
        encoded(name, randn(5000).flip(0)),
    )
    total = torch.zeros(5000)
    codec_named(name).add_decoded(torch.stack([codes, other_codes, codes]), total, [1.0, -2.0, 0.5])
    torch.testing.assert_close(total, 1.5 * sent - 2 * other)


def test_int8_is_off_by_half_a_unit_of_the_blocks_largest():
    values = randn(4, BLOCK)
    values[1] *= 1e-6  # small numbers keep their precision beside large ones
    error = encoded("int8", values.view(-1))[1].view_as(values) - values
    assert (error.abs() <= 0.5001 * values.abs().amax(1, keepdim=True) / 127).all()


@pytest.mark.parametrize("bits", [3, 6, 7, 8, 14, 15])
def test_the_sparse_codec_sends_the_sign_of_each_columns_largest_element(bits):
    sparsity = 2**bits - 1
    values, expected = randn(sparsity, 32).clamp(-3, 3), torch.zeros(sparsity, 32)
    rows, signs = torch.linspace(0, sparsity - 1, 32).long(), torch.tensor([1.0, -1.0] * 16)
    values[rows, range(32)], expected[rows, range(32)] = (
        signs * torch.tensor([7.0] * 16 + [17.0] * 16),
        13 * signs,
    )
    codes, sent = encoded(f"sparse{bits}", values.view(-1))
    assert torch.equal(sent.view_as(values), expected)
    assert 8 * codes.numel() == 16 + 32 * (bits + 1)


@pytest.mark.parametrize("name", FORMATS)
def test_elements_without_an_update_stay_zero(name):
    values = randn(5000) * (torch.arange(5000) % 32 < 3)  # as with pruned weights
    assert not encoded(name, values)[1][values == 0].any()
    assert not encoded(name, torch.zeros(5000))[1].any()


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("value", [1e-45, 1e-40, 1.2e-38, 3e38, 3.4e38])
def test_the_smallest_and_the_largest_numbers_stay_finite(name, value):
    sent = encoded(name, torch.full((4 * BLOCK,), value))[1]
    assert ((sent >= 0) & (sent <= max(1.01 * value, 2.4e-38)) & sent.isfinite()).all()


@pytest.mark.parametrize("name", [*DENSE, "sparse"])
def test_a_codec_has_the_name_under_which_it_is_listed(name):
    assert codecs.find_codec(name).name == name


def test_an_unknown_format_is_refused_with_the_nearest_name():
    with pytest.raises(ConfigurationError, match="int8"):
        codecs.check_wire("int9")


@pytest.mark.parametrize("name", FORMATS[:-1])
@given(
    ranks=st.integers(1, 5),
    size=st.integers(1, 5000),
    segments=st.integers(1, 3),
    weights=st.lists(st.sampled_from([1.0, 0.5, 3.0]), min_size=5, max_size=5),
)
@settings(deadline=None, max_examples=30)
def test_a_round_conserves_the_weighted_sum_of_the_replicas(name, ranks, size, segments, weights):
    models, weights = randn(ranks, size, dtype=torch.float64), weights[:ranks]
    before = torch.tensor(weights, dtype=torch.float64) @ models
    Ranks(name, ranks, size, torch.float64).average(models, weights, segments=segments)
    torch.testing.assert_close(
        torch.tensor(weights, dtype=torch.float64) @ models, before, rtol=0, atol=1e-12
    )


@pytest.mark.parametrize("name", ["int8", "sparse3"])
def test_omitting_a_ranks_own_row_of_zeros_changes_no_value(name, monkeypatch):
    models = [randn(3, 3000), randn(3, 3000)]
    Ranks(name, 3, 3000).average(models[0])
    monkeypatch.setattr(compressed_all_reduce, "MIN_OMITTED_ELEMENTS", 1)
    Ranks(name, 3, 3000).average(models[1])
    assert torch.equal(*models)


@pytest.mark.parametrize("name", ["int8", "sparse3"])
@pytest.mark.parametrize("owners", [[True] * 3, [True, False, True]])
def test_the_size_of_a_tile_changes_no_value(name, owners, monkeypatch):
    def average() -> Tensor:
        models = randn(3, 5000)
        options = {"momenta": [(900, 0.5), (5000, 0.0)], "scales": [(700, 3100, 8.0)], "decay": 0.1}
        Ranks(name, 3, 5000).average(models, [1.0, 0.5, 0.0], owners, segments=2, **options)
        return models

    whole = average()
    monkeypatch.setattr(codec_implementations, "CPU_TILE_SIZE", 600)
    assert torch.equal(average(), whole)


@pytest.mark.parametrize(("name", "rounds", "error"), [("int8", 8, 1e-9), ("sparse3", 100, 0.05)])
def test_ranks_without_local_steps_converge_to_their_exact_mean(name, rounds, error):
    models, ranks = randn(4, 3000, dtype=torch.float64), Ranks(name, 4, 3000, torch.float64)
    mean = models.mean(0)
    ranks.average(models)
    assert (models - mean).abs().max() > 1e-4
    for _ in range(rounds):
        ranks.average(models)
    torch.testing.assert_close(models, mean.expand_as(models), rtol=0, atol=error)
    torch.testing.assert_close(ranks.latest, mean, rtol=0, atol=error)


@pytest.mark.slow
def test_the_gain_amplifies_each_run_of_parameters_as_its_outer_momentum_would():
    models, ranks = randn(3, 4000, dtype=torch.float64), Ranks("sparse4", 3, 4000, torch.float64)
    expected = models.mean(0) * torch.tensor(
        [2.0] * 700 + [1.0] * 2000 + [5.0] * 1300, dtype=torch.float64
    )
    for _ in range(150):
        ranks.average(models, momenta=[(700, 0.5), (2700, 0.0), (4000, 0.8)], segments=2)
    torch.testing.assert_close(ranks.latest, expected, rtol=0, atol=0.15)


@pytest.mark.parametrize("name", ["int8", "sparse4"])
def test_the_bytes_that_a_rank_sends_do_not_grow_with_the_number_of_ranks(name):
    def sent_bytes(count: int) -> int:
        (ranks := Ranks(name, count, 122_880)).average(randn(count, 122_880))
        return sum(len(row) for row in (*ranks.rows[0].outgoing, *ranks.rows[0].gathered))

    assert sent_bytes(2) == sent_bytes(16)


@pytest.mark.parametrize("name", DENSE)
def test_fragments_of_different_sizes_take_turns_in_the_same_buffers(name):
    cuts, models = (0, 700, 2500, 2600), randn(3, 2600)
    ranks, mean = Ranks(name, 3, cuts[-1]), models.mean(0)
    for _, (begin, end) in itertools.product(range(4), itertools.pairwise(cuts)):
        ranks.average(models[:, begin:end], begin=begin)
    torch.testing.assert_close(ranks.latest, mean, rtol=0, atol=1e-5)


def test_a_rank_without_weight_contributes_nothing_and_gets_the_same_mean():
    models, ranks = randn(3, 600), Ranks("int8", 3, 600)
    mean = models[1:].mean(0)
    ranks.average(models, [0.0, 1.0, 1.0])
    torch.testing.assert_close(ranks.latest, mean, rtol=0, atol=0.05)


def scale_of(dtype: torch.dtype, value: float):
    return lambda row: row[: dtype.itemsize].view(dtype).fill_(value)


@pytest.mark.parametrize("hop", ["scatter", "gather"])
@pytest.mark.parametrize(
    ("name", "damage", "defect"),
    [
        ("sparse3", scale_of(torch.bfloat16, math.nan), "a scale that is not finite"),
        ("sparse3", scale_of(torch.bfloat16, math.inf), "a scale that is not finite"),
        ("sparse3", lambda row: row[-16:].fill_(255), "an index that is out of range"),
        ("int8", scale_of(torch.float32, math.nan), "a scale that is not finite"),
    ],
)
def test_an_invalid_payload_is_rejected_with_its_senders_name_and_changes_nothing(
    hop, name, damage, defect
):
    ranks, models = Ranks(name, 3, 3 * 448 - 10), randn(3, 3 * 448 - 10)
    sender = 1 if hop == "scatter" else 2  # only the last chunk has a short block
    ranks.tamper = lambda *each: each[:2] == (hop, sender) and damage(each[2])
    with pytest.raises(PeerError, match=f"rank {10 + sender} has sent {defect}"):
        ranks.average(models)
    assert not ranks.latest.any()


@pytest.mark.parametrize("size", [1, 3 * 256 + 7, 40 * 256 + 1])
@pytest.mark.parametrize("owners", [(True, True, True, False), (False, True, False, False)])
def test_the_progress_of_a_rank_without_a_chunk_reaches_all_ranks_once(size, owners):
    ranks = Ranks("int8", 4, size)
    models = torch.randn(4, size, generator=torch.Generator().manual_seed(0))
    expected = models.mean(0)
    for _ in range(4):  # each repetition leaves 1/127 of the quantization error
        ranks.average(models, owners=owners)
    torch.testing.assert_close(models, expected.expand(4, -1), atol=1e-4, rtol=0)


@pytest.mark.parametrize("segments", [1, 3])
def test_sparse_rounds_lose_nothing_of_the_parameters_without_outer_momentum(segments):
    ranks = Ranks("sparse3", 3, 3000)
    models = torch.randn(3, 3000, generator=torch.Generator().manual_seed(0))
    total = models.sum(0)
    for _ in range(5):
        momenta = [(900, 0.5), (2100, 0.0), (3000, 0.5)]
        ranks.average(models, segments=segments, momenta=momenta, decay=0.25)
    torch.testing.assert_close(models.sum(0)[900:2100], total[900:2100])

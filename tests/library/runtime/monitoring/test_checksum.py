"""A rank that has received a different average from the others is named."""

from __future__ import annotations

import functools
import itertools

import numpy as np
import pytest
import torch

from helpers import raise_any, run_attached, train_step
from lasgd.library.core.status_header import HEADER_COLUMNS, RankMetricField, RankStatusField
from lasgd.library.runtime.monitoring.checksum import (
    PRIME,
    ChecksumVerifier,
    checksum,
    checksum_if_cheap,
)
from scripted_network import ScriptedNetwork, ScriptedTransport


@pytest.mark.parametrize("size", [1, 2, 7, 1000])
def test_a_single_bit_changes_the_checksum(size):
    vector = torch.randn(size)
    before = checksum(vector)
    for element, bit in ((0, 0), (size - 1, 31), (size // 2, 30)):
        changed = vector.clone()
        changed.view(torch.int32)[element] ^= -(2**31) if bit == 31 else 2**bit
        assert checksum(changed) != before == checksum(vector.clone())


def test_a_checksum_fits_into_a_header_whatever_the_bytes_are():
    for raw in (
        torch.full((80,), 255, dtype=torch.uint8),
        torch.zeros(0),
        torch.full((9,), torch.nan),
    ):
        number = checksum(raw)
        assert 0 <= number < PRIME < 2**53 and float(number) == number


@pytest.mark.parametrize(
    ("told", "said"),
    [
        ([5, 5, 5], None),
        ([5, 0, 6], None),  # one of them has missed that round
        ([5, 5, 6], "rank 7 received a different average from the others"),
        ([6, 5, 5], "rank 1 received a different average from the others"),
        ([4, 5, 6], "ranks 1, 3, 7 received different averages"),
    ],
)
def test_the_rank_that_differs_is_named(told, said):
    notes = []
    received = ChecksumVerifier(1, notes.append)
    table = np.zeros((3, HEADER_COLUMNS))
    table[:, RankMetricField.CHECKSUM] = told
    received.update((1, 3, 7), table)
    assert [note.partition(":")[0] for note in notes] == ([said] if said else [])


class Network(ScriptedNetwork):
    """Changes a bit of one of the averages that `rank` receives."""

    def __init__(self, rank: int | None):
        super().__init__(3, deliver_at_once=True)
        self.faulty = rank

    def group(self, rank: int) -> ScriptedTransport:
        group = super().group(rank)
        rounds = itertools.count()

        def received(collective, *arguments):
            times = collective(*arguments)
            if next(rounds) == 3 and rank == self.faulty:
                (arguments[1][0] if isinstance(arguments[1], list) else arguments[1]).view(
                    torch.uint8
                )[0] ^= 1
            return times

        for name in ("wait_all_reduce", "wait_all_gather"):
            setattr(group, name, functools.partial(received, getattr(group, name)))
        return group


@pytest.mark.parametrize("wire", ["fp32", "int8"])
@pytest.mark.parametrize("faulty", [None, 2])
def test_a_changed_bit_is_noticed_in_a_run_and_nothing_else_is(wire, faulty):
    notes = {0: [], 1: [], 2: []}

    def loop(rank, model, averaging, optimizer):
        averaging.runtime.metrics_logger.warn = notes[rank].append
        for seed in averaging.batches([rank]):
            train_step(model, optimizer, seed)
            if averaging.runtime.run_state.round >= 10:
                averaging.stop(final_average=True)

    raise_any(run_attached(3, "lasgd", loop, Network(faulty), wire=wire, samples=10**9))
    found = [note.partition(":")[0] for note in notes[0]]
    assert found == (
        [] if faulty is None else ["rank 2 received a different average from the others"]
    )
    assert notes[1] == [] and notes[2] == notes[0]


def test_rounds_that_are_over_sooner_than_a_checksum_is_worth_have_none():
    header = torch.zeros(2, HEADER_COLUMNS, dtype=torch.float64)
    received = torch.ones(150_000, dtype=torch.uint8)
    assert checksum_if_cheap([received], header) == 0, "nothing is known of the first round"
    header[:, RankStatusField.ROUND_S] = torch.tensor([5.0, 0.0009])
    assert checksum_if_cheap([received], header) == 0
    header[1, RankStatusField.ROUND_S] = 0.0011
    assert checksum_if_cheap([received], header) == checksum(received)

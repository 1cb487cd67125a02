"""Which checkpoint the ranks go on from, when not all of them can be used."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch

from lasgd.errors import ConfigurationError
from lasgd.recipe.checkpoint import Checkpoints
from lasgd.recipe.resume import AgreedCheckpoint, wait_usable_checkpoint
from lasgd.runtime.resharding import is_healthy
from lasgd.transport.scripted import ScriptedNetwork

WORLD_SIZE = 2


def write_part(
    out: Path, number: int, rank: int, weight: float = 1.0, sits_out: bool = False, world_size: int = WORLD_SIZE
) -> None:
    averaging: dict[str, Any] = {
        "samples": 100 * number + rank,
        "round": 10 * number + rank,
        "evaluation": number,
        "checkpoint": 99,
    }
    averaging["elapsed_s"] = 10.0 * number + rank
    averaging["is_recovering"] = sits_out
    state = {"model": {"w": torch.tensor([weight, 1.0])}, "averaging": averaging, "position": 100 * number + rank}
    Checkpoints(out, rank, WORLD_SIZE).save(number, state)


@pytest.fixture
def out(tmp_path):
    for number in (1, 2, 3):
        for rank in range(WORLD_SIZE):
            write_part(tmp_path, number, rank)
    return tmp_path


def spoil(out: Path, number: int, rank: int) -> None:
    path = Checkpoints(out, rank, WORLD_SIZE).part(number)
    path.write_bytes(path.read_bytes()[:100])


def last_healthy(saved: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """In place of Averaging.part_of, which has tests of its own."""
    found = [dict(part) for part in saved if is_healthy(part)]
    if not found:
        raise ConfigurationError("every rank held NaN or Inf")
    return found[-1]


def chosen(out: Path, world_size: int = WORLD_SIZE) -> list[AgreedCheckpoint]:
    """What each of `world_size` ranks goes on from."""
    network = ScriptedNetwork(world_size, deliver_at_once=True)
    common = [(number, WORLD_SIZE) for number in (3, 2, 1)]

    def rank(number: int) -> AgreedCheckpoint:
        stored = Checkpoints(out, number, world_size)
        return wait_usable_checkpoint(stored, common, last_healthy, network.group(number), 10.0)

    with ThreadPoolExecutor(world_size) as ranks:
        return list(ranks.map(rank, range(world_size)))


def test_where_all_can_be_read_the_newest_is_taken_and_the_ranks_agree(out):
    found = chosen(out)
    assert [one.number for one in found] == [3, 3]
    assert [one.state["averaging"]["samples"] for one in found] == [300, 301]
    agreed = {"agreed_samples": 601, "round": 31, "checkpoint": 3, "evaluation": 3, "elapsed_s": 31.0}
    assert found[0].agreed == found[1].agreed == agreed
    assert found[0].notes == ()


def test_one_that_any_rank_cannot_read_is_skipped_by_all_with_the_reason(out):
    spoil(out, 3, rank=1)
    spoil(out, 2, rank=0)
    found = chosen(out)
    assert [one.number for one in found] == [1, 1]
    for one in found:
        newest, older = one.notes
        assert newest.startswith("checkpoint 3 was skipped: rank 1: ")
        assert "000003/rank-1-of-2.pt cannot be read: truncated" in newest
        assert older.startswith("checkpoint 2 was skipped: rank 0: ")


def test_where_none_can_be_read_every_rank_says_which_and_why(out):
    for number in (1, 2, 3):
        spoil(out, number, rank=1)
    with pytest.raises(ConfigurationError) as caught:
        chosen(out)
    said = str(caught.value)
    assert "can be used by every rank" in said
    assert said.count("rank-1-of-2.pt cannot be read: truncated") == 3
    assert said.endswith("Start a new run")


def test_one_in_which_a_rank_held_nan_or_sat_out_is_skipped_by_all(out):
    write_part(out, 3, rank=0, weight=torch.nan)
    write_part(out, 2, rank=1, sits_out=True)
    found = chosen(out)
    assert [one.number for one in found] == [1, 1]
    assert found[0].notes == (
        "checkpoint 3 was skipped: rank 0 held NaN or Inf",
        "checkpoint 2 was skipped: rank 1 sat out",
    )


def test_where_a_rank_was_sick_in_all_the_newest_with_a_healthy_rank_is_taken(out):
    for number in (1, 2, 3):
        write_part(out, number, rank=0, weight=torch.inf)
    write_part(out, 3, rank=1, weight=torch.nan)
    found = chosen(out)
    assert [one.number for one in found] == [2, 2]
    assert found[0].notes == (
        "checkpoint 3 was skipped: rank 0 held NaN or Inf; rank 1 held NaN or Inf",
        "checkpoint 2 was the best to resume from, although rank 0 held NaN or Inf",
    )


def test_where_all_ranks_were_sick_in_all_there_is_nothing_to_go_on_from(out):
    for number in (1, 2, 3):
        for rank in range(WORLD_SIZE):
            write_part(out, number, rank, weight=torch.nan)
    with pytest.raises(ConfigurationError, match=r"no checkpoint in .* can be used by every rank: .*Start a new run"):
        chosen(out)


def test_more_ranks_than_before_each_draw_on_where_one_of_their_number_may_have_been(out):
    found = chosen(out, world_size=4)
    assert [one.number for one in found] == [3] * 4
    assert [one.state["position"] for one in found] == [300, 301, 301, 301]
    assert [one.state.get("torch_rng", "its own") for one in found] == ["its own", "its own", None, None]
    assert found[0].notes == ("2 ranks had saved checkpoint 3",)


def test_fewer_ranks_than_before_skip_a_checkpoint_in_which_one_of_the_old_ranks_was_sick(out):
    write_part(out, 3, rank=1, weight=torch.nan)
    spoil(out, 2, rank=1)
    (found,) = chosen(out, world_size=1)
    assert found.number == 1
    assert found.notes[0] == "checkpoint 3 was skipped: rank 1 held NaN or Inf"
    assert "rank-1-of-2.pt cannot be read: truncated" in found.notes[1]
    write_part(out, 1, rank=0, sits_out=True)
    (found,) = chosen(out, world_size=1)
    assert found.number == 3, "the newest with a healthy rank"

"""What a run tells about itself, at any moment."""

import dataclasses
import json
import math
import threading

import pytest
import torch

from helpers import LIMIT_S, alone, raise_any, run_attached, small_model, train_step
from lasgd.averaging.interface.status import HEADER_COLUMNS, STATISTIC_COLUMNS, RankStatusField
from lasgd.elastic.monitoring import stats as module
from lasgd.elastic.monitoring.stats import RankStatusHistory, TrainingStats


def header(*rows: dict) -> torch.Tensor:
    """The summed header of a round, with what each rank says."""
    table = torch.zeros(len(rows), HEADER_COLUMNS, dtype=torch.float64)
    for rank, row in enumerate(rows):
        for column, value in row.items():
            table[rank, column] = value
    return table


def test_there_are_stats_before_the_first_round_and_after_the_end():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    averaging = alone(model, optimizer, samples=4)
    before = averaging.stats()
    assert (before.samples, before.progress, before.samples_per_s, before.left_s) == (
        0,
        0.0,
        None,
        None,
    )
    assert (before.own.state, before.own.steps_per_s, before.own.loss) == ("training", None, None)
    with averaging:
        while not averaging.finished:
            train_step(model, optimizer, 0)
    after = averaging.stats()
    assert after.progress == 1.0 and after.left_s == 0.0 and after.own.state == "left"
    assert after.own.local_steps == averaging.runtime.counters.local_steps
    assert after.budget == 4 and after.rounds == averaging.runtime.run_state.round > 0


def test_every_rank_knows_all_ranks_from_the_rounds():
    first_steps = threading.Barrier(3, timeout=LIMIT_S)

    def loop(rank, model, averaging, optimizer):
        train_step(model, optimizer, rank)
        first_steps.wait()
        while not averaging.finished:
            train_step(model, optimizer, rank)

    found = raise_any(run_attached(3, "lasgd", loop, samples=60))
    tallies = [averaging.runtime.counters for _, averaging in found]
    for rank, (_, averaging) in enumerate(found):
        stats = averaging.stats()
        assert (stats.rank, stats.own) == (rank, stats.ranks[rank])
        assert [row.rank for row in stats.ranks] == [0, 1, 2]
        assert stats.own.samples == tallies[rank].samples
        # The others' counts are those of the latest round.
        assert all(
            0 < row.local_steps <= counters.local_steps
            for row, counters in zip(stats.ranks, tallies, strict=True)
        )


def test_flat_stats_are_numbers_that_any_logger_takes():
    model = small_model()
    averaging = alone(model, torch.optim.SGD(model.parameters(), lr=0.1))
    flat = averaging.stats().flat()
    averaging.close()
    assert all(isinstance(value, int | float) for value in flat.values())
    assert {"run/progress", "run/rounds", "rank 0/local_steps", "rank 0/is_training"} <= flat.keys()
    assert "run/samples_per_s" not in flat, "what is not known is left out"
    json.dumps(flat, allow_nan=False)


def test_a_new_field_reaches_the_trackers_if_it_is_a_number():
    @dataclasses.dataclass(frozen=True)
    class ExtendedStats(TrainingStats):
        merges: int = 7
        topology: str = "ring"

    model = small_model()
    averaging = alone(model, torch.optim.SGD(model.parameters(), lr=0.1))
    stats = ExtendedStats(**vars(averaging.stats()))
    averaging.close()
    assert stats.flat()["run/merges"] == 7
    assert not {"run/topology", "run/rank", "rank 0/rank"} & stats.flat().keys()


def test_speeds_are_those_of_the_latest_seconds(monkeypatch):
    now_s = 0.0
    monkeypatch.setattr(module.time, "perf_counter", lambda: now_s)
    peer_stats = RankStatusHistory(range(2), 0, print)
    for now_s in range(1, 101):  # rank 1 takes ten steps a second, and after a minute a single one
        steps = 10 * now_s if now_s <= 60 else 600 + now_s - 60
        ranks = [
            {RankStatusField.LOCAL_STEPS: count, RankStatusField.ELAPSED_S: now_s}
            for count in (5 * now_s, steps)
        ]
        peer_stats.update(header(*ranks))
    assert (
        10
        <= peer_stats.headers.latest[0, RankStatusField.ELAPSED_S]
        - peer_stats.headers[1][0, RankStatusField.ELAPSED_S]
        <= 20
    )
    speeds = [
        module._speed(earlier, latest, RankStatusField.LOCAL_STEPS)
        for earlier, latest in zip(peer_stats.headers[1], peer_stats.headers.latest, strict=True)
    ]
    assert speeds == [5.0, 1.0]


def test_when_members_change_speeds_are_those_since_then():
    peer_stats = RankStatusHistory((0, 1), 0, print)
    peer_stats.update(
        header(*2 * [{RankStatusField.LOCAL_STEPS: 500, RankStatusField.ELAPSED_S: 100.0}])
    )
    peer_stats.set_members((1,))
    peer_stats.set_members((0, 1, 2))
    steps = [
        {RankStatusField.LOCAL_STEPS: count, RankStatusField.ELAPSED_S: 102.0}
        for count in (520, 520, 20)
    ]
    peer_stats.update(header(*steps))
    _, earlier, latest = peer_stats.headers
    assert [
        module._speed(*rows, RankStatusField.LOCAL_STEPS)
        for rows in zip(earlier, latest, strict=True)
    ] == [10.0] * 3


def test_a_rank_that_stalls_has_speed_zero_and_one_that_has_not_begun_has_none():
    told = header({RankStatusField.LOCAL_STEPS: 7, RankStatusField.ELAPSED_S: 3.0}, {})
    assert module._speed(told[0].tolist(), told[0].tolist(), RankStatusField.LOCAL_STEPS) == 0.0
    assert module._speed(told[1].tolist(), told[1].tolist(), RankStatusField.LOCAL_STEPS) is None


@pytest.mark.parametrize(
    ("said", "state"),
    [
        ({}, "training"),
        ({RankStatusField.LEFT: 1}, "left"),
        ({RankStatusField.UNHEALTHY: 2, RankStatusField.LEFT: 1}, "recovering"),
    ],
)
def test_the_state_of_a_rank_has_a_name(said, state):
    row = header(said)[0].tolist()
    row[STATISTIC_COLUMNS["loss"]] = math.nan
    assert module._rank_stats(0, row, row, False).state == state
    assert module._rank_stats(0, row, row, False).loss is None


def test_a_logged_loss_reaches_the_other_ranks():
    def loop(rank, model, averaging, optimizer):
        averaging.log(loss=float(rank + 1))
        averaging.runtime.metrics_logger._write()  # what its thread does every second
        while not averaging.finished:
            train_step(model, optimizer, rank)

    for _, averaging in raise_any(run_attached(2, "lasgd", loop, samples=60)):
        stats = averaging.stats()
        assert [row.loss for row in stats.ranks] == [1.0, 2.0]
        assert stats.loss == 1.5

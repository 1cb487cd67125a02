"""The sample schedule and the ranks' cursors in virtual time: every sample once, and nobody without
data.
"""

import json
import math
import random
from collections import Counter
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lasgd.averaging.interface.status import RankCounters
from lasgd.elastic.data.shared_samples import SampleCursor
from lasgd.elastic.progress.ranges import count, covered_prefix, split, subtract, union
from lasgd.elastic.progress.schedule import MAX_PAUSE_S, SampleSchedule, check_datasets
from lasgd.errors import DataError


@dataclass
class Rank:
    batch_size: int
    step_s: float
    joins_s: float = 0.0
    dies_s: float = math.inf
    hangs_s: float = math.inf
    # the loop's epoch, and the positions
    batches: list[tuple[int, list[int]]] = field(default_factory=list)
    waited_s: float = 0.0  # for samples that it then got
    done_s: float = 0.0


def simulate(
    ranks, size, epochs=1, round_s=0.01, outage_s=(0.0, 0.0), trained=(), stops_s=math.inf
):
    """Returns the last schedule and the time at which the run ended.

    No round begins or ends during `outage_s`.

    `round_s` is the duration of all rounds, or a function of the time at which one begins.
    """
    duration_s = round_s if callable(round_s) else lambda _: round_s
    sizes = {index: rank.batch_size for index, rank in enumerate(ranks) if not rank.joins_s}
    latest = [SampleSchedule.create((size, 1), (size, 1), size * epochs, sizes, trained)]
    counters = [RankCounters(rank.batch_size, index) for index, rank in enumerate(ranks)]
    cursors = [SampleCursor(each, lambda: latest[0]) for each in counters]
    steps, loop_epochs, idle_s = {}, [0] * len(ranks), [0.0] * len(ranks)
    reports, arrives_s, tick_s = None, 0.0, 0.002
    for tick in range(1, 10**6):
        now_s = tick * tick_s
        alive = [index for index, rank in enumerate(ranks) if rank.joins_s <= now_s < rank.dies_s]
        for index in (index for index in alive if now_s < ranks[index].hangs_s):
            rank, cursor = ranks[index], cursors[index]
            if index in steps and steps[index][0] <= now_s + 1e-9:
                drawn = steps.pop(index)[1]
                rank.batches.append(
                    (loop_epochs[index], [p for begin, end in drawn for p in range(begin, end)])
                )
                counters[index].count_step(now_s)
                cursor.mark_trained(count(drawn))
                rank.done_s = now_s
            if index not in steps and (position := cursor.next_position()) is None:
                idle_s[index] += tick_s * bool(rank.batches)
            elif index not in steps:
                loop_epochs[index] = max(loop_epochs[index], position // size)
                rank.waited_s, idle_s[index] = rank.waited_s + idle_s[index], 0.0
                counters[index].start_clock(now_s)
                steps[index] = (
                    now_s + rank.step_s,
                    cursor.draw(rank.batch_size, (loop_epochs[index] + 1) * size),
                )
        if outage_s[0] <= now_s < outage_s[1]:
            reports = None
        elif reports is None:
            reports = {index: cursors[index].report(now_s) for index in alive}
            arrives_s = now_s + duration_s(now_s)
        elif now_s >= arrives_s:
            latest[0], reports = latest[0].updated(reports), None
            if count(latest[0].trained) == size * epochs or now_s >= stops_s:
                return latest[0], now_s
    raise AssertionError("the run never ended")


def seen(ranks) -> Counter[int]:
    return Counter(
        position for rank in ranks for _, positions in rank.batches for position in positions
    )


def ideal_s(ranks, samples) -> float:
    return samples / sum(rank.batch_size / rank.step_s for rank in ranks)


CLUSTERS = {
    "equal": lambda: [Rank(8, 0.01), Rank(8, 0.01)],
    "straggler": lambda: [Rank(8, 0.01), Rank(8, 0.01), Rank(8, 0.04)],
    "batch sizes": lambda: [Rank(8, 0.01), Rank(4, 0.02), Rank(2, 0.01)],
}


@pytest.mark.parametrize("cluster", CLUSTERS)
@pytest.mark.parametrize("round_s", [0.004, 0.1])
def test_every_sample_is_trained_on_once_and_all_ranks_finish_together(cluster, round_s):
    ranks = CLUSTERS[cluster]()
    simulate(ranks, 3203, epochs=3, round_s=round_s)
    assert seen(ranks) == Counter(range(3 * 3203))
    # a few steps of the slowest rank
    assert max(rank.done_s for rank in ranks) <= ideal_s(ranks, 3 * 3203) + 0.1
    assert sum(rank.waited_s for rank in ranks) == 0


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_each_epoch_of_the_loop_has_exactly_the_samples_of_one_pass(cluster):
    ranks = CLUSTERS[cluster]()
    simulate(ranks, 1000, epochs=5)
    assert all(
        p // 1000 == epoch for rank in ranks for epoch, positions in rank.batches for p in positions
    )


def test_only_one_batch_per_epoch_is_incomplete():
    ranks = CLUSTERS["straggler"]()
    simulate(ranks, 1003, epochs=4)
    assert Counter(len(positions) for rank in ranks for _, positions in rank.batches) == {
        8: 500,
        3: 4,
    }


def test_ranks_neither_wait_nor_repeat_during_an_outage_of_many_epochs():
    ranks = CLUSTERS["straggler"]()
    simulate(ranks, 200, epochs=60, outage_s=(0.5, 4.0))
    assert seen(ranks) == Counter(range(200 * 60))
    assert max(rank.done_s for rank in ranks) <= ideal_s(ranks, 200 * 60) * 1.05


@pytest.mark.parametrize("seed", range(12))
def test_no_sample_is_repeated_while_no_round_takes_twice_as_long_as_the_previous_ones(seed):
    rng = random.Random(seed)
    ranks = [
        Rank(rng.randint(1, 16), rng.choice([0.002, 0.01, 0.05])) for _ in range(rng.randint(2, 4))
    ]
    size, epochs, round_s = rng.randint(4, 400), rng.randint(1, 6), rng.choice([0.01, 0.03, 0.2])
    simulate(ranks, size, epochs, lambda _: round_s * rng.uniform(1.0, 1.8))
    assert seen(ranks) == Counter(range(size * epochs))


def test_a_late_round_skips_nothing_and_repeats_only_samples_that_were_drawn_during_it():
    repeats = []
    for begin_s in (0.01, 0.02, 0.1, 0.15, 0.2, 0.25, 0.3):
        ranks = [Rank(8, 0.01), Rank(8, 0.04)]
        simulate(
            ranks,
            200,
            6,
            lambda now_s, begin_s=begin_s: 0.5 if 0 <= now_s - begin_s < 0.012 else 0.01,
        )
        assert seen(ranks).keys() == set(range(1200))
        steps = [
            rank.batches[int(begin_s / rank.step_s) : math.ceil((begin_s + 0.52) / rank.step_s)]
            for rank in ranks
        ]
        drawn_meanwhile = {
            position for batches in steps for _, positions in batches for position in positions
        }
        repeats.append({position for position, times in seen(ranks).items() if times > 1})
        assert repeats[-1] <= drawn_meanwhile
    assert any(repeats)  # the price of never waiting, which the documentation states


def test_a_rank_reserves_for_its_largest_step_and_for_what_its_loader_prefetches():
    schedule = SampleSchedule.create((1000, 1), (1000, 1), 1000, {0: 2})
    cursor = SampleCursor(RankCounters(2), lambda: schedule)
    cursor.draw(150)
    cursor.mark_trained(150)
    cursor.expect_step(50)
    assert cursor.report(0.0)[:2] == (150, 1000)  # the duration of the first round is unknown
    assert cursor.report(0.0)[:2] == (150, 150 + 150 + 2 * 50)


def test_the_others_train_on_the_rest_of_a_lost_rank_and_repeat_only_its_last_steps():
    ranks = [Rank(8, 0.01), Rank(8, 0.01), Rank(8, 0.01, dies_s=0.5)]
    simulate(ranks, 9600, outage_s=(0.5, 2.0))
    assert seen(ranks).keys() == set(range(9600))
    repeated = {position for position, times in seen(ranks).items() if times > 1}
    assert repeated <= {
        position for _, positions in ranks[2].batches[-3:] for position in positions
    }


def test_the_rest_of_a_lost_rank_is_trained_on_before_any_later_epoch():
    ranks = [Rank(8, 0.04), Rank(8, 0.01, dies_s=0.5)]
    simulate(ranks, 400, epochs=14, outage_s=(0.5, 2.5))
    late = {epoch for epoch, positions in ranks[0].batches if positions[0] // 400 < epoch}
    assert len(late) == 1 and seen(ranks).keys() == set(range(400 * 14))
    # the epoch that the survivor has reached with its old share when the outage ends
    assert max(late) <= 7


def test_a_joining_rank_takes_over_its_part():
    ranks = [Rank(8, 0.01), Rank(8, 0.01, joins_s=1.0)]
    _, end_s = simulate(ranks, 3200)
    assert seen(ranks) == Counter(range(3200))
    assert end_s < 2.6  # 1 s alone and 1.5 s together; 4 s without the second rank


def test_a_rank_that_hangs_delays_the_end_by_a_bounded_time():
    ranks = [Rank(8, 0.01), Rank(8, 0.01, hangs_s=0.5)]
    _, end_s = simulate(ranks, 3200)
    assert seen(ranks) == Counter(range(3200))
    assert end_s < 0.5 + MAX_PAUSE_S + 0.2


@pytest.mark.parametrize("after", [1, 2, 5])
def test_any_number_of_ranks_resumes_with_exactly_the_untrained_samples(after):
    schedule, _ = simulate(CLUSTERS["straggler"](), 1000, epochs=3, stops_s=0.8)
    ranks = [Rank(4 + index, 0.01) for index in range(after)]
    simulate(ranks, 1000, epochs=3, trained=schedule.trained)
    done = {position for begin, end in schedule.trained for position in range(begin, end)}
    assert 1000 < len(done) < 2000 and seen(ranks) == Counter(set(range(3000)) - done)


def test_a_dataset_smaller_than_a_batch_keeps_every_rank_busy():
    ranks = [Rank(32, 0.01), Rank(32, 0.01)]
    simulate(ranks, 20, epochs=100)
    assert seen(ranks) == Counter(range(2000)) and min(len(rank.batches) for rank in ranks) >= 45


@settings(max_examples=25)
@given(
    st.lists(
        st.tuples(st.integers(1, 16), st.sampled_from([0.002, 0.01, 0.05])), min_size=1, max_size=4
    ),
    st.integers(4, 300),
    st.integers(1, 4),
    st.sampled_from([0.002, 0.03, 0.5]),
    st.floats(0.01, 1.0),
)
def test_no_sample_is_ever_skipped(speeds, size, epochs, round_s, event_s):
    ranks = [
        *(Rank(*each) for each in speeds),
        Rank(4, 0.01, dies_s=event_s),
        Rank(3, 0.01, joins_s=event_s / 2),
    ]
    simulate(ranks, size, epochs, round_s, outage_s=(event_s, event_s + 0.2))
    assert seen(ranks).keys() == set(range(size * epochs))


def test_a_joining_rank_gets_an_equal_schedule_through_json():
    schedule, _ = simulate(CLUSTERS["batch sizes"](), 500, epochs=3, stops_s=0.5)
    assert SampleSchedule.from_state_dict(json.loads(json.dumps(schedule.state_dict()))) == schedule


@pytest.mark.parametrize(
    "other, words",
    [
        ((99, 7), "100 samples, and rank 1 one of 99"),
        ((100, 8), "different seeds"),
        ((0, 0), "only one of"),
    ],
)
def test_ranks_with_different_datasets_are_named(other, words):
    with pytest.raises(DataError, match=words):
        check_datasets({"rank 0": (100, 7), "rank 1": other})


RANGES = st.lists(
    st.tuples(st.integers(0, 30), st.integers(1, 8)).map(lambda r: (r[0], r[0] + r[1])), max_size=5
)


@given(RANGES, RANGES, st.integers(0, 40))
def test_range_operations_agree_with_those_on_lists(a, b, n):
    def expand(ranges):
        return [position for begin, end in ranges for position in range(begin, end)]

    items, others = expand(a), set(expand(b))
    assert expand(union(b)) == sorted(others)
    assert expand(subtract(a, union(b))) == [item for item in items if item not in others]
    assert list(map(expand, split(tuple(a), n))) == [items[:n], items[n:]]
    assert covered_prefix(tuple(a), union(b)) == next(
        (i for i, x in enumerate(items) if x not in others), len(items)
    )

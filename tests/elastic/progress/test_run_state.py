"""What ranks conclude from the header: pure functions of the same tables."""

import pickle

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from lasgd.averaging.agreement.round_plan import INITIAL_ROUND_INTERVAL_S, MAX_ROUND_INTERVAL_S
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.interface.requests import AllReduceResult, FailedResponse
from lasgd.averaging.interface.status import (
    MAX_FIRST_STEP_S,
    RankCounters,
    RankRequestFlags,
    RankStatusField,
    StalenessStats,
    full_row,
    own_header,
)
from lasgd.elastic.progress.members import HealthIncident
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import ConfigurationError


def counters(samples=0, step_s=0.0, wants_stop=False, **fields) -> RankCounters:
    result = RankCounters(1, local_steps=samples, samples=samples, recent_s=[step_s], **fields)
    result.request(RankRequestFlags.END, wants_stop)
    return result


def agree(
    run_states: list[SharedRunState],
    tallies: list[RankCounters],
    weights=None,
    unhealthy=(),
    round_s=0.0,
) -> None:
    """One round: the headers' sum reaches every rank."""
    weights = weights or [1.0] * len(run_states)
    headers = [
        own_header(
            run_state.members,
            rank,
            full_row(tallies[rank], weights[rank], rank in unhealthy, round_s, True),
        )
        for rank, run_state in enumerate(run_states)
    ]
    total = torch.stack(headers).sum(0)
    for run_state in run_states:
        run_state.agree(AllReduceResult(None, total.clone()))


def run_states(n: int, samples: int = 100, **options) -> list[SharedRunState]:
    return [SharedRunState(n, samples, **options) for _ in range(n)]


def test_the_next_round_is_due_after_the_median_ranks_step_not_after_the_stragglers():
    ranks = run_states(4, steps_per_round=2.0)
    agree(ranks, [counters(step_s=s) for s in (0.1, 0.1, 0.2, 9.0)])
    assert {p.pause_s for p in ranks} == {0.2}


def test_a_first_step_that_has_compiled_the_model_does_not_put_off_the_next_round_for_as_long():
    ranks = run_states(2)
    agree(ranks, [counters(1, step_s=60.0)] * 2)
    assert ranks[0].pause_s == MAX_FIRST_STEP_S
    agree(ranks, [counters(2, step_s=0.1)] * 2)
    assert ranks[0].pause_s == 0.1


def test_rounds_far_apart_come_sooner_where_the_end_is_near():
    ranks = run_states(2, samples=250, steps_per_round=1e6)
    # 15 samples a second
    agree(ranks, [counters(100, step_s=0.1), counters(50, step_s=0.2)])
    assert ranks[0].pause_s == pytest.approx(100 / 15)
    agree(ranks, [counters(125, step_s=0.1), counters(124, step_s=0.2)])  # one sample short
    assert ranks[0].pause_s == pytest.approx(0.1), "but never oftener than every local step"


@pytest.mark.parametrize("step_s, pause_s", [(0.1, MAX_ROUND_INTERVAL_S), (100.0, 100.0)])
def test_ranks_run_a_round_after_a_while_whatever_the_round_interval(step_s, pause_s):
    ranks = run_states(2, samples=10**9, steps_per_round=1e6)
    agree(ranks, [counters(10, step_s=step_s)] * 2)
    assert ranks[0].pause_s == pause_s


@pytest.mark.parametrize(
    ("steps_per_round", "round_cpu_s", "pause_s"),
    [("auto", 0.0001, 0.05), ("auto", 0.005, 0.2), ("auto", 1.0, 0.3), (1.0, 1.0, 0.1)],
)
def test_costly_rounds_are_rarer_up_to_a_limit_unless_the_user_has_set_their_pace(
    steps_per_round, round_cpu_s, pause_s
):
    ranks = run_states(2, samples=10**9, steps_per_round=steps_per_round)
    agree(ranks, [counters(1000, 0.1), counters(1000, 0.1, round_cpu_s=round_cpu_s)])
    assert ranks[0].pause_s == ranks[1].pause_s == pytest.approx(pause_s)


@pytest.mark.parametrize(("steps", "pause_s"), [(0, 0.1), (100, 0.15), (400, 0.3)])
def test_costly_rounds_become_rarer_only_gradually(steps, pause_s):
    ranks = run_states(2, samples=10**9, steps_per_round="auto")
    agree(ranks, [counters(steps, 0.1, round_cpu_s=1.0)] * 2)
    assert ranks[0].pause_s == pytest.approx(pause_s)


def test_of_two_ranks_the_faster_one_is_the_median():
    ranks = run_states(2)
    agree(ranks, [counters(step_s=0.4), counters(step_s=0.1)])
    assert ranks[0].pause_s == 0.1


def test_ranks_that_do_not_know_their_step_time_yet_do_not_count():
    ranks = run_states(3)
    agree(ranks, [counters(), counters(), counters()])
    assert ranks[0].pause_s == INITIAL_ROUND_INTERVAL_S
    agree(ranks, [counters(step_s=3.0), counters(), counters()])
    assert ranks[0].pause_s == 3.0


@given(
    st.lists(st.lists(st.integers(0, 40), min_size=3, max_size=3), min_size=1, max_size=20),
)
def test_all_ranks_see_the_end_in_the_same_round(rounds):
    ranks = run_states(3, samples=100)
    tallies = [counters(), counters(), counters()]
    for steps in rounds:
        for one, more in zip(tallies, steps, strict=True):
            one.samples += more
        agree(ranks, tallies)
        assert len({(p.end, p.samples, p.round, p.progress) for p in ranks}) == 1
        total = sum(t.samples for t in tallies)
        assert (ranks[0].end is EndReason.SAMPLES) == (total >= 100)
        assert ranks[0].progress == min(1.0, total / 100)


def test_one_rank_that_asks_to_stop_ends_all():
    ranks = run_states(2, samples=100)
    agree(ranks, [counters(25), counters(10)])
    agree(ranks, [counters(25), counters(10, wants_stop=True)])
    assert [p.end for p in ranks] == [EndReason.STOP] * 2


def test_the_run_continues_while_one_rank_has_not_left():
    ranks = run_states(2)
    agree(ranks, [counters(1, has_left=True), counters(1)])
    assert ranks[0].end is None
    agree(ranks, [counters(1, has_left=True), counters(2, has_left=True)])
    assert [p.end for p in ranks] == [EndReason.LEFT] * 2


def test_the_end_once_agreed_stays():
    (run_state,) = run_states(1, samples=5)
    agree([run_state], [counters(5)])
    agree([run_state], [counters(5, wants_stop=True, has_left=True)])
    assert run_state.end is EndReason.SAMPLES


def test_no_weight_at_all_is_divergence():
    ranks = run_states(2)
    agree(ranks, [counters(), counters()], weights=[0.0, 0.0], unhealthy=(0, 1))
    assert ranks[1].end is EndReason.DIVERGED
    assert ranks[1].membership.health_incidents == [HealthIncident(0, 1), HealthIncident(1, 1)]


def test_sample_counts_above_two_to_the_24_are_exact():
    ranks = run_states(3, samples=2**53)
    counts = [2**24 + 1, 2**40 + 3, 2**52 - 2**41 + 7]
    agree(ranks, [counters(c) for c in counts])
    assert ranks[0].samples == sum(counts)
    assert ranks[0].end is None


def test_a_failed_round_changes_nothing():
    (run_state,) = run_states(1)
    agree([run_state], [counters(3, step_s=1.0)])
    before = pickle.dumps(run_state)
    run_state.agree(FailedResponse(RuntimeError()))
    assert pickle.dumps(run_state) == before


@pytest.mark.parametrize("name", ["unhealthy", "step_s"])
def test_assigning_an_attribute_of_a_part_to_the_run_state_fails(name):
    (run_state,) = run_states(1)
    with pytest.raises(AttributeError):
        setattr(run_state, name, 1)


def test_the_samples_of_a_checkpoint_stay_counted_also_for_a_rank_that_joins():
    run_state, joined = run_states(2, samples=100)
    run_state.resume(round_=7, samples=40, elapsed_s=0.0)
    assert (run_state.round, run_state.progress) == (7, 0.4)
    joined.load_state_dict(run_state.state_dict())
    agree([run_state, joined], [counters(1), counters(2)])
    assert [(each.round, each.samples) for each in (run_state, joined)] == [(8, 43)] * 2


def test_the_header_is_zero_but_for_the_own_row():
    run_state = SharedRunState(3, 10)
    header = own_header(run_state.members, 1, full_row(counters(5), 1.0, False, 0.0, 2))
    assert header[[0, 2]].abs().sum() == 0
    assert header[1, RankStatusField.SAMPLES] == 5
    assert header.dtype == torch.float64


def test_step_time_is_the_median_of_the_latest_nine():
    one = RankCounters(4)
    one.start_clock(100.0)
    now = 100.0
    for seconds in [50.0] + [1.0] * 4 + [2.0] * 5 + [2.0]:
        now += seconds
        one.count_step(now)
    assert (one.step_s, one.local_steps, one.samples) == (2.0, 11, 44)


def test_staleness_before_the_first_merge_is_zero():
    staleness = StalenessStats()
    assert (staleness.mean_steps, staleness.max_steps) == (0.0, 0)
    staleness.add(1)
    staleness.add(4)
    assert (staleness.mean_steps, staleness.max_steps) == (2.5, 4)


def test_ranks_that_ask_for_no_header_hold_no_table_of_all_ranks():
    SharedRunState(10**13, 1)  # the table would be larger than any memory


def spent(elapsed_s: list[float], samples: int = 10) -> AllReduceResult:
    table = torch.zeros(len(elapsed_s), len(RankStatusField), dtype=torch.float64)
    table[:, RankStatusField.WEIGHT], table[:, RankStatusField.SAMPLES] = 1.0, samples
    table[:, RankStatusField.ELAPSED_S] = torch.tensor(elapsed_s, dtype=torch.float64)
    return AllReduceResult(torch.zeros(1), table)


def test_a_budget_in_seconds_is_used_up_by_the_rank_that_has_come_furthest():
    run_state = SharedRunState(2, samples=None, seconds=8.0)
    run_state.agree(spent([2.0, 1.0]))
    assert (run_state.progress, run_state.end) == (0.25, None)
    assert run_state.expected_samples == 80  # 20 in a quarter of the time
    run_state.agree(spent([7.0, 7.5]))
    assert run_state.end is None
    run_state.agree(spent([7.9, 8.0]))
    assert run_state.progress == 1.0
    assert run_state.end is EndReason.SAMPLES


def test_a_round_comes_sooner_where_the_time_is_nearly_up():
    run_state = SharedRunState(1, samples=None, seconds=10.0, steps_per_round=100)
    outcome = spent([8.0])
    assert outcome.header is not None
    outcome.header[:, RankStatusField.STEP_S] = 0.1
    run_state.agree(outcome)
    assert run_state.pace.round_interval_s == pytest.approx(2.0)  # not 100 steps of 0.1 s


def test_a_resumed_run_continues_counting_its_seconds():
    counters = RankCounters(batch_size=1)
    counters.continue_clock(7.0)
    counters.start_clock(100.0)
    counters.start_clock(101.0)  # after a wait: no new start
    counters.count_step(102.0)
    assert counters.elapsed_s == 9.0


@pytest.mark.parametrize("budget", [{"samples": None}, {"samples": 3, "seconds": 1.0}])
def test_a_budget_is_one_of_two(budget):
    with pytest.raises(ConfigurationError, match="either a number of samples or one of seconds"):
        SharedRunState(1, **budget)


def test_a_run_probes_the_link_once_it_is_no_longer_on_one_host():
    options = {"samples": 100, "wire": "auto", "model_size": (10**6, 4)}
    assert SharedRunState(2, **options).wire == "sparse"
    assert SharedRunState(1, **options).wire == "fp32"
    run_state = SharedRunState(2, is_local=True, **options)
    run_state.set_members([0, 1, 2], False, is_local=True)
    assert run_state.wire == "fp32"
    run_state.set_members([0, 1, 2, 3], False)
    assert run_state.wire == "sparse"

import math
import statistics

import pytest

from lasgd.errors import ConfigurationError, InternalError
from lasgd.lab.emulation.cluster.spec import ClusterSpec, parse_condition
from lasgd.lab.emulation.slow_steps import SlowStepEmulator
from virtual_clock import VirtualClock


def stall_s(spec, seed, rank, step):
    return spec.step_times(4, seed).stalled_s(rank, step)


def durations(text, compute_s, *, rank=0, world_size=4, seed=0, local_step=0, late_s=0.0):
    """The length of each step, and the padding afterwards, for a rank that computes for `compute_s`
    in each.
    """
    clock = VirtualClock(late_s)
    padding = SlowStepEmulator(
        parse_condition(text),
        rank,
        world_size,
        seed,
        local_step=local_step,
        clock=clock,
        sleep=clock.sleep,
    )
    lengths = []
    for seconds in compute_s:
        begun_s = clock()
        padding.begin()
        clock.now_s += seconds
        padding.wait_step_end()
        lengths.append(clock() - begun_s)
    return lengths, padding


@pytest.mark.parametrize("rank", [0, 3])
@pytest.mark.parametrize(
    "text", ["straggler", "jitter", "step=100ms,sigma=0.2+straggler=last:2x+stall=1s@20%"]
)
def test_emulated_steps_last_as_long_as_simulated_ones(text, rank):
    simulated = parse_condition(text).step_times(4, seed=5).durations(rank)
    emulated, _ = durations(text, [0.02] * 200, rank=rank, seed=5)
    assert emulated == pytest.approx([next(simulated) for _ in range(200)])


def test_jitter_is_log_normal_around_the_step_time_and_differs_between_ranks():
    times = parse_condition("step=100ms,sigma=0.2").step_times(2, seed=0)
    logarithms = [math.log(times.slowdown(0, step)) for step in range(2000)]
    # The standard errors are 0.0045 and 0.0032.
    assert statistics.fmean(logarithms) == pytest.approx(0.0, abs=0.02)
    assert statistics.stdev(logarithms) == pytest.approx(0.2, abs=0.015)
    assert times.slowdown(0, 0) != times.slowdown(1, 0)


def test_a_step_lasts_as_long_as_the_condition_says():
    lengths, padding = durations("step=100ms", [0.02, 0.05, 0.0])
    assert lengths == pytest.approx([0.1] * 3)
    assert (padding.steps, padding.overruns) == (3, 0)


def test_a_stragglers_step_is_longer_by_its_factor_and_others_are_unchanged():
    assert durations("straggler", [0.02], rank=3)[0] == pytest.approx([0.4])
    assert durations("straggler", [0.02], rank=2)[0] == pytest.approx([0.1])


def test_a_straggler_without_step_takes_its_factor_times_its_own_time():
    lengths, padding = durations("straggler=1:4x", [0.02, 0.05], rank=1)
    assert lengths == pytest.approx([0.08, 0.2])
    assert padding.overruns == 0


def test_a_step_that_outlasts_its_padding_is_counted_and_not_shortened():
    lengths, padding = durations("step=100ms", [0.02, 0.13, 0.02, 0.02])
    assert lengths == pytest.approx([0.1, 0.13, 0.1, 0.1])
    assert (padding.steps, padding.overruns) == (4, 1)


def test_a_straggler_may_compute_for_its_longer_step():
    assert durations("straggler", [0.3], rank=3)[1].overruns == 0


def test_a_late_wake_up_is_not_carried_into_the_next_step():
    lengths, _ = durations("step=100ms", [0.02] * 50, late_s=0.003)
    assert lengths == pytest.approx([0.103] * 50)


def test_a_sleep_that_wakes_early_is_taken_up_again():
    clock = VirtualClock()
    wakes = iter([0.5, 0.9, 1.0])  # share of what was asked for
    padding = SlowStepEmulator(
        parse_condition("step=100ms"),
        0,
        1,
        0,
        clock=clock,
        sleep=lambda s: clock.sleep(s * next(wakes)),
    )
    padding.begin()
    padding.wait_step_end()
    assert clock() == pytest.approx(50.1)
    assert clock.sleeps == 3


def test_fast_neither_sleeps_nor_reads_the_clock():
    def untouched(*_):
        raise AssertionError("fast needs neither clock nor sleep")

    padding = SlowStepEmulator(ClusterSpec(), 0, 1, 0, clock=untouched, sleep=untouched)
    padding.begin()
    padding.wait_step_end()
    assert (padding.steps, padding.overruns) == (1, 0)


def test_a_rank_that_is_no_straggler_is_not_padded_without_step():
    assert durations("straggler=1:4x", [0.02], rank=0)[0] == pytest.approx([0.02])


def test_a_link_is_no_business_of_the_steps():
    assert durations("link=20mbit", [0.02])[0] == pytest.approx([0.02])


def test_a_stall_comes_on_top_of_the_padded_step():
    assert durations("stall=1s@100%+step=100ms", [0.02, 0.13])[0] == pytest.approx([1.1, 1.13])
    assert durations("stall=1s@100%", [0.02])[0] == pytest.approx([1.02])


def test_a_stall_is_no_overrun():
    assert durations("stall=1s@100%+step=100ms", [0.02])[1].overruns == 0


def test_stalls_are_the_same_for_the_same_seed_rank_and_step():
    jitter = parse_condition("stall=1s@20%")
    drawn = [[stall_s(jitter, 7, rank, step) for step in range(100)] for rank in range(4)]
    assert drawn == [[stall_s(jitter, 7, rank, step) for step in range(100)] for rank in range(4)]
    assert len({tuple(row) for row in drawn}) == 4  # ranks stall at different steps
    assert drawn[0] != [stall_s(jitter, 8, 0, step) for step in range(100)]


def test_stalls_come_at_the_steps_at_which_they_have_always_come():
    # Stored runs are compared with new ones, so the draws must never change.
    jitter = parse_condition("stall=1s@5%")
    assert [step for step in range(200) if stall_s(jitter, 0, 3, step)] == [
        0,
        31,
        32,
        35,
        37,
        39,
        62,
        69,
        88,
        95,
        125,
        134,
        164,
        188,
        194,
        199,
    ]


@pytest.mark.slow
def test_stalls_come_as_often_as_their_probability():
    # 20,000 draws with p = 1 %: 200 expected, standard deviation 14; the draws are fixed, five
    # deviations allowed
    stalls = sum(
        stall_s(parse_condition("stall=1s@1%"), 0, rank, step) > 0
        for rank in range(4)
        for step in range(5000)
    )
    assert 130 <= stalls <= 270


def test_stalls_at_zero_per_cent_never_come():
    assert not any(stall_s(parse_condition("stall=1s@0%"), 0, 0, step) for step in range(1000))


def test_a_resumed_run_carries_on_with_its_stalls():
    whole, _ = durations("stall=1s@20%", [0.02] * 60, seed=3)
    resumed, _ = durations("stall=1s@20%", [0.02] * 30, seed=3, local_step=30)
    assert resumed == pytest.approx(whole[30:])
    assert max(resumed) > 1


def test_waiting_without_a_beginning_is_a_bug_that_is_named():
    padding = SlowStepEmulator(parse_condition("step=100ms"), 2, 4, 0)
    with pytest.raises(InternalError, match=r"rank 2: wait_step_end\(\) without begin\(\)"):
        padding.wait_step_end()


def test_a_rank_that_does_not_exist_is_refused():
    with pytest.raises(ConfigurationError, match="not among 4 ranks"):
        SlowStepEmulator(parse_condition("straggler=7:4x"), 0, 4, 0)


def test_time_spent_waiting_for_the_network_is_neither_computing_nor_padding():
    clock = VirtualClock(0.0)
    waits = []
    options = {"waited_s": lambda: sum(waits), "clock": clock, "sleep": clock.sleep}
    padding = SlowStepEmulator(parse_condition("step=100ms"), 0, 4, 0, **options)
    begun_s = clock()
    padding.begin()
    clock.now_s += 0.02 + 0.9
    waits.append(0.9)
    padding.wait_step_end()
    assert (clock() - begun_s, padding.overruns) == (pytest.approx(1.0), 0)

"""The choice between exact DDP and averaging, on simulated passes."""

import itertools
import random
from collections.abc import Callable, Sequence

import pytest

from lasgd.ddp.choice import bits
from lasgd.ddp.choice.bits import BitsChoice
from lasgd.ddp.choice.decision import TRANSITIONS, TRIAL_ITERATIONS, Choice, Event, Phase
from lasgd.ddp.choice.lead import Lead
from lasgd.ddp.ranks.reports import MAX_LEAD, IterationTimes
from lasgd.errors import ConfigurationError, InternalError

COST_S = 0.002


def find_switches(
    compute_s: Callable[[int], Sequence[float]],
    all_reduce_s: Callable[[int], float],
    overhead_s: float = COST_S,
    passes: int = 2000,
) -> list[int]:
    """Returns the passes after which a run switches, given the time that each rank computes."""
    choice = Choice()
    switches = []
    for index in range(passes):
        own_s = compute_s(index)
        was_averaging = choice.is_averaging
        if was_averaging:
            times = [IterationTimes(each + overhead_s, 0.0, "averaged") for each in own_s]
        else:
            duration_s = max(own_s) + all_reduce_s(index)
            times = [IterationTimes(duration_s, duration_s - each, "exact") for each in own_s]
        choice.add_iteration(times, COST_S)
        if event := choice.next_event(is_forced=False):
            choice.move(event)
        if choice.phase is Phase.CHECKING:
            choice.move(Event.SUITABLE)
        if choice.is_averaging != was_averaging:
            switches.append(index)
    return switches


def equal(step_s: float) -> Callable[[int], Sequence[float]]:
    return lambda _: [step_s, step_s]


@pytest.mark.parametrize("step_s", [0.03, 0.3, 30.0])
def test_averaging_begins_after_two_passes_on_a_slow_link_and_never_on_a_fast_one(step_s):
    assert find_switches(equal(step_s), lambda _: 10 * step_s) == [1]
    assert find_switches(equal(step_s), lambda _: step_s / 10) == []


@pytest.mark.parametrize("step_s", [0.03, 0.3, 30.0])
def test_averaging_begins_within_30_passes_when_the_link_becomes_ten_times_slower(step_s):
    (switch,) = find_switches(equal(step_s), lambda index: step_s * (0.06, 0.6)[index >= 500])
    assert 500 < switch < 530


def test_a_slow_first_epoch_does_not_delay_averaging():
    (switch,) = find_switches(lambda index: [(5.0, 0.03)[index >= 100]] * 2, lambda _: 0.12)
    assert 100 < switch < 110


def test_a_slow_rank_and_pauses_and_outages_are_no_reason_to_average():
    assert not find_switches(lambda _: [0.03, 0.09], lambda _: 0.001)
    assert not find_switches(lambda index: [0.03, 0.03 + 60 * (index % 50 == 0)], lambda _: 0.001)
    assert not find_switches(equal(0.03), lambda index: 10.0 * (index % 100 == 0))


@pytest.mark.parametrize("seed", range(10))
def test_ranks_that_wait_for_each_other_in_turn_are_no_reason_to_average(seed):
    generator = random.Random(seed)
    assert not find_switches(lambda _: generator.choices([0.03, 0.15], [85, 15], k=2), lambda _: 0)


def test_averaging_that_is_no_faster_ends_and_is_tried_again_ever_later_or_for_longer_waits():
    switches = find_switches(equal(0.1), lambda _: 0.1, overhead_s=0.1)
    assert switches[:2] == [3, 35] and len(switches) == 6
    assert switches[2] - switches[1] > 128 and switches[4] - switches[3] > 512
    switches = find_switches(equal(0.1), lambda index: (0.1, 1.0)[index >= 100], overhead_s=0.1)
    assert switches == [3, 35, 101]


def test_each_fallback_and_each_obstacle_makes_the_next_attempt_later():
    for answers in ([Event.OBSTACLE], [Event.SUITABLE, Event.OBSTACLE]):
        choice = Choice()
        attempts = []
        for index in range(1000):
            if choice.next_event(is_forced=True):
                attempts.append(index)
                for event in (Event.WAITS, *answers):
                    choice.move(event)
        gaps = [later - earlier for earlier, later in itertools.pairwise(attempts)]
        assert len(gaps) > 5 and all(b == 2 * a for a, b in itertools.pairwise(gaps))
        choice.move(Event.CHANGE)
        assert choice.next_event(is_forced=True) is Event.WAITS


def test_the_first_all_reduce_is_skipped_only_if_it_is_long_and_cannot_be_hidden():
    for all_reduce_s, forward_s, expected in [(10, 1, True), (10, 4, False), (0.5, 0.01, False)]:
        choice = Choice()
        choice.add_estimate(all_reduce_s, forward_s)
        assert (choice.next_event(is_forced=False) is Event.WAITS) == expected


def test_every_state_can_lead_to_averaging_and_an_illegal_event_changes_nothing():
    for start in Phase:
        reached = {start}
        for _ in Phase:
            reached |= {target for state in reached for target in TRANSITIONS[state].values()}
        assert reached == set(Phase)
    choice = Choice()
    with pytest.raises(InternalError, match="faster in the phase safe"):
        choice.move(Event.FASTER)
    assert choice.phase is Phase.SAFE


@pytest.mark.parametrize(
    ("compute_s", "all_reduce_s", "averages"),
    [
        (0.5, 8.7, True),
        (0.5, 2.5, True),
        (1.2, 0.92, False),
        (1.0, 0.56, False),
        (4.0, 0.56, False),
    ],
)
def test_an_all_reduce_that_the_backward_pass_hides_is_left_alone(
    compute_s, all_reduce_s, averages
):
    """These are models of 0.5 to 7 B parameters, on links from 1 Gbit/s to InfiniBand."""
    choice = Choice()
    choice.add_estimate(all_reduce_s, compute_s / 3)
    is_at_once = choice.next_event(is_forced=False) is Event.WAITS
    wait_s = max(0.0, all_reduce_s - 2 * compute_s / 3)
    assert (is_at_once or bool(find_switches(equal(compute_s), lambda _: wait_s))) == averages


# The bits of the safe state


@pytest.mark.parametrize(
    ("transfer_s", "wait_s", "element_bits", "expected"),
    [
        (0.05, 0.05, 32, 0),
        (0.6, 0.05, 32, 0),
        (0.3, 0.3, 32, 8),
        (0.3, 0.3, 16, 4),
        (2.0, 1.4, 32, 8),
        (10.0, 9.4, 32, 4),
    ],
)
def test_the_gradients_get_the_most_bits_that_wait_little(
    transfer_s, wait_s, element_bits, expected
):
    choice = BitsChoice()
    choice.add_iteration([IterationTimes(1 + wait_s, wait_s, "exact")])
    choice.begin(transfer_s, wait_s, element_bits)
    assert choice.bits == expected


@pytest.mark.parametrize(("compressed_s", "expected"), [(1.2, 4), (1.3, 0)])
def test_compression_grows_if_it_waits_and_ends_if_it_is_no_faster(compressed_s, expected):
    choice = BitsChoice()
    choice.add_iteration([IterationTimes(1.3, 0.3, "exact")])
    choice.begin(0.3, 0.3, 32)
    choice.follow(is_waiting=False)
    assert choice.bits == 8
    for _ in range(TRIAL_ITERATIONS):
        choice.add_iteration([IterationTimes(compressed_s, compressed_s - 1, "compressed")])
    choice.follow(is_waiting=True)
    choice.begin(10.0, 10.0, 32)
    assert choice.bits == expected


@pytest.mark.parametrize(("text", "expected"), [("", 0), ("8", 8), (" 4\r", 4)])
def test_the_bits_are_read_as_people_type_them(monkeypatch, text, expected):
    monkeypatch.setenv(bits.VARIABLE, text)
    assert bits.read_bits() == expected


def test_other_bits_are_refused_with_the_valid_ones(monkeypatch):
    monkeypatch.setenv(bits.VARIABLE, "4.5")
    with pytest.raises(ConfigurationError, match="4 or 8"):
        bits.read_bits()


# The lead


def find_leads(latency_steps: Callable[[int], float], passes: int) -> list[int]:
    """Returns the lead at each pass of two equally fast nodes."""
    lead = Lead()
    leads = []
    for index in range(passes):
        ratio = max(0.0, latency_steps(index) - lead.passes) / (lead.passes + 1)
        lead.add_pass([ratio, ratio])
        leads.append(lead.passes)
    return leads


@pytest.mark.parametrize(
    ("latency_steps", "expected"), [(0.01, 0), (0.3, 1), (1.5, 2), (3.9, 4), (50, MAX_LEAD)]
)
def test_the_lead_soon_covers_the_latency_and_no_more(latency_steps, expected):
    assert set(find_leads(lambda _: latency_steps, 400)[10:]) == {expected}


def test_the_lead_shrinks_after_the_latency_has_fallen():
    assert find_leads(lambda index: 1.5 * (index < 100), 2000)[-1] == 0


@pytest.mark.parametrize(("take_turns", "expected"), [(False, 0), (True, 1)])
def test_a_slower_node_gives_no_lead_and_nodes_that_are_late_in_turn_one_pass(take_turns, expected):
    lead = Lead()
    for index in range(100):
        lead.add_pass([0.0, 2.0] if take_turns and index % 2 else [2.0, 0.0])
    assert lead.passes == expected

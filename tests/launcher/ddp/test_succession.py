"""Several registries of one job, as after a lost first machine or a partition, become one again."""

import itertools

import pytest

from lasgd.launcher.ddp.attempts import LAST_CALL_S
from lasgd.launcher.ddp.succession import ONE_WAY_S, Preference
from scripted_agents import FAILURE, Run

SUCCESSORS = ("a:1", "b:1", "c:1")


def settle(reaches, order):
    """Returns the addresses that still serve a registry, when `reaches` has the pairs that can."""
    serving = {own: Preference(own, "z:1") for own in order}
    for now_s in range(int(4 * ONE_WAY_S)):
        for own in list(serving):
            accepting = [other for other in serving if (own, other) in reaches]
            if serving[own].choose(accepting, now_s):
                del serving[own]
    return set(serving)


def test_no_two_successors_stay_apart_if_one_can_reach_the_other():
    pairs = list(itertools.permutations(SUCCESSORS, 2))
    for chosen in itertools.product([False, True], repeat=len(pairs)):
        reaches = set(itertools.compress(pairs, chosen))
        for order in itertools.permutations(SUCCESSORS):
            serving = settle(reaches, order)
            assert serving and reaches.isdisjoint(itertools.permutations(serving, 2))


@pytest.mark.parametrize("reachable", SUCCESSORS)
def test_the_survivor_that_the_others_can_reach_takes_over(reachable):
    reaches = {(other, reachable) for other in SUCCESSORS if other != reachable}
    assert settle(reaches, SUCCESSORS) == {reachable}


def test_two_successors_that_find_each_other_at_once_do_not_swap():
    assert Preference("a:1", "z:1").choose(["b:1"], 0) == ""
    assert Preference("b:1", "z:1").choose(["a:1"], 0) == "a:1"


def test_the_address_of_the_invitation_is_preferred():
    assert Preference("b:1", "z:1").choose(["a:1", "z:1"], 0) == "z:1"


def test_members_and_spares_learn_where_the_job_may_go_on():
    run = Run(restarts=1)
    run.start(0, 1)
    run.offer(2)
    assert run.request(1).successors == run.offer(2).successors == ("host1:2", "host2:2")


def test_a_successor_moves_after_its_next_checkpoint_and_starts_nothing_more():
    run = Run(1, restarts=1)
    run.start(0)
    run.train(0, position=60, saved=50)
    assert run.inquire(9)
    run.preferred = "first:1"
    assert run.train(0, position=99, saved=50) is None and not run.inquire(9)
    assert run.train(0, position=101, saved=100).cause == "arrival"
    assert run.request(0).successors[0] == "first:1" and run.start(10) is None


def test_a_repeated_first_machine_waits_for_the_machines_that_have_gone_on_without_it():
    run = Run(1, restarts=1, extra=3)
    run.offer(0)
    assert run.inquire(9)
    run.now_s = LAST_CALL_S + 1
    assert run.start(0) is None and run.offer(0).is_waiting
    run.remember(FAILURE, machines=1)
    run.offer(1)
    run.disconnect(9)
    assert list(run.join(0).ranks) == ["host0", "host1"]


def test_another_job_at_the_address_neither_attracts_a_successor_nor_waits_for_it():
    run = Run(1, restarts=1, extra=3)
    run.offer(0)
    assert not run.inquire(9, command={"--lr": "1"})
    run.now_s = LAST_CALL_S + 1
    assert run.start(0)

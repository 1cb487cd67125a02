"""One machine cannot end a healthy job, and a fault of the program still does."""

import itertools

import pytest

from lasgd.launcher.ddp.attempts import LAST_CALL_S
from lasgd.launcher.ddp.failures import MAX_REPEATS
from lasgd.launcher.ddp.offers import REFUSED, Outcome
from scripted_agents import FAILURE, Run


def play(run, machines, find_failing, failure=FAILURE, has_saved=False):
    """Starts until no rank fails or the job ends, and returns the outcomes and the machines left.

    `find_failing` gets the machines of a start, and returns the one whose rank fails first.
    """
    machines = list(machines)
    outcomes = []
    for base in itertools.count(0, 10):
        agents = [base + machine for machine in machines]
        run.start(*agents)
        run.now_s += LAST_CALL_S + 1
        assert run.start(*agents), "the machines that are left cannot start"
        failing = find_failing(machines)
        if failing is None:
            return outcomes, machines
        if has_saved:
            run.train(*agents, position=9, saved=5)
        outcome = run.report(base + failing, failure)
        outcomes.append(outcome)
        run.remember(outcome, has_saved, len(machines))
        if not outcome.restarts:
            return outcomes, []
        if outcome.cause == "removal":
            machines.remove(int(outcome.culprit))
            run.disconnect(base + int(outcome.culprit))


def only(*bad):
    """The bad machines take turns to fail first."""
    turns = itertools.count()

    def find_failing(machines):
        present = [each for each in bad if each in machines]
        return present[next(turns) % len(present)] if present else None

    return find_failing


@pytest.mark.parametrize("has_saved", [False, True])
@pytest.mark.parametrize("restarts", [1, 2, 3, 10])
@pytest.mark.parametrize("tried", [(), (0, 1, 2), (0,), (1, 2)])
@pytest.mark.parametrize("bad", [0, 1, 2])
def test_a_machine_that_keeps_failing_is_dropped_and_costs_no_restart(
    bad, tried, restarts, has_saved
):
    run = Run(1, restarts, extra=2)
    run.tried = set(tried)
    _, left = play(run, range(3), only(bad), has_saved=has_saved)
    assert bad not in left and left and run.service.outcome is None
    assert len(left) == 2 and run.history.restarts == 0


def test_several_bad_machines_that_join_a_healthy_job_are_all_dropped():
    run = Run(1, 10, extra=3)
    run.tried = {0}
    assert play(run, range(4), only(1, 2, 3))[1] == [0]


@pytest.mark.parametrize("failure", [FAILURE, Outcome(REFUSED, "a mistake in the program")])
def test_a_machine_that_joins_does_not_end_a_job_that_has_no_restart_left(failure):
    run = Run(1, 1, extra=1)
    run.remember(FAILURE)
    run.tried = {0}
    outcomes, left = play(run, range(2), only(1), failure)
    assert left == [0] and outcomes[0].message.startswith("host1 is dropped from the job, because")


def test_a_job_goes_back_to_its_machines_if_they_fail_only_beside_a_new_one():
    run = Run(1, 10, extra=2)
    run.tried = {0, 1}
    either = only(0, 1)
    _, left = play(run, range(3), lambda machines: either(machines) if 2 in machines else None)
    assert left == [0, 1]


def test_no_machine_is_dropped_below_the_minimum():
    outcomes, left = play(Run(2, 10, extra=2), range(2), only(1))
    assert left == [] and len(outcomes) == MAX_REPEATS


@pytest.mark.parametrize("find_failing", [min, max, only(*range(8))])
def test_a_fault_of_the_program_ends_a_job_of_many_machines_after_a_few_starts(find_failing):
    outcomes, left = play(Run(1, 100, extra=7), range(8), find_failing)
    assert left == [] and len(outcomes) < 2 * MAX_REPEATS
    assert outcomes[-1].exit_code == FAILURE.exit_code

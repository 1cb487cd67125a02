"""The attempts of a DDP program, and the comparison of its commands, without processes."""

import pytest

from lasgd.launcher.control.machine_registry import MAX_MACHINES
from lasgd.launcher.ddp.attempt_state import ROOT_CAUSE_S
from lasgd.launcher.ddp.attempts import LAST_CALL_S
from lasgd.launcher.ddp.command_digests import digest_parts, find_differences
from lasgd.launcher.ddp.offers import (
    AttemptStatus,
    Offer,
    Outcome,
)
from lasgd.network.messaging.protocol import PROTOCOL_VERSION
from scripted_agents import FAILURE, NOTICE, Run


def test_the_order_of_the_ranks_does_not_depend_on_who_arrives_first():
    expected = [("host0", 1), ("host1", 2), ("host2", 3)]
    for agents in ((0, 1, 2), (2, 1, 0)):
        assert list(Run(3).start(*agents).ranks.items()) == expected


@pytest.mark.parametrize("ticket", ["", "0" * 16])
def test_a_machine_that_joins_can_neither_take_rank_0_nor_choose_the_master_address(ticket):
    run = Run()
    assert run.join(1, ticket, host="") is None and run.join(2, ticket, host="") is None
    assignment = run.join(0)
    assert next(iter(assignment.ranks)) == "host0" and assignment.master_address == "host0:1"


def test_a_machine_that_has_given_up_before_the_start_does_not_count():
    run = Run(3)
    assert run.start(0, 1) is None
    run.disconnect(1)
    assert run.start(0, 2) is None
    assert run.start(0, 2, 11)


def test_the_next_command_of_a_sweep_does_not_join_the_run_that_is_ending():
    run = Run()
    run.start(0, 1)
    assert run.report(1, Outcome()) is None and run.start(11) is None
    assert run.report(0, Outcome()) == Outcome() and run.start(11) is None


def test_a_machine_of_the_previous_command_is_told_that_its_run_has_ended():
    assert "has begun another one" in Run().report(1).message


def test_the_first_failure_decides_and_restarts_are_limited():
    run = Run(restarts=1)
    run.start(0, 1)
    reported = FAILURE._replace(culprit="1")
    assert run.report(1, FAILURE) == run.report(0, Outcome(1, "a consequence")) == reported
    run.remember(FAILURE)
    assert run.service.outcome is None and run.start(10, 11).attempt == 1
    assert run.report(11, FAILURE) == run.service.outcome == reported._replace(restarts=False)


def test_more_restarts_are_possible_than_the_registry_has_room_for_connections():
    run = Run(restarts=MAX_MACHINES)
    for first in range(0, 10 * MAX_MACHINES, 10):
        assert run.start(first, first + 1) and run.report(first, FAILURE).restarts
        run.disconnect(first)
        run.disconnect(first + 1)


@pytest.mark.parametrize("has_cause", [False, True])
def test_a_peer_error_decides_only_if_no_other_failure_follows(has_cause):
    run = Run()
    run.start(0, 1)
    assert run.report(0, Outcome(1, "a consequence"), is_peer_error=True) is None
    run.report(1, FAILURE if has_cause else None)
    run.now_s = ROOT_CAUSE_S + 1
    assert run.report(1).message == (FAILURE.message if has_cause else "a consequence")


@pytest.mark.parametrize(("answering", "cause"), [((0, 1), "program"), ((0,), "machine")])
def test_a_peer_error_is_the_programs_failure_if_all_machines_still_answer(answering, cause):
    run = Run()
    run.start(0, 1)
    error = Outcome(1, "the ranks differ", restarts=True, cause="machine")
    run.report(0, error, is_peer_error=True)
    run.now_s = 1
    for agent in answering:
        run.report(agent, error, is_peer_error=True)
    run.now_s = ROOT_CAUSE_S + 1
    assert run.report(0, error, is_peer_error=True).cause == cause


@pytest.mark.parametrize(("ranks", "restarts"), [((1, 1, 1), False), ((1, 2, 1), True)])
def test_kills_are_one_failure_that_repeats_only_if_they_hit_the_same_rank(ranks, restarts):
    run = Run(restarts=9)
    *earlier, last = (Outcome(137, f"rank {rank} was killed", restarts=True) for rank in ranks)
    for outcome in earlier:
        run.remember(outcome, has_saved=False)
    run.start(0, 1)
    assert run.report(1, last).restarts == restarts


@pytest.mark.parametrize("has_succeeded", [False, True])
def test_a_silent_machine_is_named_unless_its_ranks_have_succeeded(has_succeeded):
    run = Run()
    run.start(0, 1)
    run.report(1, Outcome() if has_succeeded else None)
    run.now_s = 59
    assert run.report(0) is None
    run.now_s = 61
    assert ("host1 has not responded" in run.report(0, Outcome()).message) != has_succeeded


def test_a_closed_connection_does_not_end_an_attempt_before_the_timeout():
    run = Run()
    run.start(0, 1)
    run.disconnect(1)
    run.now_s = 59
    assert run.report(0) is None and run.report(1) is None


def test_a_machine_that_returns_from_a_long_outage_does_not_count_as_silent():
    run = Run(restarts=1)
    run.start(0, 1)
    run.train(0, 1, position=9)
    run.now_s = 40
    run.train(0, position=9)
    run.train(1, position=9)
    run.now_s = 61
    assert run.train(0, position=10) is None


def test_a_killed_machine_is_named_as_soon_as_a_rank_misses_it():
    run = Run()
    run.start(0, 1)
    run.disconnect(1)
    assert "host1 is lost" in run.report(0, Outcome(1, "a consequence"), is_peer_error=True).message


def test_a_machine_that_is_killed_before_the_first_step_is_not_waited_for():
    run = Run(restarts=1)
    run.start(0, 1)
    run.disconnect(1)
    assert run.report(0).restarts


@pytest.mark.parametrize(("restarts", "is_lost"), [(0, False), (1, True)])
def test_a_minute_of_silence_ends_only_an_attempt_that_can_be_restarted(restarts, is_lost):
    run = Run(restarts=restarts, timeout_s=None)
    run.start(0, 1)
    run.now_s = 61
    assert (run.report(0) is not None) == is_lost


def test_a_first_start_with_room_waits_for_further_machines_until_none_has_come_for_a_while():
    run = Run(1, restarts=1, extra=2)
    assert run.start(0, 1) is None
    run.now_s = LAST_CALL_S + 1
    assert list(run.start(0, 1).ranks) == ["host0", "host1"]
    assert Run(1, restarts=1, extra=2).start(0, 1, 2)


def test_a_restart_waits_for_the_machines_that_stay_and_not_for_one_that_has_left():
    run = Run(1, restarts=1, extra=2)
    run.start(0, 1, 2)
    run.report(2, NOTICE)
    run.remember(NOTICE)
    assert run.join(10) is None
    assert list(run.join(11).ranks) == ["host0", "host1"]


def test_a_further_machine_ends_an_attempt_after_the_next_checkpoint_and_costs_no_restart():
    run = Run(1, restarts=1, extra=1)
    run.remember(FAILURE, machines=1)
    run.start(0)
    run.train(0, position=60, saved=50)
    run.offer(1)
    assert run.offer(1).is_waiting and run.train(0, position=99, saved=50) is None
    assert run.train(0, position=100, saved=100) is None  # the save may still be in progress
    outcome = run.train(0, position=101, saved=100)
    assert outcome.restarts and outcome.message == "host1 has arrived"
    run.remember(outcome)
    assert run.history.restarts == 1 and len(run.start(10, 1).ranks) == 2


def test_a_spare_machine_waits_without_disturbing_the_job_and_ends_with_it():
    run = Run(restarts=1)
    run.start(0, 1)
    run.offer(2)
    assert run.train(0, 1, position=101, saved=100) is None and run.offer(2).is_waiting
    run.report(0, Outcome())
    run.report(1, Outcome())
    assert run.offer(2).outcome == Outcome(0, "the job has finished without this machine")


def test_a_machine_waits_as_a_spare_until_the_ranks_divide_the_placeholder():
    run = Run(1, restarts=1, extra=3, totals=(4,), ranks=[1, 1, 1, 1])
    run.remember(FAILURE)
    assert len(run.start(1, 0).ranks) == 2
    run.train(0, 1, position=9)
    run.offer(2)
    assert run.train(0, 1, position=51, saved=50) is None and run.offer(2).is_waiting
    run.offer(3)
    assert run.train(0, 1, position=101, saved=100).cause == "arrival"
    assert len(run.start(10, 11).ranks) == 4


def test_a_first_start_is_refused_on_all_machines_once_they_are_there_and_do_not_divide():
    run = Run(totals=(4,), ranks=[1, 2])
    run.start(0, 1)
    for agent in (0, 1):
        code, message, *_ = run.offer(agent).outcome
        assert code == 2 and "3 ranks cannot divide {4/ranks}" in message and "{6/ranks}" in message


def test_a_replacement_with_other_ranks_waits_and_is_told_why():
    run = Run(restarts=1, ranks=[1, 2, 1])
    run.remember(FAILURE)
    assert run.start(0, 1) is None and "has begun with 2 ranks" in run.offer(1).obstacle
    assert list(run.start(0, 2).ranks) == ["host0", "host2"]


def test_the_machine_with_the_newest_checkpoint_is_not_left_as_a_spare():
    run = Run(totals=(2,), ranks=[1, 1, 1])
    run.offer(1)
    run.offer(2, checkpoint_steps=50)
    assert list(run.join(0).ranks) == ["host0", "host2"]


def test_a_further_machine_needs_the_same_placeholders():
    run = Run(restarts=1, totals=(6,))
    run.start(0, 1)
    assert "differ in their placeholders" in run.offer(2, totals=()).outcome.message


def test_a_further_machine_with_another_command_is_refused_alone():
    run = Run(restarts=1, extra=1)
    run.now_s = run.start(0, 1) or LAST_CALL_S + 1
    run.start(0, 1)
    assert "differ in --lr" in run.offer(2, command={"--lr": "1"}).outcome.message
    assert run.report(0) is None


def test_a_repeated_first_machine_waits_for_the_old_ones_and_continues_their_history():
    run = Run(1, restarts=5, extra=3)
    assert run.report(1).restarts  # through the connection to the previous command
    run.now_s = LAST_CALL_S + 1
    assert run.start(0) is None
    run.disconnect(1)
    run.remember(FAILURE)
    assert run.join(11).attempt == 1


@pytest.mark.parametrize("has_saved", [False, True])
def test_the_third_equal_failure_without_a_checkpoint_ends_the_run(has_saved):
    run = Run(restarts=20)
    run.remember(FAILURE, has_saved)
    run.remember(FAILURE, has_saved=False)
    run.start(0, 1)
    outcome = run.report(1, FAILURE)
    assert outcome.restarts == has_saved and outcome.message.startswith(FAILURE.message)


def test_the_ranks_stop_after_the_largest_position_once_all_machines_hold_theirs():
    run = Run(restarts=1)
    run.start(0, 1)
    assert run.request(0, held_at=7).stop_at is None
    assert run.request(1, held_at=4).stop_at == 7


def test_a_machine_with_another_version_learns_ours_and_does_not_join():
    run = Run()
    offer = Offer("", 1, "host1:1", {}, False)
    assert run.request(1, version=999, offer=offer) == AttemptStatus(PROTOCOL_VERSION)
    assert run.start(0) is None


@pytest.mark.parametrize(
    ("first", "second", "names"),
    [
        ("trl sft --token ab=c --lr 1", "trl sft --lr=1 --token de=f", ["--token"]),
        ("trl sft -pabc", "trl dpo -pdef --fp16", ["argument 1", "-p", "--fp16"]),
        ("yolo lr=1 epochs=2", "yolo lr=2 epochs=2", ["lr"]),
        ("x --betas 0.9 -0.5", "x --betas 0.9 -0.6", ["--betas"]),
        ("/usr/bin/python3.11 a/train.py", "python.exe b/train.py", []),
        ("python a/train.py", "python c/train.py", ["the script train.py"]),
        ("x --config a/c.json", "x --config c/c.json", ["--config"]),
        ("x --config a/c.json", "x --config b/c.json", []),
        ("python -m a.train", "python -m c.train", ["-m"]),
    ],
)
def test_differences_are_named_without_their_values(first, second, names, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder, content in (("a", b"x\n"), ("b", b"x\r\n"), ("c", b"y\n")):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "train.py").write_bytes(content)
        (tmp_path / folder / "c.json").write_bytes(content)
    parts = [digest_parts(command.split(), is_module=False) for command in (first, second)]
    assert find_differences(*parts) == names

"""The rules by which a launcher replaces ranks and chooses its exit code."""

import signal

import pytest

from lasgd.elastic.lighthouse.membership_messages import MODEL_LOST_MESSAGE
from lasgd.launcher.elastic.rank_outcomes import (
    MachineResult,
    RankOutcome,
    is_script_failure,
    judge_machine,
    may_replace,
)
from lasgd.launcher.processes.rank_main import RankErrorReport
from lasgd.launcher.processes.supervisor import RankExit
from lasgd.system.signals import INTERRUPTED, SIGKILL


def exited(code: int, rank: int = 0) -> RankExit:
    return RankExit(rank, code, 0.0, None)


def raised(kind: str, text: str = "no bananas") -> RankExit:
    return RankExit(0, 1, 0.0, RankErrorReport(kind, text, "", 0.0))


def judge(
    *ranks: RankOutcome, script_failure=None, cause=None, stop_signal=None, has_ended=False
) -> MachineResult:
    return judge_machine(ranks, script_failure, cause, stop_signal, has_ended)


KILLED = exited(-SIGKILL)
FINISHED = RankOutcome(exited(0, rank=2), "finished", leader=1)


@pytest.mark.parametrize(
    "status",
    [
        raised("ValueError"),
        raised("OSError"),
        raised("DataError"),
        exited(3),
        exited(-signal.SIGSEGV),
    ],
)
def test_an_exception_an_exit_code_and_a_crash_are_failures_of_the_script(status):
    assert is_script_failure(status)


@pytest.mark.parametrize(
    "status",
    [
        KILLED,
        exited(-signal.SIGTERM),
        exited(INTERRUPTED),
        raised("PeerError"),
        raised("KeyboardInterrupt"),
    ],
)
def test_a_kill_an_interrupt_and_a_lost_peer_are_not_failures_of_the_script(status):
    assert not is_script_failure(status)


@pytest.mark.parametrize(
    ("status", "state", "expected"),
    [
        (KILLED, "", True),
        (KILLED, "training", True),
        (KILLED, "finished", False),
        (raised("ValueError"), "", False),
        (raised("ValueError"), "training", True),
        (raised("ValueError"), "left", False),
        (raised("DivergenceError"), "training", False),
        (raised("PeerError"), "", True),
        (raised("PeerError", MODEL_LOST_MESSAGE), "", False),
    ],
)
def test_a_rank_is_replaced_only_if_a_new_process_may_do_better(status, state, expected):
    assert may_replace(status, state) == expected


def test_a_machine_succeeds_if_the_replacement_of_a_killed_rank_finishes():
    assert judge(RankOutcome(KILLED, "training"), FINISHED) == MachineResult(
        "finished", 0, leader=1
    )


@pytest.mark.parametrize("stop_signal", [None, signal.SIGTERM, signal.SIGINT])
def test_a_machine_fails_with_its_script_even_if_the_replacement_finishes(stop_signal):
    failure = raised("ValueError")
    result = judge(
        RankOutcome(failure, "training"), FINISHED, script_failure=failure, stop_signal=stop_signal
    )
    assert result == MachineResult("failed", 1, "the script of rank 0 failed: no bananas", leader=1)


@pytest.mark.parametrize(
    ("signum", "stop_signal"), [(SIGKILL, None), (signal.SIGTERM, signal.SIGTERM)]
)
def test_a_machine_fails_if_a_rank_is_killed_between_the_end_of_training_and_the_end_of_its_script(
    signum, stop_signal
):
    result = judge(
        RankOutcome(exited(-signum, rank=1), "finished", leader=1),
        FINISHED,
        stop_signal=stop_signal,
    )
    assert (result.exit_code, result.leader) == (1, 1)
    assert result.failure.startswith("rank 1 did not reach the end of its script")


@pytest.mark.parametrize(
    "rank", [RankOutcome(exited(0), "left"), RankOutcome(exited(-signal.SIGTERM))]
)
def test_a_preempted_machine_has_left_whether_or_not_it_had_begun_to_train(rank):
    assert judge(rank, stop_signal=signal.SIGTERM) == MachineResult("left", 0)


def test_an_interrupt_is_never_a_success():
    assert judge(FINISHED, stop_signal=signal.SIGINT).exit_code == INTERRUPTED
    assert judge(RankOutcome(exited(INTERRUPTED), "left")).exit_code == INTERRUPTED


def test_a_script_that_never_averages_is_a_failure():
    result = judge(RankOutcome(exited(0)))
    assert result.exit_code == 1 and "lasgd.attach" in result.failure


@pytest.mark.parametrize(
    ("state", "has_ended", "expected"),
    [("training", True, 0), ("training", False, 1), ("", True, 1)],
)
def test_losing_all_ranks_is_a_failure_unless_they_had_trained_and_the_others_have_finished(
    state, has_ended, expected
):
    assert (
        judge(RankOutcome(KILLED, state), cause=KILLED, has_ended=has_ended).exit_code == expected
    )

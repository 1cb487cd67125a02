"""Signal handling in the rank supervisor."""

import signal
import sys

import pytest

from lasgd.launcher.processes.supervisor import ProcessSupervisor, RankCommand, StopRules
from lasgd.system.signals import STOP_SIGNALS

pytestmark = pytest.mark.posix  # tests/system tests the signals of all systems

# SIGINT is blocked when a rank starts, so this one gets it when it is ready.
ENDS_CLEANLY = """
import signal, sys
signal.signal(signal.SIGINT, lambda *_: sys.exit(130))
signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
signal.pause()
"""


@pytest.fixture
def command(tmp_path):
    return RankCommand(
        (sys.executable, "-S", "-c", ENDS_CLEANLY), {}, tmp_path / "error.json", log=None
    )


@pytest.fixture
def supervisor(command):
    with ProcessSupervisor({0: command}) as supervisor:
        yield supervisor


def send_twice(number: signal.Signals) -> None:
    if signal.getsignal(number) is signal.SIG_IGN:
        pytest.skip("the signal is ignored here, as nohup has it, and stays so")
    for _ in range(2):
        signal.raise_signal(number)


@pytest.mark.processes
@pytest.mark.parametrize("number", STOP_SIGNALS[1:])
def test_a_signal_that_is_no_ctrl_c_often_comes_twice_and_counts_once(supervisor, number):
    send_twice(number)
    assert supervisor.wait_ended().ended[0].code == 130


@pytest.mark.processes
def test_sigterm_that_comes_twice_makes_ranks_leave_and_does_not_end_the_run_of_the_others(
    command,
):
    with ProcessSupervisor({0: command}, rules=StopRules([signal.SIGTERM])) as supervisor:
        send_twice(signal.SIGTERM)
        assert not supervisor.wait_ended().interrupted


@pytest.mark.processes
def test_a_second_ctrl_c_kills(supervisor):
    send_twice(signal.SIGINT)
    assert supervisor.wait_ended().ended[0].code == -signal.SIGKILL


@pytest.mark.processes
def test_a_rank_that_ignores_the_request_to_stop_is_killed_after_the_grace_period(tmp_path):
    # SIGINT is blocked when a rank starts, and this one never unblocks it.
    argv = sys.executable, "-S", "-c", "import signal; signal.pause()"
    command = RankCommand(argv, {}, tmp_path / "error.json", log=None)
    with ProcessSupervisor({0: command}, rules=StopRules(grace_s=0.0)) as supervisor:
        supervisor.request_stop(signal.SIGINT)
        assert supervisor.wait_ended().ended[0].code == -signal.SIGKILL

"""Decides from the exits of a machine's ranks which ones to replace, and the command's exit code.

The functions are pure. docs/explanation/launcher.md#elastic-runs explains the rules.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from dataclasses import dataclass

from lasgd.elastic.lighthouse.membership_messages import MODEL_LOST_MESSAGE
from lasgd.launcher.control.heartbeat import MachineState
from lasgd.launcher.processes.supervisor import RankExit
from lasgd.system.signals import CRASH_SIGNALS, INTERRUPTED

TRANSIENT_ERRORS = {
    "PeerError",
    "OSError",
    "BrokenPipeError",
    "ConnectionAbortedError",
    "ConnectionRefusedError",
    "ConnectionResetError",
    "TimeoutError",
    "MemoryError",
    "OutOfMemoryError",
    "AcceleratorError",  # raised by torch when a GPU fails
}
"""Exception types that may not recur, because they depend on the host or its network."""


@dataclass(frozen=True)
class RankOutcome:
    """How a rank has exited, and what it had last reported to its launcher."""

    exit: RankExit
    state: str = ""
    """The reported state: "" before the first steps, then "training", then "finished" or "left"."""
    leader: int | None = None
    """The leader at the end of the run, if this rank has finished."""


@dataclass(frozen=True)
class MachineResult:
    """How the ranks of one machine have ended, and the exit code of its command.

    The run as a whole may still fail on another machine.
    """

    state: MachineState
    """The machine's final state. It is "lost" if the other machines have finished the run before
    this machine's lost ranks could be replaced."""
    exit_code: int
    failure: str = ""
    leader: int | None = None
    """The rank whose script is expected to save the model, if the run has finished."""


def is_script_failure(status: RankExit) -> bool:
    """Returns whether the program has failed by itself, not from a kill or a lost peer."""
    if status.error is not None:
        return status.error.kind not in ("PeerError", "KeyboardInterrupt")
    if status.code < 0:
        return -status.code in CRASH_SIGNALS
    return status.code not in (0, INTERRUPTED)


def describe_script_failure(status: RankExit) -> str:
    """Returns the message of a command that fails because of the program of a rank."""
    return f"the script of rank {status.rank} {status.description}"


def is_transient(status: RankExit, state: str) -> bool:
    """Returns whether a failure in this `state` is unlikely to affect the other local ranks."""
    if status.error is not None:
        return status.error.kind in TRANSIENT_ERRORS
    return status.code < 0 or state == "training"


def may_replace(status: RankExit, state: str) -> bool:
    """Returns whether a new process might continue the work of a rank that failed in `state`."""
    if state in ("finished", "left"):
        return False
    if status.is_peer_error and MODEL_LOST_MESSAGE in status.description:
        return False
    return is_transient(status, state) or (state == "training" and not status.is_lasgd_error)


def judge_machine(
    ranks: Sequence[RankOutcome],
    script_failure: RankExit | None,
    cause: RankExit | None,
    stop_signal: int | None,
    has_ended: bool,
) -> MachineResult:
    """Returns the result of `lasgd run` on a machine whose `ranks` have all exited.

    Args:
        ranks: All ranks that the machine has started, including those that were replaced.
        script_failure: The first failure of the script itself, even if that rank was replaced.
        cause: The failure after which the machine could not continue.
        stop_signal: SIGINT or SIGTERM, if the command was asked to stop.
        has_ended: Whether training has finished, with or without this machine.
    """
    finished = [rank for rank in ranks if rank.state == "finished"]
    leader = finished[-1].leader if finished else None
    # This comes first, so that neither a replacement nor Ctrl-C hides an error of the script.
    if script_failure is not None:
        return MachineResult("failed", 1, describe_script_failure(script_failure), leader)
    if stop_signal == signal.SIGINT or any(rank.exit.code == INTERRUPTED for rank in ranks):
        return MachineResult("left", INTERRUPTED, leader=leader)
    for rank in finished:
        if rank.exit.code != 0:
            failure = (
                f"rank {rank.exit.rank} did not reach the end of its script: it "
                f"{rank.exit.description}"
            )
            return MachineResult("failed", 1, failure, leader)
    if finished:
        return MachineResult("finished", 0, leader=leader)
    has_trained = any(rank.state for rank in ranks)
    if cause is not None and has_trained and has_ended:
        return MachineResult("lost", 0)
    if cause is not None:
        return MachineResult("failed", 1, f"rank {cause.rank} {cause.description}")
    if not has_trained and stop_signal is None:
        failure = (
            "the program has exited without averaging. With --elastic, it must call lasgd.attach"
        )
        return MachineResult("failed", 1, failure)
    for rank in ranks:
        if rank.state == "training" and rank.exit.code == 0 and stop_signal is None:
            failure = (
                f"the script of rank {rank.exit.rank} has ended without the final average. Call "
                "averaging.finish() after training, or leave() to let other machines continue"
            )
            return MachineResult("failed", 1, failure)
    return MachineResult("left", 0)

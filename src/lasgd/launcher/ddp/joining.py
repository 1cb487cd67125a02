"""The waits of a machine before a start: for the first machine, and for its place in the start."""

from __future__ import annotations

import time
from collections.abc import Callable

from lasgd.errors import ConfigurationError, PeerError
from lasgd.launcher.control.heartbeat import Heartbeat
from lasgd.launcher.ddp.offers import Assignment, AttemptReport, AttemptStatus
from lasgd.launcher.ddp.worker_group import find_lasting_error
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.network.reachability import UnreachableError
from lasgd.network.messaging.protocol import require
from lasgd.system.timeouts import POLL_INTERVAL_S

ANNOUNCE_AFTER_S = 2.0
RETRY_INTERVAL_S = 1.0


def wait_reachable(
    invitation: Invitation, wait_s: float, is_unattended: bool, say: Callable[[str], None]
) -> None:
    """Waits for the first machine's command, which in a sweep may not have started yet."""
    deadline_s = time.perf_counter() + wait_s
    was_rejected = False
    while True:
        try:
            return invitation.wait_checked()
        except UnreachableError as error:
            # No cause means that a port mapping has answered in the place of the command.
            is_alive = isinstance(error.__cause__, ConnectionRefusedError | None)
            # The machines of an unattended job come up in any order.
            if not (is_alive or is_unattended) or time.perf_counter() > deadline_s:
                raise
            say(
                f"waiting for the first machine's command at {invitation.address}. If that is "
                f"running, then {error}"
            )
        except ConfigurationError:
            if was_rejected:
                raise
            was_rejected = True  # the previous run may have ended during the handshake
        time.sleep(RETRY_INTERVAL_S)


def wait_assigned(
    heartbeat: Heartbeat[AttemptReport, AttemptStatus],
    address: str,
    wait_s: float,
    say: Callable[[str], None],
    check: Callable[[], None],
    uses_ssh: bool,
) -> Assignment | None:
    """Waits until the registry at `address` takes the offer of `heartbeat`. Raises LasgdError.

    Returns None if the registry has sent an outcome instead. `check` is called during the wait,
    and ends it by raising an exception.
    """
    offered_s = begin_s = time.perf_counter()
    offer = heartbeat.report.offer
    assert offer is not None
    # Even without time to wait, a first machine that is ready gets a chance to answer.
    heartbeat.wait_reported()
    while not (assignment := (status := heartbeat.status).assignment):
        if status.outcome:
            return None
        if error := find_lasting_error(heartbeat, uses_ssh):
            raise error
        check()
        now_s = time.perf_counter()
        if status.is_waiting and heartbeat.is_answered:
            begin_s = now_s
            say(
                "the job is running. It admits this machine at a checkpoint, if it has room and "
                "can divide its batch among the new number of ranks"
            )
        elif now_s - begin_s > wait_s:
            raise PeerError(f"after {wait_s:g} s, {_describe_failure(heartbeat, address)}")
        elif now_s - begin_s > ANNOUNCE_AFTER_S:
            say(f"waiting for up to {wait_s:g} s {_describe_wait(heartbeat, address)}")
        heartbeat.update(offer=offer._replace(idle_s=offer.idle_s + now_s - offered_s))
        time.sleep(POLL_INTERVAL_S)
    is_valid = assignment.ranks.get(assignment.name) == offer.ranks
    require(is_valid, "the first machine", "the ranks", "their count is wrong")
    heartbeat.update(offer=None)
    return assignment


def _describe_wait(heartbeat: Heartbeat[AttemptReport, AttemptStatus], address: str) -> str:
    if not heartbeat.is_answered:
        return (
            f"for the first machine's command at {address}, with the same invitation or "
            "LASGD_SECRET"
        )
    if obstacle := heartbeat.status.obstacle:
        return f"for further machines. {obstacle}"
    return "until all machines have joined"


def _describe_failure(heartbeat: Heartbeat[AttemptReport, AttemptStatus], address: str) -> str:
    if not heartbeat.is_answered:
        return f"the first machine does not respond at {address}. Check its command"
    return heartbeat.status.obstacle or (
        "the other machines have not joined, or are in another run. Check their commands"
    )

"""Starts the ranks of this machine, and replaces those that are lost."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

from lasgd.elastic.lighthouse.membership_messages import allocate_rank
from lasgd.errors import LasgdError, PeerError
from lasgd.launcher.control.agent import Agent, thread_variables
from lasgd.launcher.control.heartbeat import Heartbeat, first_report
from lasgd.launcher.elastic.hosting import Lighthouse, poll_until_signal
from lasgd.launcher.elastic.rank_outcomes import (
    MachineResult,
    RankOutcome,
    is_script_failure,
    is_transient,
    judge_machine,
    may_replace,
)
from lasgd.launcher.elastic.run_outcome import ElasticReport, ElasticStatus, leader_failure
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.processes.supervisor import (
    ROOT_CAUSE_TIMEOUT_S,
    RankCommand,
    RankExit,
    StopRules,
    SupervisorResult,
)
from lasgd.network.messaging.store_client import StoreClient
from lasgd.system.launcher_protocol import RUN_OVER_FILE
from lasgd.system.output import print_line
from lasgd.system.signals import SIGKILL
from lasgd.system.tcp import reserve_port
from lasgd.system.timeouts import LEADER_TIMEOUT_S, POLL_INTERVAL_S

DEFAULT_RESTARTS = 10
"""How many lost ranks an elastic run replaces on one machine, unless --max-restarts is given."""


class ElasticAgent(Agent[ElasticReport, ElasticStatus]):
    """Replaces a failed rank, while all other ranks continue.

    A replacement gets a new rank and the same local rank.

    The ranks form nodes, by default of one rank each. The ranks of a node get torchrun's variables
    for a process group of their own, and are killed and replaced together.
    """

    def __init__(
        self,
        lighthouse: Invitation | Lighthouse,
        command: Callable[[int, int], RankCommand],
        count: int,
        stack: ExitStack,
        max_restarts: int | None = None,
        node_size: int = 1,
        *,
        on_lost: Callable[[RankExit, str], None],
        forwards_sigterm: bool,
        survives_lost_rank: bool = True,
    ):
        """Reserves `count` ranks, which start when `supervisor` is entered.

        Args:
            lighthouse: The lighthouse that runs in this process, or the invitation to a remote one.
            command: Takes a rank and its local rank, and describes the process. Its environment
                variables take precedence over the agent's.
            count: The number of ranks on this machine.
            stack: Releases the agent's resources.
            max_restarts: How many lost nodes are replaced. Default: `DEFAULT_RESTARTS`.
            node_size: The number of ranks in a node.
            on_lost: Called with a message for each failure, up to the first failure that ends
                the other ranks.
            forwards_sigterm: If true, SIGTERM is forwarded unchanged, so that the local ranks
                leave a run that continues elsewhere.
            survives_lost_rank: If false, any failure ends all ranks, without a call of `on_lost`.

        Raises LasgdError if the lighthouse refuses the ranks.
        """
        self.local_ranks: dict[int, int] = {}
        """The local rank of every rank that this machine has started."""
        self.script_failure: RankExit | None = None
        """The exit of the first rank whose own program has failed, even if it was replaced."""
        self.last_reported: RankExit | None = None
        """The failure for which `on_lost` was called last."""
        self._command = command
        self._stack = stack
        self._on_lost = on_lost
        self._node_size = node_size
        self._survives_lost_rank = survives_lost_rank
        self._has_failed = False
        self._restarts_left = DEFAULT_RESTARTS if max_restarts is None else max_restarts
        self._nodes: dict[int, tuple[int, ...]] = {}  # by rank
        self._last_failures: dict[int, str] = {}  # by the first local rank of the node
        self._lost: set[int] = set()  # the ranks of the nodes that have failed
        # The ranks whose errors can only be a consequence of the first failure in their node.
        self._secondary: set[int] = set()
        self._abort_reason = ""  # why ranks that could never join the run were terminated
        self._lighthouse = lighthouse

        if isinstance(lighthouse, Lighthouse):
            invitation = lighthouse.local
            report = first_report(ElasticReport, lighthouse.machines.host_connection)
        else:
            invitation = lighthouse
            report = first_report(ElasticReport)
        address, secret, *_ = invitation
        rules = StopRules(as_sigterm=[signal.SIGTERM] if forwards_sigterm else [])
        heartbeat = stack.enter_context(closing(Heartbeat(invitation, report, ElasticStatus)))
        super().__init__(heartbeat, secret, rules, stack)
        try:
            self._heartbeat.wait_status(report)
        except OSError:
            raise PeerError(
                f"the lighthouse at {address} is gone. See the output of the first machine's "
                "command"
            ) from None
        self._heartbeat.start()

        self._store = stack.enter_context(closing(StoreClient(address, secret)))
        self._environment = thread_variables(count) | {
            "LASGD_LIGHTHOUSE": address,
            "LASGD_MACHINE": f"{report.connection}/{count // node_size}",
        }
        for first in range(0, count, node_size):
            for rank, rank_command in self._allocate(first).items():
                self.supervisor.start(rank, rank_command)

    def wait_judged(self, exits: SupervisorResult) -> MachineResult:
        """Returns the result of this machine, after all its ranks have exited."""
        ranks = [
            RankOutcome(status, *self._read_state(rank)) for rank, status in exits.ended.items()
        ]
        cause = exits.cause
        if self._abort_reason:
            if not any(rank.state for rank in ranks):
                return MachineResult("left", 1, self._abort_reason)
            cause = self.last_reported  # the rank whose replacement came too late
        elif cause is not None:
            self._heartbeat.wait_reported()  # the run may have finished in the meantime
        stop_signal = self.supervisor.stop_signal
        has_ended = self._heartbeat.status.has_ended
        return judge_machine(ranks, self.script_failure, cause, stop_signal, has_ended)

    def wait_run_ended(self, result: MachineResult) -> str:
        """Reports this machine's `result`, and waits while the run needs it or is undecided.

        The machine of the lighthouse keeps serving the other machines. Any other machine waits for
        the leader's script if training has finished. Returns why the run has failed, or "" if it
        has not or if that is unknown.
        """
        heartbeat = self._heartbeat
        exit_codes = self.supervisor.exit_codes
        heartbeat.wait_reported(
            result.failure,
            state=result.state,
            exit_codes=list(exit_codes.items()),
            leader=result.leader,
        )
        if isinstance(self._lighthouse, Lighthouse):
            is_cancelled = self.supervisor.is_ending and not heartbeat.status.has_started
            return "" if is_cancelled else self._lighthouse.wait_unneeded()
        has_remote_leader = result.leader is not None and result.leader not in exit_codes
        if (result.state == "finished" and has_remote_leader) or result.state == "lost":
            return self._wait_leader(result.leader)
        return ""

    def _wait_leader(self, leader: int | None) -> str:
        """Waits until the leader's script has ended on another machine.

        Returns why the run has failed, or "". If the outcome cannot be learned, or a signal
        arrives, it returns "", and only the exit code of the leader's machine tells the outcome.
        """
        heartbeat = self._heartbeat
        deadline_s = time.perf_counter() + LEADER_TIMEOUT_S
        notice = "waiting for the leader's script to end on another machine; Ctrl-C stops waiting"
        for _ in poll_until_signal(notice):
            # This is read first, because the last reply precedes a loss.
            is_reachable = heartbeat.is_reachable
            if heartbeat.status.exit_code is not None:
                return heartbeat.status.summary
            # The lighthouse is gone, and the leader was still running on its machine. A status from
            # before the end does not show that, because this machine may have been disconnected.
            was_running = heartbeat.status.has_ended and leader in heartbeat.status.host_ranks
            if not is_reachable and leader is not None and was_running:
                return leader_failure(leader, exit_code=None)
            if not is_reachable or time.perf_counter() > deadline_s:
                break
        print_line("training has finished. The leader's own command reports how its script ends")
        return ""

    def _read_state(self, rank: int) -> tuple[str, int | None]:
        """Returns the state that a rank has last reported, and the leader if it has finished."""
        path = self._folder / str(rank)
        if not path.exists():
            return "", None
        state, _, leader = path.read_text(encoding="ascii").partition(" ")
        if not leader:
            return state, None
        return state, int(leader)

    def _poll(self) -> None:
        """Reports exits to the lighthouse, and terminates ranks that can never begin training.

        A lighthouse in this process also prints changes of the members.
        """
        heartbeat = self._heartbeat
        exit_codes = list(self.supervisor.exit_codes.items())
        if exit_codes != heartbeat.report.exit_codes:
            heartbeat.wait_reported(exit_codes=exit_codes)
        status = heartbeat.status
        is_decided = status.exit_code is not None
        is_lighthouse_done = status.has_ended and is_decided and not heartbeat.is_reachable
        if is_lighthouse_done:
            with suppress(OSError):
                (self._folder / RUN_OVER_FILE).touch()
        running = [rank for rank, code in exit_codes if code is None]
        if status.exit_code and not status.has_started:
            self._abort_reason = status.summary
        elif is_lighthouse_done and not any(self._read_state(rank)[0] for rank in running):
            self._abort_reason = "the run has ended before this machine could join it"
        if self._abort_reason:
            self.supervisor.abort()
        if isinstance(self._lighthouse, Lighthouse):
            self._lighthouse.report()

    def _tolerate_failure(self, status: RankExit) -> bool:
        """Returns whether the other ranks continue after a failure, and may replace the rank."""
        if not self._survives_lost_rank:
            return False
        if is_script_failure(status) and status.rank not in self._secondary:
            self.script_failure = self.script_failure or status
        if self._has_failed:
            return False
        if status.rank in self._lost:  # the first failure in its node has been handled
            return True
        if self.supervisor.is_ending and status.code < 0:  # the forwarded signal has killed it
            return True
        state, _ = self._read_state(status.rank)
        self._end_node(status)
        new_rank = self._replace(status, state)
        # Once training has finished, the other ranks may be saving the model.
        is_over = self._heartbeat.status.has_ended or state == "finished"
        self._has_failed = new_rank is None and not is_transient(status, state) and not is_over
        outcome = "it is not replaced" if new_rank is None else f"rank {new_rank} replaces it"
        self.last_reported = status
        self._on_lost(status, f"rank {status.rank} {status.description}; {outcome}")
        return not self._has_failed

    def _end_node(self, status: RankExit) -> None:
        """Kills the other ranks of a failed rank's node, which cannot continue without it."""
        node = self._nodes[status.rank]
        self._lost.update(node)
        if status.is_peer_error:
            # Another rank of the node may be the cause, and may not have recorded its error yet.
            deadline_s = time.perf_counter() + ROOT_CAUSE_TIMEOUT_S
            while time.perf_counter() < deadline_s and self._is_any_running(node):
                time.sleep(POLL_INTERVAL_S)
        else:
            self._secondary.update(node)
        for rank in node:
            self.supervisor.signal_rank(rank, SIGKILL)

    def _is_any_running(self, ranks: tuple[int, ...]) -> bool:
        # Signal 0 is not delivered, and only tests whether the process exists.
        return any(self.supervisor.signal_rank(rank, 0) for rank in ranks)

    def _replace(self, status: RankExit, state: str) -> int | None:
        """Replaces a failed rank's node if that may help, and returns the first new rank.

        As long as restarts are left, a rank that was lost during training is replaced. A rank that
        was lost before training, or whose program raised an exception during training, is replaced
        too, unless its predecessor failed in the same way.
        """
        first = self.local_ranks[self._nodes[status.rank][0]]
        failure = f"{state} {status.description}"
        is_repeated = self._last_failures.get(first) == failure
        was_lost = state == "training" and is_transient(status, state)
        self._last_failures[first] = "" if was_lost else failure
        if is_repeated or not may_replace(status, state):
            return None
        if not self._restarts_left or self.supervisor.is_ending:
            return None
        # Waiting for a lighthouse that is down is worthwhile only if the rank was not at fault. A
        # rank with a PeerError has already waited for the lighthouse.
        waits = state == "training" and not is_script_failure(status) and not status.is_peer_error
        if not waits:
            self._heartbeat.wait_reported()
            if not self._heartbeat.is_reachable:
                return None
        try:
            commands = self._allocate(first, lambda: waits and not self.supervisor.is_ending)
        except LasgdError:  # the run accepts no more ranks
            return None
        for rank, command in commands.items():
            self.supervisor.start(rank, command)
        self._restarts_left -= 1
        return min(commands)

    def _allocate(
        self, first: int, should_retry: Callable[[], bool] = lambda: True
    ) -> dict[int, RankCommand]:
        """Reserves the ranks of a node, from the local rank `first`, and returns their commands."""
        commands = {}
        group_variables = torchrun_environment(self._node_size, self._stack)
        for index in range(self._node_size):
            rank = allocate_rank(self._store, should_retry)
            command = self._command(rank, first + index)
            self.local_ranks[rank] = first + index
            environment = self._variables(rank) | self._environment | {"LASGD_RANK": str(rank)}
            environment |= group_variables | {"RANK": str(index), "LOCAL_RANK": str(index)}
            commands[rank] = replace(command, environment=environment | command.environment)
        self._nodes |= dict.fromkeys(commands, tuple(commands))
        return commands


def torchrun_environment(world_size: int, stack: ExitStack) -> dict[str, str]:
    """Returns the variables that torchrun gives to all ranks of a process group on this machine.

    MASTER_PORT is reserved until `stack` is closed.
    """
    port = stack.enter_context(reserve_port())
    return {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "WORLD_SIZE": str(world_size),
        "LOCAL_WORLD_SIZE": str(world_size),
    }

"""Resynchronizes the ranks when one of them joins, leaves or is lost.

Members change only between two rounds. One change goes through these steps on every rank:

1. The change becomes due. If a rank is lost, the round fails and its result is ignored. If a rank
   wants to join or leave, a member sets a flag in the status header, which all ranks see after the
   same round.
2. The ranks connect to the next generation, whose members the lighthouse chooses.
3. They exchange a `MemberReport`, because they may disagree: a round can succeed on some ranks and
   fail on others, and a rank may be new or have been disconnected.
4. Each rank passes the same reports to `plan_transition`, and so chooses the same source: the rank
   whose model holds the most training.
5. Ranks that have missed rounds receive the source's run state. They take part in the next rounds
   with weight 0, until they have received the mean of every fragment. Those rounds are in fp32.

If another rank is lost meanwhile, the remaining ranks return to step 2. All of this runs on the
communicator thread, so training continues. In a static run, step 1 raises PeerError instead.

A rank that leaves on purpose first sends its remaining progress, which `Departure` tracks.

docs/explanation/membership.md describes the behavior that users see.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from itertools import compress
from typing import NamedTuple

import torch

from lasgd.averaging.agreement.round_plan import MAX_DEPARTURE_S
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.interface.requests import (
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    FailedResponse,
    RoundPurpose,
)
from lasgd.averaging.interface.status import Health, RankRequestFlags, flags_by_rank
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.lighthouse.membership_messages import MODEL_LOST_MESSAGE
from lasgd.elastic.membership.final_rounds import FinalRounds, RoundFunction
from lasgd.elastic.progress.members import MembershipTransition, MemberSyncState, plan_transition
from lasgd.elastic.progress.ranges import Ranges, count, union
from lasgd.elastic.progress.shared_state import RunStateDict, SharedRunState, check_run_state
from lasgd.errors import MalformedMessageError, PeerError
from lasgd.network.messaging.protocol import Count, decode, decode_all, encode, require
from lasgd.network.rendezvous.group import RankGroup


class Departure:
    """Decides when a rank that leaves an elastic run has sent all its progress to the other ranks.

    The communicator uses it to track the elements that were sent completely since the last step.

    A dense round sends all of the rank's progress in one fragment. A sparse round sends one element
    in seven or fewer, and the rest stays on the rank. So while a rank leaves, the run uses dense
    rounds if the link allows it (`RoundFormat.codec`). Otherwise the rank keeps sending the largest
    remaining elements until a deadline.
    """

    def __init__(self, replica: Replica, run_state: SharedRunState):
        self._replica = replica
        self._run_state = run_state
        self._loop_ended_s: float | None = None
        self._sent: Ranges = ()  # offsets in the flat vector
        self._rounds = 0  # since the training loop has ended

    def before_snapshot(self) -> None:
        """Notes whether the training loop has ended.

        Only a snapshot that is taken afterwards has the last step.
        """
        if self._loop_ended_s is None and self._replica.counters.has_left:
            self._loop_ended_s = time.perf_counter()

    def count_round(self, sent: AllReduceInput, mean: AllReduceResult) -> None:
        """Records a completed round, in which this rank has contributed `sent`."""
        if self._loop_ended_s is None:
            return
        self._rounds += 1
        if sent.purpose is RoundPurpose.STATUS or not sent.has_update:
            return
        # A rank that sends no update keeps the compression errors of this rank's steps, instead of
        # averaging them. It has an update after its next step, which can be many rounds away.
        assert mean.header is not None
        lacks_updates = flags_by_rank(mean.header.numpy(), RankRequestFlags.NO_UPDATE).any()
        may_repeat = time.perf_counter() - self._loop_ended_s < MAX_DEPARTURE_S / 2
        is_sparse = self._run_state.round_format.is_sparse
        if lacks_updates and may_repeat and is_sparse:
            return
        if self._has_sent_everything(sent, mean):
            end = sent.begin + sent.values.numel()
            self._sent = union([*self._sent, (sent.begin, end)])

    def _has_sent_everything(self, sent: AllReduceInput, mean: AllReduceResult) -> bool:
        """Returns whether a round has left none of this rank's progress in its fragment unsent."""
        if not sent.weight:
            # Of the ranks that contribute nothing, only a returning rank has progress left.
            return self._replica.health is not Health.RETURNING
        if self._run_state.world_size == 1:  # no other rank could receive the rest
            return True
        return not mean.is_sparse

    def restart(self) -> None:
        """Forgets what has been sent, because the run has another flat vector or another mean."""
        self._sent = ()
        self._rounds = 0

    @property
    def is_complete(self) -> bool:
        """Whether the other ranks have all of this rank's progress."""
        has_sent_all = count(self._sent) == self._replica.layout.size
        return has_sent_all and not self._run_state.membership.needs_leaving_ranks

    @property
    def is_due(self) -> bool:
        """Whether this rank wants to leave, and has sent everything or has run out of time."""
        if not self._replica.counters.is_leaving or self._loop_ended_s is None:
            return False
        # However late it is, every fragment gets one round.
        has_sent_a_cycle = self._rounds >= len(self._replica.fragments)
        is_late = time.perf_counter() - self._loop_ended_s > MAX_DEPARTURE_S
        return self.is_complete or (has_sent_a_cycle and is_late)

    def warn_if_incomplete(self, reason: str) -> None:
        """Logs a warning with `reason` if this rank leaves with progress that no other rank has."""
        replica = self._replica
        if not replica.is_healthy and replica.recovery.latest_reason is not Health.RETURNING:
            reason = "it was being reset to the mean of the other ranks"
        elif self.is_complete:
            return
        if replica.counters.local_steps:
            logging.getLogger("lasgd").warning(
                f"rank {replica.counters.rank} leaves without having sent all of its latest "
                f"progress: {reason}"
            )


EXCHANGE_TIMEOUT_S = 10.0
"""The timeout of the small collectives between rounds, in an elastic run."""


class MemberReport(NamedTuple):
    """What each member sends to all others after a membership change.

    Unlike the run state, a report must not grow with the number of ranks.
    """

    status: MemberSyncState  # what `plan_transition` decides on
    position: Count  # its `FragmentCycle.position`
    final_offset: Count  # the number of elements of the final average that it has
    added: list[str]  # the unfrozen parameters that it averages, as in `FlatLayout.added`
    lacks_mean: bool  # whether its latest mean may differ from the other members' mean


class MembershipManager:
    """Resynchronizes this rank with the others when ranks join, leave or fail.

    The communicator thread calls `wait_mean` for every round, and `wait_between_rounds` before it.
    """

    def __init__(
        self,
        group: RankGroup,
        replica: Replica,
        run_state: SharedRunState,
        timeout_s: float,
        *,
        find_unfrozen: Callable[[], list[str]] = list,
    ):
        """Creates the manager of one rank.

        Args:
            group: The connections to the other members.
            replica: This rank's model.
            run_state: The progress and schedule that all ranks share.
            timeout_s: The timeout for agreeing on unfrozen parameters.
            find_unfrozen: Returns the parameters that this rank wants to add to the layout.
        """
        self._group = group
        self._rendezvous = group.rendezvous
        self._replica = replica
        self._run_state = run_state
        self._timeout_s = timeout_s
        self.changes = 0
        """The completed membership changes, including those that have kept the same members."""
        self._find_unfrozen = find_unfrozen
        self._departure = Departure(replica, run_state)
        self._final_rounds = FinalRounds(group, replica, self.wait_reconfigured)

        # This rank reports these values after a change. They describe its latest completed round.
        self._generation = group.rendezvous.generation  # empty on a rank that is new to the run
        self._steps_at_round = 0
        self._samples_in_mean = 0

        self._unfrozen: list[str] = []  # what the latest header has asked to add
        self._ended_between_rounds = False

        if not group.is_joining:  # the initial members have synchronized their models in `attach`
            self._rendezvous.mark_synchronized()
        self._rendezvous.stop_waiting_when(self._wants_to_leave)

    # Step 1: a round shows that a change is due

    def wait_mean(
        self, request: AllReduceMean, run_round: RoundFunction
    ) -> AllReduceResult | FailedResponse:
        """Runs one round with `run_round`, and handles the loss of a rank in it.

        If a rank is lost, a static run raises PeerError. An elastic run returns FailedResponse, or
        repeats the round if it belongs to the final average.
        """
        if request.exact:
            return self._final_rounds.wait_mean(request.sent, run_round)
        if self._ended_between_rounds:
            # The other ranks are computing the final average, which this round would not match.
            error = PeerError("training has finished in a round that this rank missed")
            return FailedResponse(error)

        self._set_header_flags()
        try:
            mean = run_round(request)
        except PeerError as error:
            self._group.handle_failure(error)  # raises in a static run
            # The round need not be repeated. This rank's progress stays in its model, and enters
            # the next snapshot of the fragment.
            return FailedResponse(error)
        self._record_round(request, mean)
        return mean

    def _set_header_flags(self) -> None:
        """Sets the requests that the round's status header carries to all members."""
        counters = self._replica.counters
        self._unfrozen = self._find_unfrozen()
        counters.request(RankRequestFlags.EXTEND, bool(self._unfrozen))
        # Ranks hear from the lighthouse at different times. Acting on that directly would make
        # them leave the generation after different rounds.
        is_change_due = self._rendezvous.is_change_requested or self._departure.is_due
        counters.request(RankRequestFlags.CHANGE, is_change_due)

    def _record_round(self, request: AllReduceMean, mean: AllReduceResult) -> None:
        replica = self._replica
        self._departure.count_round(request.sent, mean)
        self._generation = self._rendezvous.generation

        # A returning rank still trains alone if no other rank has contributed to the round.
        is_alone = replica.health is Health.RETURNING and mean.values is None
        if not is_alone:
            self._steps_at_round = replica.counters.local_steps

    def wait_between_rounds(self) -> None:
        """Applies any membership change that is due, which may be this rank's own departure.

        Raises PeerError if this rank cannot continue.
        """
        run_state = self._run_state
        if self._group.is_connected and run_state.membership.extension_due:
            self._wait_extended()

        if run_state.membership.change_due and self._departure.is_due:
            self._depart(f"the link is too slow to carry it within {MAX_DEPARTURE_S:g} s")
        elif run_state.membership.change_due or not self._group.is_connected:
            try:
                self.wait_reconfigured()
            except PeerError as error:
                if not self._replica.counters.is_leaving:
                    raise
                self._depart(str(error))  # a preempted rank leaves without the others

        self._ended_between_rounds = run_state.end is not None
        self._departure.before_snapshot()

    # Steps 2 to 5: the change

    def wait_reconfigured(self, final_offset: int = 0) -> None:
        """Connects to the members of the next generation, and synchronizes with them.

        `final_offset` is the number of elements of the final average that this rank has. Raises
        PeerError if the run has ended without this rank, or if no remaining rank has the model.
        """
        while True:
            self._group.wait_next_generation()
            if self._rendezvous.is_complete:  # all members have the final average
                return
            try:
                self._wait_synchronized(final_offset)
                return
            except PeerError as error:
                if isinstance(error, MalformedMessageError):
                    self._group.handle_failure(error)
                # If the connection has ended, another rank was lost, and the others try again.
                # Any other error would only recur.
                if self._group.is_connected:
                    raise

    def _wait_synchronized(self, final_offset: int) -> None:
        """Agrees with the new members on the state that the run continues from. Collective."""
        group = self._group
        run_state = self._run_state

        # All communication comes first, so a failure leaves the replica and run state unchanged.
        own_report = _encode_report(self._own_report(final_offset))
        payloads = group.wait_exchange("member status", own_report, EXCHANGE_TIMEOUT_S)
        reports = decode_reports(payloads, group.members)

        transition = plan_transition([report.status for report in reports])
        if transition is None:
            raise PeerError(MODEL_LOST_MESSAGE)
        source = reports[group.members.index(transition.source)]
        source_state = self._wait_run_state(transition)
        self._follow_source(source, transition, source_state)

        # The change may have interrupted the final average, of which members have different parts.
        final_offsets = []
        if run_state.end is not None:
            final_offsets = [report.final_offset for report in reports]
        self._final_rounds.set_offsets(final_offsets)

        # Ranks that have added parameters or written to them may have no common mean yet.
        has_new_mean = any(report.lacks_mean or report.added != source.added for report in reports)
        some_lack_mean = transition.some_lack_mean or has_new_mean
        run_state.set_members(group.members, some_lack_mean, group.is_local)
        self.changes += 1

    def _own_report(self, final_offset: int) -> MemberReport:
        replica = self._replica
        run_state = self._run_state
        health = replica.health
        # A rank that is catching up has another rank's run state, which is ahead of its own model.
        if not health.is_joining:
            self._samples_in_mean = max(0, run_state.samples)

        steps_alone = replica.counters.local_steps - self._steps_at_round
        status = MemberSyncState(
            rank=self._group.rank,
            generation=self._generation,
            round=run_state.round,
            health=health,
            steps_alone=steps_alone,
            has_ended=run_state.end is not None,
            samples=self._samples_in_mean,
            samples_alone=steps_alone * replica.counters.batch_size,
        )
        return MemberReport(
            status=status,
            position=replica.cycle.position,
            final_offset=final_offset,
            added=replica.layout.added,
            lacks_mean=replica.store.lacks_mean,
        )

    def _wait_run_state(self, transition: MembershipTransition) -> RunStateDict | None:
        """Returns the source's run state if this rank has missed rounds. Collective."""
        group = self._group
        if not transition.rejoining:
            return None
        own_state = b""
        if group.rank == transition.source:
            own_state = encode(self._run_state.state_dict())
        states = group.wait_exchange("run state", own_state, EXCHANGE_TIMEOUT_S)
        if group.rank not in transition.rejoining:
            return None
        state = states[group.members.index(transition.source)]
        return decode_run_state(state, f"rank {transition.source}")

    def _follow_source(
        self, source: MemberReport, transition: MembershipTransition, state: RunStateDict | None
    ) -> None:
        """Adopts the source's layout, its next fragment and, if it is given, its run `state`."""
        rank = self._group.rank
        # The layout comes first, because the source's position refers to its fragments.
        self._extend(source.added)
        if state is not None:
            self._adopt_run_state(state)

        if rank in transition.health:
            # The weights themselves arrive in the following rounds.
            self._replica.cycle.rejoin(source.position, transition.health[rank])
        elif self._run_state.end is None:
            # Only some ranks may have begun a failed round, and so be one fragment ahead.
            self._replica.cycle.resume_from(source.position)

        self._generation = source.status.generation
        self._rendezvous.mark_synchronized()

    def _adopt_run_state(self, state: RunStateDict) -> None:
        counters = self._replica.counters
        self._run_state.load_state_dict(state)
        self._departure.restart()
        is_new = not self._generation
        if is_new:  # its clock starts at the time that the run has reached
            counters.continue_clock(self._run_state.elapsed_s)

    # The departure of this rank

    def _wants_to_leave(self) -> bool:
        return self._replica.counters.is_leaving and self._run_state.end is None

    def _depart(self, obstacle: str) -> None:
        """Leaves the run. If some of this rank's progress is still unsent, `obstacle` says why."""
        self._departure.warn_if_incomplete(obstacle)
        self._run_state.end_now(EndReason.DEPARTED)
        self._group.leave()

    # Unfrozen parameters, on which all members also agree between two rounds

    def _wait_extended(self) -> None:
        """Adds the parameters that any rank has unfrozen to the layout. Collective."""
        layout = self._replica.layout
        own_votes = [name in self._unfrozen for name in layout.frozen]
        votes = torch.tensor(own_votes, dtype=torch.float64)

        try:
            self._group.wait_all_reduce(votes, torch.empty(0), self._timeout_s)
        except PeerError as error:
            self._group.handle_failure(error)
            return  # the membership change that follows gives all members the same layout

        added = sorted([*layout.added, *compress(layout.frozen, votes.tolist())])
        self._extend(added)
        self._run_state.membership.finish_extension()

    def _extend(self, added: list[str]) -> None:
        if added != self._replica.layout.added:
            self._replica.cycle.extend(added)
            self._departure.restart()

    # The end of the run

    def wait_final_confirmed(self, run_round: RoundFunction) -> None:
        """Waits until every member has the complete final average, and resends what some lack."""
        if self._group.is_elastic:
            self._final_rounds.wait_confirmed(run_round, EXCHANGE_TIMEOUT_S)
        # The lowest member is the final leader, but has to claim that. A rank that has missed the
        # confirmation may repeat it without the others, and be the lowest member too.
        if self._group.rank == self._run_state.members[0]:
            self._rendezvous.claim_leadership()


def _encode_report(report: MemberReport) -> bytes:
    status, *other_fields = report
    return encode([asdict(status), *other_fields])


def decode_reports(payloads: Sequence[bytes], members: Sequence[int]) -> list[MemberReport]:
    """Returns the report of each member. Raises MalformedMessageError."""
    reports = decode_all(payloads, members, "member status", schema=MemberReport)
    for rank, report in zip(members, reports, strict=True):
        sender = f"rank {rank}"
        require(report.status.rank == rank, sender, "member status", "it describes another rank")
    return reports


def decode_run_state(payload: bytes, sender: str) -> RunStateDict:
    """Returns the run state that the source has sent. Raises MalformedMessageError."""
    state = decode(payload, sender, "the run state", schema=RunStateDict)
    check_run_state(state, sender)
    return state

"""Applies membership changes between two rounds, and completes the final average if a rank is lost during it.

After a change, all members exchange their status and apply the result of `plan_transition`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from typing import NamedTuple

import torch

from lasgd.library.common.errors import PeerError
from lasgd.library.common.protocol import Amount, Count, decode_all, encode, malformed, require
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.communication.rendezvous.lighthouse_client import MODEL_LOST_MESSAGE
from lasgd.library.core.algorithm_requests import (
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    FailedResponse,
)
from lasgd.library.core.communication_controller import FragmentCount
from lasgd.library.core.flat_layout import FlatLayout, ModelFragment
from lasgd.library.core.membership_transition import (
    MAX_STEPS_ALONE,
    MemberSyncState,
    plan_transition,
)
from lasgd.library.core.replica import Replica
from lasgd.library.core.replica_health import Health
from lasgd.library.core.run_state import (
    MAX_DEPARTURE_S,
    EndReason,
    RunStateDict,
    SharedRunState,
    check_run_state,
)
from lasgd.library.runtime.membership.departure import Departure
from lasgd.library.runtime.membership.mean_transfer import MeanTransfer

EXCHANGE_TIMEOUT_S = 10.0

RoundFunction = Callable[[AllReduceMean], AllReduceResult]
"""Runs one all-reduce with the current members, or raises PeerError."""


class MemberReport(NamedTuple):
    """What each member sends to all others after a membership change."""

    status: MemberSyncState
    position: tuple[FragmentCount, Count]  # its `Replica.cycle_position`
    run_state: RunStateDict
    final_offset: Count  # the number of elements of the final average that it has
    bytes_per_s: Amount  # the rate of its fastest link
    added: dict[str, bool]  # its `FlatLayout.added`
    lacks_mean: bool


def decode_reports(payloads: Sequence[bytes], members: Sequence[int]) -> list[MemberReport]:
    """Returns the report of each member. Raises MalformedMessageError."""
    reports = decode_all(payloads, members, "member status", schema=MemberReport)
    for rank, report in zip(members, reports, strict=True):
        require(
            report.status.rank == rank,
            f"rank {rank}",
            "member status",
            "it is that of another rank",
        )
        check_run_state(report.run_state, f"rank {rank}")
    return reports


class MembershipManager:
    """Resynchronizes this rank with the others when ranks join, leave or fail.

    Runs on the communicator thread.
    """

    def __init__(
        self,
        group: RankGroup,
        replica: Replica,
        run_state: SharedRunState,
        timeout_s: float,
        mean_transfer: MeanTransfer | None = None,
        *,
        on_members: Callable[[Sequence[int]], None] = lambda members: None,
        on_layout: Callable[[FlatLayout], None] = lambda layout: None,
        find_unfrozen: Callable[[], dict[str, bool]] = dict,
    ):
        """Creates the manager of one rank.

        Args:
            mean_transfer: Without one, rounds are not quantized while a rank catches up.
            on_members: Called with the new members after each change, before the next round.
            on_layout: Called with the new layout after the averaged parameters have changed.
            find_unfrozen: Returns the parameters that this rank wants to add to the layout, in the
                form of `FlatLayout.added`.
        """
        self._on_members = on_members
        self._on_layout = on_layout
        self._find_unfrozen = find_unfrozen
        self._unfrozen: dict[str, bool] = {}
        self._group = group
        self._rendezvous = group.rendezvous
        self._replica = replica
        self._run_state = run_state
        self._mean_transfer = mean_transfer
        self._timeout_s = timeout_s
        self._generation = group.rendezvous.generation  # of the latest completed round
        self._steps_at_round = 0
        self._samples_in_mean = 0
        self._departure = Departure(replica, run_state)
        self._ended_between_rounds = False
        # for each member, how many elements of the final average it has
        self._final_offsets: list[int] = []
        group.rendezvous.has_model = not group.is_joining
        group.rendezvous.is_leaving = lambda: replica.counters.is_leaving and run_state.end is None

    def wait_between_rounds(self) -> None:
        """Applies a pending membership change, which may be this rank's own departure.

        Raises PeerError.
        """
        if self._group.is_connected and self._run_state.extension_due:
            self._wait_extended()
        if self._run_state.change_due and self._departure.is_due:
            self._depart(f"the link is too slow to carry it within {MAX_DEPARTURE_S:g} s")
        elif self._run_state.change_due or not self._group.is_connected:
            try:
                self.wait_reconfigured()
            except PeerError as error:
                if not self._replica.counters.is_leaving:
                    raise
                self._depart(str(error))  # a preempted rank leaves without the others
        self._ended_between_rounds = self._run_state.end is not None
        self._departure.before_snapshot()

    def _depart(self, obstacle: str) -> None:
        """Leaves the run.

        `obstacle` says why the other ranks lack some of this rank's progress, if they do.
        """
        self._departure.warn_if_incomplete(obstacle)
        self._run_state.end = EndReason.DEPARTED
        self._group.leave()

    def _wait_extended(self) -> None:
        """Adds the parameters that any rank has unfrozen to the layout. Collective."""
        layout = self._replica.layout
        policy = self._group.policy
        votes = [
            [name in self._unfrozen, self._unfrozen.get(name, False)] for name in layout.frozen
        ]
        table = torch.tensor(votes, dtype=torch.float64)
        timeout_s = self._timeout_s
        try:
            self._group.wait_all_reduce(
                table.view(-1),
                torch.empty(0),
                policy.round_timeout_s(timeout_s, EXCHANGE_TIMEOUT_S),
            )
        except PeerError as error:
            # the reconfiguration gives all members the same layout
            return policy.on_lost_rank(error)
        if self._mean_transfer is not None:
            self._mean_transfer.begin([], {})
        rows = zip(layout.frozen, table.tolist(), strict=True)
        self._extend(
            layout.added | {name: optimized > 0 for name, (changed, optimized) in rows if changed}
        )
        self._run_state.extension_due = False
        self._run_state.has_joining_ranks = True

    def _extend(self, added: Mapping[str, bool]) -> None:
        if added != self._replica.layout.added:
            self._replica.extend(added)
            self._departure.restart()
            self._on_layout(self._replica.layout)

    def wait_mean(
        self, request: AllReduceMean, run_round: RoundFunction
    ) -> AllReduceResult | FailedResponse:
        """Runs one round.

        If a rank is lost, raises PeerError or returns FailedResponse, as the policy says.

        A round of the final average is repeated instead of returning a FailedResponse.
        """
        if request.exact:
            return self._wait_final_mean(request.sent, run_round)
        if self._ended_between_rounds:
            return FailedResponse(
                PeerError("training has finished in a round that this rank missed")
            )
        counters = self._replica.counters
        self._unfrozen = self._find_unfrozen()
        counters.wants_extension, counters.lacks_mean = (
            bool(self._unfrozen),
            self._replica.store.lacks_mean,
        )
        counters.wants_change = self._rendezvous.is_change_requested or self._departure.is_due
        try:
            mean = run_round(request)
        except PeerError as error:
            self._group.policy.on_lost_rank(error)
            return FailedResponse(error)
        self._departure.count_round(request.sent, mean)
        self._generation = self._rendezvous.generation
        if self._replica.health is not Health.RETURNING or mean.values is not None:
            self._steps_at_round = counters.local_steps
        elif counters.local_steps - self._steps_at_round > MAX_STEPS_ALONE:
            # it still lacks the latest mean
            self._replica.rejoin(self._replica.cycle_position, Health.JOINING)
        return mean

    def _wait_final_mean(self, sent: AllReduceInput, run_round: RoundFunction) -> AllReduceResult:
        self._rendezvous.announce_end()
        begin = sent.begin
        while True:
            try:
                # which overwrites the buffer of `sent`
                if self._resend_final_fragments(begin, run_round):
                    sent = self._replica.snapshot(self._fragment_at(begin))
                is_known_elsewhere = any(offset > begin for offset in self._final_offsets)
                return self._run_final_round(sent, not is_known_elsewhere, run_round)
            except PeerError as error:
                self._group.policy.on_lost_rank(error)
                self.wait_reconfigured(begin)
                sent = self._replica.snapshot(self._fragment_at(begin))

    def wait_final_confirmed(self, run_round: RoundFunction) -> None:
        """Waits until every member has the complete final average, resending fragments where necessary."""
        size = self._replica.layout.size
        while self._group.policy.survives_lost_rank and not self._rendezvous.is_complete:
            try:
                self._resend_final_fragments(size, run_round)
                self._group.wait_exchange("final average", b"", EXCHANGE_TIMEOUT_S)
                self._rendezvous.is_complete = True
            except PeerError:
                self.wait_reconfigured(size)
        # A rank that has missed this confirmation may repeat it without the others, and be the
        # lowest member too.
        if self._group.rank == self._run_state.members[0]:
            self._rendezvous.claim_leadership()

    def _resend_final_fragments(self, end: int, run_round: RoundFunction) -> bool:
        """Resends the final average below offset `end` to ranks that missed it.

        Returns whether any rank had.

        Only the lowest rank that has a fragment sends it, because averaging equal values can change
        the last bit.
        """
        has_resent = False
        while (begin := min(self._final_offsets, default=end)) < end:
            sender = next(
                index for index, offset in enumerate(self._final_offsets) if offset > begin
            )
            sent = self._replica.adopted_mean(self._fragment_at(begin))
            self._run_final_round(sent, self._group.members[sender] == self._group.rank, run_round)
            has_resent = True
        return has_resent

    def _run_final_round(
        self, sent: AllReduceInput, contributes: bool, run_round: RoundFunction
    ) -> AllReduceResult:
        if not contributes:
            sent = AllReduceInput(sent.values.zero_(), 0.0, sent.begin)
        mean = run_round(AllReduceMean(sent, exact=True))
        self._final_offsets = [
            self._fragment_at(at).end if at == sent.begin else at for at in self._final_offsets
        ]
        return mean

    def _fragment_at(self, begin: int) -> ModelFragment:
        for fragment in self._replica.fragments:
            if fragment.begin == begin:
                return fragment
        raise malformed(
            "a member", "member status", f"no fragment of the final average begins at {begin:,}"
        )

    def wait_reconfigured(self, final_offset: int = 0) -> None:
        """Connects to the ranks that take part after a membership change and synchronizes with them.

        `final_offset` is the number of elements of the final average that this rank has. Raises
        PeerError if the run has ended without this rank, or if no remaining rank has the model.
        """
        while True:
            self._group.wait_next_generation()
            try:
                if not self._rendezvous.is_complete:
                    self._synchronize(final_offset)
                return
            except PeerError:
                if self._group.is_connected:
                    raise

    def _own_status(self) -> MemberSyncState:
        run_state = self._run_state
        counters = self._replica.counters
        health = self._replica.health
        # otherwise the run state is another rank's, and ahead of this rank's model
        if not health.is_joining:
            self._samples_in_mean = max(0, run_state.samples)
        steps_alone = counters.local_steps - self._steps_at_round
        return MemberSyncState(
            rank=self._group.rank,
            generation=self._generation,
            round=run_state.round,
            health=health,
            steps_alone=steps_alone,
            has_ended=run_state.end is not None,
            samples=self._samples_in_mean,
            samples_alone=steps_alone * counters.batch_size,
        )

    def _synchronize(self, final_offset: int) -> None:
        group = self._group
        run_state = self._run_state
        replica = self._replica
        counters = self._replica.counters
        status = self._own_status()
        rate = max((link.bytes_per_s for link in group.links().values()), default=0.0)
        state = run_state.state_dict()
        layout = [replica.layout.added, replica.store.lacks_mean]
        payload = encode(
            [asdict(status), replica.cycle_position, state, final_offset, rate, *layout]
        )
        reports = decode_reports(
            group.wait_exchange("member status", payload, EXCHANGE_TIMEOUT_S), group.members
        )
        statuses, positions, states, final_offsets, rates, additions, lack_mean = zip(
            *reports, strict=True
        )
        if (transition := plan_transition(statuses)) is None:
            raise PeerError(MODEL_LOST_MESSAGE)
        source = group.members.index(transition.source)
        self._extend(additions[source])
        if group.rank in transition.rejoining:
            run_state.load_state_dict(states[source])
            self._departure.restart()
            counters.saved_checkpoint = run_state.checkpoint
            if not self._generation:
                counters.earlier_s = run_state.elapsed_s
        if group.rank in transition.health:
            replica.rejoin(tuple(positions[source]), transition.health[group.rank])
        elif run_state.end is None:
            replica.resume_from(tuple(positions[source]))
        self._generation = statuses[source].generation
        self._rendezvous.has_model = True
        self._final_offsets = list(final_offsets) if run_state.end is not None else []
        run_state.set_members(
            group.members, transition.has_joining_ranks or any(additions), group.is_local
        )
        if self._mean_transfer is not None:
            receivers = {
                each.rank: each.round
                for each in statuses
                if transition.health.get(each.rank, Health.HEALTHY).is_joining
            }
            others = [index for index, rank in enumerate(group.members) if rank not in receivers]
            have_mean = all(
                additions[index] == additions[source] and not lack_mean[index] for index in others
            )
            senders = [
                group.members[index] for index in sorted(others, key=lambda index: -rates[index])
            ]
            self._mean_transfer.begin(senders if have_mean else [], receivers)
        self._on_members(group.members)

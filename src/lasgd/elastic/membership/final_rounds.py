"""Makes all ranks' models identical at the end of a run, even if ranks are lost meanwhile.

An ordinary round that fails is skipped, but the final average must give all ranks the same bits. It
takes one round per fragment, and a round in which a rank is lost may succeed on some ranks only:

1. After the membership change, each member reports how much of the final average it has.
2. A fragment that some member has is not averaged again. One member sends it with weight 1, and all
   others send weight 0.
3. A rank that has all fragments stays until every member has confirmed the same, because it may
   have to resend a fragment.

Afterwards, `wait_late_writes` and `wait_equal_buffers` copy what the final average lacks from one
rank to all.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor, nn

from lasgd.averaging.interface.requests import AllReduceInput, AllReduceMean, AllReduceResult
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.tensors.flat_layout import FlatLayout, ModelFragment
from lasgd.elastic.membership.initial_sync import sent_to_joining_ranks
from lasgd.errors import PeerError
from lasgd.network.messaging.protocol import malformed, require
from lasgd.network.rendezvous.broadcast import digest, wait_broadcast, wait_resized
from lasgd.network.rendezvous.group import RankGroup

RoundFunction = Callable[[AllReduceMean], AllReduceResult]
"""Runs one all-reduce with the current members, or raises PeerError."""


class FinalRounds:
    """Runs and repeats the rounds of the final average, on the communicator thread."""

    def __init__(
        self, group: RankGroup, replica: Replica, wait_reconfigured: Callable[[int], None]
    ):
        """Creates the object for one rank.

        `wait_reconfigured` applies a membership change, and calls `set_offsets`. Its argument is
        the number of elements of the final average that this rank has.
        """
        self._group = group
        self._replica = replica
        self._wait_reconfigured = wait_reconfigured
        # How many elements of the final average each member has. The list is empty until a
        # membership change, because all members have the same number until then.
        self._offsets: list[int] = []

    def set_offsets(self, offsets: Sequence[int]) -> None:
        """Records how many elements of the final average each member has reported."""
        self._offsets = list(offsets)

    def wait_mean(self, sent: AllReduceInput, run_round: RoundFunction) -> AllReduceResult:
        """Returns one fragment of the final average. Raises PeerError if the run must abort."""
        self._group.rendezvous.announce_end()
        begin = sent.begin
        while True:
            try:
                has_resent = self._resend_fragments(begin, run_round)
                if has_resent:  # that has overwritten the buffer of `sent`
                    sent = self._replica.snapshot(self._fragment_at(begin))
                # A member that has this fragment already resends it in the same round.
                is_known_elsewhere = any(offset > begin for offset in self._offsets)
                return self._run_round(sent, not is_known_elsewhere, run_round)
            except PeerError as error:
                self._group.handle_failure(error)  # raises in a static run
                self._wait_reconfigured(begin)
                sent = self._replica.snapshot(self._fragment_at(begin))

    def wait_confirmed(self, run_round: RoundFunction, timeout_s: float) -> None:
        """Waits until every member has all fragments. This rank must have them already."""
        rendezvous = self._group.rendezvous
        size = self._replica.layout.size
        while not rendezvous.is_complete:
            try:
                self._resend_fragments(size, run_round)
                self._group.wait_exchange("final average", b"", timeout_s)
                rendezvous.mark_complete()
            except PeerError:
                self._wait_reconfigured(size)

    def _resend_fragments(self, end: int, run_round: RoundFunction) -> bool:
        """Resends the fragments below offset `end` that any member lacks.

        Returns whether there were any.
        """
        has_resent = False
        while self._offsets and min(self._offsets) < end:
            begin = min(self._offsets)
            # Only one rank sends it, because averaging equal values can change the last bit.
            sender = next(index for index, offset in enumerate(self._offsets) if offset > begin)
            is_sender = self._group.members[sender] == self._group.rank
            sent = self._replica.final.adopted_mean(self._fragment_at(begin))
            self._run_round(sent, is_sender, run_round)
            has_resent = True
        return has_resent

    def _run_round(
        self, sent: AllReduceInput, contributes: bool, run_round: RoundFunction
    ) -> AllReduceResult:
        if not contributes:
            sent = AllReduceInput(sent.values.zero_(), 0.0, sent.begin)
        mean = run_round(AllReduceMean(sent, exact=True))
        # The members that were waiting for this fragment have it now.
        for index, offset in enumerate(self._offsets):
            if offset == sent.begin:
                self._offsets[index] = self._fragment_at(offset).end
        return mean

    def _fragment_at(self, begin: int) -> ModelFragment:
        for fragment in self._replica.fragments:
            if fragment.begin == begin:
                return fragment
        # The offset comes from another member's report.
        problem = f"no fragment of the final average begins at {begin:,}"
        raise malformed("a member", "member status", problem)


@torch.no_grad()
def wait_late_writes(
    group: RankGroup, layout: FlatLayout, written: Mapping[str, Tensor], timeout_s: float
) -> set[str]:
    """Overwrites the final average with the leader's `written` tensors, and returns their names.

    Collective. Raises PeerError.
    """
    slots = {slot.name: slot for slot in layout.slots}

    def synchronize() -> set[str]:
        names = group.wait_gather("late writes", list(written), timeout_s, schema=list[str])[0]
        leader = group.members[0]
        is_valid = set(names) <= slots.keys()
        require(is_valid, f"rank {leader}", "its late writes", "no such tensor exists")
        tensors = [slots[name].values() for name in names]
        if group.rank == leader:
            for tensor, values in zip(tensors, written.values(), strict=True):
                tensor.copy_(values)
        if tensors:
            wait_broadcast(group, tensors, timeout_s, leader, what="the last changes")
        return set(names)

    return group.wait_retrying(synchronize, timeout_s)


@torch.no_grad()
def wait_equal_buffers(
    group: RankGroup, model: nn.Module, layout: FlatLayout, has_trained: bool, timeout_s: float
) -> list[str]:
    """Copies the tensors that are not averaged from the lowest rank that has trained, as DDP does.

    These are integer, boolean and float64 buffers, buffers that began with infinity or changed
    their shape, and parameters that no optimizer trains, such as a moving average of the weights.
    Only tensors that differ are sent. Collective. Raises PeerError.

    If this rank has trained, returns the names of its buffers that the copy has changed, except for
    scalars such as counters.
    """
    tensors = sent_to_joining_ranks(model, layout)
    if not tensors or group.world_size == 1:
        return []
    buffers = {name: each for name, each in model.named_buffers() if has_trained and each.dim()}
    digests = {name: digest(buffer) for name, buffer in buffers.items()}

    def synchronize() -> None:
        source = wait_resized(group, tensors, has_trained, timeout_s)
        if source is not None:  # otherwise no rank has trained
            wait_broadcast(group, tensors, timeout_s, source, what="the final buffers")

    group.wait_retrying(synchronize, timeout_s)
    return [name for name, buffer in buffers.items() if digest(buffer) != digests[name]]

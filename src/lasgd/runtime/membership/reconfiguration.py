"""Lets members come and go between two rounds, where the group is an elastic one.

All members go through `wait_changed` after the same round. They tell each other where they stand, and go on from there:

    most of them         have finished the same round, and go on as if nothing had happened
    a returning rank     has missed rounds, because it stood still or was cut off. It takes the others' clock, sits out
                         one cycle of fragments, and keeps what it has learnt meanwhile (Replica.rejoin)
    a joining rank       has never been in the run, or was away for too long. It does the same, and takes the mean

The last exact average is a special case. A round of it that some members have missed is made up for by those who have
its mean, so that all end with the same bits.
"""

from __future__ import annotations

import json
import zlib
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from lasgd.core.health import Health
from lasgd.core.layout import Fragment
from lasgd.core.replica import Replica
from lasgd.core.requests import AllReduceMean, Contribution, Failure, Mean
from lasgd.core.run_state import EndReason, RunState
from lasgd.errors import PeerError
from lasgd.rendezvous.lighthouse import MODEL_LOST_MESSAGE, ElasticGroup
from lasgd.runtime.membership.broadcast import wait_broadcast

SETTLE_S = 10.0
"""Longest wait for what the members of a new epoch tell each other."""

MAX_STEPS_ALONE = 300
"""A rank that has taken more local steps alone comes back with the others' mean, not with what it has learnt: after so
many steps that is worth hardly anything, and after a thousand it does harm (docs/experiments.md)."""

CarryOut = Callable[[AllReduceMean], Mean]
"""Carries out one round in the present epoch. Raises PeerError."""


class Reconfigurer:
    """One rank's part in it. Used by the communicator."""

    def __init__(
        self,
        group: ElasticGroup,
        replica: Replica,
        run_state: RunState,
        not_averaged: Sequence[Tensor],
        membership_callbacks: Sequence[Callable[[Sequence[int]], None]],
        start_timeout_s: float,
    ):
        """`not_averaged`: the model's tensors that a newcomer gets from another member, within `start_timeout_s` each.

        `membership_callbacks` are called with the members of each new epoch, before its first round.
        """
        self._group, self._replica, self._run_state = group, replica, run_state
        self._not_averaged, self._membership_callbacks, self._start_timeout_s = (
            not_averaged,
            membership_callbacks,
            start_timeout_s,
        )
        self._lineage = group.epoch
        """The epoch of the latest finished round. Members with the same one and as many rounds agree on everything."""
        self._steps_at_round = 0
        self._rounds_after_last_step = 0
        self._pending: list[int] = []
        """In the last exact average: where the fragment begins whose mean each member lacks."""
        self._has_told_end = False
        group.has_begun = not group.is_joining

    def wait_between_rounds(self) -> None:
        """Enters the next epoch if it is due; or leaves, if this rank is to go and its work is in the mean."""
        if self._run_state.change_due and self._has_taught_all:
            self._run_state.end = EndReason.DEPARTED
            self._group.leave()
        elif self._group.needs_epoch or self._run_state.change_due:
            self.wait_changed()

    @property
    def _has_taught_all(self) -> bool:
        """This rank leaves, and every fragment has been averaged since its last local step."""
        return self._replica.counters.is_leaving and self._rounds_after_last_step >= len(self._replica.fragments)

    def wait_mean(self, request: AllReduceMean, carry_out: CarryOut) -> Mean | Failure:
        """Takes part in a round by `carry_out`, which may raise PeerError.

        A Failure means that the next epoch is due. Rounds of the last exact average do not fail: they are repeated.
        """
        if request.exact:
            return self._wait_exact(request, carry_out)
        if self._run_state.end is not None:
            return Failure(PeerError("the others have agreed on the end in a round that this rank has missed"))
        counters = self._replica.counters
        has_left = counters.has_left
        counters.wants_change = self._group.is_change_due or self._has_taught_all
        try:
            mean = carry_out(request)
        except PeerError as error:
            return Failure(error)
        self._rounds_after_last_step += has_left
        self._lineage, self._steps_at_round = self._group.epoch, self._replica.counters.local_steps
        return mean

    def _wait_exact(self, request: AllReduceMean, carry_out: CarryOut) -> Mean:
        if not self._has_told_end:
            self._has_told_end = True
            self._group.end()
        sent, begin = request.sent, request.sent.begin
        while True:
            try:
                if self._help(begin, carry_out):  # which has used the buffer that `sent` lies in
                    sent = self._replica.snapshot(self._fragment_at(begin))
                if any(lacking > begin for lacking in self._pending):  # they have its mean already
                    sent = Contribution(sent.values.zero_(), 0.0, begin)
                mean = carry_out(AllReduceMean(sent, exact=True))
                self._note_done(begin)
                return mean
            except PeerError:
                self.wait_changed(begin)
                sent = self._replica.snapshot(self._fragment_at(begin))

    def wait_all_done(self, carry_out: CarryOut) -> None:
        """After the last exact average: makes sure that every member has all of it."""
        end = self._replica.layout.size
        while not self._group.is_done:
            try:
                self._help(end, carry_out)
                self._group.wait_exchange("all done", b"", SETTLE_S)
                self._group.is_done = True
            except PeerError:
                self.wait_changed(end)

    def _help(self, begin: int, carry_out: CarryOut) -> bool:
        """Gives members that lack a mean before `begin` what the first of the others has of it.

        Returns whether there were any. The sum of several equal means would not be exact.
        """
        helped = False
        while (lacking := min(self._pending, default=begin)) < begin:
            sent = self._replica.adopted_mean(self._fragment_at(lacking))
            first = next(place for place, lacks in enumerate(self._pending) if lacks > lacking)
            if self._group.members[first] != self._group.rank:
                sent = Contribution(sent.values.zero_(), 0.0, sent.begin)
            carry_out(AllReduceMean(sent, exact=True))
            self._note_done(lacking)
            helped = True
        return helped

    def _note_done(self, begin: int) -> None:
        end = self._fragment_at(begin).end
        self._pending = [end if lacking == begin else lacking for lacking in self._pending]

    def _fragment_at(self, begin: int) -> Fragment:
        return next(fragment for fragment in self._replica.fragments if fragment.begin == begin)

    def wait_changed(self, lacks: int = 0) -> None:
        """Enters the next epoch, with whoever is in it. `lacks`: see `_pending`.

        Raises PeerError if the run has ended without this rank, or has lost everybody who knew its model.
        """
        while True:
            self._group.wait_next_epoch()
            if self._group.is_done:
                return
            try:
                self._settle(lacks)
                return
            except PeerError:
                if not self._group.needs_epoch:
                    raise

    def _settle(self, lacks: int) -> None:
        group, run_state, replica = self._group, self._run_state, self._replica
        own = {
            "rank": group.rank,
            "state": [self._lineage, run_state.round],
            "health": replica.health,
            "turn": replica.cycle_position,
            "clock": run_state.state_dict(),
            "lacks": lacks,
        }
        words = [json.loads(text) for text in group.wait_exchange("roll call", json.dumps(own).encode(), SETTLE_S)]
        reference = _reference(words)
        if reference is None:
            raise PeerError(MODEL_LOST_MESSAGE)
        has_joining_ranks = any(
            word["state"] != reference["state"] or word["health"] >= Health.JOINING for word in words
        )
        if own["state"] != reference["state"]:
            was_in = bool(self._lineage) and replica.health is not Health.JOINING
            alone = replica.counters.local_steps - self._steps_at_round
            self._follow(reference, Health.RETURNING if was_in and alone <= MAX_STEPS_ALONE else Health.JOINING)
        elif run_state.end is None:
            replica.resume_from(tuple(reference["turn"]))
        if newcomers := [word["rank"] for word in words if not word["state"][0]]:
            self._wait_completed(newcomers, source=reference["rank"])
        self._lineage, group.has_begun = reference["state"][0], True
        self._pending = [word["lacks"] for word in words] if run_state.end is not None else []
        run_state.set_members(group.members, has_joining_ranks)
        for hear in self._membership_callbacks:
            hear(group.members)

    def _wait_completed(self, newcomers: Sequence[int], source: int) -> None:
        """Gives newcomers what is not averaged, as far as theirs differs from that of rank `source`.

        Nobody averages meanwhile, and large frozen weights take long to travel, but most newcomers have loaded the same
        ones. The other members do not read theirs, which would take time from their local steps.
        """
        group, tensors, timeout_s = self._group, self._not_averaged, self._start_timeout_s
        own = [_checksum(tensor) for tensor in tensors] if group.rank in (source, *newcomers) else None
        told = [json.loads(text) for text in group.wait_exchange("not averaged", json.dumps(own).encode(), timeout_s)]
        of_each = zip(tensors, *(sums for sums in told if sums is not None), strict=True)
        wait_broadcast(
            group,
            [tensor for tensor, *sums in of_each if len(set(sums)) > 1],
            timeout_s,
            source,
            group.rank in newcomers,
        )

    def _follow(self, reference: dict[str, Any], health: Health) -> None:
        self._run_state.load_state_dict(reference["clock"])
        self._replica.rejoin(tuple(reference["turn"]), health)
        counters = self._replica.counters
        counters.saved_checkpoint = self._run_state.checkpoint
        if not self._lineage:
            counters.earlier_s = self._run_state.elapsed_s


def _checksum(tensor: Tensor) -> int:
    """A CRC, because a sum would not tell the order of the elements, and hashes take several times as long."""
    return zlib.crc32(tensor.detach().contiguous().cpu().view(-1).view(torch.uint8).numpy().data)


def _reference(words: list[dict[str, Any]]) -> dict[str, Any] | None:
    """The member from whom the others go on: one of the largest set that agrees on everything, and well if any is."""
    known = [word for word in words if word["state"][0] and word["health"] != Health.JOINING]
    if not known:
        return None
    ended = [word for word in known if word["clock"]["end"]]  # an agreed end holds for all
    sizes = Counter(tuple(word["state"]) for word in known)
    return min(ended or known, key=lambda word: (-sizes[tuple(word["state"])], -word["state"][1], word["health"]))

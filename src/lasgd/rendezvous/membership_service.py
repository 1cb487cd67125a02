"""Who is in: a service of the store's server, by which the ranks of an elastic run learn who averages together.

The server decides alone, so nobody votes. A set of ranks that average together is an epoch. Ranks tell the server that
they are there, several times a second. When one falls silent, leaves or wants to join, the others ask for the next
epoch, and the server answers all of them at once, with the same ranks.

    number  which number a rank gets that is about to start
    enter   wait for the next epoch; the first one waits for its founders
    beat    I am there; the answer says whether the next epoch is due
    apart   I cannot connect to these ranks, though they are there
    leave   I am gone, and nobody should wait for me
    end     the run has come to its end, so nobody can join any more; who is in may still ask for the next epoch

If all who had the run's model are lost, ranks that resume the run from a checkpoint begin it anew.

If some cannot connect to each other, the next epoch has the largest group that can. Whoever is left out is tried again
after a while, each time a longer one.

Nothing here is lost with the server: one that is started again at the same address learns all of it from the beats, and
meanwhile the ranks average in the epoch that they have.
"""

from __future__ import annotations

import json
import os
import time
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

from lasgd.network.key_value_service import Answer, Refused

HEARTBEAT_TIMEOUT_S = 1.2
"""Seconds without a beat, after which a rank counts as gone."""

PATIENCE_S = 8.0
"""Seconds that an epoch waits for a rank that beats, but does not ask to be in it. Longer than members take to find
that they cannot connect (elastic.py), or those who find it first would go on alone."""

INITIAL_MEMBERS_TIMEOUT_S = 30.0
"""Seconds that the first epoch waits for all of its founders."""

MAX_ROUND_S = 300.0
"""Seconds after which those who wait for members to finish their round go on without them."""

LOST_S = 10.0
"""Seconds without a word from anybody who has the run's model, after which it counts as lost."""

APART_S = (15.0, 600.0)
"""Seconds after which two ranks that could not connect are tried together again: at first, and at most."""

MAX_RANKS = 10_000


@dataclass(eq=False)
class _Known:
    """What the server knows of one process."""

    rank: int  # -1: it has none yet
    heard_s: float
    epoch: str = ""  # the latest one that it was told; "" if there was none
    is_at_work: bool = False  # it has the run's model
    is_ending: bool = False  # it knows that the run has come to its end
    is_done: bool = False  # it has the last average, and knows that the others have it
    answer: Answer | None = None  # it waits for the next epoch
    asked_s: float = 0.0  # since when
    founds: bool = False  # it has not yet heard whether the run goes on already
    resumes: bool = False  # it has a checkpoint


class MembershipService:
    """Belongs to the server's thread."""

    verbs: Collection[str] = ("number", "enter", "beat", "apart", "leave", "end")

    def __init__(self, founders: int = 1, now_s: Callable[[], float] = time.monotonic, is_new: bool = False):
        """The first epoch waits for so many `founders`. `is_new`: there was no server at this address before."""
        self._founders, self._now_s = founders, now_s
        self._known: dict[str, _Known] = {}  # by name
        self._epoch = ""
        self._next_rank = 0
        self._apart: dict[frozenset[int], tuple[float, float]] = {}  # until when two ranks are, and for how long in all
        self._members: list[int] = []  # of the present epoch
        self._has_failed = False  # the present epoch cannot go on
        self._is_done = False  # all members have the last average
        self._is_resumed = False  # ranks with checkpoints are about to begin the run anew
        self._at_work_s: float | None = None  # when somebody who has the run's model was heard last
        self._lost: set[str] = set()  # founders that were there and are gone
        self.has_ended = False
        """The members have agreed on the end."""
        self.present: tuple[int, ...] = ()
        """The ranks that average together. Any thread may read it."""
        self._ready_s = now_s() + (0.0 if is_new else HEARTBEAT_TIMEOUT_S)
        self._waiting_for_number: list[Answer] = []
        self._founding_s: float | None = None  # when the first founder asked

    def asked(self, verb: str, arguments: list[bytes], answer: Answer) -> None:
        """Meets a request: a JSON object with the name of the process, its rank (-1: none yet) and its epoch.

        `number` comes without it.
        """
        if verb == "number":
            self._waiting_for_number.append(answer)
            self._give_numbers()
            return
        word = json.loads(arguments[0])
        name, rank, epoch = str(word["name"]), int(word["rank"]), str(word["epoch"])
        self._is_done |= bool(word.get("is_done"))
        if verb == "end":
            self.has_ended = True
            if name in self._known:
                self._known[name].is_ending = True
            answer([b"{}"])
            self._decide()
        elif verb == "apart":
            for other in word["ranks"]:
                self._note_apart(frozenset({rank, int(other)}))
            answer([b"{}"])
        elif verb == "leave":
            self._forget(name)
            answer([b"{}"])
            self._decide()
        else:
            known = self._known.get(name) or self._new(name, rank, epoch)
            known.heard_s = self._now_s()
            known.is_at_work, known.is_done = bool(word.get("is_at_work")), bool(word.get("is_done"))
            known.is_ending = bool(word.get("is_ending"))
            self.has_ended |= known.is_ending
            if known.is_at_work:
                self._at_work_s = known.heard_s
            if not self._epoch or not self._can_decide:
                # A server that has been started again learns from the others what most of them are in.
                epochs = Counter(other.epoch for other in self._known.values() if other.epoch)
                self._epoch = max(epochs, key=epochs.__getitem__, default="")
            self._next_rank = max(self._next_rank, known.rank + 1, int(word.get("highest", -1)) + 1)
            if verb == "beat":
                is_due = self._can_decide and any(other.answer is not None for other in self._together())
                has_failed = self._can_decide and (self._has_failed or epoch != self._epoch)
                answer([json.dumps({"is_change_due": is_due, "has_failed": has_failed}).encode()])
            else:
                self._enter(known, word, answer)

    def tick(self, now_s: float) -> None:
        """Forgets those who are silent, and decides if nobody else is to be waited for."""
        together = self._together()
        for name, known in list(self._known.items()):
            if now_s - known.heard_s > HEARTBEAT_TIMEOUT_S:
                self._forget(name)
                self._has_failed |= bool(known.epoch) and known.epoch == self._epoch and known in together
        self._give_numbers()
        self._decide()
        self.present = tuple(sorted(known.rank for known in self._known.values() if known.epoch))

    def _give_numbers(self) -> None:
        while self._waiting_for_number and self._can_decide:  # else a lost rank's number might be given again
            self._waiting_for_number.pop(0)(
                [json.dumps({"has_ended": self.has_ended, "rank": self._next_rank}).encode()]
            )
            self._next_rank += 1

    def _enter(self, known: _Known, word: dict[str, Any], answer: Answer) -> None:
        if known.answer is None:  # else it only asks again
            known.asked_s = self._now_s()
        known.answer, known.founds, known.resumes = answer, bool(word.get("founds")), bool(word.get("resumes"))
        if known.founds and self._founding_s is None:
            self._founding_s = known.asked_s
        self._has_failed |= bool(self._epoch) and word.get("failed") == self._epoch
        if self._epoch and known.epoch == self._epoch != word.get("latest", self._epoch) and not self._has_failed:
            _reply(known, self._told(known))  # the first answer came when it had just given up its question
        self._decide()

    def _told(self, known: _Known) -> dict[str, Any]:
        return {"epoch": self._epoch, "rank": known.rank, "members": self._members}

    def _forget(self, name: str) -> None:
        if self._known.pop(name, None) is not None and not any(known.is_at_work for known in self._known.values()):
            self._lost.add(name)

    def _is_too_late(self, known: _Known) -> bool:
        """The run has ended, and nobody is left who could tell this one how."""
        if self._is_done:
            return not known.is_done and known.epoch != self._epoch
        if not self.has_ended or known.is_ending or (known.epoch and known.epoch == self._epoch):
            return False
        return not known.epoch or not any(other.is_ending for other in self._known.values())

    def _note_apart(self, pair: frozenset[int]) -> None:
        until_s, lasted_s = self._apart.get(pair, (0.0, 0.0))
        if until_s <= self._now_s():  # else the other one has just said the same
            lasts_s = min(max(APART_S[0], 2 * lasted_s), APART_S[1])
            self._apart[pair] = (self._now_s() + lasts_s, lasts_s)

    def _together(self) -> list[_Known]:
        """Those who can be in one epoch: all, but for the fewest who cannot connect to one of the others."""
        now_s, known = self._now_s(), list(self._known.values())
        apart = [pair for pair, (until_s, _) in self._apart.items() if until_s > now_s]
        while apart:
            here = {each.rank: each for each in known}
            apart = [pair for pair in apart if pair <= here.keys()]
            if apart:
                # Newcomers go first, and then whoever reaches the fewest.
                worst = Counter(rank for pair in apart for rank in pair)
                known.remove(here[max(worst, key=lambda rank: (not here[rank].is_at_work, worst[rank], rank))])
        return known

    def _new(self, name: str, rank: int, epoch: str) -> _Known:
        self._lost.discard(name)
        if len(self._known) >= MAX_RANKS:
            raise Refused(f"{MAX_RANKS:,} ranks are in already")
        if any(other.rank == rank for other in self._known.values()):
            rank = -1
        known = self._known[name] = _Known(rank, self._now_s(), epoch)
        return known

    @property
    def _can_decide(self) -> bool:
        """The server is old enough to have heard of all members of an epoch that was there before it."""
        return self._now_s() >= self._ready_s

    def _decide(self) -> None:
        """Answers all who wait for the next epoch, as soon as everybody who is there does."""
        if not self._can_decide:
            return
        at_work = sorted(known.rank for known in self._known.values() if known.is_at_work)
        together = self._together()
        founders = self._founders - len(self._lost) - (len(self._known) - len(together))
        self._turn_away(together)
        self._is_resumed &= not at_work
        if self._is_resumed:
            together = [known for known in together if known.founds and known.resumes]  # the others join them later
        for known in together:
            if known.answer is not None and known.rank < 0:
                known.rank, self._next_rank = self._next_rank, self._next_rank + 1
            if known.founds and at_work:  # it gets ready to join first, and asks again then
                _reply(known, {"is_running": True, "rank": known.rank, "members": at_work})
        waiting = [known for known in together if known.answer is not None]
        if not waiting:
            return
        if not at_work and self._at_work_s is not None:
            self._begin_anew(waiting)
        elif (at_work or self._are_enough(len(waiting), founders)) and not self._must_wait(waiting, together):
            self._begin_epoch(waiting)

    def _turn_away(self, together: list[_Known]) -> None:
        """Tells those who cannot be in the next epoch why."""
        for known in self._known.values():
            if self._is_too_late(known):
                _reply(known, {"has_ended": True})
            elif self._is_done and not known.is_done:
                _reply(known, {"is_done": True})
            elif known not in together:
                _reply(known, {"is_apart": True})

    def _begin_anew(self, waiting: list[_Known]) -> None:
        """All who had the run's model are lost, or silent: only ranks with a checkpoint can go on."""
        now_s = self._now_s()
        if self._at_work_s is None or now_s - self._at_work_s < LOST_S:
            return
        for known in waiting:
            if not (known.founds and known.resumes):
                _reply(known, {"is_lost": True})
        if any(known.answer is not None for known in waiting):
            self._at_work_s, self._founding_s, self._lost, self._is_resumed = None, now_s, set(), True

    def _are_enough(self, waiting: int, founders: int) -> bool:
        """Whether the run can begin."""
        return waiting >= founders or (
            self._founding_s is not None and self._now_s() - self._founding_s >= INITIAL_MEMBERS_TIMEOUT_S
        )

    def _must_wait(self, waiting: list[_Known], together: list[_Known]) -> bool:
        """Whether members of the present epoch are still to come: they may be in the middle of a round."""
        if not any(known.answer is None and known.epoch == self._epoch for known in together):
            return False
        now_s, members = self._now_s(), [known for known in waiting if known.epoch and known.epoch == self._epoch]
        # If one member has left the round, the others do so soon. Whoever comes from elsewhere waits for its end.
        return now_s - min(known.asked_s for known in waiting) < MAX_ROUND_S and not any(
            now_s - known.asked_s >= PATIENCE_S for known in members
        )

    def _begin_epoch(self, members: list[_Known]) -> None:
        self._epoch, self._has_failed = os.urandom(8).hex(), False
        self._members = sorted(known.rank for known in members)
        for known in members:
            known.epoch = self._epoch
            _reply(known, self._told(known))


def _reply(known: _Known, said: dict[str, Any]) -> None:
    if known.answer is not None:
        answer, known.answer = known.answer, None
        answer([json.dumps(said).encode()])

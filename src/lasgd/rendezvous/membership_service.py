"""Who is in: a service of the store's server, by which the ranks of an elastic run learn who averages together.

The server decides alone, so nobody votes. A set of ranks that average together is a generation. Ranks tell the server that
they are there, several times a second. When one falls silent, leaves or wants to join, the others ask for the next
generation, and the server answers all of them at once, with the same ranks.

    number  which number a rank gets that is about to start
    enter   wait for the next generation; the first one waits for its founders
    beat    I am there; the answer says whether the next generation is due
    apart   I cannot connect to these ranks, though they are there
    leave   I am gone, and nobody should wait for me
    end     the run has come to its end, so nobody can join any more; who is in may still ask for the next generation

If all who had the run's model are lost, ranks that resume the run from a checkpoint begin it anew.

If some cannot connect to each other, the next generation has the largest group that can. Whoever is left out is tried again
after a while, each time a longer one.

Nothing here is lost with the server: one that is started again at the same address learns all of it from the beats, and
meanwhile the ranks average in the generation that they have.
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
"""Seconds that a generation waits for a rank that beats, but does not ask to be in it. Longer than members take to find
that they cannot connect (elastic.py), or those who find it first would go on alone."""

INITIAL_MEMBERS_TIMEOUT_S = 30.0
"""Seconds that the first generation waits for all of its founders."""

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
    generation: str = ""  # the latest one that it was told; "" if there was none
    has_model: bool = False  # it has the run's model
    is_ending: bool = False  # it knows that the run has come to its end
    is_complete: bool = False  # it has the last average, and knows that the others have it
    answer: Answer | None = None  # it waits for the next generation
    asked_s: float = 0.0  # since when
    is_starting: bool = False  # it has not yet heard whether the run goes on already
    resumes: bool = False  # it has a checkpoint


class MembershipService:
    """Belongs to the server's thread."""

    verbs: Collection[str] = ("allocate_rank", "next_generation", "heartbeat", "unreachable", "leave", "end")

    def __init__(self, founders: int = 1, now_s: Callable[[], float] = time.monotonic, is_new: bool = False):
        """The first generation waits for so many `founders`. `is_new`: there was no server at this address before."""
        self._founders, self._now_s = founders, now_s
        self._known: dict[str, _Known] = {}  # by name
        self._generation = ""
        self._next_rank = 0
        self._apart: dict[frozenset[int], tuple[float, float]] = {}  # until when two ranks are, and for how long in all
        self._members: list[int] = []  # of the present generation
        self._has_failed = False  # the present generation cannot go on
        self._is_complete = False  # all members have the last average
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
        """Meets a request: a JSON object with the name of the process, its rank (-1: none yet) and its generation.

        `number` comes without it.
        """
        if verb == "allocate_rank":
            self._waiting_for_number.append(answer)
            self._give_numbers()
            return
        word = json.loads(arguments[0])
        name, rank, generation = str(word["name"]), int(word["rank"]), str(word["generation"])
        self._is_complete |= bool(word.get("is_complete"))
        if verb == "end":
            self.has_ended = True
            if name in self._known:
                self._known[name].is_ending = True
            answer([b"{}"])
            self._decide()
        elif verb == "unreachable":
            for other in word["ranks"]:
                self._note_apart(frozenset({rank, int(other)}))
            answer([b"{}"])
        elif verb == "leave":
            self._forget(name)
            answer([b"{}"])
            self._decide()
        else:
            known = self._known.get(name) or self._new(name, rank, generation)
            known.heard_s = self._now_s()
            known.has_model, known.is_complete = bool(word.get("has_model")), bool(word.get("is_complete"))
            known.is_ending = bool(word.get("is_ending"))
            self.has_ended |= known.is_ending
            if known.has_model:
                self._at_work_s = known.heard_s
            if not self._generation or not self._can_decide:
                # A server that has been started again learns from the others what most of them are in.
                generations = Counter(other.generation for other in self._known.values() if other.generation)
                self._generation = max(generations, key=generations.__getitem__, default="")
            self._next_rank = max(self._next_rank, known.rank + 1, int(word.get("max_rank", -1)) + 1)
            if verb == "heartbeat":
                is_due = self._can_decide and any(other.answer is not None for other in self._together())
                has_failed = self._can_decide and (self._has_failed or generation != self._generation)
                answer([json.dumps({"is_change_requested": is_due, "has_failed": has_failed}).encode()])
            else:
                self._enter(known, word, answer)

    def tick(self, now_s: float) -> None:
        """Forgets those who are silent, and decides if nobody else is to be waited for."""
        together = self._together()
        for name, known in list(self._known.items()):
            if now_s - known.heard_s > HEARTBEAT_TIMEOUT_S:
                self._forget(name)
                self._has_failed |= (
                    bool(known.generation) and known.generation == self._generation and known in together
                )
        self._give_numbers()
        self._decide()
        self.present = tuple(sorted(known.rank for known in self._known.values() if known.generation))

    def _give_numbers(self) -> None:
        while self._waiting_for_number and self._can_decide:  # else a lost rank's number might be given again
            self._waiting_for_number.pop(0)(
                [json.dumps({"has_ended": self.has_ended, "rank": self._next_rank}).encode()]
            )
            self._next_rank += 1

    def _enter(self, known: _Known, word: dict[str, Any], answer: Answer) -> None:
        if known.answer is None:  # else it only asks again
            known.asked_s = self._now_s()
        known.answer, known.is_starting, known.resumes = (
            answer,
            bool(word.get("is_starting")),
            bool(word.get("resumes")),
        )
        if known.is_starting and self._founding_s is None:
            self._founding_s = known.asked_s
        self._has_failed |= bool(self._generation) and word.get("failed") == self._generation
        if (
            self._generation
            and known.generation == self._generation != word.get("assigned", self._generation)
            and not self._has_failed
        ):
            _reply(known, self._told(known))  # the first answer came when it had just given up its question
        self._decide()

    def _told(self, known: _Known) -> dict[str, Any]:
        return {"generation": self._generation, "rank": known.rank, "members": self._members}

    def _forget(self, name: str) -> None:
        if self._known.pop(name, None) is not None and not any(known.has_model for known in self._known.values()):
            self._lost.add(name)

    def _is_too_late(self, known: _Known) -> bool:
        """The run has ended, and nobody is left who could tell this one how."""
        if self._is_complete:
            return not known.is_complete and known.generation != self._generation
        if not self.has_ended or known.is_ending or (known.generation and known.generation == self._generation):
            return False
        return not known.generation or not any(other.is_ending for other in self._known.values())

    def _note_apart(self, pair: frozenset[int]) -> None:
        until_s, lasted_s = self._apart.get(pair, (0.0, 0.0))
        if until_s <= self._now_s():  # else the other one has just said the same
            lasts_s = min(max(APART_S[0], 2 * lasted_s), APART_S[1])
            self._apart[pair] = (self._now_s() + lasts_s, lasts_s)

    def _together(self) -> list[_Known]:
        """Those who can be in one generation: all, but for the fewest who cannot connect to one of the others."""
        now_s, known = self._now_s(), list(self._known.values())
        apart = [pair for pair, (until_s, _) in self._apart.items() if until_s > now_s]
        while apart:
            here = {each.rank: each for each in known}
            apart = [pair for pair in apart if pair <= here.keys()]
            if apart:
                # Newcomers go first, and then whoever reaches the fewest.
                worst = Counter(rank for pair in apart for rank in pair)
                known.remove(here[max(worst, key=lambda rank: (not here[rank].has_model, worst[rank], rank))])
        return known

    def _new(self, name: str, rank: int, generation: str) -> _Known:
        self._lost.discard(name)
        if len(self._known) >= MAX_RANKS:
            raise Refused(f"{MAX_RANKS:,} ranks are in already")
        if any(other.rank == rank for other in self._known.values()):
            rank = -1
        known = self._known[name] = _Known(rank, self._now_s(), generation)
        return known

    @property
    def _can_decide(self) -> bool:
        """The server is old enough to have heard of all members of a generation that was there before it."""
        return self._now_s() >= self._ready_s

    def _decide(self) -> None:
        """Answers all who wait for the next generation, as soon as everybody who is there does."""
        if not self._can_decide:
            return
        at_work = sorted(known.rank for known in self._known.values() if known.has_model)
        together = self._together()
        founders = self._founders - len(self._lost) - (len(self._known) - len(together))
        self._turn_away(together)
        self._is_resumed &= not at_work
        if self._is_resumed:
            together = [
                known for known in together if known.is_starting and known.resumes
            ]  # the others join them later
        for known in together:
            if known.answer is not None and known.rank < 0:
                known.rank, self._next_rank = self._next_rank, self._next_rank + 1
            if known.is_starting and at_work:  # it gets ready to join first, and asks again then
                _reply(known, {"is_running": True, "rank": known.rank, "members": at_work})
        waiting = [known for known in together if known.answer is not None]
        if not waiting:
            return
        if not at_work and self._at_work_s is not None:
            self._begin_anew(waiting)
        elif (at_work or self._are_enough(len(waiting), founders)) and not self._must_wait(waiting, together):
            self._begin_generation(waiting)

    def _turn_away(self, together: list[_Known]) -> None:
        """Tells those who cannot be in the next generation why."""
        for known in self._known.values():
            if self._is_too_late(known):
                _reply(known, {"has_ended": True})
            elif self._is_complete and not known.is_complete:
                _reply(known, {"is_complete": True})
            elif known not in together:
                _reply(known, {"is_partitioned": True})

    def _begin_anew(self, waiting: list[_Known]) -> None:
        """All who had the run's model are lost, or silent: only ranks with a checkpoint can go on."""
        now_s = self._now_s()
        if self._at_work_s is None or now_s - self._at_work_s < LOST_S:
            return
        for known in waiting:
            if not (known.is_starting and known.resumes):
                _reply(known, {"is_lost": True})
        if any(known.answer is not None for known in waiting):
            self._at_work_s, self._founding_s, self._lost, self._is_resumed = None, now_s, set(), True

    def _are_enough(self, waiting: int, founders: int) -> bool:
        """Whether the run can begin."""
        return waiting >= founders or (
            self._founding_s is not None and self._now_s() - self._founding_s >= INITIAL_MEMBERS_TIMEOUT_S
        )

    def _must_wait(self, waiting: list[_Known], together: list[_Known]) -> bool:
        """Whether members of the present generation are still to come: they may be in the middle of a round."""
        if not any(known.answer is None and known.generation == self._generation for known in together):
            return False
        now_s, members = (
            self._now_s(),
            [known for known in waiting if known.generation and known.generation == self._generation],
        )
        # If one member has left the round, the others do so soon. Whoever comes from elsewhere waits for its end.
        return now_s - min(known.asked_s for known in waiting) < MAX_ROUND_S and not any(
            now_s - known.asked_s >= PATIENCE_S for known in members
        )

    def _begin_generation(self, members: list[_Known]) -> None:
        self._generation, self._has_failed = os.urandom(8).hex(), False
        self._members = sorted(known.rank for known in members)
        for known in members:
            known.generation = self._generation
            _reply(known, self._told(known))


def _reply(known: _Known, said: dict[str, Any]) -> None:
    if known.answer is not None:
        answer, known.answer = known.answer, None
        answer([json.dumps(said).encode()])

"""A group whose members come and go: one GlooTransport after another, each for an epoch, in which nobody comes or goes.

The roster (see roster.py) says who is in. If it cannot be reached, the present epoch goes on; only the next one has to
wait for it.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any, TypeVar

import torch.distributed as dist
from torch import Tensor

from lasgd.errors import ConfigurationError, PeerError, format_ranks
from lasgd.network.secret import Secret
from lasgd.network.sockets import parse_address
from lasgd.network.store_client import SharedStore, StoreClient
from lasgd.transport.base import Transport
from lasgd.transport.gloo_transport import GlooTransport

T = TypeVar("T")

BEAT_S = 0.2
"""Interval at which a rank tells the roster that it is there."""
ANSWER_S = 2.0
"""Longest wait for the answer to a beat."""
VALUES_S = 10.0
"""Longest wait for values that the members have told each other, which may be long."""
CONNECT_S = 5.0
"""Longest wait for the members of a new epoch to connect."""
ALONE_S = 600.0
"""Longest time for which a rank trains on without a lighthouse that could tell it of others."""
APART_S = 1.0
"""Pause before a rank that cannot connect to the others asks whether it is to try again."""
AGAIN_S = 0.2
"""Pause before the roster is asked once more."""
MANY_FAILURES = 10
KEPT_EPOCHS = 4
"""Members that stood still may still be in one of these."""

MODEL_LOST_MESSAGE = "nobody is left who has the run's model. Resume the run from its newest checkpoint, with --resume"

FOR_NEWCOMERS = ("data", "settings", "model")
"""Topics in which a newcomer has to agree with the founders."""


def allocate_rank(lighthouse: StoreClient) -> int:
    """A number for a rank that is about to start: its RANK. Raises PeerError if nobody can join any more."""
    try:
        [answer] = lighthouse.request("number", timeout_s=ANSWER_S)
    except TimeoutError as error:
        raise PeerError(f"{error}. Is the run's lighthouse at {lighthouse.address} running?") from error
    told = json.loads(answer)
    if told["has_ended"]:
        raise PeerError(f"the run at {lighthouse.address} has ended")
    return int(told["rank"])


class ElasticGroup:
    """See `lasgd.transport.base.Transport`; `rank` stays the same for life, while `members` change with every epoch.

    Before a newcomer's first epoch its `members` are the lowest rank of the run that goes on, and itself.
    """

    def __init__(self, address: str, secret: Secret, start_timeout_s: float, rank: int = -1, resumes: bool = False):
        """Joins the founders of a run, or gets ready to join one that goes on. `address` is that of the roster.

        `rank`: the one to take if it is free; -1: any. `resumes`: this rank has a checkpoint, so it may begin a run
        anew that has lost all others. Raises PeerError.
        """
        self.rank, self.members = rank, (rank,)
        self.is_joining = False
        """This rank has to join a run that goes on."""
        self.epoch = ""
        self.is_change_due = False
        """Somebody waits for the next epoch."""
        self.needs_epoch = True
        """There is no epoch, or it has failed."""
        self.address, self._name = address, os.urandom(8).hex()
        self._client = StoreClient(address, secret)
        self._store = SharedStore(self._client, timeout_s=VALUES_S)
        self._now: GlooTransport | None = None
        self._bytes_sent = 0
        self._kept: dict[str, bytes] = {}  # by topic
        self._unreached: list[int] = []  # to whom this rank could not connect when it last tried in vain
        self._highest = rank  # that this rank has heard of
        self._latest = ""  # the latest epoch that the roster has told
        self._epochs: deque[str] = deque(maxlen=1000)  # those whose keys the store may still hold, the oldest first
        self._failures = 0  # in a row, to get into the next epoch
        self._resumes = resumes
        self._is_ending = self._has_ended = self._is_alone = False
        self.is_done = False
        """All members have the last average. Whoever learns it first sets it."""
        self.has_begun = False
        """The founders have compared their models: whoever comes from now on is a newcomer."""
        self._leaving = threading.Event()
        self._beating = threading.Thread(target=self._beat, name="lasgd-beat", daemon=True)
        self._beating.start()
        try:
            self._wait_founded(time.monotonic() + start_timeout_s)
        except BaseException:
            self.leave()
            raise

    @classmethod
    def wait_entered(cls, address: str, start_timeout_s: float, resumes: bool = False) -> ElasticGroup:
        """The group of the run whose roster is at `address`, with the secret and RANK that the environment has.

        Raises ConfigurationError without a secret.
        """
        secret = Secret.from_environment()
        if secret is None:
            raise ConfigurationError(
                f"the run at {address} asks for its secret. Set LASGD_SECRET to what `lasgd lighthouse` has printed"
            )
        return cls(address, secret, start_timeout_s, int(os.environ.get("LASGD_RANK") or -1), resumes)

    def wait_agreed(self, step: Callable[[], T], timeout_s: float) -> T:
        """Returns what `step` does, in which the founders tell each other something before the run begins.

        If one of them is lost meanwhile, the others do it again without it. So all must take the same steps in the same
        order, and leave out none but those that exchange the topics FOR_NEWCOMERS. If the others have begun meanwhile,
        this rank becomes a newcomer. Raises PeerError.
        """
        deadline_s = time.monotonic() + timeout_s
        while True:
            try:
                return step()
            except PeerError:
                if self._leaving.is_set() or time.monotonic() > deadline_s:
                    raise
            self._give_up()
            self.epoch = ""
            self._wait_founded(deadline_s, failed=self._latest)

    def _wait_founded(self, deadline_s: float, failed: str = "") -> None:
        """Connects to the other founders, without those who are lost meanwhile; or finds that the run goes on."""
        while True:
            told = self._wait_told(deadline_s, founds=True, failed=failed)
            self.rank = told["rank"]
            if told.get("is_running"):
                self.is_joining, self.members = True, (told["members"][0], self.rank)
                return
            try:
                self._connect(told)
                return
            except PeerError:
                failed = self._latest
                if time.monotonic() > deadline_s:
                    raise

    # Epochs

    def wait_next_epoch(self) -> None:
        """Leaves the present epoch, and connects to the members of the next one.

        Raises PeerError if the run has ended meanwhile, if this rank has left, or if the lighthouse does not answer for
        ten minutes.
        """
        failed = self._latest if self.needs_epoch and self._now is not None else ""
        self._give_up()
        while True:
            try:
                told = self._wait_told(time.monotonic() + ALONE_S, failed=failed)
                self._connect(told)
                return
            except PeerError as error:
                if self._leaving.is_set() or self._has_ended or self._is_alone:
                    raise
                failed = self._latest
                self._complain(error)
                self._leaving.wait(AGAIN_S)

    def end(self) -> None:
        """Says that the end is agreed, so that nobody joins any more."""
        self._is_ending = True
        self._tell("end")

    def _wait_told(self, deadline_s: float, **word: Any) -> dict[str, Any]:
        """Asks for the next epoch, again and again until there is one."""
        while not self._leaving.is_set():
            try:
                [answer] = self._client.request("enter", self._word(**word), timeout_s=ANSWER_S)
            except TimeoutError as error:
                if time.monotonic() > deadline_s:
                    self._is_alone = True
                    raise PeerError(f"{error}. Is the run's lighthouse at {self.address} running?") from error
                continue
            told = json.loads(answer)
            if told.get("is_done"):
                self.is_done = True
                continue
            if told.get("is_apart"):
                deadline_s = max(deadline_s, time.monotonic() + ALONE_S)
                self._leaving.wait(APART_S)
                continue
            if told.get("is_lost"):
                self._has_ended = True
                raise PeerError(MODEL_LOST_MESSAGE)
            if told.get("has_ended"):
                self._has_ended = True
                raise PeerError("the run has ended without this rank")
            return told
        raise PeerError("this rank has left the run")

    def _connect(self, told: dict[str, Any]) -> None:
        members, epoch = tuple(told["members"]), str(told["epoch"])
        self._latest, self._highest = epoch, max(self._highest, *members)
        self._epochs.append(epoch)
        store = dist.PrefixStore(f"epoch/{epoch}", self._store)
        try:
            place, towards = members.index(self.rank), parse_address(self.address)[0]
            self._now = GlooTransport(
                store, place, len(members), CONNECT_S, patience_s=0.0, tries_ways=True, towards=towards
            )
        except PeerError as error:
            if error.unreachable_ranks:
                self._tell_apart([members[place] for place in error.unreachable_ranks])
            raise
        self.members, self.epoch, self.needs_epoch, self.is_change_due = members, epoch, False, False
        self._failures = 0
        if not self.has_begun and not self.is_joining:
            for topic, value in self._kept.items():  # others may have got less far before the latest epoch failed
                self._now.tell(topic, value, ANSWER_S)

    def _complain(self, error: PeerError) -> None:
        self._failures += 1
        if self._failures == MANY_FAILURES:
            logging.getLogger("lasgd").warning(
                f"rank {self.rank} trains alone: it has tried {MANY_FAILURES} times in vain to average with the others "
                f"again, and goes on trying. {error}"
            )

    def _tell_apart(self, others: list[int]) -> None:
        """Tells the roster, and whoever reads this rank's log, to whom it cannot connect."""
        self._tell("apart", ranks=others)
        if others != self._unreached:
            self._unreached = others
            logging.getLogger("lasgd").warning(
                f"rank {self.rank} reaches the lighthouse, but cannot connect to {format_ranks(others)}. The largest "
                "group that can connect goes on, and the others train alone meanwhile. `lasgd doctor` on both hosts "
                "tells what is in the way"
            )

    def _give_up(self) -> None:
        self.needs_epoch = True
        if self._now is not None:
            self._bytes_sent += self._now.bytes_sent
            now, self._now = self._now, None
            now.leave()

    def _word(self, **more: Any) -> bytes:
        own = {"name": self._name, "rank": self.rank, "epoch": self.epoch, "highest": self._highest}
        own |= {"latest": self._latest, "is_at_work": self.has_begun, "resumes": self._resumes}
        own |= {"is_ending": self._is_ending, "is_done": self.is_done}
        return json.dumps(own | more).encode()

    def _tell(self, verb: str, **more: Any) -> None:
        with contextlib.suppress(TimeoutError, PeerError):  # silence says the same, a little later
            self._client.request(verb, self._word(**more), timeout_s=ANSWER_S)

    def _beat(self) -> None:
        said = ""
        while not self._leaving.wait(BEAT_S):
            try:
                self._listen()
                self._keep()
            except (TimeoutError, PeerError):
                pass  # the next beat tries again
            except Exception as error:  # if this thread ended, the others would take the rank for dead
                if (trouble := f"{type(error).__name__}: {error}") != said:
                    said = trouble
                    logging.getLogger("lasgd").warning(
                        f"rank {self.rank} could not tell the lighthouse that it is there. It tries again: {trouble}"
                    )

    def _listen(self) -> None:
        """Tells the roster that this rank is there, and hears whether the next epoch is due."""
        now, epoch = self._now, self.epoch
        [answer] = self._client.request("beat", self._word(), timeout_s=ANSWER_S)
        told = json.loads(answer)
        if epoch == self.epoch:
            self.is_change_due = told["is_change_due"]
            if told["has_failed"] and now is not None:
                now.failure_reports.knows_of_trouble = self.needs_epoch = True

    def _keep(self) -> None:
        """Leaves for newcomers what they are to compare themselves with; again if the store has been started again.

        Deletes what the members of earlier epochs have told each other, or the store would be full one day.
        """
        if self.epoch and self.rank == self.members[0]:
            kept = {_kept_key(topic): value for topic, value in dict(self._kept).items()}  # which may grow meanwhile
            if not self._store.check(list(kept)):
                self._store.multi_set(list(kept), list(kept.values()))
            if len(self._epochs) > KEPT_EPOCHS:  # one at a time, because the roster waits for the next beat
                begin = f"epoch/{self._epochs[0]}/".encode()
                self._client.request("delete_all", begin, timeout_s=ANSWER_S)
                self._epochs.popleft()

    # A group's own

    @property
    def world_size(self) -> int:
        """The number of present members."""
        return len(self.members)

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has sent to average vectors."""
        now = self._now
        return self._bytes_sent + (0 if now is None else now.bytes_sent)

    def wait_all_reduce(self, header: Tensor, vector: Tensor, timeout_s: float) -> tuple[float, float]:
        """See Group."""
        return self._asked("wait_all_reduce", header, vector, timeout_s)

    def wait_all_to_all(
        self, header: Tensor, pieces: Tensor, received: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """See SupportsAllToAll."""
        return self._asked("wait_all_to_all", header, pieces, received, timeout_s)

    def wait_all_gather(self, piece: Tensor, received: Tensor, timeout_s: float) -> float:
        """See SupportsAllToAll."""
        return self._asked("wait_all_gather", piece, received, timeout_s)

    def wait_broadcast(self, tensor: Tensor, source: int, timeout_s: float) -> None:
        """See Group. Before a newcomer's first epoch it does nothing: the rounds will bring the others' values."""
        if not self._is_getting_ready:
            self._asked("wait_broadcast", tensor, self.members.index(source), timeout_s)

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        """See Group. Before a newcomer's first epoch, the other value is the one that the founders had."""
        if self._is_getting_ready:
            try:
                self._kept[topic] = founders = self._store.get(_kept_key(topic))
                return [founders, value]
            except TimeoutError as error:
                raise PeerError(f"{topic}: the run's lighthouse at {self.address} does not answer") from error
        if topic in FOR_NEWCOMERS:
            self._kept[topic] = value
        return self._asked("wait_exchange", topic, value, timeout_s)

    def leave(self, reason: str | None = None) -> None:
        """See Group."""
        if self._leaving.is_set():
            return
        self._leaving.set()
        now, self._now, self.needs_epoch = self._now, None, True
        if now is not None:
            self._bytes_sent += now.bytes_sent
            now.leave(reason)
        self._tell("leave")
        self._client.close()

    @property
    def _is_getting_ready(self) -> bool:
        return self.is_joining and not self.epoch

    def _asked(self, collective: str, *arguments: Any) -> Any:
        now = self._now
        if now is None or self.needs_epoch:
            self.needs_epoch = True
            raise PeerError("the group's members are changing")
        try:
            return getattr(now, collective)(*arguments)
        except PeerError:
            self.needs_epoch = True
            raise


def wait_agreed(group: Transport, step: Callable[[], T], timeout_s: float) -> T:
    """Returns what `step` does; see `ElasticGroup.wait_agreed`. Other groups end if a rank is lost."""
    return group.wait_agreed(step, timeout_s) if isinstance(group, ElasticGroup) else step()


def _kept_key(topic: str) -> str:
    return f"founders/{topic}"

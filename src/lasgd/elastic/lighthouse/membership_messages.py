"""The requests that ranks send to the lighthouse's membership service, and its replies.

A field that has its default value need not be sent.

`allocate_rank` sends the request for a new rank. Launchers call it, so this module does not import
PyTorch.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated

from msgspec import Meta

from lasgd.elastic.lighthouse.lease import MAX_EVICTION_S
from lasgd.errors import PeerError
from lasgd.network.messaging.messenger import Contact
from lasgd.network.messaging.protocol import (
    PROTOCOL_VERSION,
    Count,
    Label,
    OptionalRank,
    RandomId,
    Rank,
    check_protocol,
)
from lasgd.network.messaging.store_client import StoreClient

MAX_RANKS = 10_000

Ranks = Annotated[list[Rank], Meta(max_length=MAX_RANKS)]
Timeout = Annotated[float, Meta(ge=0, le=MAX_EVICTION_S)]

MODEL_LOST_MESSAGE = (
    "all ranks that had the run's model are lost. Resume from the newest checkpoint, if there is "
    "one"
)


@dataclass
class Versioned:
    """The field that every version of the protocol has.

    The version is read first, because all other fields may differ between versions.
    """

    protocol: Count = PROTOCOL_VERSION


@dataclass
class RankStatus:
    """The argument of a rank's requests, from which a restarted lighthouse rebuilds its state."""

    name: RandomId  # of the rank's messenger
    rank: OptionalRank
    generation: Label
    max_rank: OptionalRank = -1  # the highest rank that the sender knows to be taken
    # "ID/NUMBER OF RANKS" of the sender's launcher
    machine: Annotated[str, Meta(pattern=r"\A([^/]{1,64}/[0-9]{1,4})?\Z")] = ""
    timeout_s: Timeout = 0.0  # the silence after which the sender may be evicted
    usual_timeout_s: Timeout = 0.0  # `timeout_s` without the delay of the latest heartbeat
    resumes: bool = False
    has_model: bool = False
    is_ending: bool = False
    is_complete: bool = False
    # in a heartbeat: the ranks whose traffic the sender has received
    heard: Ranks = field(default_factory=list)
    # in `expel`: the ranks to expel
    ranks: Ranks = field(default_factory=list)

    # Only in `next_generation`:
    contact: Contact | None = None
    is_starting: bool = False
    assigned: Label | None = None  # the latest generation that the sender was assigned to
    failed: Label = ""  # the generation that has failed, if any


@dataclass
class RankAllocation:
    """The reply to `allocate_rank`."""

    has_ended: bool
    rank: Rank
    protocol: Count = 0  # absent before the protocol had versions


@dataclass
class MembershipReply:
    """The reply to a request with a `RankStatus`."""

    # To a heartbeat:
    is_unknown: bool = False
    is_change_requested: bool = False
    has_failed: bool = False
    # the current generation was formed without the rank; to `end`: another rank leads
    is_excluded: bool = False

    # To `leave`:
    was_last: bool = False  # the run is unfinished, and no other rank has the model

    # To `next_generation`, if the rank cannot be in the next generation:
    protocol: Count = PROTOCOL_VERSION
    has_ended: bool = False
    is_complete: bool = False
    is_early: bool = False
    is_lost: bool = False
    is_expelled: bool = False

    # Otherwise, the new generation or, if training `is_running` without the rank, the members that
    # have the model:
    is_running: bool = False
    generation: Label = ""
    rank: OptionalRank = -1
    members: Ranks = field(default_factory=list)
    contacts: list[Contact] = field(default_factory=list)

    def find_defect(self, name: str) -> str | None:
        """Returns why the reply's list of members is invalid for the process `name`, or None."""
        names = [contact.name for contact in self.contacts]
        if self.rank < 0 or not self.members or self.members != sorted(set(self.members)):
            return "the ranks are missing or not ascending"
        if len(names) != len(self.members) or len(set(names)) != len(names):
            return "not every member has a contact of its own"
        if not self.is_running and (self.rank, name) not in zip(self.members, names, strict=True):
            return "this process is not a member"
        return None


MAX_OUTAGE_S = 600.0
"""How long a disconnected rank keeps training while the lighthouse is unreachable."""
ALLOCATE_TIMEOUT_S = 30.0

logger = logging.getLogger("lasgd")


def allocate_rank(lighthouse: StoreClient, should_retry: Callable[[], bool] = bool) -> int:
    """Reserves a rank for a process that is about to start.

    After a timeout, retries while `should_retry()`, for up to ten minutes. Raises PeerError if that
    fails, and ConfigurationError if the lighthouse has another protocol version.
    """
    deadline_s = time.perf_counter() + MAX_OUTAGE_S
    while True:
        try:
            reply = lighthouse.request_json(
                "allocate_rank", timeout_s=ALLOCATE_TIMEOUT_S, schema=RankAllocation
            )
        except TimeoutError as error:
            if should_retry() and time.perf_counter() < deadline_s:
                logger.warning(f"waiting for the lighthouse in order to start a rank: {error}")
                continue
            raise PeerError(
                f"{error}. Is the run's lighthouse at {lighthouse.address} running?"
            ) from error
        check_protocol(reply.protocol, f"the lighthouse at {lighthouse.address}")
        if reply.has_ended:
            raise PeerError(f"the run at {lighthouse.address} has ended")
        return reply.rank

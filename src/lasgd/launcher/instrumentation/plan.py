"""Agrees with the other ranks on the seed, the dataset and each rank's share of an epoch.

This must happen before the program learns the length of its loader.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, NamedTuple

from msgspec import Meta

from lasgd.launcher.instrumentation.speed import Speed, relative_speeds
from lasgd.library.common.errors import DataError
from lasgd.library.common.protocol import Count, Rank, decode, decode_all, encode
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.runtime.data.fingerprint import differs

MAX_SUMMARY_LENGTH = 64
_Summary = Annotated[list[float], Meta(max_length=MAX_SUMMARY_LENGTH)]


class DataDescription(NamedTuple):
    """Identifies the training data of a rank.

    All fields are empty if the program has no suitable DataLoader.
    """

    samples: Count = 0
    summaries: Annotated[list[_Summary], Meta(max_length=16)] = []  # noqa: RUF012
    """Several reads of the first, middle and last sample, with different random seeds."""


class Batching(NamedTuple):
    """How a rank's training loader groups an epoch."""

    # The schedule divides an epoch with floats, so the product must be below 2**53.
    batches: Annotated[int, Meta(ge=1, le=2**26)]
    batch_size: Annotated[int, Meta(ge=1, le=2**24)]

    @property
    def positions(self) -> int:
        """The size of an epoch in the sample schedule, where the last batch counts as full."""
        return self.batches * self.batch_size


class Proposal(NamedTuple):
    """What each rank sends to the others."""

    seed: Count
    speed: Speed
    data: DataDescription


_Proposals = Annotated[list[tuple[Rank, Proposal]], Meta(min_length=1)]


@dataclass(frozen=True)
class Plan:
    """The result of the agreement."""

    seed: int
    """The seed from which all ranks derive the order of the samples."""
    shares: dict[int, float]
    """The expected fraction of the work, by rank. A rank that joins later lists only its own."""
    initial_shares: dict[int, float]
    """The shares of the ranks that have started the run."""
    basis: str
    """How the speeds were determined, for messages."""


def wait_plan(group: RankGroup, own: Proposal, timeout_s: float) -> Plan:
    """Exchanges the ranks' proposals.

    Collective. Raises DataError if their data differs, and PeerError.
    """

    def exchange() -> dict[int, Proposal]:
        if not group.is_joining:
            payloads = group.wait_exchange("data", encode(own), timeout_s)
            proposals = decode_all(payloads, group.members, "its data and speed", schema=Proposal)
            by_rank = dict(zip(group.members, proposals, strict=True))
            group.rendezvous.share_startup_value("plan", encode(list(by_rank.items())))
            return by_rank
        # A rank that joins later reads what the initial ranks have stored.
        stored = group.rendezvous.share_startup_value("plan", b"") or b""
        return dict(decode(stored, "the lighthouse", "the plan", schema=_Proposals))

    initial = group.wait_retrying(exchange, timeout_s)
    first = initial[min(initial)]
    initial_speeds = [proposal.speed for proposal in initial.values()]
    speeds, basis = relative_speeds(initial_speeds)
    # The shares must be equal on all ranks, and `sum` rounds differently from Python 3.12 on.
    total = math.fsum(speeds)
    shares = {rank: speed / total for rank, speed in zip(initial, speeds, strict=True)}
    if group.is_joining:
        _check_same_data(["the running job", "this machine"], [first.data, own.data])
        speeds, basis = relative_speeds([*initial_speeds, own.speed])
        own_share = min(1.0, speeds[-1] / sum(speeds[:-1]))
        return Plan(first.seed, {group.rank: own_share}, initial_shares=shares, basis=basis)
    owners = [f"rank {rank}" for rank in initial]
    _check_same_data(owners, [proposal.data for proposal in initial.values()])
    return Plan(first.seed, shares, initial_shares=shares, basis=basis)


def wait_batchings(group: RankGroup, own: Batching | None, timeout_s: float) -> dict[int, Batching]:
    """Returns the batching of every initial rank that has one. Collective. Raises PeerError.

    It is exchanged at the first step, because a program may search for its batch size until then.
    """

    def exchange() -> dict[int, Batching]:
        if group.is_joining:  # it receives the schedule
            return {}
        payloads = group.wait_exchange("batching", encode(own), timeout_s)
        batchings = decode_all(payloads, group.members, "its batch size", schema=Batching | None)
        by_rank = zip(group.members, batchings, strict=True)
        return {rank: batching for rank, batching in by_rank if batching is not None}

    return group.wait_retrying(exchange, timeout_s)


def _check_same_data(owners: Sequence[str], descriptions: Sequence[DataDescription]) -> None:
    remedy = "Copy the same dataset to all machines, and run the same command on each"
    first = descriptions[0]
    for owner, other in zip(owners, descriptions, strict=True):
        if first.samples != other.samples:
            raise DataError(
                f"{owners[0]} has {first.samples:,} training samples, but {owner} has "
                f"{other.samples:,}. {remedy}"
            )
        if not (first.summaries and other.summaries):
            continue
        # A single read may differ because of a rare augmentation.
        if all(differs(summary, *other.summaries) for summary in first.summaries):
            raise DataError(
                f"the training samples differ between {owners[0]} and {owner}. {remedy}. If the "
                "program lists files or draws random numbers to build the dataset, it must sort "
                "the list or set a seed"
            )

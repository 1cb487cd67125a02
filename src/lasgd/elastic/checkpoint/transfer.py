"""Gives all ranks the newest checkpoint of any of them, so that hosts need no shared disk."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated

import torch
from msgspec import Meta
from torch import Tensor

from lasgd.elastic.checkpoint.file_format import Checkpoint, read_checkpoint, read_newest
from lasgd.errors import ConfigurationError
from lasgd.network.messaging.protocol import Count
from lasgd.network.rendezvous.broadcast import wait_broadcast
from lasgd.network.rendezvous.group import RankGroup
from lasgd.system.files import atomic_write
from lasgd.system.host import available_memory_bytes

RECENT_SHARE = 0.95
"""A checkpoint with this fraction of the newest checkpoint's samples counts as equally recent,
because ranks save at slightly different moments."""

_Offer = tuple[Count, bool, Count]
"""The samples of a rank's newest checkpoint, whether a late joiner saved it, and its checksum."""
_PartSizes = Annotated[list[Count], Meta(max_length=2**20)]


def wait_newest(
    group: RankGroup,
    folder: Path,
    known: Iterable[Tensor],
    timeout_s: float,
    warn: Callable[[str], None],
) -> Checkpoint:
    """Returns the intact checkpoint with the most samples in any rank's `folder`. Collective.

    A rank that lacks it receives it, except for the tensors that are `known` to it, such as frozen
    weights. Raises PeerError, or ConfigurationError if no rank has an intact checkpoint.
    """
    own, own_problems = read_newest(folder)
    own_offer = own and (own.contents.samples, own.contents.has_joined, own.checksum)
    schema = tuple[_Offer | None, list[str]]
    rows = group.wait_gather("checkpoint", [own_offer, own_problems], timeout_s, schema=schema)
    offers = [offer for offer, _ in rows]
    # Ranks that share a folder report the same problems.
    problems = ". ".join(dict.fromkeys(problem for _, found in rows for problem in found))
    if not any(offers):  # starting anew would silently lose the run
        reason = problems or "the only rank that had one was lost, so start all ranks again"
        raise ConfigurationError(
            f"no checkpoint can be resumed: {reason}. For a new run, choose another folder"
        )
    if problems and group.rank == group.members[0]:
        warn(f"{problems}. The run resumes from another checkpoint")

    newest = max(filter(None, offers))
    # A late joiner's scheduler lacks steps, so a file that is about as new is better.
    recent = [offer for offer in offers if offer and offer[0] >= RECENT_SHARE * newest[0]]
    newest = max((offer for offer in recent if not offer[1]), default=newest)
    if own is not None and len(set(offers)) == 1:
        return own
    source_index = offers.index(newest)
    source = group.members[source_index]
    own_sizes = own.part_sizes if own is not None and group.rank == source else []
    all_sizes = group.wait_gather("checkpoint sizes", own_sizes, timeout_s, schema=_PartSizes)
    sizes = all_sizes[source_index]

    if own is not None and own_offer == newest:
        parts = ()  # a rank that has a copy only takes part in the collectives
        if group.rank == source:
            parts = torch.from_file(str(own.path), size=sum(sizes), dtype=torch.uint8).split(sizes)
        wait_broadcast(group, parts, timeout_s, source, "a checkpoint")
        return own

    if sum(sizes) > available_memory_bytes():
        raise ConfigurationError(
            f"the checkpoint of rank {source} has {sum(sizes):,} bytes, which is more than the "
            f"free memory of rank {group.rank}. Copy it to {folder} on this host"
        )
    received = torch.zeros(sum(sizes), dtype=torch.uint8, device="cpu")
    wait_broadcast(group, received.split(sizes), timeout_s, source, "a checkpoint", known)
    # The file name contains no text from another rank, and cannot overwrite a checkpoint.
    path = folder / f".received-{group.rank}.tmp"
    with atomic_write(path) as temporary:
        folder.mkdir(exist_ok=True)
        temporary.write_bytes(received.numpy().data)
    return read_checkpoint(path)

"""Copies tensors from one rank to others, and sends each rank only the pieces that it does not have.

The source lists the digests of its pieces, every rank answers which ones it lacks, and those travel
in chunks. Timeouts apply to each chunk. A piece that has arrived stays, so a transfer that is
repeated with another source continues.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import math
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated

import numpy as np
import torch
from msgspec import Meta
from torch import Tensor

from lasgd.library.common.errors import format_ranks
from lasgd.library.common.protocol import Count, Label, require
from lasgd.library.common.transfer_progress import TransferProgress
from lasgd.library.communication.rendezvous.group import RankGroup

PIECE_BYTES = 2**18
MIN_CHUNKS = 32
MAX_CHUNK_BYTES = 2**22
"""A transfer has about this many chunks, to show its progress, or more if it is large."""
DIGEST_BYTES = 20
MAX_RESIZED_ELEMENTS = 2**20

_Shapes = list[Annotated[list[Count], Meta(max_length=64)]]


def digest(data: bytes | memoryview) -> bytes:
    """Returns the length of `data` in four bytes, followed by 128 bits of its SHA-256."""
    return (len(data) % 2**32).to_bytes(4) + hashlib.sha256(data).digest()[: DIGEST_BYTES - 4]


def split_digests(joined: bytes) -> list[bytes]:
    """Returns the results of `digest` that have been concatenated to `joined`."""
    return [joined[begin : begin + DIGEST_BYTES] for begin in range(0, len(joined), DIGEST_BYTES)]


class Pieces:
    """The bytes of tensors of any dtype and device, in pieces that each belong to one tensor."""

    def __init__(self, tensors: Iterable[Tensor], piece_bytes: int = PIECE_BYTES):
        """The pieces are views of contiguous tensors, and of CPU copies of the others."""
        self.views: list[Tensor] = []
        self._copies: list[tuple[Tensor, Tensor]] = []
        for tensor in (tensor.detach() for tensor in tensors if tensor.numel()):
            if not tensor.is_contiguous():
                self._copies.append((tensor, tensor := tensor.contiguous().cpu()))
            self.views += (
                tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8).split(piece_bytes)
            )

    @functools.cached_property
    def digests(self) -> list[bytes]:
        """The digest of each piece. Only `write` updates it."""
        # A copy, because `numpy` would make the tensor's storage unresizable, and observers resize
        # their buffers.
        return [digest(view.to("cpu", copy=True).numpy().data) for view in self.views]

    @property
    def summary(self) -> str:
        """One digest of all pieces."""
        return digest(b"".join(self.digests))[4:].hex()

    def write(self, index: int, values: Tensor, its_digest: bytes) -> None:
        """Overwrites a piece. `flush` must follow."""
        self.views[index].copy_(values)
        self.digests[index] = its_digest

    def flush(self) -> None:
        """Updates the tensors that are not contiguous from their pieces."""
        for tensor, copy in self._copies:
            tensor.copy_(copy)


def wait_broadcast(
    group: RankGroup,
    tensors: Iterable[Tensor],
    timeout_s: float,
    source: int | None = None,
    what: str = "weights",
) -> None:
    """Overwrites `tensors` with the values of rank `source`, by default the lowest rank, bit for bit.

    Collective.
    """
    pieces = Pieces(tensors)
    if (
        group.world_size > 1
        and len(set(group.wait_gather("digest", pieces.summary, timeout_s, schema=Label))) > 1
    ):
        wait_copied(group, pieces, group.members[0] if source is None else source, what, timeout_s)


def wait_resized(
    group: RankGroup, tensors: Sequence[Tensor], may_be_source: bool, timeout_s: float
) -> int | None:
    """Gives `tensors` the shapes that they have on the lowest rank that `may_be_source`, and returns that rank.

    Collective. Shapes differ if a forward pass resizes buffers, and some rank has not run one.
    """
    own = [list(tensor.shape) for tensor in tensors] if may_be_source else None
    rows = group.wait_gather("shapes", own, timeout_s, schema=_Shapes | None)
    source, shapes = next(
        ((rank, row) for rank, row in zip(group.members, rows, strict=True) if row), (None, [])
    )
    if source is None:
        return None
    require(
        len(shapes) == len(tensors),
        f"rank {source}",
        "shapes",
        f"there are {len(shapes)}, not {len(tensors)}",
    )
    for tensor, shape in zip(tensors, shapes, strict=True):
        if shape != list(tensor.shape):
            is_small = math.prod(max(1, size) for size in shape) <= MAX_RESIZED_ELEMENTS
            is_valid = is_small and not isinstance(tensor, torch.nn.Parameter)
            require(
                is_valid,
                f"rank {source}",
                "shapes",
                f"a tensor of the shape {list(tensor.shape)} has {shape}",
            )
            tensor.resize_(shape)
    return source


def wait_copied(
    group: RankGroup,
    pieces: Pieces,
    source: int,
    what: str,
    timeout_s: float,
    known: Iterable[Tensor] = (),
) -> None:
    """Makes `pieces` equal to those of rank `source`.

    Collective; a rank that needs no copy passes no pieces.

    A piece that also occurs in the tensors `known` is taken from there. The source never writes to
    its tensors, so it may be in a backward pass. `what` names the data in progress reports.
    """
    is_source = group.rank == source
    origin = group.members.index(source)
    listing = group.wait_exchange(
        group.next_topic("pieces"), b"".join(pieces.digests * is_source), timeout_s
    )[origin]
    digests = split_digests(listing)
    sizes = np.array([int.from_bytes(each[:4]) for each in digests], dtype=np.int64)
    is_valid = len(listing) % DIGEST_BYTES == 0 and ((sizes > 0) & (sizes <= PIECE_BYTES)).all()
    if pieces.views or is_source:
        is_valid = is_valid and sizes.tolist() == [len(view) for view in pieces.views]
    require(
        is_valid, f"rank {source}", f"the pieces of {what}", "they do not have the expected sizes"
    )
    with contextlib.ExitStack() as stack:
        lacks = np.zeros(len(digests), dtype=bool)
        if pieces.views and pieces.digests != digests:
            stack.callback(pieces.flush)
            others = Pieces(known)
            available = dict(zip(others.digests, others.views, strict=True))
            for index, (own, wanted) in enumerate(zip(pieces.digests, digests, strict=True)):
                if own != wanted and wanted in available:
                    pieces.write(index, available[wanted], wanted)
                lacks[index] = pieces.digests[index] != wanted
        own_answer = np.packbits(lacks).tobytes()
        answers = list(group.wait_exchange(group.next_topic("lacking"), own_answer, timeout_s))
        answers[group.members.index(group.rank)] = own_answer  # a store could have changed it
        for rank, row in zip(group.members, answers, strict=True):
            is_valid = len(row) == math.ceil(len(digests) / 8) and not (rank == source and any(row))
            require(
                is_valid,
                f"rank {rank}",
                f"the pieces of {what} that it lacks",
                "they are not those of the source",
            )
        table = np.stack(
            [np.unpackbits(np.frombuffer(row, np.uint8), count=len(digests)) for row in answers]
        )
        label = f"rank {group.rank} receives {what} from rank {source}"
        if is_source:
            label = (
                f"rank {source} sends {what} to "
                f"{format_ranks(np.array(group.members)[table.any(1)].tolist())}"
            )
        progress = TransferProgress(label, int(sizes[table.any(0) if is_source else lacks].sum()))
        stack.callback(progress.close)
        for receivers, indices in _chunks(table, sizes):
            receives = lacks[indices[0]]
            chunk = torch.empty(
                int(sizes[indices].sum()) * bool(receives), dtype=torch.uint8, device="cpu"
            )
            if is_source:
                chunk = torch.cat([pieces.views[index].cpu() for index in indices])
            _wait_chunk(group, chunk, origin, receivers, timeout_s)
            if receives:
                for index, values in zip(
                    indices, chunk.split(sizes[indices].tolist()), strict=True
                ):
                    pieces.write(index, values, digests[index])
            progress.advance(chunk.nbytes)
            group.progress_s = time.monotonic()


def _chunks(table: np.ndarray, sizes: np.ndarray) -> Iterator[tuple[Sequence[int], list[int]]]:
    """Groups pieces that the same ranks lack.

    Yields their column of `table` (ranks, pieces) and their indices.
    """
    limit = min(MAX_CHUNK_BYTES, max(PIECE_BYTES, sizes[table.any(0)].sum() // MIN_CHUNKS))
    groups: dict[tuple[int, ...], list[int]] = defaultdict(list)
    for index in np.flatnonzero(table.any(0)).tolist():
        groups[tuple(table[:, index].tolist())].append(index)
    for receivers, indices in groups.items():
        numbers = (sizes[indices].cumsum() - 1) // limit
        yield from (
            (receivers, part.tolist())
            for part in np.split(indices, np.flatnonzero(np.diff(numbers)) + 1)
        )


def _wait_chunk(
    group: RankGroup, chunk: Tensor, origin: int, receivers: Sequence[int], timeout_s: float
) -> None:
    """Copies `chunk` from the member with index `origin` to those that are marked in `receivers`."""
    if sum(receivers) == group.world_size - 1:
        return group.wait_broadcast(chunk, group.members[origin], timeout_s)
    # The other ranks take part with empty rows. Otherwise they would time out in their next
    # collective.
    is_source = group.members[origin] == group.rank
    nothing = chunk[:0]
    sent = [chunk if is_source and receives else nothing for receives in receivers]
    received = [
        chunk if index == origin and not is_source else nothing for index in range(group.world_size)
    ]
    group.wait_all_to_all(torch.zeros(group.world_size, 1, device="cpu"), sent, received, timeout_s)

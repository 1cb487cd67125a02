"""Copies tensors from one rank to others, and sends each rank only the pieces that it lacks.

The source lists the digests of its pieces, every rank answers which ones it lacks, and those travel
in chunks, which the receivers forward to each other (forwarding.py). Timeouts apply to each chunk.
A piece that has arrived stays, so a transfer that is repeated with another source continues.

Tensors travel in the precision of the source. A rank with another one converts them.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, NamedTuple

import numpy as np
import torch
from msgspec import Meta
from torch import Tensor

from lasgd.library.common.errors import format_ranks
from lasgd.library.common.precision import INTERCHANGEABLE_DTYPES
from lasgd.library.common.protocol import Count, Label, require
from lasgd.library.common.transfer_progress import TransferProgress
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.runtime.membership.forwarding import wait_forwarded

PIECE_BYTES = 2**18
"""Tensors are compared in pieces of at most this size."""

MIN_CHUNKS = 32
MAX_CHUNK_BYTES = 2**22
"""A transfer has about this many chunks, to show its progress, or more if it is large."""

STEP_COST_BYTES = 2**16
"""A step of a transfer leaves a link idle for about as long as these bytes would take."""

ALIGNMENT_BYTES = 16
"""A chunk ends at a multiple of this within a piece, so that it divides no element."""

LENGTH_BYTES = 4
HASH_BYTES = 16
DIGEST_BYTES = LENGTH_BYTES + HASH_BYTES

MAX_RESIZED_ELEMENTS = 2**20
"""Limits the memory that another rank can make this rank allocate for a resized buffer."""

_PRECISIONS = dict(enumerate(INTERCHANGEABLE_DTYPES, start=1))
_END_OF_PRECISIONS = b"\0"
_WRONG_SIZES = "they do not have the expected sizes"

_Shapes = list[Annotated[list[Count], Meta(max_length=64)]]


class _Span(NamedTuple):
    """The bytes of one piece that are in one chunk."""

    piece: int
    begin: int
    size: int


def digest(data: bytes | memoryview) -> bytes:
    """Returns the length of `data` in four bytes, followed by 128 bits of its SHA-256."""
    length = (len(data) % 2**32).to_bytes(LENGTH_BYTES)
    return length + hashlib.sha256(data).digest()[:HASH_BYTES]


def split_digests(joined: bytes) -> list[bytes]:
    """Returns the results of `digest` that have been concatenated to `joined`."""
    return [joined[begin : begin + DIGEST_BYTES] for begin in range(0, len(joined), DIGEST_BYTES)]


class Pieces:
    """The bytes of tensors of any dtype and device, in pieces that each belong to one tensor."""

    def __init__(self, tensors: Iterable[Tensor], piece_bytes: int = PIECE_BYTES):
        """The pieces are views of contiguous tensors, and of CPU copies of the others."""
        self._tensors = [tensor.detach() for tensor in tensors if tensor.numel()]
        self._piece_bytes = piece_bytes
        codes = {dtype: code for code, dtype in _PRECISIONS.items()}
        dtypes = [tensor.dtype for tensor in self._tensors]
        self.precisions = bytes(codes[dtype] for dtype in dtypes if dtype in codes)
        """One byte for each tensor whose dtype may differ between ranks."""
        self._split(self.precisions)

    def _split(self, precisions: bytes) -> None:
        self.views: list[Tensor] = []
        self._copies: list[tuple[Tensor, Tensor]] = []
        self._incomplete: set[int] = set()
        vars(self).pop("digests", None)
        codes = iter(precisions)
        for memory in self._tensors:
            dtype = memory.dtype
            if dtype in INTERCHANGEABLE_DTYPES:
                dtype = _PRECISIONS[next(codes)]
            if not memory.is_contiguous() or dtype != memory.dtype:
                copy = memory.contiguous().cpu().to(dtype)
                self._copies.append((memory, copy))
                memory = copy
            flat = memory.as_strided((memory.numel(),), (1,))
            self.views += flat.view(torch.uint8).split(self._piece_bytes)

    @contextlib.contextmanager
    def converted(self, precisions: bytes) -> Iterator[None]:
        """Context manager in which the pieces have another rank's `precisions`.

        At its end, the tensors get the values of the pieces.
        """
        self._split(precisions)
        try:
            yield
        finally:
            self.flush()
            self._split(self.precisions)

    @functools.cached_property
    def digests(self) -> list[bytes]:
        """The digest of each piece. Only `write` and `flush` update it."""
        return [self.current_digest(index) for index in range(len(self.views))]

    def current_digest(self, index: int) -> bytes:
        """Hashes one piece."""
        # A copy, because `numpy` would make the tensor's storage unresizable, and observers resize
        # their buffers.
        return digest(self.views[index].to("cpu", copy=True).numpy().data)

    @property
    def listing(self) -> bytes:
        """The precisions and the digests, as the source of a transfer sends them."""
        return self.precisions + _END_OF_PRECISIONS + b"".join(self.digests)

    @property
    def summary(self) -> str:
        """One digest of all pieces."""
        return digest(b"".join(self.digests))[LENGTH_BYTES:].hex()

    def write(self, index: int, values: Tensor, its_digest: bytes, begin: int = 0) -> None:
        """Overwrites a piece, whose parts may come one after the other. `flush` must follow."""
        view = self.views[index]
        view[begin : begin + len(values)].copy_(values)
        if begin + len(values) == len(view):
            self.digests[index] = its_digest
            self._incomplete.discard(index)
        else:
            self._incomplete.add(index)

    def flush(self) -> None:
        """Updates the tensors whose pieces are copies, and the digests of partly written pieces."""
        while self._incomplete:
            index = self._incomplete.pop()
            self.digests[index] = self.current_digest(index)
        for tensor, copy in self._copies:
            tensor.copy_(copy)


def wait_broadcast(
    group: RankGroup,
    tensors: Iterable[Tensor],
    timeout_s: float,
    source: int | None = None,
    what: str = "weights",
) -> None:
    """Overwrites `tensors` with those of rank `source`, by default the lowest rank. Collective."""
    pieces = Pieces(tensors)
    if group.world_size == 1:
        return
    # The ranks often agree already, which one digest shows without listing every piece.
    summaries = group.wait_gather("digest", pieces.summary, timeout_s, schema=Label)
    if len(set(summaries)) == 1:
        return
    if source is None:
        source = group.members[0]
    wait_copied(group, pieces, source, what, timeout_s)


def wait_resized(
    group: RankGroup, tensors: Sequence[Tensor], may_be_source: bool, timeout_s: float
) -> int | None:
    """Gives `tensors` their shapes on the lowest rank that `may_be_source`, and returns that rank.

    Collective. Shapes differ if a forward pass resizes buffers, and some rank has not run one.
    """
    own_shapes = None
    if may_be_source:
        own_shapes = [list(tensor.shape) for tensor in tensors]
    rows = group.wait_gather("shapes", own_shapes, timeout_s, schema=_Shapes | None)
    for rank, shapes in zip(group.members, rows, strict=True):
        if shapes:
            _resize(tensors, shapes, f"rank {rank}")
            return rank
    return None


def _resize(tensors: Sequence[Tensor], shapes: Sequence[list[int]], sender: str) -> None:
    problem = f"there are {len(shapes)}, not {len(tensors)}"
    require(len(shapes) == len(tensors), sender, "shapes", problem)
    for tensor, shape in zip(tensors, shapes, strict=True):
        if shape == list(tensor.shape):
            continue
        # A size of 0 must not hide other sizes that are huge.
        is_small = math.prod(max(1, size) for size in shape) <= MAX_RESIZED_ELEMENTS
        is_buffer = not isinstance(tensor, torch.nn.Parameter)
        problem = f"a tensor of the shape {list(tensor.shape)} has {shape}"
        require(is_small and is_buffer, sender, "shapes", problem)
        tensor.resize_(shape)


def wait_copied(
    group: RankGroup,
    pieces: Pieces,
    source: int,
    what: str,
    timeout_s: float,
    known: Iterable[Tensor] = (),
) -> None:
    """Makes `pieces` equal to those of rank `source`. Collective.

    A rank that needs no copy passes no pieces. A piece that also occurs in the tensors `known` is
    taken from there. The source never writes to its tensors, so it may be in a backward pass.
    `what` names the data in progress reports.
    """
    precisions, digests, sizes = _wait_listing(group, pieces, source, what, timeout_s)
    with contextlib.ExitStack() as stack:
        if pieces.views and precisions != pieces.precisions:
            stack.enter_context(pieces.converted(precisions))
        if pieces.views or group.rank == source:
            has_equal_sizes = sizes.tolist() == [len(view) for view in pieces.views]
            require(has_equal_sizes, f"rank {source}", f"the pieces of {what}", _WRONG_SIZES)
        lacks = np.zeros(len(digests), dtype=bool)
        if pieces.views and pieces.digests != digests:
            # Even after a failure, the pieces that have arrived must reach their tensors.
            stack.callback(pieces.flush)
            _copy_known(pieces, digests, Pieces(known))
            lacks[:] = [own != wanted for own, wanted in zip(pieces.digests, digests, strict=True)]
        table = _wait_lacking(group, lacks, source, what, timeout_s)

        is_source = group.rank == source
        if is_source:
            receivers = format_ranks(np.array(group.members)[table.any(1)].tolist())
            label = f"rank {source} sends {what} to {receivers}"
            total_bytes = sizes[table.any(0)].sum()
        else:
            label = f"rank {group.rank} receives {what} from rank {source}"
            total_bytes = sizes[lacks].sum()
        progress = TransferProgress(label, int(total_bytes))

        origin = group.members.index(source)
        for receivers, chunks in _plan_chunks(table, sizes):
            chunk_sizes = [sum(span.size for span in spans) for spans in chunks]
            read = functools.partial(_read_chunk, pieces, chunks)
            chain = [origin, *receivers]
            for number, chunk in wait_forwarded(group, chain, chunk_sizes, read, timeout_s):
                if not is_source:
                    parts = chunk.split([span.size for span in chunks[number]])
                    for span, values in zip(chunks[number], parts, strict=True):
                        pieces.write(span.piece, values, digests[span.piece], span.begin)
                progress.advance(chunk.nbytes)


def _wait_listing(
    group: RankGroup, pieces: Pieces, source: int, what: str, timeout_s: float
) -> tuple[bytes, list[bytes], np.ndarray]:
    """Returns the source's precisions, and the digest and the size of each piece. Collective."""
    is_source = group.rank == source
    # Every rank hashes its pieces now, at the same time as the source.
    own_listing = pieces.listing
    if not is_source:
        own_listing = b""
    listings = group.wait_exchange(group.next_topic("pieces"), own_listing, timeout_s)
    precisions, _, listing = listings[group.members.index(source)].partition(_END_OF_PRECISIONS)
    digests = split_digests(listing)
    sizes = np.array([int.from_bytes(entry[:LENGTH_BYTES]) for entry in digests], dtype=np.int64)

    is_valid = len(listing) % DIGEST_BYTES == 0 and ((sizes > 0) & (sizes <= PIECE_BYTES)).all()
    if is_source:
        is_valid = is_valid and precisions == pieces.precisions
    elif pieces.views:
        is_valid = is_valid and len(precisions) == len(pieces.precisions)
        is_valid = is_valid and _PRECISIONS.keys() >= set(precisions)
    require(is_valid, f"rank {source}", f"the pieces of {what}", _WRONG_SIZES)
    return precisions, digests, sizes


def _copy_known(pieces: Pieces, wanted_digests: Sequence[bytes], known: Pieces) -> None:
    """Overwrites the pieces that differ from the wanted ones, where `known` has the right bytes."""
    available = dict(zip(known.digests, known.views, strict=True))
    for index, wanted in enumerate(wanted_digests):
        if pieces.digests[index] != wanted and wanted in available:
            pieces.write(index, available[wanted], wanted)


def _wait_lacking(
    group: RankGroup, lacks: np.ndarray, source: int, what: str, timeout_s: float
) -> np.ndarray:
    """All-gathers which pieces each member `lacks`, as a table (members, pieces) of 0 and 1."""
    own_answer = np.packbits(lacks).tobytes()
    answers = list(group.wait_exchange(group.next_topic("lacking"), own_answer, timeout_s))
    answers[group.members.index(group.rank)] = own_answer  # a store could have changed it
    rows = []
    for rank, answer in zip(group.members, answers, strict=True):
        is_valid = len(answer) == len(own_answer) and not (rank == source and any(answer))
        subject = f"the pieces of {what} that it lacks"
        require(is_valid, f"rank {rank}", subject, "they are not those of the source")
        rows.append(np.unpackbits(np.frombuffer(answer, np.uint8), count=len(lacks)))
    return np.stack(rows)


def _plan_chunks(
    table: np.ndarray, sizes: np.ndarray
) -> Iterator[tuple[Sequence[int], list[list[_Span]]]]:
    """Cuts the pieces that the same ranks lack into chunks of equal size.

    Yields the rows of those ranks in `table` (members, pieces), and their chunks.
    """
    is_needed = table.any(0)
    total_bytes = int(sizes[is_needed].sum())
    all_sizes = sizes.tolist()
    by_receivers: dict[tuple[int, ...], list[int]] = defaultdict(list)
    for index in np.flatnonzero(is_needed).tolist():
        by_receivers[tuple(np.flatnonzero(table[:, index]).tolist())].append(index)
    for receivers, indices in by_receivers.items():
        chunk_bytes = min(MAX_CHUNK_BYTES, total_bytes // MIN_CHUNKS)
        if hops := len(receivers) - 1:
            # Each hop delays the end by one chunk, and each chunk by the cost of one step. This
            # size minimizes the sum.
            chunk_bytes = min(chunk_bytes, math.isqrt(total_bytes * STEP_COST_BYTES // hops))
        chunk_bytes = max(PIECE_BYTES, chunk_bytes)
        yield receivers, _cut(indices, all_sizes, chunk_bytes)


def _cut(indices: Sequence[int], sizes: Sequence[int], chunk_bytes: int) -> list[list[_Span]]:
    """Returns the spans of each chunk, for the pieces with these `indices`."""
    chunks: list[list[_Span]] = []
    room_bytes = 0
    for index in indices:
        begin = 0
        while begin < sizes[index]:
            if room_bytes < ALIGNMENT_BYTES:
                chunks.append([])
                room_bytes = chunk_bytes
            size = min(sizes[index] - begin, room_bytes - room_bytes % ALIGNMENT_BYTES)
            chunks[-1].append(_Span(index, begin, size))
            begin += size
            room_bytes -= size
    return chunks


def _read_chunk(pieces: Pieces, chunks: Sequence[list[_Span]], number: int) -> Tensor:
    parts = [pieces.views[span.piece].narrow(0, span.begin, span.size) for span in chunks[number]]
    return torch.cat([part.cpu() for part in parts])

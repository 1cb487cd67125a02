"""Copies tensors from one rank to the other ranks, and logs the progress of long transfers.

The source lists the digests of its tensors, and every rank answers which tensors it lacks. The
missing tensors travel in chunks along a chain of the ranks that need them. Each rank forwards a
chunk while it receives the next chunk, so no link carries a chunk twice. Every step is one
all-to-all:

    step k   the rank at position p sends chunk k - p to its successor; the source has position 0

Timeouts apply to each step. A tensor is written only when all of it has arrived, and need not
travel again if the transfer is repeated. A rank converts the tensor if its precision differs from
the source's.
"""

from __future__ import annotations

import hashlib
import logging
import math
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated

import torch
from msgspec import Meta
from torch import Tensor

from lasgd.errors import format_ranks
from lasgd.network.messaging.protocol import Count, Label, require
from lasgd.network.rendezvous.group import RankGroup
from lasgd.system.devices import INTERCHANGEABLE_DTYPES

QUIET_S = 2.0
"""A transfer is reported only once it has taken this long."""

LOG_INTERVAL_S = 10.0


class TransferProgress:
    """Logs the progress of a long transfer under a `label` such as "rank 1 receives weights"."""

    def __init__(self, label: str, total_bytes: int):
        self._label = label
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._begin_s = time.perf_counter()
        self._is_shown = False  # whether the latest report was of an unfinished transfer
        self._due_s = self._begin_s + QUIET_S

    def advance(self, n_bytes: int) -> None:
        """Counts `n_bytes` more as transferred."""
        self._done_bytes += n_bytes
        now_s = time.perf_counter()
        is_complete = self._done_bytes >= self._total_bytes
        if is_complete and not self._is_shown:
            return  # the end is reported only if the transfer was, and only once
        if not is_complete and now_s < self._due_s:
            return
        self._is_shown = not is_complete

        text = self._describe(now_s - self._begin_s, is_complete)
        self._due_s = now_s + LOG_INTERVAL_S
        logging.getLogger("lasgd").warning(f"{self._label}: {text}")

    def _describe(self, elapsed_s: float, is_complete: bool) -> str:
        amount = f"{self._done_bytes / 1e6:,.1f} of {self._total_bytes / 1e6:,.1f} MB"
        if not self._done_bytes:
            return amount
        if is_complete:
            return f"{amount} in {elapsed_s:,.1f} s"
        remaining_s = elapsed_s * (self._total_bytes / self._done_bytes - 1)
        return f"{amount}, {remaining_s:,.0f} s left"


MIN_CHUNK_BYTES = 2**18
MAX_CHUNK_BYTES = 2**22
CHUNKS = 32
"""The number of chunks per transfer, unless their size would be outside MIN_CHUNK_BYTES to
MAX_CHUNK_BYTES. Each further receiver prolongs the transfer by one chunk."""

MAX_RESIZED_ELEMENTS = 2**20
"""Limits the memory that another rank can make this rank allocate for a resized buffer."""

_Listing = list[tuple[Label, Count, Label]]  # the dtype, the bytes and the digest of each tensor
_Shapes = list[Annotated[list[Count], Meta(max_length=64)]]


def digest(tensor: Tensor, dtype: torch.dtype | None = None) -> str:
    """Returns a short hash of the tensor's bytes, after converting it to `dtype`."""
    hasher = hashlib.sha256()
    for part in _host_parts(tensor, dtype or tensor.dtype):
        hasher.update(part)
    return hasher.hexdigest()[:24]


def wait_broadcast(
    group: RankGroup,
    tensors: Iterable[Tensor],
    timeout_s: float,
    source: int | None = None,
    what: str = "weights",
    known: Iterable[Tensor] = (),
) -> None:
    """Overwrites `tensors` with their values on `source`, by default the lowest rank. Collective.

    A rank that needs no copy passes no tensors. A missing tensor that equals a tensor in `known` is
    copied locally instead of being sent. The source never writes to its tensors, so it may be in a
    backward pass. `what` names the data in progress reports.
    """
    if group.world_size == 1:
        return
    if source is None:
        source = group.members[0]
    sender = f"rank {source}"
    targets = [tensor.detach() for tensor in tensors if tensor.numel()]
    own_listing = [(str(tensor.dtype), tensor.nbytes, digest(tensor)) for tensor in targets]
    offer = own_listing if group.rank == source else []
    listings = group.wait_gather("tensors", offer, timeout_s, schema=_Listing)
    listing = listings[group.members.index(source)]

    dtypes = _source_dtypes(targets, listing, sender, what)
    own_lacking = []
    for index, (target, dtype) in enumerate(zip(targets, dtypes, strict=True)):
        _, _, own_digest = own_listing[index]
        _, _, wanted = listing[index]
        if dtype != target.dtype:
            own_digest = digest(target, dtype)
        if own_digest != wanted:
            own_lacking.append((index, wanted))
    if own_lacking:
        own_lacking = _copy_known(targets, dtypes, own_lacking, known)

    own_indices = [index for index, _ in own_lacking]
    answers = group.wait_gather("lacking", own_indices, timeout_s, schema=list[Count])
    chain = [source]
    for rank, answer in zip(group.members, answers, strict=True):
        if answer:
            is_valid = rank != source and max(answer) < len(listing)
            require(is_valid, f"rank {rank}", f"what it lacks of {what}", "no such tensor exists")
            chain.append(rank)
    if len(chain) == 1:
        return
    indices = sorted(set().union(*answers))
    total_bytes = sum(listing[index][1] for index in indices)
    copied = [(targets[index], dtypes[index]) for index in indices if targets]
    _wait_forwarded(group, chain, copied, total_bytes, what, timeout_s)


def _source_dtypes(
    targets: Sequence[Tensor], listing: _Listing, sender: str, what: str
) -> list[torch.dtype]:
    """Returns the dtype that each tensor has on the source. Raises MalformedMessageError."""
    problem = "the tensors do not have the expected sizes"
    require(not targets or len(targets) == len(listing), sender, what, problem)
    convertible = {str(dtype): dtype for dtype in INTERCHANGEABLE_DTYPES}
    dtypes = []
    for target, (name, n_bytes, _) in zip(targets, listing, strict=False):
        dtype = target.dtype
        if dtype in INTERCHANGEABLE_DTYPES:
            dtype = convertible.get(name, dtype)
        is_valid = name == str(dtype) and n_bytes == target.numel() * dtype.itemsize
        require(is_valid, sender, what, problem)
        dtypes.append(dtype)
    return dtypes


def _copy_known(
    targets: Sequence[Tensor],
    dtypes: Sequence[torch.dtype],
    lacking: Sequence[tuple[int, str]],
    known: Iterable[Tensor],
) -> list[tuple[int, str]]:
    """Fills targets from `known` tensors with the wanted digest. Returns the rest of `lacking`."""
    by_digest = {digest(tensor): tensor for tensor in known}
    remaining = []
    for index, wanted in lacking:
        target = targets[index]
        found = by_digest.get(wanted)
        if found is not None and found.nbytes == target.numel() * dtypes[index].itemsize:
            _write(target, dtypes[index], bytearray().join(_host_parts(found, found.dtype)))
        else:
            remaining.append((index, wanted))
    return remaining


def _wait_forwarded(
    group: RankGroup,
    chain: Sequence[int],
    tensors: Sequence[tuple[Tensor, torch.dtype]],
    total_bytes: int,
    what: str,
    timeout_s: float,
) -> None:
    """Copies `tensors` along `chain`. The other members take part too, so as not to time out."""
    chunk_bytes = min(MAX_CHUNK_BYTES, max(MIN_CHUNK_BYTES, total_bytes // CHUNKS))
    num_chunks = math.ceil(total_bytes / chunk_bytes)
    rows = [group.members.index(rank) for rank in chain]
    is_source = group.rank == chain[0]
    is_receiver = group.rank in chain[1:]
    position = chain.index(group.rank) if is_source or is_receiver else len(chain)
    label = f"rank {group.rank} receives {what} from rank {chain[0]}"
    if is_source:
        label = f"rank {group.rank} sends {what} to {format_ranks(chain[1:])}"
    progress = TransferProgress(label, total_bytes if is_source or is_receiver else 0)

    chunks = _read_chunks(tensors, chunk_bytes)
    assembler = _Assembler(tensors)
    chunk = empty = torch.empty(0, dtype=torch.uint8, device="cpu")
    for step in range(num_chunks + len(chain) - 2):
        sent = [empty] * group.world_size
        received = [empty] * group.world_size
        if is_source:
            chunk = next(chunks, empty)
        if position + 1 < len(chain):
            sent[rows[position + 1]] = chunk  # a receiver got this chunk in the previous step
        if is_receiver:
            number = step - position + 1
            chunk = empty
            if 0 <= number < num_chunks:
                chunk = empty.new_empty(min(chunk_bytes, total_bytes - number * chunk_bytes))
            received[rows[position - 1]] = chunk
        header = torch.zeros(group.world_size, 1, device="cpu")
        group.wait_all_to_all(header, sent, received, timeout_s)
        group.record_progress(time.perf_counter())
        if is_receiver:
            assembler.add(chunk)
        progress.advance(len(chunk))


def _read_chunks(
    tensors: Sequence[tuple[Tensor, torch.dtype]], chunk_bytes: int
) -> Iterator[Tensor]:
    """Yields the bytes of the tensors in chunks of equal size, except for the last chunk."""
    pending = bytearray()
    for tensor, dtype in tensors:
        for part in _host_parts(tensor, dtype):
            pending += part
            while len(pending) >= chunk_bytes:
                yield torch.frombuffer(pending[:chunk_bytes], dtype=torch.uint8)
                del pending[:chunk_bytes]
    if pending:
        yield torch.frombuffer(pending, dtype=torch.uint8)


class _Assembler:
    """Writes each tensor as soon as the chunks have completed it."""

    def __init__(self, tensors: Sequence[tuple[Tensor, torch.dtype]]):
        self._tensors = deque(tensors)
        self._pending = bytearray()

    def add(self, chunk: Tensor) -> None:
        self._pending += chunk.numpy().data
        while self._tensors:
            tensor, dtype = self._tensors[0]
            n_bytes = tensor.numel() * dtype.itemsize
            if len(self._pending) < n_bytes:
                return
            content, self._pending = self._pending, self._pending[n_bytes:]
            _write(tensor, dtype, content)
            self._tensors.popleft()


def _host_parts(tensor: Tensor, dtype: torch.dtype) -> Iterator[memoryview]:
    """Yields the bytes of a tensor with any strides and device, after converting it to `dtype`."""
    for part in tensor.detach().reshape(-1).split(MAX_CHUNK_BYTES // dtype.itemsize):
        # Always a copy, because `numpy` makes a storage unresizable, and observers resize buffers.
        copy = torch.empty(len(part), dtype=dtype, device="cpu").copy_(part)
        yield copy.view(torch.uint8).numpy().data


def _write(tensor: Tensor, dtype: torch.dtype, content: bytearray) -> None:
    """Overwrites `tensor` with the first elements of `content`, which have the type `dtype`."""
    tensor.copy_(torch.frombuffer(content, dtype=dtype, count=tensor.numel()).view(tensor.shape))


def wait_resized(
    group: RankGroup, tensors: Sequence[Tensor], may_be_source: bool, timeout_s: float
) -> int | None:
    """Resizes `tensors` to their shapes on the lowest rank that passes `may_be_source=True`.

    Returns that rank, or None if there is no such rank. Collective. Shapes differ if a forward pass
    resizes buffers, and some rank has not run a forward pass yet.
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
    problem = f"there are {len(shapes)} shapes, not {len(tensors)}"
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

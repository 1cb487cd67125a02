"""Compares the machines' copies of the sharded models throughout the run, within a budget.

The plain program has one copy of each weight. Here a write that lasgd has not seen, or rounding
that depends on the rank, could make the copies differ, and exact steps would never bring them
together.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import torch
from torch import Tensor

from lasgd.ddp.checks.lockstep import MAX_LEAD
from lasgd.network.messaging.protocol import decode, encode
from lasgd.network.transport.peers import Peers
from lasgd.system.devices import HostCopy
from lasgd.system.threads import call_when_collected
from lasgd.system.timeouts import MAX_TIMEOUT_S
from lasgd.system.torch_distributed import plain_parts

INTERVAL_PASSES = 4
MAX_PIECES = 16
CPU_BYTES = 2**21
DEVICE_BYTES = 2**28
"""Each sample has the next pieces of one model, within these limits."""
COPY_PASSES = 2
"""The passes in which a GPU copies the checksums to the host."""

_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32}
Checksums = list[tuple[int, bool]]
"""The checksum of each piece, and whether it was the same in the previous sweep."""


class Model(Protocol):
    """A sharded model."""

    def read_shards(self) -> Iterable[Tensor]:
        """Returns the tensors of which the plain program has a single copy."""
        ...

    def read_drifting(self) -> Container[Tensor]:
        """Returns the shards that have taken local steps, and so may differ."""
        ...

    def reshard(self) -> None:
        """Drops any gathered copies of the shards."""


@dataclass
class _Sweep:
    model: weakref.ref[Model]
    pieces: Iterator[tuple[int, tuple[Tensor, Tensor]]] | None = None
    previous: dict[int, int] = field(default_factory=dict)


@dataclass
class _Sample:
    passes: int
    due: int  # the pass at which all ranks compare it
    sweep: _Sweep
    model: Model | None  # which is kept alive for a repair
    pieces: list[tuple[int, Tensor, HostCopy]]  # the index, the shard and the checksum
    own: Checksums | None = None  # once they have been sent


class ShardCheck:
    """Sweeps over the models in turn. All ranks must add them, and count passes, in one order."""

    def __init__(self, peers: Peers, columns: Sequence[Sequence[int]]):
        self._peers = peers
        self._columns = columns
        self._passes = 0
        self._sweeps: deque[_Sweep] = deque()
        self._samples: deque[_Sample] = deque()

    def add(self, model: Model) -> None:
        """Compares a model for as long as it exists."""
        sweep = _Sweep(weakref.ref(model))
        call_when_collected(model, setattr, sweep, "pieces", None)
        self._sweeps.append(sweep)

    def wait_different(self, is_exact: bool) -> list[Tensor] | None:
        """Counts a pass. Returns None on all ranks, unless the machines differ in some column.

        It then reshards the model, and returns the shards that this rank's column must make equal.
        Unless the run `is_exact`, shards that keep changing may differ, such as a moving average.
        The checksums have arrived before they are due.
        """
        self._passes += 1
        if self._sweeps and self._passes % INTERVAL_PASSES == 1:
            self._take_sample(is_exact)
        for sample in self._samples:
            if sample.own is None and self._passes >= sample.passes + COPY_PASSES:
                self._send(sample)
        if not self._samples or self._passes < self._samples[0].due:
            return None
        sample = self._samples.popleft()
        rows = self._wait_received(sample)
        # The garbage collector may have freed a model on some ranks only.
        if sample.model is None or not all(rows.values()):
            return None
        different = {}
        for column in self._columns:
            indices = _find_different([rows[rank] for rank in column], is_exact)
            different.update(dict.fromkeys(column, indices))
        if not any(different.values()):
            return None
        for later in self._samples:  # they were taken before the repair
            later.model = None
        sample.model.reshard()
        shards = dict.fromkeys(sample.pieces[index][1] for index in different[self._peers.rank])
        drifting = sample.model.read_drifting()
        candidates = sample.model.read_shards() if is_exact else shards
        return [shard for shard in candidates if shard not in drifting]

    def _take_sample(self, is_exact: bool) -> None:
        self._sweeps.rotate(-1)
        sweep = self._sweeps[-1]
        model = sweep.model()
        pieces = []
        if model is not None:
            sweep.pieces = sweep.pieces or enumerate(_split(list(model.read_shards())))
            pieces = _sum_next_pieces(sweep, model.read_drifting())
        due = self._passes + COPY_PASSES + 1 + (0 if is_exact else MAX_LEAD)
        self._samples.append(_Sample(self._passes, due, sweep, model, pieces))

    def _send(self, sample: _Sample) -> None:
        sample.own = []
        for index, _, copy in sample.pieces:
            checksum = int(copy.wait())
            sample.own.append((checksum, sample.sweep.previous.get(index) == checksum))
            sample.sweep.previous[index] = checksum
        message = encode([sample.own] if sample.model else [])
        self._peers.send(self._peers.others, f"shards {sample.passes}", [message])

    def _wait_received(self, sample: _Sample) -> dict[int, list[Checksums]]:
        """Returns a list for each rank, which has its checksums unless it has freed the model."""
        peers = self._peers
        peers.begin("comparing the shards", MAX_TIMEOUT_S)
        rows = {peers.rank: [sample.own or []]}
        for rank in peers.others:
            payload = bytes(peers.wait_message(rank, f"shards {sample.passes}"))
            rows[rank] = decode(payload, f"rank {rank}", "its checksums", schema=list[Checksums])
        peers.wait_sent()
        return rows


def _find_different(column: Sequence[list[Checksums]], is_exact: bool) -> list[int]:
    indices = []
    for index, entries in enumerate(zip(*(row[0] for row in column), strict=False)):
        checksums, are_steady = zip(*entries, strict=True)
        if len(set(checksums)) > 1 and (is_exact or all(are_steady)):
            indices.append(index)
    return indices


def _sum_next_pieces(
    sweep: _Sweep, skipped: Container[Tensor]
) -> list[tuple[int, Tensor, HostCopy]]:
    sums = []
    share = 0.0  # of the budget
    for count, (index, (shard, piece)) in enumerate(sweep.pieces or (), start=1):
        if shard not in skipped:
            # The sum wraps around, so it is exact, whatever the order of the additions.
            sums.append((index, shard, HostCopy(piece.sum(dtype=piece.dtype))))
            share += piece.nbytes / _budget(piece)
        if count == MAX_PIECES or share >= 1:
            return sums
    sweep.pieces = None
    return sums


def _split(shards: Iterable[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
    """Yields each shard with each of its pieces, which are flat views of integers."""
    for shard in shards:
        for part in plain_parts(shard):
            values = part.reshape(-1).view(_INTEGERS[min(4, part.itemsize)])
            for piece in values.split(_budget(values) // values.itemsize):
                yield shard, piece


def _budget(tensor: Tensor) -> int:
    return CPU_BYTES if tensor.is_cpu else DEVICE_BYTES

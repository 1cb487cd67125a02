"""Compares the machines' copies of the sharded models now and then, element by element.

The plain program has one copy of each weight. Here a write that lasgd has not seen, or rounding
that depends on the rank, could make the copies differ, and one gradient would never bring them
together.
"""

from __future__ import annotations

import weakref
from collections.abc import Container, Iterable, Sequence
from typing import Protocol

import torch
from torch import Tensor

from lasgd.ddp.ranks.cluster import Cluster
from lasgd.system.devices import HostCopy
from lasgd.system.torch_distributed import plain_parts

INTERVAL_PASSES = 32
"""A comparison reads all weights that are not averaged, and waits for the other machines."""

_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32}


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


class ShardCheck:
    """All ranks must add the models, and count the passes, in one order."""

    def __init__(self, cluster: Cluster, columns: Sequence[Sequence[int]]):
        self._cluster = cluster
        self._columns = columns
        self._passes = 0
        self._models: list[weakref.ref[Model]] = []
        self._previous: dict[tuple[int, int], dict[int, int]] = {}  # by model and rank

    def add(self, model: Model) -> None:
        """Compares a model for as long as it exists."""
        self._models.append(weakref.ref(model))

    def wait_different(self, is_one_model: bool) -> list[Tensor] | None:
        """Counts a pass. Returns None on all ranks, unless the machines differ in some column.

        It then reshards those models, and returns the shards that this rank's column must make
        equal. Unless the run `is_one_model`, shards that keep changing may differ, as those of a
        moving average do.
        """
        self._passes += 1
        if self._passes % INTERVAL_PASSES:
            return None
        different = None
        for number, reference in enumerate(self._models):
            model = reference()
            own = list(_wait_checksums(model).items()) if model else None
            rows = self._cluster.wait_gathered("the shards", own, list[tuple[int, int]] | None)
            # The garbage collector may have freed a model on some ranks only.
            if model is None or None in rows:
                continue
            checksums = list(map(dict, rows))
            indices = {}
            for column in self._columns:
                found = self._find_different(number, column, checksums, is_one_model)
                indices.update(dict.fromkeys(column, found))
            if any(indices.values()):
                model.reshard()
                shards = dict(enumerate(model.read_shards()))
                different = (different or []) + [shards[i] for i in indices[self._cluster.rank]]
        return different

    def _find_different(
        self, number: int, column: Sequence[int], rows: Sequence[dict[int, int]], is_one_model: bool
    ) -> list[int]:
        compared = set.intersection(*(set(rows[rank]) for rank in column))
        for rank in column:
            previous = self._previous.get((number, rank), {})
            self._previous[number, rank] = rows[rank]
            if not is_one_model:
                compared = {index for index in compared if previous.get(index) == rows[rank][index]}
        return [i for i in sorted(compared) if len({rows[rank][i] for rank in column}) > 1]


def _wait_checksums(model: Model) -> dict[int, int]:
    """Returns the checksum of each shard that has not drifted, by its index."""
    drifting = model.read_drifting()
    sums: dict[int, list[HostCopy]] = {}
    for index, shard in enumerate(model.read_shards()):
        for part in () if shard in drifting else plain_parts(shard):
            values = part.reshape(-1).view(_INTEGERS[min(4, part.itemsize)])
            # The sum wraps around, so it is exact, whatever the order of the additions.
            sums.setdefault(index, []).append(HostCopy(values.sum(dtype=values.dtype)))
    return {index: sum(int(each.wait()) for each in copies) for index, copies in sums.items()}

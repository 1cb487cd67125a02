"""Compressed rounds between ranks in one thread, with the bytes handed over in memory."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from lasgd.averaging.compression.codecs import Codec, find_codec
from lasgd.averaging.compression.compressed_all_reduce import CompressedAllReduce
from lasgd.averaging.interface.requests import AllReduceInput
from lasgd.averaging.model.outer_optimizer import sparse_gains


def codec_named(name: str) -> Codec:
    """Returns the codec "int8", or for example "sparse4" with four index bits."""
    codec = find_codec("sparse", int(name[6:])) if name.startswith("sparse") else find_codec(name)
    assert codec is not None
    return codec


class Ranks:
    """Ranks whose latest mean starts at zero. Their numbers are 10, 11, and so on."""

    def __init__(self, name: str, count: int, size: int, dtype: torch.dtype = torch.float32):
        self.codec, members = codec_named(name), range(10, 10 + count)
        self.all_reduces = [
            CompressedAllReduce(rank, members, torch.zeros(size, dtype=dtype)) for rank in members
        ]
        self.tamper: Callable[[str, int, Tensor], None] = lambda hop, sender, row: None

    @property
    def latest(self) -> Tensor:
        """The latest mean, after a check that it has the same bits on all ranks."""
        assert all(
            torch.equal(each.latest, self.all_reduces[0].latest) for each in self.all_reduces
        )
        return self.all_reduces[0].latest

    def average(
        self,
        models: Tensor,
        weights: Sequence[float] | None = None,
        owners: Sequence[bool] | None = None,
        *,
        begin: int = 0,
        segments: int = 1,
        momenta: Sequence[tuple[int, float]] = (),
        decay: float = 0.0,
        scales: Sequence[tuple[int, int, float]] = (),
    ) -> None:
        """Runs a round on `models` (ranks, elements), and corrects in place each row that has a
        weight.
        """
        weights = weights or [1.0] * len(models)
        owners = owners or [True] * len(models)
        has_weight = torch.tensor(weights).sign()[:, None]
        values = models * has_weight
        rounds = []
        for each, row, weight in zip(self.all_reduces, values, weights, strict=True):
            sent = AllReduceInput(
                row,
                weight,
                begin,
                momenta=momenta,
                gains=sparse_gains(momenta),
                scales=scales,
                decay=decay,
            )
            rounds.append(each.encode(self.codec, sent, owners))
        blocks = rounds[0].blocks
        self.rows = [each.rows(blocks) for each in rounds]
        length = -(-len(blocks) // segments)
        for first in blocks[::length]:
            segment = blocks[first : first + length]
            rows = [each.rows(segment) for each in rounds]
            for k, own in enumerate(rows):
                for j, row in enumerate(own.incoming):
                    self.tamper("scatter", j, row.copy_(rows[j].outgoing[k]))
            for each in rounds:
                each.reduce(weights, segment)
            reduced = [own.gathered[k].clone() for k, own in enumerate(rows)]
            for own in rows:
                for k, row in enumerate(own.gathered):
                    self.tamper("gather", k, row.copy_(reduced[k]))
        for each in rounds:
            each.check_gathered()
        part = slice(begin, begin + models.shape[1])
        previous = self.latest[part].clone()
        for each in rounds:
            each.finish()
        models += (self.latest[part] - previous - values) * has_weight

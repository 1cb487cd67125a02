"""The means of a virtual cluster's rounds: of real values, by way of a wire format, or of sizes alone."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from lasgd.core.codec import Codec, QuantizedAllReduce, chunk_bytes
from lasgd.core.requests import AllReduceMean, Contribution, Mean
from lasgd.core.run_state import RunState
from lasgd.lab.simulator.rank_state import SimulatedRank


class Averages:
    """Does for all ranks at once what each of them does in a real run."""

    def __init__(self, wire: Codec | None, ranks: Sequence[SimulatedRank], run_state: RunState):
        """`wire`: the format in which means travel when `run_state.wire` is not fp32, unless they are asked for exactly."""
        self._wire, self._n, self._run_state = wire, len(ranks), run_state
        replicas = [rank.replica for rank in ranks if rank.work is not None]
        self._coded: list[QuantizedAllReduce] = []
        if wire is not None and replicas:
            first = replicas[0].parameters()  # all ranks begin with rank 0's values
            self._coded = [
                QuantizedAllReduce(wire, index, len(replicas), latest=first.clone()) for index in range(len(replicas))
            ]
        self._of_all = self._coded

    def set_members(self, members: Sequence[int]) -> None:
        """From the next round on, the ranks `members` take part."""
        self._n = len(members)
        self._coded = [self._of_all[rank] for rank in members] if self._of_all else []
        for position, coded in enumerate(self._coded):
            coded.set_members(position, self._n)

    def travelling_bytes(self, request: AllReduceMean) -> int:
        """Bytes that an all-reduce of it moves; with a wire format, the codes of all pieces together."""
        values = request.sent.values
        if self._wire is None or request.exact or self._run_state.wire == "fp32":
            return values.nbytes
        return self._n * chunk_bytes(self._wire, values.numel(), self._n)

    def mean(self, requests: Sequence[AllReduceMean], header: Tensor) -> Mean:
        """The weighted mean of what all ranks contribute, in their order; no values where all weights are 0."""
        first, contributions = requests[0], [request.sent for request in requests]
        weight = sum(sent.weight for sent in contributions)
        values: Any = first.sent.values
        if not isinstance(values, Tensor):
            return Mean(values, header)
        is_coded = bool(self._coded) and not first.exact and values.numel() > 0
        if is_coded and self._run_state.wire != "fp32":
            return Mean(self._coded_mean(contributions, weight), header, shared={})
        if not weight or not values.numel():
            return Mean(values if weight else None, header)
        total = torch.zeros_like(values)
        for sent in contributions:
            if sent.weight:
                total.add_(sent.values, alpha=sent.weight)
        mean = total.div_(weight)
        for coded in self._coded if is_coded else ():
            coded.note(mean, first.sent.begin)
        return Mean(mean, header, shared={})

    def _coded_mean(self, contributions: Sequence[Contribution], weight: float) -> Tensor | None:
        """Each rank's part of it in turn, the pieces handed on in memory."""
        parts = list(zip(self._coded, contributions, strict=True))
        codes = [coded.encode_chunks(sent.values, sent.weight, sent.begin)[0] for coded, sent in parts]
        if not weight:
            return None
        received = [torch.stack(rows) for rows in zip(*codes, strict=True)]  # copies: `reduce` writes over the codes
        pieces = [c.reduce(sent.values, rows, weight).clone() for (c, sent), rows in zip(parts, received, strict=False)]
        means = [coded.finish(sent.values, sent.weight, sent.begin, torch.stack(pieces)) for coded, sent in parts]
        return means[0]


def mean_replica(replicas: Sequence[Any]) -> Tensor:
    """The mean of the finite replicas as a new vector, (D,); the first replica's values where none is finite."""
    finite = _finite(replicas)
    return _mean(finite) if finite else replicas[0].parameters()


def consensus_distance(replicas: Sequence[Any]) -> float:
    """sqrt(mean_i |x_i - mean_j x_j|^2) over the finite replicas, with Euclidean norms; NaN where none is finite."""
    finite = _finite(replicas)
    if not finite:
        return math.nan
    mean = _mean(finite)
    squares = [float((replica.parameters() - mean).double().square().sum()) for replica in finite]
    return math.sqrt(math.fsum(squares) / len(squares))


def _finite(replicas: Sequence[Any]) -> list[Any]:
    return [replica for replica in replicas if torch.isfinite(replica.parameters()).all()]


def _mean(replicas: Sequence[Any]) -> Tensor:
    first = replicas[0].parameters()
    total = first.to(torch.float64, copy=True)
    for replica in replicas[1:]:  # one at a time, because `parameters` returns a copy
        total.add_(replica.parameters())
    return total.div_(len(replicas)).to(first.dtype)

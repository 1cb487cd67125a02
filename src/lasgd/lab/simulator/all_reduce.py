"""Computes the results of all-reduces between simulated ranks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from lasgd.core.algorithm_requests import AllReduceInput, AllReduceMean, AllReduceResult
from lasgd.core.quantization import Codec, QuantizedAllReduce, chunk_bytes
from lasgd.core.run_state import SharedRunState
from lasgd.lab.simulator.rank_state import SimulatedRank


class InMemoryAllReduce:
    """Computes the result of an all-reduce for all simulated ranks in one process, including quantization errors."""

    def __init__(self, wire: Codec | None, ranks: Sequence[SimulatedRank], run_state: SharedRunState):
        """`wire` is the codec that is used while `run_state.wire` is not fp32, except for the final average."""
        self._wire, self._n_members, self._run_state = wire, len(ranks), run_state
        self._quantizer_by_rank: list[QuantizedAllReduce] = []
        if wire is not None and ranks[0].work is not None:
            initial, n = ranks[0].replica.parameters(), len(ranks)  # all ranks start with rank 0's values
            self._quantizer_by_rank = [QuantizedAllReduce(wire, index, n, initial.clone()) for index in range(n)]
        self._quantizers = self._quantizer_by_rank

    def set_members(self, members: Sequence[int]) -> None:
        """Sets the ranks that participate in subsequent all-reduces."""
        self._n_members = len(members)
        self._quantizers = [self._quantizer_by_rank[rank] for rank in members] if self._quantizer_by_rank else []
        for position, quantizer in enumerate(self._quantizers):
            quantizer.set_members(position, self._n_members)

    def wire_bytes(self, request: AllReduceMean) -> int:
        """Returns the size of the request's tensor on the network, after quantization if that applies."""
        values = request.sent.values
        if self._wire is None or request.exact or self._run_state.wire == "fp32":
            return values.nbytes
        return self._n_members * chunk_bytes(self._wire, values.numel(), self._n_members)

    def mean(self, requests: Sequence[AllReduceMean], header: Tensor) -> AllReduceResult:
        """Returns the weighted mean of the ranks' tensors. Its values are None if all weights are 0."""
        first, contributions = requests[0], [request.sent for request in requests]
        weight = sum(sent.weight for sent in contributions)
        values: Any = first.sent.values
        if not isinstance(values, Tensor):
            return AllReduceResult(values, header)
        may_quantize = bool(self._quantizers) and not first.exact and values.numel() > 0
        if may_quantize and self._run_state.wire != "fp32":
            return AllReduceResult(self._quantized_mean(contributions, weight), header, shared={})
        if not weight or not values.numel():
            return AllReduceResult(values if weight else None, header)
        total = torch.zeros_like(values)
        for sent in contributions:
            if sent.weight:
                total.add_(sent.values, alpha=sent.weight)
        mean = total.div_(weight)
        for quantizer in self._quantizers if may_quantize else ():
            quantizer.store_mean(mean, first.sent.begin)
        return AllReduceResult(mean, header, shared={})

    def _quantized_mean(self, contributions: Sequence[AllReduceInput], weight: float) -> Tensor | None:
        """Runs the quantized reduce-scatter and all-gather for each rank in turn, and returns the decoded mean."""
        members = list(zip(self._quantizers, contributions, strict=True))
        codes = [quantizer.encode_chunks(sent.values, sent.weight, sent.begin)[0] for quantizer, sent in members]
        if not weight:
            return None
        received = [torch.stack(rows) for rows in zip(*codes, strict=True)]  # copies: `reduce` writes over the codes
        weights = [sent.weight for sent in contributions]
        chunks = [q.reduce(s.values, row, weights).clone() for (q, s), row in zip(members, received, strict=False)]
        means = [q.finish(sent.values, sent.weight, sent.begin, torch.stack(chunks)) for q, sent in members]
        return means[0]

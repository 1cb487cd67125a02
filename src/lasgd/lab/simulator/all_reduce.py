"""Computes the results of all-reduces between simulated ranks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from lasgd.lab.simulator.rank_state import SimulatedRank
from lasgd.library.core.algorithm_requests import (
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    RoundPurpose,
)
from lasgd.library.core.codecs import Codec
from lasgd.library.core.compressed_all_reduce import CompressedAllReduce, chunk_blocks
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.core.upload_shares import RoundShares


class InMemoryAllReduce:
    """Computes the result of an all-reduce for all simulated ranks in one process, including compression errors.

    Sparse rounds average the model's buffers exactly in every cycle, and charge them like
    parameters.
    """

    def __init__(self, ranks: Sequence[SimulatedRank], run_state: SharedRunState):
        self._run_state = run_state
        self._members = run_state.members
        self._by_rank: list[CompressedAllReduce] = []
        if run_state.may_compress and ranks[0].work is not None:
            initial = ranks[0].replica.parameters()  # all ranks start with rank 0's values
            self._by_rank = [
                CompressedAllReduce(rank, self._members, initial.clone())
                for rank in range(len(ranks))
            ]

    def set_members(self, members: Sequence[int]) -> None:
        """Sets the ranks that participate in subsequent all-reduces."""
        self._members = members
        for all_reduce in self._by_rank:
            all_reduce.set_members(members)

    def wire_bytes(self, request: AllReduceMean) -> int:
        """Returns the size of the request's tensor on the network, after compression if that applies."""
        values = request.sent.values
        codec = self._run_state.codec
        n = len(self._members)
        if request.exact or codec is None or request.sent.purpose is not RoundPurpose.ORDINARY:
            return 0 if request.exact and self._run_state.flush_cycles else values.nbytes
        return n * chunk_blocks(codec, values.numel(), n) * codec.block_bytes

    def mean(self, requests: Sequence[AllReduceMean], header: Tensor) -> AllReduceResult:
        """Returns the weighted mean of the ranks' tensors.

        Its values are None if all weights are 0.
        """
        first = requests[0]
        contributions = [request.sent for request in requests]
        values: Any = first.sent.values
        if not isinstance(values, Tensor):
            return AllReduceResult(values, header)
        if not (is_weighted := any(sent.weight for sent in contributions)) or not values.numel():
            return AllReduceResult(values if is_weighted else None, header)
        purpose = first.sent.purpose
        codec = (
            self._run_state.codec if self._by_rank and purpose is RoundPurpose.ORDINARY else None
        )
        if codec is not None and (not first.exact or self._run_state.flush_cycles):
            mean = self._compressed_mean(codec, contributions, is_final=first.exact)
            return AllReduceResult(mean, header, shared={}, is_sparse=codec.name == "sparse")
        mean = _exact_mean(contributions)
        for rank in (
            self._members
            if self._by_rank and not first.exact and purpose is not RoundPurpose.STATUS
            else ()
        ):
            self._by_rank[rank].store_mean(mean, first.sent.begin)
        return AllReduceResult(mean, header, shared={})

    def _compressed_mean(
        self, codec: Codec, contributions: Sequence[AllReduceInput], is_final: bool
    ) -> Tensor:
        """Runs the compressed reduce-scatter and all-gather for each rank in turn, and returns the latest mean."""
        first = contributions[0]
        all_reduces = [self._by_rank[rank] for rank in self._members]
        size = first.values.numel()
        periods = self._run_state.periods
        encoded = size - first.buffers if codec.name == "sparse" else size
        buffers = _exact_mean(
            [replace(sent, values=sent.values[encoded:]) for sent in contributions]
        )
        if encoded and not is_final:
            shares = RoundShares(
                periods if len(periods) == len(all_reduces) else [0] * len(all_reduces)
            )
            pairs = zip(all_reduces, contributions, strict=True)
            segments = [
                each.encode(codec, replace(s, values=s.values[:encoded]), shares)[0]
                for each, s in pairs
            ]
            for k, segment in enumerate(segments):
                torch._foreach_copy_(segment.incoming, [each.outgoing[k] for each in segments])
            reduced = [
                segment.reduce([sent.weight for sent in contributions]) for segment in segments
            ]
            for segment in segments:
                torch._foreach_copy_(segment.gathered, reduced)
                segment.finish()
        for each in all_reduces:
            each.latest[first.begin + encoded : first.begin + size].copy_(buffers)
        return all_reduces[0].latest[first.begin : first.begin + size]


def _exact_mean(contributions: Sequence[AllReduceInput]) -> Tensor:
    total = torch.zeros_like(contributions[0].values)
    for sent in contributions:
        if sent.weight:
            total.add_(sent.values, alpha=sent.weight)
    return total.div_(sum(sent.weight for sent in contributions))

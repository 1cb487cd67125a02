"""Computes the results of all-reduces between simulated ranks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from lasgd.averaging.compression.codecs import Codec
from lasgd.averaging.compression.compressed_all_reduce import (
    CompressedAllReduce,
    chunk_blocks,
)
from lasgd.averaging.interface.requests import (
    AddUpdate,
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    RoundPurpose,
)
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.lab.simulator.rank_state import SimulatedRank


class InMemoryAllReduce:
    """Computes the result of an all-reduce for all simulated ranks, including compression errors.

    Every sparse round averages the model's buffers exactly, but counts their bytes on the network
    as if they were compressed like the parameters.
    """

    def __init__(self, ranks: Sequence[SimulatedRank], run_state: SharedRunState):
        self._run_state = run_state
        # Each rank's compression state. It is empty without compression.
        self._by_rank: list[CompressedAllReduce] = []
        if run_state.round_format.may_compress:
            initial = ranks[0].replica.parameters()  # all ranks start with rank 0's values
            self._by_rank = [
                CompressedAllReduce(rank, run_state.members, initial.clone())
                for rank in range(len(ranks))
            ]

    def wire_bytes(self, request: AllReduceMean) -> int:
        """Returns the size of the request's tensor on the network, after any compression."""
        values = request.sent.values
        codec = self._run_state.codec
        n = self._run_state.world_size
        if request.exact and self._run_state.uses_latest_mean:
            # The final average is the latest mean, which every rank already has.
            return 0
        if request.exact or codec is None or request.sent.purpose is not RoundPurpose.ORDINARY:
            return values.nbytes
        return n * chunk_blocks(codec, values.numel(), n) * codec.block_bytes

    def mean(self, requests: Sequence[AllReduceMean], header: Tensor) -> AllReduceResult:
        """Returns the weighted mean of the ranks' tensors.

        The result's values are None if all weights are 0.
        """
        first = requests[0]
        contributions = [request.sent for request in requests]
        values = first.sent.values
        if not any(sent.weight for sent in contributions):
            return AllReduceResult(None, header)
        if not values.numel():
            return AllReduceResult(values, header)

        purpose = first.sent.purpose
        codec = None
        if self._by_rank and purpose is RoundPurpose.ORDINARY:
            codec = self._run_state.codec
        if codec is not None and (not first.exact or self._run_state.uses_latest_mean):
            return self._compressed_mean(codec, contributions, header, is_final=first.exact)

        mean = _exact_mean(contributions)
        if not first.exact and purpose is RoundPurpose.ORDINARY:
            # Compressed rounds send differences from the latest mean, so it must stay current.
            for all_reduce in self._by_rank:
                all_reduce.latest[first.sent.begin :][: len(mean)].copy_(mean)
        return AllReduceResult(mean, header)

    def _compressed_mean(
        self, codec: Codec, contributions: Sequence[AllReduceInput], header: Tensor, is_final: bool
    ) -> AllReduceResult:
        """Runs a compressed round for all members. Its values are a view of the latest mean."""
        first = contributions[0]
        size = first.values.numel()
        # The buffers are at the end of the fragment. Sparse rounds average them exactly.
        encoded = size
        if codec.name == "sparse":
            encoded -= first.buffers
        buffers = [replace(sent, values=sent.values[encoded:]) for sent in contributions]
        buffer_mean = _exact_mean(buffers)
        add_update = None
        if encoded and not is_final:
            encoded_buffers = first.buffers - (size - encoded)
            inputs = [
                replace(sent, values=sent.values[:encoded], buffers=encoded_buffers)
                for sent in contributions
            ]
            add_update = self._exchange_encoded(codec, inputs)
        end = first.begin + size
        for all_reduce in self._by_rank:
            all_reduce.latest[first.begin + encoded : end].copy_(buffer_mean)
        mean = self._by_rank[0].latest[first.begin : end]
        return AllReduceResult(mean, header, codec.name == "sparse", add_update=add_update)

    def _exchange_encoded(self, codec: Codec, inputs: Sequence[AllReduceInput]) -> AddUpdate:
        """Runs a round with copies in place of messages, and returns the update of the mean."""
        owners = self._run_state.round_format.owners
        rounds = []
        for all_reduce, sent in zip(self._by_rank, inputs, strict=True):
            rounds.append(all_reduce.encode(codec, sent, owners))
        rows = [each.rows(each.blocks) for each in rounds]

        # Reduce-scatter: member k receives chunk k from every member, and averages these chunks.
        for k, own in enumerate(rows):
            torch._foreach_copy_(own.incoming, [sender.outgoing[k] for sender in rows])
        weights = [sent.weight for sent in inputs]
        for each in rounds:
            each.reduce(weights, each.blocks)

        # All-gather: every member receives all averaged chunks.
        reduced = [own.gathered[k] for k, own in enumerate(rows)]
        for own in rows:
            torch._foreach_copy_(own.gathered, reduced)
        updates = [each.finish() for each in rounds]
        return updates[0]  # they are all equal


def _exact_mean(contributions: Sequence[AllReduceInput]) -> Tensor:
    total = torch.zeros_like(contributions[0].values)
    for sent in contributions:
        # Weight 0 is skipped, because such a rank may hold NaN, and 0 times NaN is NaN.
        if sent.weight:
            total.add_(sent.values, alpha=sent.weight)
    return total.div_(sum(sent.weight for sent in contributions))

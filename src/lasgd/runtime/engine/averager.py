"""Computes the mean of one round over the transport, in full precision or quantized."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from lasgd.core.codec import Codec, QuantizedAllReduce
from lasgd.core.header import Column
from lasgd.core.replica import Replica
from lasgd.core.requests import AllReduceMean, Mean
from lasgd.core.run_state import RunState
from lasgd.rendezvous.group import Group
from lasgd.runtime.engine.pinned_staging import PinnedStagingBuffers
from lasgd.runtime.monitoring.checksum import checksum_if_cheap


class Averager:
    """Forms the mean of what all ranks contribute: the group adds it up, in the precision of the replica's vector.

    Used by the communicator.
    """

    def __init__(self, group: Group, replica: Replica):
        self._group, self._replica = group, replica
        self._buffer = torch.empty(0, dtype=replica.layout.dtype)

    def wait_mean(self, request: AllReduceMean, header: Tensor, timeout_s: float) -> tuple[Mean, float]:
        """Returns the mean, and the moment of its arrival in seconds of time.monotonic(). Raises PeerError."""
        sent = request.sent
        vector = self._vector(sent.values.numel()).copy_(sent.values)
        if sent.weight != 1.0:
            vector.mul_(sent.weight)
        _, arrived_s = self._group.wait_all_reduce(header, vector, timeout_s)
        self._replica.counters.checksum = checksum_if_cheap(vector, header)
        weight = _weight(header)
        return Mean(vector.div_(weight) if weight else None, header), arrived_s

    def state(self) -> dict[str, Any]:
        """Returns copies of what a checkpoint needs."""
        return {}

    def load_state(self, state: dict[str, Any]) -> None:
        """Takes over a `state`, which must be equal on all ranks. To be called before the first round."""

    def set_members(self, members: Sequence[int]) -> None:
        """From the next round on, these ranks take part."""
        self._replica.counters.checksum = 0  # some of them may have missed the latest round
        self._buffer = self._buffer.new_empty(0)  # Gloo may still write into that of a round that has failed

    def _vector(self, size: int) -> Tensor:
        """The round's buffer: as large as the largest fragment, replaced only when the vector is cut anew."""
        if not size:
            return self._buffer[:0]
        if self._buffer.numel() != self._largest:
            self._buffer = self._replica.fences.host_buffer(self._largest, self._replica.layout.dtype)
        return self._buffer[:size]

    @property
    def _largest(self) -> int:
        return max(fragment.size for fragment in self._replica.fragments)


class QuantizedAverager(Averager):
    """The same, but means travel in a wire format while the ranks' pace says so, unless they are asked for exactly."""

    def __init__(self, wire: Codec, group: Group, replica: Replica, run_state: RunState):
        super().__init__(group, replica)
        self._run_state, self._twins = run_state, PinnedStagingBuffers(replica.fences)
        replica.fences.after_training()  # the others' values may just have been copied into the model
        with replica.fences.side_stream():
            replica.fences.before_reading()
            latest = replica.parameters(replica.vector())
        self._coded = QuantizedAllReduce(wire, group.members.index(group.rank), len(group.members), latest)
        replica.sends_from_device = True
        if replica.keeps_mean:
            replica.share_mean(latest)

    def wait_mean(self, request: AllReduceMean, header: Tensor, timeout_s: float) -> tuple[Mean, float]:
        """Sends codes instead of values, and averages this rank's piece."""
        sent, values = request.sent, request.sent.values
        if request.exact or not values.numel() or self._run_state.wire == "fp32":
            mean, arrived_s = super().wait_mean(request, header, timeout_s)
            if mean.values is not None and not request.exact:
                mean = Mean(self._coded.note(mean.values, sent.begin), header)
            return mean, arrived_s
        if self._buffer.numel():  # of averages in fp32, before `auto` has changed its mind
            self._buffer = self._buffer.new_empty(0)
        end_s = time.monotonic() + timeout_s
        self._coded.reserve_buffers(
            self._largest
        )  # buffers that grow from fragment to fragment leave holes in the heap
        codes, received = self._coded.outgoing(values, sent.weight, sent.begin)
        arriving = self._twins.room_for(received)
        _, arrived_s = self._group.wait_all_to_all(header, self._twins.leaving(codes), arriving, timeout_s)
        weight = _weight(header)
        if not weight:
            return Mean(None, header), arrived_s
        self._twins.arrived(arriving, received)
        piece = self._twins.leaving(self._coded.reduce(values, received, weight))
        arrived_s = self._group.wait_all_gather(piece, arriving, max(0.001, end_s - time.monotonic()))
        self._replica.counters.checksum = checksum_if_cheap(arriving, header)
        self._twins.arrived(arriving, received)
        return Mean(self._coded.finish(values, sent.weight, sent.begin, received), header), arrived_s

    def set_members(self, members: Sequence[int]) -> None:
        """From the next round on, these ranks take part."""
        super().set_members(members)
        self._twins = PinnedStagingBuffers(self._replica.fences)  # for the same reason as the buffer
        self._coded.set_members(members.index(self._group.rank), len(members))

    def state(self) -> dict[str, Any]:
        """Returns a copy (D,), on the CPU, of the latest mean, from which differences are coded."""
        with self._replica.fences.side_stream():
            return {"latest_mean": self._coded.latest.to("cpu", copy=True)}

    def load_state(self, state: dict[str, Any]) -> None:
        """Takes over the latest mean."""
        if "latest_mean" in state:
            with self._replica.fences.side_stream():
                self._coded.latest.copy_(state["latest_mean"])


def _weight(header: Tensor) -> float:
    """The sum of all contributions' weights."""
    return float(header.numpy()[:, Column.WEIGHT].sum())

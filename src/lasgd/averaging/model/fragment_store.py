"""The memory that a replica's two threads share, and its division into fragments.

With D elements in the model and F in its largest fragment, the store holds:

    residual          D   the corrections that have not been applied to the model yet
    latest mean       D   only with `keeps_mean`
    copies            D   only if the residual's memory cannot hold the copies of the model
    send buffer       F   the snapshot of the current round
    staging buffer    F   on the host, only for uncompressed copies from a GPU

For a GPU model, these tensors are either on the GPU or offloaded to the host (fragment_views.py).
replica.py says which thread may write each tensor.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from lasgd.averaging.model.fragment_state import FragmentState, ResidualState
from lasgd.averaging.tensors.flat_layout import FlatLayout, ModelFragment, Section
from lasgd.averaging.tensors.fragment_views import DeviceStaging, FragmentViews, OffloadedViews
from lasgd.averaging.tensors.stream_fences import StagingBuffer, StreamFences
from lasgd.averaging.update_rule.latest_mean import LatestMean
from lasgd.system import devices


def estimate_bytes(layout: FlatLayout, fragments: int) -> int:
    """Returns about how much memory the averages take, including the buffers of a round."""
    # A round needs the send buffer, and as much again for the mean or its codes.
    n_bytes = (2 + 2 / fragments) * layout.size * layout.dtype.itemsize
    if fragments == 1 or any(slot.section is Section.LOW_PRECISION for slot in layout.slots):
        n_bytes += sum((slot.end - slot.begin) * slot.dtype.itemsize for slot in layout.slots)
    return math.ceil(n_bytes)


class Partition(NamedTuple):
    """The memory for a new layout, allocated before the `FragmentStore` switches to it."""

    states: list[FragmentState]
    residual: Tensor
    copies: dict[str, Tensor] | None
    layout: FlatLayout


class FragmentStore:
    """Owns a replica's flat vectors, the state of each fragment, and the lock that guards them.

    Other objects read its attributes, but do not assign them.
    """

    def __init__(self, layout: FlatLayout, fences: StreamFences, fragments: int, keeps_mean: bool):
        self.layout = layout
        self.fences = fences
        self.lock = threading.Lock()
        self.uses_copies = False
        """True if the algorithm takes its snapshots from copies of the model."""
        self.is_frozen = False
        """True once merges are disabled because the final average will overwrite the model."""
        self.is_released = False
        """True once the residual holds the whole weights, so that the model is no longer read."""
        self.copies: dict[str, Tensor] | None = None
        """The copy of each tensor of the model, or None if the residual's memory holds them."""

        # It differs from `fences.is_on_host` only while `move` allocates, outside the lock.
        self._allocates_on_host = fences.is_on_host
        sections = [slot.section for slot in layout.slots]
        self._has_remainders = Section.LOW_PRECISION in sections
        self.residual = self.allocate(layout.size, layout.dtype).zero_()
        buffers = [slot for slot in layout.slots if slot.section is Section.BUFFER]
        buffer_size = sum(slot.end - slot.begin for slot in buffers)
        self._floors = self.allocate(buffer_size, layout.dtype).zero_()
        self.latest_mean: LatestMean | None = None
        if keeps_mean:
            weights = self.read_model(self.allocate(layout.size, layout.dtype, is_shared=False))
            self.latest_mean = LatestMean(weights)

        self._outgoing = StagingBuffer(fences.host_buffer)
        self._set_states(self._create_states(fragments, layout, self.residual))

    @property
    def lacks_mean(self) -> bool:
        """True after a new layout or `forget_mean`, until every fragment has been averaged."""
        return any(entry.lacks_mean for entry in self.states)

    @property
    def pending(self) -> list[ModelFragment]:
        """The fragments that have a correction which is not applied yet."""
        return [entry.views.fragment for entry in self.states if entry.is_pending]

    # Flat vectors

    def allocate(self, size: int, dtype: torch.dtype, is_shared: bool = True) -> Tensor:
        """Returns an uninitialized flat tensor on the same device as the residual.

        On the host, only a tensor that `is_shared` with the training stream is pinned.
        """
        if not self._allocates_on_host:
            # When it is freed, the memory returns to the stream that has used it last.
            with self.fences.side_stream():
                return torch.empty(size, dtype=dtype, device=self.layout.device)
        if is_shared:
            return self.fences.host_buffer(size, dtype)
        return torch.empty(size, dtype=dtype, device=devices.CPU)

    @torch.no_grad()
    def read_model(self, flat: Tensor) -> Tensor:
        """Copies the model's averaged tensors into `flat`, and returns it. Training thread only."""
        for slot in self.layout.slots:
            flat[slot.begin : slot.end].view(slot.shape).copy_(slot.values())
        return flat

    def latest_mean_of(self, fragment: ModelFragment) -> Tensor:
        """Returns a view of the latest mean, which stands in for a fragment without a copy."""
        assert self.latest_mean is not None, "without a latest mean, every fragment has a copy"
        return self.latest_mean.of(fragment)

    def wait_mean_on_host(self, mean: Tensor) -> Tensor:
        """Returns a CPU copy of a vector that the communicator writes. Thread-safe."""
        with self.fences.side_stream():
            return mean.to(devices.CPU, copy=True)

    def to_host(self, values: Tensor) -> Tensor:
        """Returns a fragment's `values` in CPU memory, which the next call may overwrite.

        Call it on the side stream.
        """
        if self.fences.is_on_host:
            return values
        staged = self._outgoing.view_like(values, self.max_fragment_size)
        staged.copy_(values, non_blocking=True)
        self.fences.wait_side_stream()  # the transport reads the result without any fence
        return staged

    def is_finite(self, values: Tensor) -> bool:
        """Returns whether `values`, which are on the residual's device, are free of NaN and Inf."""
        return self.peak(values) < math.inf

    def peak(self, values: Tensor) -> float:
        """Returns the largest magnitude of `values`, or infinity if any of them is NaN."""
        # Both extremes are NaN if any value is. This is far quicker than a norm.
        lowest, highest = torch.stack(torch.aminmax(values)).tolist()
        return math.inf if math.isnan(highest) else max(highest, -lowest)

    # Changes of state, under the lock

    def apply(self, entry: FragmentState, skips: Callable[[Tensor], bool] | None) -> None:
        """Applies a fragment's pending update to the model, except where `skips` is true."""
        entry.apply(skips)
        # From now on, the residual's memory may not be free for a copy after a merge.
        if entry.state is ResidualState.REMAINDER:
            self._has_remainders = True

    def forget_mean(self) -> None:
        """Declares the latest mean unknown and different between ranks, for one cycle."""
        assert self.latest_mean is not None
        self.latest_mean.forget()
        for entry in self.states:
            entry.forget_mean()

    def freeze(self) -> None:
        """Disables merges and hand-overs for the rest of the run."""
        self.is_frozen = True

    def mark_released(self) -> None:
        """Records that the residual holds the whole weights. This also freezes the store."""
        self.is_frozen = True
        self.is_released = True

    # Memory for the copies of the model

    def enable_copies(self) -> None:
        """Declares that snapshots are taken from copies. It may allocate, and take the lock."""
        self.uses_copies = True
        self.separate_copies_if_needed()

    def separate_copies_if_needed(self) -> None:
        """Gives the copies their own memory if they need it. It may allocate, and take the lock."""
        if self.copies is not None or not self._needs_own_copies(len(self.states)):
            return
        copies = self._allocate_copies(self.layout)
        with self.lock:
            self.copies = copies
            for entry in self.states:
                entry.keep_copy_in(copies)

    def _needs_own_copies(self, fragments: int) -> bool:
        # A copy in the residual's memory is lost with the next correction. So the latest mean must
        # be there to stand in for it, and a single fragment, which may be corrected before every
        # snapshot, would never have a copy. A remainder leaves no room for a copy at all.
        fits_in_residual = (
            fragments > 1 and self.latest_mean is not None and not self._has_remainders
        )
        return self.uses_copies and not fits_in_residual

    def _allocate_copies(self, layout: FlatLayout) -> dict[str, Tensor]:
        copies = {}
        for slot in layout.slots:
            memory = self.allocate(slot.end - slot.begin, slot.dtype)
            copies[slot.name] = memory.view(slot.shape)
        return copies

    # Moving between the GPU and the host, on the side stream

    def move(self, to_host: bool) -> None:
        """Moves all tensors to the host or to the model's GPU, between two rounds. Takes the lock.

        If an allocation fails, the error passes through, and the tensors stay where they are.
        """
        latest = self.latest_mean
        assert latest is not None
        self._allocates_on_host = to_host
        try:
            residual = self.allocate(len(self.residual), self.residual.dtype)
            floors = self.allocate(len(self._floors), self.residual.dtype)
            mean = latest.values
            if to_host != self.fences.is_on_host:
                mean = self.allocate(len(self.residual), self.residual.dtype, is_shared=False)
            copies = self.copies and self._allocate_copies(self.layout)
            views = self._create_views(self.fragments, self.layout, residual, floors)
        finally:
            self._allocates_on_host = self.fences.is_on_host

        latest.replace_storage(mean.copy_(latest.values))
        self._outgoing.release()
        with self.lock:
            self.fences.before_communicator_access()
            self.residual = residual.copy_(self.residual)
            self._floors = floors.copy_(self._floors)
            if copies and self.copies:
                torch._foreach_copy_(list(copies.values()), list(self.copies.values()))
            self.copies = copies
            for entry, own_views in zip(self.states, views, strict=True):
                entry.replace_memory(own_views, copies)
            self._allocates_on_host = to_host
            self.fences.is_offloaded = to_host
            self.fences.after_communicator_access()

    # Changing the layout, on the side stream

    def allocate_partition(self, fragments: int, layout: FlatLayout) -> Partition:
        """Allocates what `switch_to` needs. Call it outside the lock, because pinning is slow."""
        residual = self.allocate(layout.size, layout.dtype).zero_()
        states = self._create_states(fragments, layout, residual)
        copies = None
        if self._needs_own_copies(len(states)):
            copies = self._allocate_copies(layout)
        return Partition(states, residual, copies, layout)

    def switch_to(
        self, partition: Partition, added: Mapping[str, Tensor], awaits_mean: bool
    ) -> None:
        """Replaces the layout, and preserves pending corrections. Call it under the lock.

        `added` has the values of the new parameters. `awaits_mean` says whether the rank must
        receive the mean of all new fragments to recover.
        """
        old_states = self.states
        self._convert_to(partition.layout, partition.residual, added)
        self.copies = partition.copies
        self._set_states(partition.states)
        for entry in self.states:
            entry.keep_copy_in(partition.copies)
            entry.continue_from(old_states)
            entry.await_mean(awaits_mean)

    def _convert_to(
        self, layout: FlatLayout, residual: Tensor, added: Mapping[str, Tensor]
    ) -> None:
        """Copies the residual and the latest mean into vectors of another layout."""
        for entry in self.states:
            if entry.state is ResidualState.REPLACEMENT and not self.is_released:
                entry.move("discard")  # it lacks the new parameters
            entry.clear_unused()
        # Once the store is released, the residual holds the weights themselves.
        layout.convert(self.residual, self.layout, residual, added if self.is_released else None)
        if self.latest_mean is not None:
            mean = self.allocate(layout.size, layout.dtype, is_shared=False)
            layout.convert(self.latest_mean.values, self.layout, mean, added)
            self.latest_mean.replace_storage(mean)
            self.latest_mean.forget()
        self.layout = layout
        self.residual = residual

    def _create_states(
        self, count: int, layout: FlatLayout, residual: Tensor
    ) -> list[FragmentState]:
        """Returns `count` fragments without pending corrections, and allocates their buffers."""
        views = self._create_views(layout.cut(count), layout, residual, self._floors)
        return list(map(FragmentState, views))

    def _create_views(
        self, fragments: list[ModelFragment], layout: FlatLayout, residual: Tensor, floors: Tensor
    ) -> list[FragmentViews]:
        # A round averages one fragment, so all of them share one send buffer.
        largest = max(fragment.size for fragment in fragments)
        send_buffer = self.allocate(largest, residual.dtype, is_shared=False)
        residuals = residual.split([fragment.size for fragment in fragments])
        own_floors = floors.split([fragment.buffer_size for fragment in fragments])
        parts = zip(fragments, residuals, own_floors, strict=True)
        if residual.device.type == layout.device.type:
            return [FragmentViews(*part, send_buffer) for part in parts]
        staging = DeviceStaging(layout)
        return [OffloadedViews(*part, send_buffer, staging) for part in parts]

    def _set_states(self, states: list[FragmentState]) -> None:
        self.states = states
        self.fragments = [entry.views.fragment for entry in states]
        self.max_fragment_size = max(fragment.size for fragment in self.fragments)
        if self.latest_mean is not None:
            self.latest_mean.set_fragments(self.fragments)

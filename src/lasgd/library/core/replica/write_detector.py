"""Detects external writes: changes of the model's tensors that no optimizer step has made.

Loading weights, masking, clamping and rolling back are such writes. The detector takes a
fingerprint of the model at the end of each optimizer step, and compares it at the start of the
next. Weights that were swapped out and restored in between do not count.

A fingerprint holds all elements of a small tensor, and the sum and a sample of a large one. The sum
reveals a write to a few elements, and the sample one that keeps the sum, such as a permutation.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import torch
from torch import Tensor, nn

from lasgd.library.common import devices
from lasgd.library.core.collectives.codec_implementations import CPU_TILE_SIZE
from lasgd.library.core.tensors.flat_layout import FlatLayout, MemoryWatch, Section, TensorSlot

RELATIVE_TOLERANCE = 1e-6
"""Smaller changes are rounding errors, as from undoing a perturbation."""

MAX_SMALL_ELEMENTS = 512
SAMPLED_ELEMENTS = 128
"""A tensor of up to the first size is compared whole. The second is the size of a sample."""

MAX_SUMMED_ELEMENTS = 2**24
"""Of a larger embedding table with sparse gradients, only evenly spaced rows are summed, because
reading all of it would take far longer than the step."""


class WriteDetector:
    """Finds the tensors that change between `accept` and `check`, which the training thread calls.

    On a GPU, a check synchronizes only if PyTorch's version counters show a write. They miss writes
    through `.data`, which are known once the GPU has reached the check.
    """

    def __init__(self, layout: FlatLayout, ignored: Iterable[str] = ()):
        """Accepts the model's current values."""
        self.layout = layout
        self.ignored = {*ignored, *(slot.name for slot in layout.slots if slot.is_statistic)}
        """The names of the tensors that are not watched. Any thread may add to them."""
        self._comparisons: deque[tuple[_Fingerprinter, devices.HostCopy]] = deque()
        self._num_ignored = -1
        self.accept()

    def accept(self) -> None:
        """Records the model's current values as the result of training."""
        if len(self.ignored) != self._num_ignored:
            self._num_ignored = len(self.ignored)
            watched = [slot for slot in self.layout.slots if slot.name not in self.ignored]
            self._fingerprinter = _Fingerprinter(watched, self.layout)
        self._accepted = self._fingerprinter.take()
        self._versions = self._sum_versions()

    def check(self) -> None:
        """Compares the model with the latest `accept` or `check`, for `pop_writes`."""
        previous = self._accepted
        self._accepted = self._fingerprinter.take()
        if previous.is_cpu and torch.equal(previous, self._accepted):  # as after most steps
            return
        pair = devices.HostCopy(torch.stack([previous, self._accepted]))
        self._comparisons.append((self._fingerprinter, pair))
        if self._sum_versions() != self._versions:
            pair.wait()  # so that no correction of the previous weights is applied to the new ones

    def _sum_versions(self) -> int:
        if self._accepted.is_cpu:
            return 0
        parameters = [s for s in self._fingerprinter.slots if s.section is not Section.BUFFER]
        return sum(slot.tensor()._version for slot in parameters)

    def pop_writes(self) -> Iterator[list[TensorSlot]]:
        """Yields the changed tensors of each completed check that has found any. It never waits.

        Any thread may call it, but only one at a time.
        """
        while self._comparisons and self._comparisons[0][1].is_complete:
            if slots := self._wait_compared(*self._comparisons.popleft()):
                yield slots

    def wait_changed(self) -> list[TensorSlot]:
        """Returns the tensors that the next `check` would find. Synchronizes."""
        pair = torch.stack([self._accepted, self._fingerprinter.take()])
        return self._wait_compared(self._fingerprinter, devices.HostCopy(pair))

    def _wait_compared(self, source: _Fingerprinter, pair: devices.HostCopy) -> list[TensorSlot]:
        changed = source.find_changed(*pair.wait().numpy())
        return [slot for slot in changed if slot.name not in self.ignored]


class _Fingerprinter:
    """Takes the fingerprints of some tensors on their device, and compares them on the host."""

    def __init__(self, slots: Sequence[TensorSlot], layout: FlatLayout):
        self.slots = sorted(slots, key=_is_large)
        self._watch = MemoryWatch(self.slots)
        self._empty = torch.empty(0, dtype=layout.dtype, device=layout.device)
        self._create_views()

    def take(self) -> Tensor:
        """Returns the small tensors, and then the samples and the sums of the large ones."""
        if self._watch.has_changed():  # the script has assigned other tensors
            self._create_views()
        # Small tensors are the most numerous, and `cat` is fast if all its inputs are contiguous.
        parts = [self._empty, *self._small]
        if self._summed:
            dtype = self._empty.dtype
            if self._empty.is_cpu:
                sums = [_sum_on_cpu(values, dtype) for values in self._summed]
            else:  # sums of magnitudes, which miss a change of sign but need few kernels
                sums = torch._foreach_norm(self._summed, 1, dtype)
            parts += [torch.cat(self._samples), torch.stack(sums)]
        return torch.cat(parts)

    def find_changed(self, before: np.ndarray, after: np.ndarray) -> list[TensorSlot]:
        """Returns the tensors in which two fingerprints differ by more than rounding errors."""
        if np.array_equal(before, after):
            return []
        # A rollback from NaN or Inf is a write. Becoming NaN is none, as it starts a recovery.
        before = np.nan_to_num(before.astype(np.float64), posinf=0.0, neginf=0.0)
        change = np.nan_to_num(np.abs(after - before), posinf=0.0)
        excess = change / RELATIVE_TOLERANCE - np.abs(before)

        changed = []
        begin = 0
        sum_index = len(before) - len(self._summed)
        for slot, sample in zip(self.slots, [*self._small, *self._samples], strict=True):
            part = slice(begin, begin + len(sample))
            begin = part.stop
            largest = np.abs(before[part]).max()
            has_changed = excess[part].max() > largest
            if _is_large(slot):  # the rounding errors of n elements add up to sqrt(n) times one
                has_changed |= excess[sum_index] > largest * math.sqrt(slot.shape.numel())
                sum_index += 1
            if has_changed:
                changed.append(slot)
        return changed

    @torch.inference_mode(False)
    def _create_views(self) -> None:
        """Creates views of the tensors, which stay valid while those keep their addresses."""
        small = []
        samples = []
        summed = []
        for slot in self.slots:
            values = slot.values().detach()
            flat = _flat_view(values)
            if not _is_large(slot):
                small.append(flat)
                continue
            stride = sampling_stride(len(flat), SAMPLED_ELEMENTS)
            # From 0 on, all samples could lie on the diagonal of a square matrix.
            samples.append(flat[stride // 2 :: stride])
            if isinstance(slot.owner, nn.Embedding | nn.EmbeddingBag) and slot.owner.sparse:
                values = values[:: math.ceil(len(flat) / MAX_SUMMED_ELEMENTS)]
            summed.append(values)
        # The communicator may be reading these lists, so they are replaced and not modified.
        self._small = small
        self._samples = samples
        self._summed = summed
        self._watch.record()


def sampling_stride(size: int, samples: int) -> int:
    """Returns a stride that spreads `samples` positions over a flat tensor of `size` elements.

    It has no divisor in common with the size, or it could hit the same position of every row.
    """
    stride = math.ceil(size / samples)
    while math.gcd(stride, size) > 1:
        stride += 1
    return stride


def _is_large(slot: TensorSlot) -> bool:
    return slot.shape.numel() > MAX_SMALL_ELEMENTS or not slot.is_contiguous


def _sum_on_cpu(values: Tensor, dtype: torch.dtype) -> Tensor:
    if values.dtype == dtype:
        return values.sum()
    # A CPU converts a 16-bit tensor before it sums it, which for a whole one fragments the heap.
    rows = max(1, CPU_TILE_SIZE * len(values) // values.numel())
    return torch.stack([part.sum(dtype=dtype) for part in values.split(rows)]).sum()


def _flat_view(tensor: Tensor) -> Tensor:
    """Returns a one-dimensional view in the order of memory, or one element if there are gaps."""
    ordered = tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
    if ordered.is_contiguous():
        return ordered.view(-1)
    return tensor[tuple(size // 2 for size in tensor.shape)].expand(tensor.numel())

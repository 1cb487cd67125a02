"""Detects external writes: changes of the model's tensors that no optimizer step has made.

Loading weights, masking, clamping and rolling back are such writes. The detector takes a
fingerprint of the model at the end of each optimizer step, and compares it at the start of the
next step. Weights that were swapped out and restored in between do not count.

A fingerprint holds all elements of a small tensor, and a sample of a large one. Two things reveal a
write that misses the sample:

- The tensor's sum. It needs a pass over the tensor, so most fingerprints have only the sums of the
  tensors in which the sample has missed a write before.
- PyTorch's version counter, if there is no sum. It does not count writes through `.data`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Container, Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from lasgd.common import devices
from lasgd.core.collectives.codec_implementations import CPU_TILE_SIZE
from lasgd.core.tensors.flat_layout import FlatLayout, MemoryWatch, Section, TensorSlot

RELATIVE_TOLERANCE = 1e-6
"""Relative changes below this count as rounding errors, such as from undoing a perturbation."""

MAX_SMALL_ELEMENTS = 512
"""A tensor of up to this size is compared whole."""
MIN_SAMPLED_ELEMENTS = 128
"""A sample has at least this many elements."""
MIN_ROW_ELEMENTS = 64
MAX_SAMPLED_ROWS = 2**18
"""A sample has an element of every row, unless the rows are shorter than MIN_ROW_ELEMENTS or more
numerous than MAX_SAMPLED_ROWS."""
STRIDE_FACTOR = 0.8541
"""The factor by which a sample's stride is shortened. A stride near the length of a row would
sample only a diagonal band. With this factor, any seven consecutive rows cover the columns evenly,
and the following rows fill the gaps."""

FIRST_FULL_FINGERPRINTS = 8
FULL_INTERVAL = 37
MAX_ALWAYS_SUMMED_ELEMENTS = 2**17
"""All tensors are summed in the first FIRST_FULL_FINGERPRINTS fingerprints, then at every
FULL_INTERVAL-th, and always in a model of at most MAX_ALWAYS_SUMMED_ELEMENTS. The interval is
prime, so that it does not keep missing a periodic write."""

MAX_SUMMED_ELEMENTS = 2**24
"""If an embedding table with sparse gradients has more elements than this, only evenly spaced rows
are summed, because reading the whole table would take far longer than the step."""


class _Fingerprint(NamedTuple):
    values: Tensor  # the small tensors, and then the samples and the sums of the large ones
    summed: list[int]  # the indices of the tensors that have a sum
    versions: list[int]  # of all tensors


class _Comparison(NamedTuple):
    source: _Fingerprinter
    values: devices.HostCopy  # (2, elements), of the earlier and the later fingerprint
    summed: list[int]
    operations: dict[int, int]  # the in-place operations in between, by the index of the tensor


class WriteDetector:
    """Finds the tensors that change between `accept` and `check`, which the training thread calls.

    On a GPU, a check synchronizes only if PyTorch's version counters show a write. The counters
    miss writes through `.data`, which are detected once the GPU has reached the check.
    """

    def __init__(self, layout: FlatLayout, ignored: Iterable[str] = ()):
        """Takes the first fingerprint of the model's current values."""
        self.layout = layout
        self.ignored = {*ignored, *(slot.name for slot in layout.slots if slot.is_statistic)}
        """The names of the tensors that are not watched. Any thread may add names."""
        self._always_summed: set[str] = set()  # any thread may add to it too
        self._comparisons: deque[_Comparison] = deque()
        self._num_ignored = -1
        self._num_accepted = 0
        self._last_full = FIRST_FULL_FINGERPRINTS  # the accepts up to this one sum all tensors
        self.accept()

    def accept(self) -> None:
        """Records the model's current values as the result of training."""
        if len(self.ignored) != self._num_ignored:
            self._num_ignored = len(self.ignored)
            watched = [slot for slot in self.layout.slots if slot.name not in self.ignored]
            self._fingerprinter = _Fingerprinter(watched, self.layout)
        self._num_accepted += 1
        is_full = (
            self._num_accepted <= self._last_full
            or self._num_accepted % FULL_INTERVAL == 0
            or self.layout.size <= MAX_ALWAYS_SUMMED_ELEMENTS
        )
        summed = self._fingerprinter.large
        if not is_full:
            summed = self._fingerprinter.select_large(self._always_summed)
        self._accepted = self._fingerprinter.take(summed)

    def check(self) -> None:
        """Compares the model with the latest `accept` or `check`, for `pop_writes`."""
        before = self._accepted
        after = self._accepted = self._fingerprinter.take(before.summed)
        is_on_cpu = before.values.is_cpu
        has_same_versions = before.versions == after.versions
        if is_on_cpu and has_same_versions and torch.equal(before.values, after.values):
            return  # as after most steps
        comparison = self._begin_comparison(before, after)
        self._comparisons.append(comparison)
        without_sum = set(self._fingerprinter.large) - set(before.summed)
        if without_sum.intersection(comparison.operations):
            # If these operations recur soon, sums will show what they change.
            self._last_full = self._num_accepted + FULL_INTERVAL
        slots = self._fingerprinter.slots
        if any(slots[index].section is not Section.BUFFER for index in comparison.operations):
            # No correction of the previous weights may be applied to the new ones.
            comparison.values.wait()

    def pop_writes(self) -> Iterator[list[TensorSlot]]:
        """Yields the changed tensors of each completed check that found a write. It never waits.

        Any thread may call it, but only one at a time.
        """
        while self._comparisons and self._comparisons[0].values.is_complete:
            if slots := self._wait_compared(self._comparisons.popleft()):
                yield slots

    def wait_changed(self) -> list[TensorSlot]:
        """Returns the tensors that the next `check` would find. Synchronizes."""
        after = self._fingerprinter.take(self._accepted.summed)
        return self._wait_compared(self._begin_comparison(self._accepted, after))

    def _begin_comparison(self, before: _Fingerprint, after: _Fingerprint) -> _Comparison:
        values = devices.HostCopy(torch.stack([before.values, after.values]))
        versions = enumerate(zip(before.versions, after.versions, strict=True))
        operations = {index: new - old for index, (old, new) in versions if new != old}
        return _Comparison(self._fingerprinter, values, before.summed, operations)

    def _wait_compared(self, comparison: _Comparison) -> list[TensorSlot]:
        source, values, summed, operations = comparison
        before, after = values.wait().numpy()
        by_sample, by_sum = source.find_changed(before, after, summed)

        by_version = operations.keys() & source.large
        # Swapping weights in and restoring them takes two operations on most of the tensors.
        has_touched_most = len(by_version) > max(1, len(source.large) / 2)
        if has_touched_most and min(operations.values()) >= 2 and not by_sample:
            by_version = set()

        # An operation may have changed nothing, as most clamps do. Only a sum can tell that.
        for index in (by_sum | by_version) - by_sample:
            self._always_summed.add(source.slots[index].name)
        changed = by_sample | by_sum | by_version.difference(summed)
        slots = [source.slots[index] for index in sorted(changed)]
        return [slot for slot in slots if slot.name not in self.ignored]


class _Fingerprinter:
    """Takes the fingerprints of some tensors on their device, and compares them on the host."""

    def __init__(self, slots: Sequence[TensorSlot], layout: FlatLayout):
        self.slots = sorted(slots, key=_is_large)
        self.large = [index for index, slot in enumerate(self.slots) if _is_large(slot)]
        """The indices of the large tensors, which come last."""
        self._watch = MemoryWatch(self.slots)
        self._empty = torch.empty(0, dtype=layout.dtype, device=layout.device)
        self._create_views()

    def select_large(self, names: Container[str]) -> list[int]:
        """Returns the indices of the large tensors that have one of these `names`."""
        return [index for index in self.large if self.slots[index].name in names]

    def take(self, summed: list[int]) -> _Fingerprint:
        """Returns a fingerprint with the sums of the tensors that have the indices `summed`."""
        if self._watch.has_changed():  # the script has assigned other tensors
            self._create_views()
        # Small tensors are the most numerous, and `cat` is fast if all its inputs are contiguous.
        num_small = len(self.slots) - len(self.large)
        parts = [self._empty, *self._samples[:num_small]]
        if self.large:
            parts.append(torch.cat(self._samples[num_small:]))
        if summed:
            dtype = self._empty.dtype
            tensors = [self._tensors[index] for index in summed]
            if self._empty.is_cpu:
                sums = [_sum_on_cpu(values, dtype) for values in tensors]
            else:  # sums of magnitudes, which miss a change of sign but need few kernels
                sums = torch._foreach_norm(tensors, 1, dtype)
            parts.append(torch.stack(sums))
        versions = [tensor._version for tensor in self._tensors]
        return _Fingerprint(torch.cat(parts), summed, versions)

    def find_changed(
        self, before: np.ndarray, after: np.ndarray, summed: Sequence[int]
    ) -> tuple[set[int], set[int]]:
        """Returns two sets of indices: of tensors whose samples differ, and whose sums differ.

        Rounding errors do not count as changes.
        """
        by_sample = set()
        by_sum = set()
        if np.array_equal(before, after):
            return by_sample, by_sum
        # A rollback from NaN or Inf is a write. Becoming NaN is not, as it starts a recovery.
        before = np.nan_to_num(before.astype(np.float64), posinf=0.0, neginf=0.0)
        change = np.nan_to_num(np.abs(after - before), posinf=0.0)
        excess = change / RELATIVE_TOLERANCE - np.abs(before)
        excess_of_sums = dict(zip(summed, excess[len(excess) - len(summed) :], strict=True))

        begin = 0
        for index, sample in enumerate(self._samples):
            part = slice(begin, begin + len(sample))
            begin = part.stop
            largest = np.abs(before[part]).max()
            if excess[part].max() > largest:
                by_sample.add(index)
            # The rounding errors of n elements add up to sqrt(n) times one.
            if excess_of_sums.get(index, 0) > largest * math.sqrt(self.slots[index].shape.numel()):
                by_sum.add(index)
        return by_sample, by_sum

    @torch.inference_mode(False)
    def _create_views(self) -> None:
        """Creates views of the tensors, which stay valid until a tensor's address changes."""
        samples = []
        tensors = []
        for slot in self.slots:
            values = slot.values().detach()
            flat = _flat_view(values)
            samples.append(_sample(flat, rows=len(values)) if _is_large(slot) else flat)
            if isinstance(slot.owner, nn.Embedding | nn.EmbeddingBag) and slot.owner.sparse:
                values = values[:: math.ceil(len(flat) / MAX_SUMMED_ELEMENTS)]
            tensors.append(values)
        # The communicator may be reading these lists, so they are replaced and not modified.
        self._samples = samples
        self._tensors = tensors
        self._watch.record()


def _sample(flat: Tensor, rows: int) -> Tensor:
    """Returns a view of evenly spaced elements of a flattened tensor with `rows` rows."""
    size = len(flat)
    stride = size // MIN_SAMPLED_ELEMENTS
    if MIN_ROW_ELEMENTS <= size // rows < stride and rows <= MAX_SAMPLED_ROWS:
        stride = size // rows
    stride = max(1, int(STRIDE_FACTOR * stride))
    # With a divisor in common with the size, it could hit the same position of every row.
    while math.gcd(stride, size) > 1:
        stride -= 1
    # From 0 on, all samples could lie on the diagonal of a square matrix.
    return flat[stride // 2 :: stride]


def _is_large(slot: TensorSlot) -> bool:
    return slot.shape.numel() > MAX_SMALL_ELEMENTS or not slot.is_contiguous


def _sum_on_cpu(values: Tensor, dtype: torch.dtype) -> Tensor:
    if values.dtype == dtype:
        return values.sum()
    # A CPU converts a 16-bit tensor before summing it. Converting it whole would fragment the heap.
    rows = max(1, CPU_TILE_SIZE * len(values) // values.numel())
    return torch.stack([part.sum(dtype=dtype) for part in values.split(rows)]).sum()


def _flat_view(tensor: Tensor) -> Tensor:
    """Returns a one-dimensional view in the order of memory, or one element if there are gaps."""
    ordered = tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
    if ordered.is_contiguous():
        return ordered.view(-1)
    return tensor[tuple(size // 2 for size in tensor.shape)].expand(tensor.numel())

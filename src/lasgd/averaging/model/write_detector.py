"""Detects external writes: changes of the model's tensors that no optimizer step has made.

Loading weights, masking, clamping and rolling back are such writes. The detector takes a
fingerprint of all elements at the end of each optimizer step, and compares it at the start of the
next step. It therefore does not matter whether the script writes through a parameter, its `.data`
or any other alias. Weights that were swapped out and restored in between do not count.

A fingerprint holds all elements of a small tensor. A large tensor is cut into blocks, and each
block contributes its dot product with one fixed random vector. Unlike a sum or a norm, that product
changes with a permutation or a sign. Unlike a hash, it changes only slightly with a rounding error.

Taking a fingerprint reads every element once, and does not synchronize a GPU.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from lasgd.averaging.model.block_products import BLOCK_ELEMENTS, prepare_products
from lasgd.averaging.tensors.flat_layout import FlatLayout, MemoryWatch, Section, TensorSlot
from lasgd.system import devices

RELATIVE_TOLERANCE = 1e-6
"""A change of less than this share of a tensor's largest entry in the fingerprint counts as a
rounding error, such as from undoing a perturbation. For one element of a large tensor, that is
about 2e-4 of a typical element."""

MAX_SMALL_ELEMENTS = 8 * BLOCK_ELEMENTS
"""A tensor of up to this size is compared whole. With fewer blocks, all of its products could be
small by chance, and its rounding errors would then count as changes."""


class Fingerprinter:
    """Takes the fingerprints of some tensors on their device, and compares them on the host."""

    def __init__(self, slots: Sequence[TensorSlot], layout: FlatLayout):
        # Neighbors of one dtype can share their kernels.
        self.slots = sorted(slots, key=lambda slot: (_is_large(slot), str(slot.dtype)))
        """The tensors, in the order of their entries in a fingerprint."""
        lengths = [_count_entries(slot) for slot in self.slots]
        self._offsets = np.cumsum([0, *lengths])
        self._vector = devices.to_device(_create_vector(layout.dtype), layout.device)
        self._model_size = layout.size
        self._watch = MemoryWatch(self.slots)
        self._create_views()

    def take(self) -> Tensor:
        """Returns a fingerprint of the current values. Training thread only."""
        if self._has_copies or self._watch.has_changed():  # the script has assigned other tensors
            self._create_views()
        fingerprint = self._vector.new_empty(int(self._offsets[-1]))
        *parts, products = fingerprint.split(self._lengths)
        for tensors, part in zip(self._small, parts, strict=True):
            part.copy_(torch.cat(tensors))
        self._write_products(products)
        return fingerprint

    def read_versions(self) -> list[int]:
        """Returns PyTorch's version counter of each of the `slots`, as of the latest `take`."""
        return [tensor._version for tensor in self._tensors]

    def find_changed(self, before: np.ndarray, after: np.ndarray) -> list[TensorSlot]:
        """Returns the tensors in which two fingerprints differ by more than rounding errors."""
        if np.array_equal(before, after):
            return []
        # A rollback from NaN or Inf is a write. Becoming NaN is not, as it starts a recovery.
        before = np.nan_to_num(before.astype(np.float64), posinf=0.0, neginf=0.0)
        change = np.nan_to_num(np.abs(after - before), posinf=0.0)
        begins = self._offsets[:-1]
        largest_changes = np.maximum.reduceat(change, begins)
        largest_entries = np.maximum.reduceat(np.abs(before), begins)
        has_changed = largest_changes > RELATIVE_TOLERANCE * largest_entries
        return list(itertools.compress(self.slots, has_changed))

    def find_between(self, start: np.ndarray, end: np.ndarray, values: np.ndarray) -> set[str]:
        """Returns the small tensors in which each of the `values` lies from `start` to `end`."""
        is_between = (np.minimum(start, end) <= values) & (values <= np.maximum(start, end))
        slots = itertools.compress(self.slots, np.minimum.reduceat(is_between, self._offsets[:-1]))
        # The entries of a large tensor are not its elements.
        return {slot.name for slot in slots if not _is_large(slot)}

    def measure(self, change: np.ndarray) -> np.ndarray:
        """Returns the length of each tensor's part in a difference of two fingerprints."""
        return np.sqrt(np.add.reduceat(np.square(change, dtype=np.float64), self._offsets[:-1]))

    @torch.inference_mode(False)
    def _create_views(self) -> None:
        """Creates views of the tensors, which stay valid until a tensor's address changes."""
        self._tensors = [slot.values().detach() for slot in self.slots]
        ordered = [_in_memory_order(tensor) for tensor in self._tensors]
        # A tensor with gaps in its memory has no flat view, so it is copied for each fingerprint.
        self._has_copies = not all(tensor.is_contiguous() for tensor in ordered)
        flat = [tensor.reshape(-1) for tensor in ordered]

        small = [tensor for tensor in flat if len(tensor) <= MAX_SMALL_ELEMENTS]
        self._small = [list(run) for _, run in itertools.groupby(small, lambda each: each.dtype)]
        self._write_products = prepare_products(flat[len(small) :], self._vector, self._model_size)
        self._lengths = [sum(map(len, tensors)) for tensors in self._small]
        self._lengths.append(int(self._offsets[-1]) - sum(self._lengths))
        self._watch.record()


def _create_vector(dtype: torch.dtype) -> Tensor:
    """Returns distinct factors of similar magnitude in a random order, on the CPU."""
    factors = np.linspace(0.5, 1.0, BLOCK_ELEMENTS)
    # If exactly half were negative, the products of a constant tensor would all but vanish.
    factors[BLOCK_ELEMENTS // 16 :: 2] *= -1
    np.random.default_rng(0).shuffle(factors)
    return torch.tensor(factors, dtype=dtype, device=devices.CPU)


def _is_large(slot: TensorSlot) -> bool:
    return slot.shape.numel() > MAX_SMALL_ELEMENTS


def _count_entries(slot: TensorSlot) -> int:
    elements = slot.shape.numel()
    return -(-elements // BLOCK_ELEMENTS) if _is_large(slot) else elements


def _in_memory_order(tensor: Tensor) -> Tensor:
    return tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))


class _Comparison(NamedTuple):
    source: Fingerprinter
    values: devices.HostCopy  # (3, entries): before the latest step, after it, and at the check
    inputs: list[Tensor]  # kept for the GPU, which may read them on another stream than their own


class Write(NamedTuple):
    """What the script has changed between two steps."""

    slots: list[TensorSlot]
    shortened: set[str]
    """The tensors in which it has at most taken back a part of the step, as a clamp does."""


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
        self._comparisons: deque[_Comparison] = deque()
        self._num_ignored = -1
        self.accept()

    def accept(self) -> None:
        """Records the model's current values as the result of training."""
        if len(self.ignored) != self._num_ignored:
            self._num_ignored = len(self.ignored)
            watched = [slot for slot in self.layout.slots if slot.name not in self.ignored]
            self._fingerprinter = Fingerprinter(watched, self.layout)
            self._accepted = self._fingerprinter.take()
        self._before_step = self._accepted
        self._accepted = self._fingerprinter.take()
        self._versions = self._read_versions()

    def check(self) -> None:
        """Compares the model with the latest `accept` or `check`, for `pop_writes`."""
        before = self._accepted
        after = self._accepted = self._fingerprinter.take()
        if before.is_cpu and torch.equal(before, after):
            return  # as after most steps
        comparison = self._begin_comparison(before, after)
        self._comparisons.append(comparison)

        previous_versions = self._versions
        self._versions = self._read_versions()
        if self._versions != previous_versions:
            # No correction of the previous weights may be applied to the new ones.
            comparison.values.wait()

    def pop_writes(self) -> Iterator[Write]:
        """Yields the result of each completed check that has found a write. It never waits.

        Any thread may call it, but only one at a time.
        """
        while self._comparisons and self._comparisons[0].values.is_complete:
            comparison = self._comparisons.popleft()
            if slots := self._wait_compared(comparison):
                yield Write(
                    slots, comparison.source.find_between(*comparison.values.wait().numpy())
                )

    def wait_changed(self) -> list[TensorSlot]:
        """Returns the tensors that the next `check` would find. Synchronizes."""
        after = self._fingerprinter.take()
        return self._wait_compared(self._begin_comparison(self._accepted, after))

    def _read_versions(self) -> list[int]:
        """Returns the version counters of the parameters, unless a check never has to wait."""
        if self._accepted.is_cpu:
            return []
        source = self._fingerprinter
        versions = zip(source.slots, source.read_versions(), strict=True)
        return [version for slot, version in versions if slot.section is not Section.BUFFER]

    def _begin_comparison(self, before: Tensor, after: Tensor) -> _Comparison:
        inputs = [self._before_step, before, after]
        return _Comparison(self._fingerprinter, devices.HostCopy(torch.stack(inputs)), inputs)

    def _wait_compared(self, comparison: _Comparison) -> list[TensorSlot]:
        changed = comparison.source.find_changed(*comparison.values.wait().numpy()[1:])
        watched = [slot for slot in changed if slot.name not in self.ignored]
        return sorted(watched, key=lambda slot: slot.begin)

"""Summarizes a model's tensors in a short vector, which changes if any of them is written to.

    tensor                      its numbers in the fingerprint
    small                       all elements
    large                       the sum, and evenly spaced elements
    large, and perhaps a mask   the sum, and the sums of every k-th element

The sum reveals a write to a few elements, and the sample one that keeps the sum, such as a
permutation. Dynamic sparse training does both to a mask: it moves a few of its ones.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from lasgd.library.core.flat_layout import Section, TensorSlot

MAX_MEASURED_ELEMENTS = 2**24
"""Of a larger embedding table with sparse gradients, only evenly spaced rows are measured, because
reading all of it would take far longer than the step. Other tensors are always measured whole."""

MAX_COPIED_ELEMENTS = 512
MAX_SAMPLED_ELEMENTS = 128
"""A tensor of up to the first size is its own fingerprint. Of a larger one, up to the second number
is sampled."""

MAX_CONVERTED_ELEMENTS = 2**17
"""A CPU converts a tensor of another dtype before it reduces it. Converting whole tensors fragments
the heap, by up to a float32 copy of the model."""


class Fingerprinter:
    """Takes fingerprints of N numbers from T tensors, on their device and the training thread."""

    def __init__(self, slots: Sequence[TensorSlot], dtype: torch.dtype, device: torch.device):
        self._slots = slots
        self._dtype = dtype
        self._is_on_cpu = device.type == "cpu"

        # A fingerprint holds the small tensors, then the sums and the samples of the large ones.
        owners = []
        large = []
        for index, slot in enumerate(slots):
            if _is_small(slot):
                owners += [index] * slot.shape.numel()
            else:
                large.append(index)
        owners += large
        weights = [1.0] * len(owners)
        for index in large:
            positions = _sampled_positions(slots[index].shape.numel())
            owners += [index] * len(positions)
            weights += [math.sqrt(positions.step)] * len(positions)

        self.owners = torch.tensor(owners, device=device)
        """The index of the tensor to which each number belongs, (N,)."""
        self.weights = torch.tensor(weights, dtype=dtype, device=device)
        """The factor that makes a change of each number comparable to that of a sum, (N,). A
        sampled element stands for several."""
        self._sums = self.weights.new_empty(len(large))
        self._samples = self.weights.new_empty(0)
        self._create_views()

    def take(self, out: Tensor) -> None:
        """Writes the fingerprint of the current values into `out`, (N,)."""
        if self._read_addresses() != self._addresses:  # the script has assigned other tensors
            self._create_views()
        for partial_sums in self._partial_sums:
            partial_sums.update()
        if self._summed:
            if self._is_on_cpu:
                sums = [self._reduce(torch.sum, values) for values in self._summed]
            else:  # sums of magnitudes, which miss a change of sign but need few kernels
                sums = torch._foreach_norm(self._summed, 1, self._dtype)
            torch.stack(sums, out=self._sums)
            torch.cat(self._sampled, out=self._samples)
        # Small tensors are by far the most numerous, and one call copies all of them quickly if
        # all its inputs are contiguous.
        torch.cat([*self._copied, self._sums, self._samples], out=out)

    def measure_norms(self, out: Tensor) -> Tensor:
        """Writes the L2 norm of each tensor's measured values into `out`, (T,), and returns it."""
        if self._is_on_cpu:
            norms = [self._reduce(torch.linalg.vector_norm, values) for values in self._measured]
        else:
            norms = torch._foreach_norm(self._measured, 2, self._dtype)
        return torch.stack(norms, out=out)

    def _reduce(self, reduction: Callable[..., Tensor], values: Tensor) -> Tensor:
        """Returns the sum or the norm of `values` on a CPU, in the fingerprint's dtype."""
        if values.dtype == self._dtype or values.numel() <= MAX_CONVERTED_ELEMENTS:
            return reduction(values, dtype=self._dtype)
        rows = max(1, MAX_CONVERTED_ELEMENTS * len(values) // values.numel())
        results = [reduction(part, dtype=self._dtype) for part in values.split(rows)]
        return reduction(torch.stack(results))

    def _read_addresses(self) -> list[int]:
        return [slot.tensor().data_ptr() for slot in self._slots]

    @torch.inference_mode(False)
    def _create_views(self) -> None:
        """Creates views of the tensors, which stay valid while those keep their addresses."""
        self._copied: list[Tensor] = []
        self._summed: list[Tensor] = []
        self._sampled: list[Tensor] = []
        self._measured: list[Tensor] = []
        self._partial_sums: list[_PartialSums] = []
        for slot in self._slots:
            flat = _flat_view(slot.values().detach())
            if _is_small(slot):
                self._copied.append(flat)
                self._measured.append(flat)
                continue
            positions = _sampled_positions(len(flat))
            if _may_be_mask(slot):
                partial_sums = _PartialSums(flat, self.weights.new_zeros(len(positions)))
                self._partial_sums.append(partial_sums)
                measured = sample = partial_sums.result
            else:
                measured = _measured_rows(slot)
                sample = flat[positions.start :: positions.step]
            self._summed.append(measured)
            self._sampled.append(sample)
            self._measured.append(measured)
        self._addresses = self._read_addresses()


class _PartialSums:
    """Sums the elements of a flat tensor whose indices are equal modulo `len(result)`."""

    def __init__(self, values: Tensor, result: Tensor):
        self.result = result
        width = len(result)
        end = len(values) // width * width
        self._rows = values[:end].view(-1, width)
        self._last_row = values[end:]

    def update(self) -> None:
        torch.sum(self._rows, 0, dtype=self.result.dtype, out=self.result)
        self.result[: len(self._last_row)].add_(self._last_row)


def _is_small(slot: TensorSlot) -> bool:
    has_norm = slot.dtype.is_floating_point
    return has_norm and slot.is_contiguous and slot.shape.numel() <= MAX_COPIED_ELEMENTS


def _may_be_mask(slot: TensorSlot) -> bool:
    # Vectors are mostly running statistics, which are too many for a kernel each.
    is_matrix = slot.section is Section.BUFFER and len(slot.shape) > 1
    return slot.dtype == torch.bool or (is_matrix and slot.is_contiguous)


def _measured_rows(slot: TensorSlot) -> Tensor:
    tensor = slot.values().detach()
    is_table = isinstance(slot.owner, nn.Embedding | nn.EmbeddingBag)
    if not (is_table and slot.owner.sparse):
        return tensor
    stride = math.ceil(tensor.numel() / MAX_MEASURED_ELEMENTS)
    return tensor[::stride]


def sampling_stride(size: int, samples: int) -> int:
    """Returns a stride that spreads `samples` positions over a flat tensor of `size` elements.

    It has no divisor in common with the size, or it could hit the same position of every row or
    kernel.
    """
    stride = math.ceil(size / samples)
    while math.gcd(stride, size) > 1:
        stride += 1
    return stride


def _sampled_positions(size: int) -> range:
    step = sampling_stride(size, MAX_SAMPLED_ELEMENTS)
    # from 0 on, they could all lie on the diagonal of a square matrix
    return range(step // 2, size, step)


def _flat_view(tensor: Tensor) -> Tensor:
    """Returns a one-dimensional view in the order of memory.

    If the tensor has gaps, it repeats a single element.
    """
    ordered = tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
    if ordered.is_contiguous():
        return ordered.view(-1)
    return tensor[tuple(size // 2 for size in tensor.shape)].expand(tensor.numel())

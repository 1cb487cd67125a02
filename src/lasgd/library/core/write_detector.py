"""Detects external writes: changes of the model's tensors that no optimizer step has made.

Loading weights, masking, clamping and rolling back are such writes. The detector takes a
fingerprint of every tensor at the end of each optimizer step, and compares it at the start of the
next. A small tensor is compared whole. A large one is represented by its sum, which reveals a write
to a few elements, and by evenly spaced elements, which reveal one that keeps the sum, such as a
permutation. Weights that were swapped out and restored in between do not count. All of this stays
on the model's device, so the training thread does not synchronize with it. The communicator reads
the result.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from itertools import compress

import torch
from torch import Tensor, nn

from lasgd.library.core.flat_layout import FlatLayout, Section, TensorSlot

RELATIVE_TOLERANCE = 1e-6
"""Smaller changes of a fingerprint, relative to the norm, are rounding errors, as from undoing a
perturbation."""

MAX_MEASURED_ELEMENTS = 2**24
"""Of a larger embedding table with sparse gradients, only evenly spaced rows are measured, because
reading all of it would take far longer than the step. Other tensors are always measured whole."""

MAX_COPIED_ELEMENTS = 512
MAX_SAMPLED_ELEMENTS = 128
"""A tensor of up to the first size is its own fingerprint. Of a larger one, up to the second number
is sampled."""

LARGE_WRITE_FACTOR = 10.0
RECENT_DECAY = 0.9
"""If a parameter is written repeatedly, only a write this many times as large as the recent ones is
reported."""

MAX_STEPS_BETWEEN_NORMS = 64

CALIBRATION_STEPS = 2
"""Buffers that keep changing during this many first steps are running statistics or counters, and
never reported."""


class WriteDetector:
    """Counts the external writes to each tensor of a layout.

    The training thread calls `check`, `accept` and `publish`. `publish` and all access to
    `reported` need the replica's lock.
    """

    @torch.inference_mode(False)
    def __init__(self, layout: FlatLayout):
        """Accepts the model's current values.

        Parameters that no optimizer trains, such as an EMA, are ignored.
        """
        self.layout = layout
        self.slots = [slot for slot in layout.slots if slot.is_optimized]
        has_double = any(slot.dtype == torch.float64 for slot in self.slots)
        self._dtype = torch.float64 if has_double else torch.float32
        zeros = torch.zeros(len(self.slots), dtype=self._dtype, device=layout.device)
        self.reported = zeros.clone()
        """The number of writes to each tensor that are in the handed-over copies and not yet in the
        mean, (T,)."""
        self.repeated: frozenset[str] = frozenset()
        """The tensors that are treated as written repeatedly. The communicator replaces it by
        larger sets."""
        self._unreported = zeros.clone()
        self._recent = zeros.clone()
        # a write counts if it exceeds this multiple of the recent ones
        self._factors = zeros.clone()
        self._applied_repeated = self.repeated
        self._is_buffer = self._mask(
            [slot.name for slot in self.slots if slot.section is Section.BUFFER]
        )
        self._is_running = torch.zeros_like(self._is_buffer)  # the buffers that keep changing

        # A fingerprint holds the small tensors, then the sums and the samples of the large ones.
        are_small = [
            slot.is_contiguous and slot.shape.numel() <= MAX_COPIED_ELEMENTS for slot in self.slots
        ]
        self._small = [index for index, is_small in enumerate(are_small) if is_small]
        self._large = [index for index, is_small in enumerate(are_small) if not is_small]
        self._sums_begin = sum(self.slots[index].shape.numel() for index in self._small)
        self._owners, self._weights = self._describe_fingerprints()
        self._accepted = torch.empty_like(self._weights)
        self._current = torch.empty_like(self._weights)
        self._tolerances = torch.empty_like(self._weights)
        self._is_ignored = self._is_running[self._owners]  # for each number in a fingerprint

        # Intermediate results, which a step boundary must not allocate.
        self._differences = torch.empty_like(self._weights)
        self._limits = torch.empty_like(self._weights)
        self._change = zeros.clone()
        self._threshold = zeros.clone()
        self._has_changed = torch.empty_like(self._is_buffer)
        self._is_counted = torch.empty_like(self._is_buffer)

        # Views of the model's tensors, which stay valid while the tensors keep these addresses.
        self._addresses: list[int] = []
        self._measured: list[Tensor] = []
        self._copied: list[Tensor] = []
        self._sampled: list[Tensor] = []
        self._steps = 0
        self._has_checked = False
        self._has_changed_buffers = False
        self.accept()
        self._measure_norms()

    @property
    def holds_copies(self) -> bool:
        """True while a hand-over of the model would report running statistics as writes."""
        return self._has_changed_buffers and self._steps < CALIBRATION_STEPS

    def accept(self) -> None:
        """Records the model's current values as the result of training."""
        self._fingerprint(self._accepted)

    @torch.no_grad()
    def check(self) -> None:
        """Counts a write for every tensor that has changed since the latest `accept` or `check`."""
        self._apply_repeated()
        self._fingerprint(self._current)
        # Most steps follow no write. On a GPU, finding that out would synchronize.
        if self.layout.device.type == "cpu" and self._is_unchanged():
            self._has_checked = True
            return
        change, has_changed = self._compare()
        self._accepted, self._current = self._current, self._accepted
        # A change before the first check may be a load. Only later ones show a running statistic.
        if self._steps < CALIBRATION_STEPS and self._has_checked:
            self._add_running(has_changed)
        self._has_checked = True

        # The factor is 0 unless the tensor is written repeatedly, so usually every change counts.
        threshold = torch.mul(self._factors, self._recent, out=self._threshold)
        is_counted = torch.gt(change, threshold, out=self._is_counted)
        self._unreported.add_(is_counted.logical_and_(has_changed))
        decayed = torch.mul(self._recent, RECENT_DECAY, out=self._threshold)
        torch.where(has_changed, change.clamp_(min=decayed), self._recent, out=self._recent)

    def _is_unchanged(self) -> bool:
        """Returns whether only running statistics differ from the accepted fingerprint."""
        torch.where(self._is_ignored, self._current, self._accepted, out=self._accepted)
        return torch.equal(self._current, self._accepted)

    def count_step(self) -> None:
        """Counts a completed step boundary."""
        self._steps += 1
        is_power_of_two = self._steps.bit_count() == 1
        if is_power_of_two or self._steps % MAX_STEPS_BETWEEN_NORMS == 0:
            self._measure_norms()
        if self._steps == CALIBRATION_STEPS:
            self._exclude_masks()

    def hold_until_calibrated(self) -> None:
        """Sets `holds_copies` for the first steps.

        Call it if buffers have changed, and it is not known yet whether they keep changing.
        """
        self._has_changed_buffers = True

    def publish(self) -> None:
        """Reports the writes counted so far.

        Call it together with handing over copies of the model.
        """
        self.reported.add_(self._unreported)
        self.reported.masked_fill_(self._is_running, 0.0)
        self._unreported.zero_()

    def discard(self) -> None:
        """Forgets all writes, because the model has been overwritten with the mean."""
        self._unreported.zero_()
        self.reported.zero_()

    def mark(self, names: Collection[str]) -> None:
        """Counts a write for each of the named tensors."""
        self._unreported.add_(self._mask(names))

    def add_repeated(self, names: Collection[str]) -> None:
        """Treats the named tensors as written repeatedly from the next `check` on."""
        # The set is replaced instead of modified, because the training thread reads it.
        self.repeated = self.repeated.union(names)

    def wait_changed(self) -> list[TensorSlot]:
        """Returns the tensors that have changed since the latest `accept`, without counting that.

        Synchronizes.
        """
        self._fingerprint(self._current)
        has_changed = self._compare()[1].tolist()
        return [slot for slot, changed in zip(self.slots, has_changed, strict=True) if changed]

    def wait_pending(self) -> list[str]:
        """Returns the names of the tensors with writes that are not in the mean yet.

        Synchronizes.
        """
        counts = ((self.reported + self._unreported) * ~self._is_running).tolist()
        return [slot.name for slot, count in zip(self.slots, counts, strict=True) if count > 0]

    def _compare(self) -> tuple[Tensor, Tensor]:
        """Returns each tensor's change beyond rounding errors, and whether it has one, (T,)."""
        # NaN and Inf count as zero, so that a rollback from them is a change.
        accepted = torch.nan_to_num(self._accepted, 0.0, 0.0, 0.0, out=self._differences)
        limits = torch.abs(accepted, out=self._limits)
        limits.mul_(RELATIVE_TOLERANCE).clamp_(min=self._tolerances)
        # A rank whose weights have become NaN or Inf recovers from the mean of the others instead.
        differences = accepted.sub_(self._current).abs_().nan_to_num_(0.0, 0.0)
        excess = differences.sub_(limits)
        change = self._change.zero_().scatter_reduce_(0, self._owners, excess, "amax")
        return change, torch.gt(change, 0.0, out=self._has_changed)

    def _describe_fingerprints(self) -> tuple[Tensor, Tensor]:
        """Returns the index of the tensor and the factor of each number in a fingerprint."""
        owners = []
        for index in self._small:
            owners += [index] * self.slots[index].shape.numel()
        owners += self._large  # one sum each
        weights = [1.0] * len(owners)
        for index in self._large:
            positions = _sampled_positions(self.slots[index].shape.numel())
            owners += [index] * len(positions)
            # A sampled element stands for several. Its factor makes its change comparable to that
            # of the sum.
            weights += [math.sqrt(positions.step)] * len(positions)
        device = self.layout.device
        owner_indices = torch.tensor(owners, device=device)
        return owner_indices, torch.tensor(weights, dtype=self._dtype, device=device)

    @torch.no_grad()
    def _fingerprint(self, out: Tensor) -> None:
        addresses = [slot.tensor().data_ptr() for slot in self.slots]
        # the script has assigned other tensors, or this is the first call
        if addresses != self._addresses:
            self._create_views()
            self._addresses = addresses
        # Small tensors are by far the most numerous, and one call copies all of them quickly if
        # they are contiguous.
        if self._small:
            torch.cat(self._copied, out=out[: self._sums_begin])
        if not self._large:
            return
        measured = [self._measured[index] for index in self._large]
        if self.layout.device.type == "cpu":
            sums = [rows.sum(dtype=self._dtype) for rows in measured]
        else:  # sums of magnitudes, which miss a change of sign but need few kernels
            sums = torch._foreach_norm(measured, 1, self._dtype)
        samples_begin = self._sums_begin + len(sums)
        torch.stack(sums, out=out[self._sums_begin : samples_begin])
        torch.cat(self._sampled, out=out[samples_begin:])
        out.mul_(self._weights)

    def _create_views(self) -> None:
        values = [slot.values().detach() for slot in self.slots]
        self._measured = [_measured_rows(slot) for slot in self.slots]
        self._copied = [_flat_view(values[index]) for index in self._small]
        self._sampled = []
        for index in self._large:
            positions = _sampled_positions(values[index].numel())
            self._sampled.append(_flat_view(values[index])[positions.start :: positions.step])

    def _measure_norms(self) -> None:
        norms = torch.stack(
            torch._foreach_norm(self._measured, 2, self._dtype), out=self._threshold
        )
        torch.index_select(norms.nan_to_num_(0.0, 0.0), 0, self._owners, out=self._tolerances)
        self._tolerances.mul_(RELATIVE_TOLERANCE)

    def _apply_repeated(self) -> None:
        repeated = self.repeated
        if len(repeated) > len(self._applied_repeated):
            self._applied_repeated = repeated
            is_repeated = self._mask(repeated)
            self._factors.masked_fill_(is_repeated, LARGE_WRITE_FACTOR)
            self._add_running(is_repeated)
            self._exclude_masks()

    def _add_running(self, keeps_changing: Tensor) -> None:
        """Takes the buffers in the mask `keeps_changing`, (T,), for running statistics."""
        self._is_running |= keeps_changing & self._is_buffer
        torch.index_select(self._is_running, 0, self._owners, out=self._is_ignored)

    def _exclude_masks(self) -> None:
        """Stops averaging masks that keep changing, because their mean would be fractional."""
        if all(slot.section is not Section.BUFFER for slot in self.slots):
            return
        running = list(compress(self.slots, self._is_running.tolist()))
        if not running:
            return
        are_masks = torch.stack([_is_mask(slot.values()) for slot in running]).tolist()
        self.layout.excluded.update(slot.name for slot in compress(running, are_masks))

    def _mask(self, names: Collection[str]) -> Tensor:
        return torch.tensor([slot.name in names for slot in self.slots], device=self.layout.device)


def _is_mask(tensor: Tensor) -> Tensor:
    """Returns whether a tensor consists of zeros and ones, and has both."""
    return ((tensor == 0) | (tensor == 1)).all() & (tensor.amin() < tensor.amax())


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

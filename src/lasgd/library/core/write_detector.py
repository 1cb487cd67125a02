"""Detects external writes: changes of the model's tensors that no optimizer step has made.

Loading weights, masking, clamping and rolling back are such writes. The detector takes a
fingerprint of every tensor at the end of each optimizer step, and compares it at the start of the
next (model_fingerprint.py). Weights that were swapped out and restored in between do not count.
All of this stays on the model's device, so the training thread does not synchronize with it. Only
the counts of the writes are copied to the host, where the communicator reads them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from itertools import compress

import torch
from torch import Tensor

from lasgd.library.common import devices
from lasgd.library.core.flat_layout import FlatLayout, Section, TensorSlot
from lasgd.library.core.masks import is_binary, is_mask
from lasgd.library.core.model_fingerprint import Fingerprinter

RELATIVE_TOLERANCE = 1e-6
"""Smaller changes of a fingerprint, relative to the norm, are rounding errors, as from undoing a
perturbation."""

LARGE_WRITE_FACTOR = 10.0
RECENT_DECAY = 0.9
"""If a parameter is written repeatedly, only a write this many times as large as the recent ones is
reported."""

MAX_STEPS_BETWEEN_NORMS = 64

CALIBRATION_STEPS = 2
"""Buffers that keep changing during this many first steps are running statistics or counters, and
never reported."""

NamesGetter = Callable[[], list[str]]
"""Waits for the device, and returns names of tensors. Any thread may call it."""


class WriteDetector:
    """Counts the external writes to each tensor of a layout.

    The training thread calls `check`, `accept` and `publish`. `publish` and the communicator's
    methods need the replica's lock.
    """

    @torch.inference_mode(False)
    def __init__(self, layout: FlatLayout):
        """Accepts the model's current values.

        Parameters that no optimizer trains, such as an EMA, are ignored.
        """
        self.layout = layout
        self.slots = [slot for slot in layout.slots if slot.is_optimized]
        has_double = any(slot.dtype == torch.float64 for slot in self.slots)
        dtype = torch.float64 if has_double else torch.float32
        zeros = torch.zeros(len(self.slots), dtype=dtype, device=layout.device)
        # These counts never fall, so that each has a single writer. The training thread counts the
        # writes that it has published, and how many of the first of those are void.
        self._counts = torch.stack([zeros, zeros])
        self._published, self._void = self._counts
        self._host_counts = self._counts
        if layout.device.type != "cpu":
            memory = devices.host_buffer(self._counts.numel(), dtype, layout.device)
            self._host_counts = memory.zero_().view_as(self._counts)
        # The communicator counts how many of the first writes are in the mean.
        self._averaged = torch.zeros(len(self.slots), dtype=dtype, device=devices.CPU)
        self.repeated: frozenset[str] = frozenset()
        """The tensors that are treated as written repeatedly. The communicator replaces it by
        larger sets."""
        self._unreported = zeros.clone()
        self._recent = zeros.clone()
        # a write counts if it exceeds this multiple of the recent ones
        self._factors = zeros.clone()
        self._applied_repeated = self.repeated
        self._applied_resets = 0
        self._resets = 0
        self._is_buffer = self._select(
            [slot.name for slot in self.slots if slot.section is Section.BUFFER]
        )
        self._running: set[TensorSlot] = set()  # the buffers that keep changing
        self._is_running = torch.zeros_like(self._is_buffer)

        self._fingerprinter = Fingerprinter(self.slots, dtype, layout.device)
        self._owners = self._fingerprinter.owners
        self._weights = self._fingerprinter.weights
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

        # On a GPU, reading the result of a check would synchronize. PyTorch's version counters
        # say when that is worthwhile, although they miss writes through `.data`.
        self._is_on_cpu = layout.device.type == "cpu"
        self._accepted_versions = 0
        self._may_have_unreported = False

        self._steps = 0
        self._has_checked = False
        self._has_changed_buffers = False
        layout.find_masks()
        self.accept()
        self._measure_norms()

    def continue_from(self, previous: WriteDetector) -> None:
        """Inherits the pending writes and the history of the detector of an earlier layout.

        Call it before the communicator knows this detector. Synchronizes.
        """
        # The copies that have been handed over may contain these writes already.
        self._published.add_(self._select(previous.wait_pending()))
        self._host_counts.copy_(self._counts)
        self.repeated = previous.repeated
        running = {slot.name for slot in previous._running}
        self._set_running({slot for slot in self.slots if slot.name in running})
        names = [slot.name for slot in previous.slots]
        recent = dict(zip(names, previous._recent.tolist(), strict=True))
        self._recent = self._recent.new_tensor([recent.get(slot.name, 0.0) for slot in self.slots])

    @property
    def holds_copies(self) -> bool:
        """True while a hand-over of the model would report running statistics as writes."""
        return self._has_changed_buffers and self._steps < CALIBRATION_STEPS

    def accept(self) -> None:
        """Records the model's current values as the result of training."""
        self._fingerprinter.take(self._accepted)
        if not self._is_on_cpu:
            self._accepted_versions = self._sum_versions()

    def _sum_versions(self) -> int:
        total = 0
        for slot in self.slots:
            if slot.section is not Section.BUFFER and slot.name not in self.repeated:
                total += slot.tensor()._version
        return total

    def check(self) -> None:
        """Counts a write for every tensor that has changed since the latest `accept` or `check`."""
        self._apply_repeated()
        self._fingerprinter.take(self._current)
        if self._is_on_cpu and self._is_unchanged():  # as after most steps
            self._has_checked = True
            return
        if self._is_on_cpu or self._sum_versions() != self._accepted_versions:
            self._may_have_unreported = True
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
        if torch.equal(self._current, self._accepted):
            return True
        torch.where(self._is_ignored, self._current, self._accepted, out=self._accepted)
        return torch.equal(self._current, self._accepted)

    def count_step(self) -> None:
        """Counts a completed step boundary."""
        self._steps += 1
        is_power_of_two = self._steps.bit_count() == 1
        if is_power_of_two or self._steps % MAX_STEPS_BETWEEN_NORMS == 0:
            self._measure_norms()
            self._report_former_masks()

    def hold_until_calibrated(self) -> None:
        """Sets `holds_copies` for the first steps.

        Call it if buffers have changed, and it is not known yet whether they keep changing.
        """
        self._has_changed_buffers = True

    def publish(self) -> None:
        """Reports the writes counted so far.

        Call it together with handing over copies of the model.
        """
        if self._is_on_cpu and not self._may_have_unreported and not self._running:
            return  # as after most steps
        self._published.add_(self._unreported)
        torch.where(self._is_running, self._published, self._void, out=self._void)
        self._send_counts()
        self._unreported.zero_()
        self._may_have_unreported = False

    def discard(self) -> None:
        """Forgets all writes, because the model has been overwritten with the mean."""
        self._unreported.zero_()
        self._void.copy_(self._published)
        self._send_counts()

    def _send_counts(self) -> None:
        if not self._is_on_cpu:
            is_asynchronous = devices.has_streams(self.layout.device)
            self._host_counts.copy_(self._counts, non_blocking=is_asynchronous)

    def mark(self, names: Collection[str], count: int = 1) -> None:
        """Counts `count` writes for each of the named tensors."""
        self._unreported.add_(self._select(names), alpha=count)
        self._may_have_unreported = True

    def add_repeated(self, names: Collection[str]) -> None:
        """Treats the named tensors as written repeatedly from the next `check` on."""
        # The set is replaced instead of modified, because the training thread reads it.
        self.repeated = self.repeated.union(names)

    def read_reported(self) -> list[float]:
        """Returns how many writes to each tensor are in the copies, and not yet in the mean.

        The communicator calls it after `before_communicator_access`, like `read_published`.
        """
        return _count_pending(self._host_counts, self._averaged)

    def read_published(self) -> Tensor:
        """Returns how many writes to each tensor have been published during the run, (T,)."""
        return self._host_counts[0].clone()

    def count_reset(self, published: Tensor) -> None:
        """Records that a reset has averaged the writes in an earlier result of `read_published`."""
        self._averaged = published
        self._resets += 1

    def start_changed(self) -> NamesGetter:
        """Finds the tensors that have changed since the latest `accept`, without counting that."""
        self._fingerprinter.take(self._current)
        has_changed = devices.HostCopy(self._compare()[1])
        names = [slot.name for slot in self.slots]
        return lambda: list(compress(names, has_changed.wait().tolist()))

    def start_pending(self) -> NamesGetter:
        """Finds the tensors with writes that are not in the mean yet."""
        total = self._published + self._unreported
        void = torch.where(self._is_running, total, self._void)
        counts = devices.HostCopy(torch.stack([total, void]))
        averaged = self._averaged
        names = [slot.name for slot in self.slots]
        return lambda: list(compress(names, _count_pending(counts.wait(), averaged)))

    def wait_changed(self) -> list[TensorSlot]:
        """Returns the tensors that `start_changed` finds. Synchronizes."""
        names = set(self.start_changed()())
        return [slot for slot in self.slots if slot.name in names]

    def wait_unreported(self) -> list[str]:
        """Returns the names of the tensors with writes that the next `publish` reports.

        It synchronizes only if there may be any.
        """
        if not self._may_have_unreported:
            return []
        return [slot.name for slot in compress(self.slots, self._unreported.tolist())]

    def wait_pending(self) -> list[str]:
        """Returns the names that `start_pending` finds. Synchronizes."""
        return self.start_pending()()

    def _compare(self) -> tuple[Tensor, Tensor]:
        """Returns each tensor's change beyond rounding errors, and whether it has one, (T,)."""
        # NaN and Inf count as zero, so that a rollback from them is a change.
        accepted = torch.nan_to_num(self._accepted, 0.0, 0.0, 0.0, out=self._differences)
        limits = torch.abs(accepted, out=self._limits)
        limits.mul_(RELATIVE_TOLERANCE).clamp_(min=self._tolerances)
        # A rank whose weights have become NaN or Inf recovers from the mean of the others instead.
        differences = accepted.sub_(self._current).abs_().nan_to_num_(0.0, 0.0)
        excess = differences.sub_(limits).mul_(self._weights)
        change = self._change.zero_().scatter_reduce_(0, self._owners, excess, "amax")
        return change, torch.gt(change, 0.0, out=self._has_changed)

    def _measure_norms(self) -> None:
        norms = self._fingerprinter.measure_norms(out=self._threshold)
        torch.index_select(norms.nan_to_num_(0.0, 0.0), 0, self._owners, out=self._tolerances)
        self._tolerances.mul_(RELATIVE_TOLERANCE).div_(self._weights)

    def _apply_repeated(self) -> None:
        repeated = self.repeated
        resets = self._resets
        if len(repeated) > len(self._applied_repeated) or resets > self._applied_resets:
            self._applied_resets = resets
            self._applied_repeated = repeated
            is_repeated = self._select(repeated)
            self._factors.masked_fill_(is_repeated, LARGE_WRITE_FACTOR)
            self._add_running(is_repeated)

    def _add_running(self, keeps_changing: Tensor) -> None:
        """Stops reporting the buffers that `keeps_changing`, (T,), selects. Synchronizes.

        One that has become a mask, or has ceased to be one, is reported until a reset has shown
        that to all ranks. They would otherwise apply its corrections by different rules.
        """
        if all(slot.section is not Section.BUFFER for slot in self.slots):
            return
        is_added = keeps_changing & self._is_buffer & ~self._is_running
        added = compress(self.slots, is_added.tolist())
        self._set_running(self._running.union(filter(_has_agreed_kind, added)))

    def _report_former_masks(self) -> None:
        """Reports buffers that only began like a mask, such as counters. It may synchronize."""
        former = {slot for slot in self._running if slot.is_mask and not _has_agreed_kind(slot)}
        if former:
            self._set_running(self._running - former)
            self.mark([slot.name for slot in former])

    def _set_running(self, slots: set[TensorSlot]) -> None:
        self._running = slots
        self._is_running = self._select({slot.name for slot in slots})
        torch.index_select(self._is_running, 0, self._owners, out=self._is_ignored)

    def _select(self, names: Collection[str]) -> Tensor:
        is_named = torch.tensor([slot.name in names for slot in self.slots], device=devices.CPU)
        return devices.to_device(is_named, self.layout.device)


def _count_pending(counts: Tensor, averaged: Tensor) -> list[float]:
    """Returns each tensor's number of published writes that are neither void nor averaged."""
    # NumPy holds the GIL, which PyTorch would release in every operation.
    published, void = counts.numpy()
    return (published - void.clip(min=averaged.numpy())).clip(min=0).tolist()


def _has_agreed_kind(buffer: TensorSlot) -> bool:
    """Returns whether a buffer's values fit its treatment as a mask or as a running statistic."""
    if buffer.is_mask:
        return is_binary(buffer.values())
    return not is_mask(buffer.values())

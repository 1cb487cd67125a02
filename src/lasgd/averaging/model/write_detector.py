"""Detects external writes: changes of the model's tensors that no optimizer step has made.

Loading weights, masking, clamping and rolling back are such writes. The detector takes a
fingerprint of all elements at the end of each optimizer step, and compares it at the start of the
next step. It therefore does not matter whether the script writes through a parameter, its `.data`
or any other alias. Weights that were swapped out and restored in between do not count.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from lasgd.averaging.model.fingerprints import Fingerprinter
from lasgd.averaging.tensors.flat_layout import FlatLayout, Section, TensorSlot
from lasgd.system import devices


class _Comparison(NamedTuple):
    source: Fingerprinter
    values: devices.HostCopy  # (2, entries), of the earlier and the later fingerprint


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

    def pop_writes(self) -> Iterator[list[TensorSlot]]:
        """Yields the changed tensors of each completed check that found a write. It never waits.

        Any thread may call it, but only one at a time.
        """
        while self._comparisons and self._comparisons[0].values.is_complete:
            if slots := self._wait_compared(self._comparisons.popleft()):
                yield slots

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
        return _Comparison(self._fingerprinter, devices.HostCopy(torch.stack([before, after])))

    def _wait_compared(self, comparison: _Comparison) -> list[TensorSlot]:
        changed = comparison.source.find_changed(*comparison.values.wait().numpy())
        watched = [slot for slot in changed if slot.name not in self.ignored]
        return sorted(watched, key=lambda slot: slot.begin)

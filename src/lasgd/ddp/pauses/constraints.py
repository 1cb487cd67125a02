"""Tells the masks and clamps that a program keeps applying from a load into the same tensors.

A pause gives such a tensor the mean, which nearly meets the constraint too. But it must keep what
the program has loaded. A constraint moves the weights no further than the step before it has, or
than it has done itself of late, as gradual pruning does. A larger write has replaced them.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from lasgd.averaging.model.external_writes import REPEAT_STEPS
from lasgd.averaging.model.write_detector import Fingerprinter
from lasgd.averaging.tensors.flat_layout import FlatLayout, TensorSlot

MARGIN = 2.0
"""Fingerprints only estimate the length of a change."""


class Constraints:
    """Watches the tensors with recurring writes. Only `find_replaced` synchronizes a GPU."""

    def __init__(self, layout: FlatLayout):
        self.names: Sequence[str] = ()
        """The tensors that are watched."""
        self._layout = layout
        self._fingerprinter: Fingerprinter | None = None
        self._accepted = torch.empty(0)
        self._updates: list[Tensor] = []  # of the latest step, one for each optimizer
        self._writes = deque[Tensor](maxlen=REPEAT_STEPS)  # between the latest steps

    def before_step(self, names: Sequence[str]) -> None:
        """Watches the named tensors from this step on."""
        if names != self.names:
            self.names = names
            slots = [slot for slot in self._layout.slots if slot.name in names]
            self._fingerprinter = Fingerprinter(slots, self._layout) if slots else None
            self._writes.clear()
            self.accept()
        elif self._fingerprinter:
            self._writes.append(self._accept_change())
        self._updates = []

    def add_update(self) -> None:
        """Records how far an optimizer has moved the tensors since `accept`."""
        if self._fingerprinter:
            self._updates.append(self._accept_change())

    def _accept_change(self) -> Tensor:
        before = self._accepted
        self.accept()
        return self._accepted - before

    def accept(self) -> None:
        """Records the current values as those of the training."""
        if self._fingerprinter:
            self._accepted = self._fingerprinter.take()

    def find_replaced(self) -> list[TensorSlot]:
        """Returns the tensors that have changed since `accept` by more than a constraint would."""
        source = self._fingerprinter
        if source is None:
            return []
        before = self._accepted.cpu().numpy()
        after = source.take().cpu().numpy()
        usual = sum(source.measure(each.cpu().numpy()) for each in self._updates)
        for write in self._writes:
            usual = np.maximum(usual, source.measure(write.cpu().numpy()))
        # After a rollback from NaN, the lengths are NaN, and this is False.
        is_small = source.measure(after - before) <= MARGIN * usual
        small = set(itertools.compress(source.slots, is_small))
        return [slot for slot in source.find_changed(before, after) if slot not in small]

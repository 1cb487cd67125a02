"""Finds out whether a buffer that keeps changing may be averaged.

A step gives all elements of a running statistic new values, and the mean of such statistics is a
statistic too. A queue, a memory bank or a mask keeps most of its values, and the mean of unrelated
entries is no valid entry. Each rank therefore keeps its own values of such a buffer, as under DDP
with `broadcast_buffers=False`, until the run ends with those of the leader.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from lasgd.averaging.model.external_writes import REPEAT_STEPS
from lasgd.averaging.tensors.flat_layout import TensorSlot

MIN_KEPT_SHARE = 1 / 3
"""A buffer is no statistic if a change keeps this share of its nonzero values. A queue that began
empty keeps about half of them at its second change."""


@dataclass
class _Observation:
    slot: TensorSlot
    remaining_steps: int = REPEAT_STEPS
    before: Tensor | None = None  # a CPU copy from the end of the latest step


class BufferProbe:
    """Observes one change of each buffer that is added, and synchronizes a GPU until then."""

    def __init__(self) -> None:
        self._observations: list[_Observation] = []

    def add(self, slot: TensorSlot) -> None:
        """Begins to observe a buffer that the script has changed."""
        if is_mask(slot):  # a single correction would spoil it for good
            slot.keep_local()
        else:
            self._observations.append(_Observation(slot))

    def step_done(self) -> None:
        """Records the buffers at the end of a step boundary, after any correction."""
        for observation in self._observations:
            observation.before = _read(observation.slot)

    def before_step(self) -> None:
        """Judges the buffers that the script has changed since `step_done`."""
        self._observations = [each for each in self._observations if not _judge(each)]


def _judge(observation: _Observation) -> bool:
    """Makes a buffer local if it is no statistic. Returns whether the observation has ended."""
    before = observation.before
    if before is None:
        return False
    after = _read(observation.slot)
    if torch.equal(before, after):
        observation.remaining_steps -= 1
        return observation.remaining_steps == 0
    if _keeps_values(before, after):
        observation.slot.keep_local()
    return True


def _keeps_values(before: Tensor, after: Tensor) -> bool:
    # Zeros say nothing, because they also stay in a statistic of something that has not occurred.
    is_nonzero = after != 0
    min_kept = max(1.0, MIN_KEPT_SHARE * int(is_nonzero.sum()))
    if int((is_nonzero & (after == before)).sum()) >= min_kept:
        return True
    # A queue may shift its entries. In 16 bits, values would recur by chance.
    return after.element_size() > 2 and int(torch.isin(after[is_nonzero], before).sum()) >= min_kept


def _read(slot: TensorSlot) -> Tensor:
    return slot.values().detach().to("cpu", copy=True)


def is_mask(buffer: TensorSlot) -> bool:
    """Returns whether a buffer holds zeros, ones and nothing else. Synchronizes the GPU."""
    is_zero = buffer.values() == 0
    is_one = buffer.values() == 1
    return bool((is_zero | is_one).all() & is_zero.any() & is_one.any())

"""Detects ranks that draw from different distributions, by comparing samples of their gradients.

With identically distributed data, the difference between a rank's gradient and the mean gradient is
noise. With unlike (non-IID) data, that difference keeps its direction. The corrections of the
averaging rounds would show the same effect, but only in dense rounds.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from lasgd.common.devices import HostCopy
from lasgd.core.status.health import PersistenceTest
from lasgd.ddp.lockstep import Status

ELEMENTS = 256
WINDOW_STEPS = 8
EARLY_WINDOW_STEPS = 2
EARLY_STEPS = 32
"""For this many steps, the windows are shorter, so that a strong difference is found early."""


class GradientSampler:
    """Sums the same elements of the gradient on all ranks, without synchronizing a GPU."""

    def __init__(self, parameters: Sequence[Tensor]):
        # The last matrix is usually the output layer, whose gradient differs most.
        self._parameter = max(reversed(parameters), key=lambda each: each.dim() > 1)
        chosen = random.Random(0).choices(range(self._parameter.numel()), k=ELEMENTS)
        self._indices = torch.tensor(chosen, device=self._parameter.device)
        self._total = torch.zeros_like(self._indices, dtype=torch.float32)
        self._steps = 0
        self._windows: deque[HostCopy] = deque()

    def add(self) -> None:
        """Adds the gradient of one step."""
        gradient = self._parameter.grad
        if gradient is not None and not gradient.is_sparse:
            self._total += gradient.detach().take(self._indices).real
        self._steps += 1
        window = EARLY_WINDOW_STEPS if self._steps < EARLY_STEPS else WINDOW_STEPS
        if self._steps % window == 0:
            self._windows.append(HostCopy(self._total.sign().char()))
            self._total.zero_()

    def pop(self) -> list:
        """Removes the oldest complete window, and returns the signs of its sums, or else []."""
        if self._windows and self._windows[0].is_complete:
            return self._windows.popleft().wait().tolist()
        return []


class GradientComparison:
    """Compares the gradient signs of all node leaders, with the same result on all ranks."""

    def __init__(self, leaders: Sequence[int]):
        self._windows = {rank: deque() for rank in leaders}
        self._test = PersistenceTest()

    def has_unlike_data(self, statuses: Mapping[int, Status]) -> bool:
        """Adds the statuses of one pass, and returns whether the distributions differ."""
        for rank, status in statuses.items():
            if len(status.signs) == ELEMENTS:
                self._windows[rank].append(status.signs)
        if not all(self._windows.values()):
            return False
        table = np.array([windows.popleft() for windows in self._windows.values()])
        table *= table.all(axis=0)  # only elements that all ranks train can conflict
        return self._test.add(len(table) * table - table.sum(axis=0))

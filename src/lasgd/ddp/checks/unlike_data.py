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

from lasgd.averaging.model.recovery import PersistenceTest
from lasgd.ddp.checks.verdict import NOTHING, Verdict
from lasgd.ddp.choice.decision import Event
from lasgd.ddp.ranks.reports import Collator, Signs, Status
from lasgd.system.devices import HostCopy, to_device
from lasgd.system.torch_distributed import is_dtensor

ELEMENTS = 256
WINDOW_STEPS = 2
"""The gradients of this many steps are summed. Longer windows would reach into the next epoch of a
small data set, in which each rank's random share of the samples has a direction too."""
EMPTY_WINDOWS = 5
"""The windows without evidence after which the next matrix is tried. Overflows cause a few."""
ALIKE_WINDOWS = 16
"""After unlike data, the gradients must be alike for this many windows."""

OPPOSED = "the gradients of the ranks keep differing in the same direction"
UNLIKE_DATA = (
    "the ranks have unlike data, since their gradients differ even with equal weights. Shuffle the "
    "data across the ranks to average"
)
NO_EVIDENCE = (
    "the ranks have no dense gradient in common, so unlike data could not be detected. If the data "
    "is shuffled across the ranks, set LASGD_DDP=averaging"
)


class GradientComparison:
    """Samples one matrix of each node without synchronizing a GPU, and compares the samples.

    It takes the first matrix that gets a gradient, which is the output layer, whose gradient
    differs most. If the nodes have no gradients in common there, it takes the next.
    """

    def __init__(self, parameters: Sequence[Tensor], leaders: Sequence[int]):
        self.lacks_evidence = False
        """Whether no matrix is left that could be compared."""
        self.is_unlike = False
        """Whether the gradients keep differing in the same direction. It is equal on all ranks."""
        self.is_finished = False
        """Whether further comparisons would change nothing."""
        self.alike_windows = 0
        """The latest windows in a row that have given no evidence of unlike data."""
        self._candidates = {each: index for index, each in enumerate(parameters)}
        self.sampled: Tensor | None = None
        """The chosen matrix. While there is one, `add_gradient` ignores all others."""
        self._latest: Tensor | None = None
        self._window: list[Tensor] = []
        self._steps = self._empty_windows = 0
        self._copies: deque[tuple[int, HostCopy]] = deque()
        self._collator = Collator[Signs](leaders)
        self._test = PersistenceTest()

    def judge_averaged(self, is_forced: bool) -> Verdict:
        """Returns whether averaging may go on, by the gradients that have been compared."""
        if self.lacks_evidence:
            self.is_finished = True
            return NOTHING if is_forced else Verdict(Event.OBSTACLE, NO_EVIDENCE, is_lasting=True)
        if not self.is_unlike:
            return NOTHING
        if is_forced:
            self.is_finished = True
            return Verdict(reason=f"the result may be worse than DDP's, because {OPPOSED}")
        # The replicas may be the cause, if the loss spans all ranks. Safe steps will tell.
        self._test = PersistenceTest()
        self.is_unlike = False
        return Verdict(Event.UNLIKE, OPPOSED)

    def judge_safe(self, fallbacks: int) -> Verdict:
        """Returns whether averaging may begin again, after it has ended so many times."""
        if self.is_unlike:
            return Verdict(reason=UNLIKE_DATA)
        return Verdict(Event.ALIKE) if self.alike_windows >= ALIKE_WINDOWS * fallbacks else NOTHING

    def add_gradient(self, parameter: Tensor, gradient: Tensor | None) -> None:
        """Samples the whole `gradient` of a parameter, if that is the chosen one."""
        if gradient is None or gradient.is_sparse or gradient.dim() < 2 or is_dtensor(gradient):
            return
        if self.sampled is None and parameter in self._candidates:
            self.sampled = parameter
            chosen = random.Random(0).choices(range(gradient.numel()), k=ELEMENTS)
            self._indices = to_device(torch.tensor(chosen), gradient.device)
        if parameter is self.sampled:
            self._latest = gradient.detach().take(self._indices).real.float()

    def add_step(self, is_averaged: bool) -> None:
        """Counts an optimizer step that has followed a pass."""
        if self.sampled is not None and self._latest is not None:
            if is_averaged:  # the gradient is now that of the whole node, which has less noise
                self.add_gradient(self.sampled, self.sampled.grad)
            self._window.append(self._latest)
        self._latest = None
        self._steps += 1
        if self._steps % WINDOW_STEPS == 0:
            total = torch.stack(self._window or [torch.zeros(ELEMENTS)]).sum(0)
            index = -1 if self.sampled is None else self._candidates[self.sampled]
            self._copies.append((index, HostCopy(total)))
            self._window.clear()

    def pop(self) -> list[Signs]:
        """Removes the windows that have reached the host, and returns the signs of their sums."""
        windows = []
        while self._copies and self._copies[0][1].is_complete:
            index, copy = self._copies.popleft()
            total = copy.wait().numpy()
            windows.append((index, np.packbits([total > 0, total < 0]).tobytes().hex()))
        return windows

    def compare(self, statuses: Mapping[int, Status]) -> None:
        """Adds the windows in the statuses of one pass."""
        for windows in self._collator.add({rank: each.signs for rank, each in statuses.items()}):
            indices = {index for index, _ in windows}
            table = np.array([_unpack(signs) for _, signs in windows])
            table *= table.all(axis=0)  # only elements that all ranks train can conflict
            if len(indices) == 1 and table.any():
                self.is_unlike = self._test.add(len(table) * table - table.sum(axis=0))
                self.alike_windows = 0 if self._test.evidence else self.alike_windows + 1
                self._empty_windows = 0
                continue
            self._empty_windows += 1
            if self._empty_windows % EMPTY_WINDOWS:
                continue
            self.lacks_evidence = -1 in indices
            self._candidates = {each: i for each, i in self._candidates.items() if i not in indices}
            if self.sampled not in self._candidates:
                self.sampled = None
                self._window.clear()


def _unpack(signs: str) -> np.ndarray:
    bits = np.unpackbits(np.frombuffer(bytes.fromhex(signs), np.uint8), count=2 * ELEMENTS)
    return bits[:ELEMENTS].astype(int) - bits[ELEMENTS:]

"""Measures how the size of each parameter's updates compares with that of the rest of the model.

A codec compresses blocks of the flat vector, which span several small tensors. It sends a block's
largest elements, or rounds relative to them, so a parameter with much smaller updates than its
neighbours would never be sent. The ranks therefore agree on a power of two for such a parameter, by
which its updates are multiplied while they are compressed.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping

import torch
from torch import Tensor

from lasgd.library.core.fragment_views import FragmentViews
from lasgd.library.core.tensor_survey import MIN_EXPONENT

MAX_CYCLES_BETWEEN_MEASUREMENTS = 64
MAX_SAMPLE_SIZE = 1 << 14
"""At most this many evenly spaced elements of each tensor are measured, which limits the temporary
memory."""


class UpdateScales:
    """The root mean square of each parameter's unsent update on one rank.

    Only the communicator uses it.
    """

    def __init__(self) -> None:
        # the root mean square and the number of elements
        self._sizes: dict[str, tuple[float, int]] = {}
        self._snapshots: dict[int, int] = {}  # by the offset of the fragment

    def measure_if_due(self, views: FragmentViews, mean: Tensor) -> bool:
        """Measures how far the snapshot in `views` is from the latest `mean`, if that is due.

        Returns whether it has measured.
        """
        begin = views.fragment.begin
        count = self._snapshots.get(begin, 0) + 1
        self._snapshots[begin] = count
        # The interval between measurements doubles until it reaches the maximum.
        is_power_of_two = count.bit_count() == 1
        if not is_power_of_two and count % MAX_CYCLES_BETWEEN_MEASUREMENTS:
            return False
        ranges = [rows for group in views.parameter_groups for rows in group.rows]
        if not ranges:
            return False
        parts = [_sample(rows.begin - begin, rows.end - begin) for rows in ranges]
        lengths = [len(range(part.start, part.stop, part.step)) for part in parts]
        # These few operations on all samples save a GPU several kernels for each tensor.
        differences = torch.cat([views.sent[part] for part in parts])
        differences.sub_(torch.cat([mean[part] for part in parts]))
        distances = torch.stack(torch._foreach_norm(differences.split(lengths))).tolist()
        for rows, length, distance in zip(ranges, lengths, distances, strict=True):
            if 0 < distance < math.inf:
                rms = distance / math.sqrt(length)
                self._sizes[rows.slot.name] = rms, rows.slot.end - rows.slot.begin
        return True

    def exponents(self) -> dict[str, float]:
        """Returns log2(typical update size / own update size) for each measured parameter."""
        if not self._sizes:
            return {}
        # The typical size is the median over elements, in which a large tensor counts more.
        ordered = sorted(self._sizes.values())
        totals = list(itertools.accumulate(elements for _, elements in ordered))
        typical = next(
            rms for (rms, _), total in zip(ordered, totals, strict=True) if 2 * total >= totals[-1]
        )
        return {name: math.log2(typical / rms) for name, (rms, _) in self._sizes.items()}

    def differs_from(self, agreed: Mapping[str, int]) -> bool:
        """Returns whether the measured exponent of some parameter is far from the `agreed` one."""
        return any(
            abs(own - agreed.get(name, 0)) > MIN_EXPONENT for name, own in self.exponents().items()
        )


def _sample(begin: int, end: int) -> slice:
    """Returns an evenly spaced sample of a range.

    Its stride is odd, so that it covers all columns of most matrices.
    """
    return slice(begin, end, math.ceil((end - begin) / MAX_SAMPLE_SIZE) | 1)

"""Measures how the size of each parameter's updates compares with that of the rest of the model.

A codec compresses blocks of the flat vector, which span several small tensors. It sends a block's
largest elements, or rounds relative to them, so a parameter with much smaller updates than its
neighbours would never be sent. The ranks therefore agree on a power of two for such a parameter, by
which its updates are multiplied while they are compressed. Each rank measures its `UpdateScales`,
and asks for a round that averages them if they are far from the `AgreedScales`.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from lasgd.averaging.interface.requests import AllReduceInput, RoundPurpose
from lasgd.averaging.interface.status import RankCounters, RankRequestFlags
from lasgd.averaging.tensors.flat_layout import FlatLayout, TensorRowRange
from lasgd.averaging.tensors.fragment_views import FragmentViews
from lasgd.averaging.update_rule.latest_mean import LatestMean

MIN_EXPONENT = 4
MAX_EXPONENT = 60
"""The range of the exponents' magnitudes. An update whose size differs from the typical size by
less than a factor of 2^MIN_EXPONENT is not rescaled."""

MAX_CYCLES_BETWEEN_MEASUREMENTS = 64
MAX_SAMPLE_SIZE = 1 << 14
"""At most this many evenly spaced elements of each tensor are measured, which limits the temporary
memory."""


class AgreedScales:
    """The scales of the updates on which all ranks have agreed; a part of `RunState`."""

    def __init__(self) -> None:
        self.exponents: Mapping[str, int] = {}
        """The power of two by which each named parameter's update is multiplied."""
        self.are_outdated = False
        """Whether the next round agrees on new exponents."""

    def record(self, mean: Tensor, names: Sequence[str]) -> None:
        """Adopts the `mean` of the ranks' `UpdateScales.contribution`, for the tensors `names`."""
        mean = mean.nan_to_num(0.0, 0.0, 0.0)  # a faulty peer must not crash this rank
        exponents = dict(self.exponents)
        for name, (share, total) in zip(names, mean.view(-1, 2).tolist(), strict=True):
            if share:  # of the ranks that have measured the tensor
                exponents[name] = round(min(max(total / share, -MAX_EXPONENT), MAX_EXPONENT))
        self.exponents = {name: n for name, n in exponents.items() if abs(n) >= MIN_EXPONENT}

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of a `RunStateDict`."""
        return {"exponents": dict(self.exponents)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of a `RunStateDict`."""
        self.exponents = dict(state["exponents"])


def scaled_ranges(
    ranges: Iterable[TensorRowRange], exponents: Mapping[str, int], begin: int
) -> list[tuple[int, int, float]]:
    """Returns the offsets from `begin`, and the factor, of the `ranges` that are rescaled."""
    return [
        (rows.begin - begin, rows.end - begin, 2.0 ** exponents[rows.slot.name])
        for rows in ranges
        if rows.slot.name in exponents
    ]


class UpdateScales:
    """The root mean square of each parameter's unsent update on one rank.

    Only the communicator uses it.
    """

    def __init__(self, counters: RankCounters):
        self._counters = counters
        # the root mean square and the number of elements
        self._sizes: dict[str, tuple[float, int]] = {}
        self._snapshots: dict[int, int] = {}  # by the offset of the fragment

    def measure_if_due(
        self, views: FragmentViews, latest: LatestMean, agreed: Mapping[str, int]
    ) -> None:
        """Measures how far the snapshot in `views` is from the `latest` mean, if that is due.

        It requests new exponents if some parameter's exponent is far from the `agreed` one.
        """
        begin = views.fragment.begin
        count = self._snapshots.get(begin, 0) + 1
        self._snapshots[begin] = count
        # The interval between measurements doubles until it reaches the maximum.
        is_power_of_two = count.bit_count() == 1
        if not is_power_of_two and count % MAX_CYCLES_BETWEEN_MEASUREMENTS:
            return
        ranges = [rows for group in views.parameter_groups for rows in group.rows]
        if not ranges:
            return
        parts = [_sample(rows.begin - begin, rows.end - begin) for rows in ranges]
        lengths = [len(range(part.start, part.stop, part.step)) for part in parts]
        mean = latest.of(views.fragment)
        # These few operations on all samples save a GPU several kernels for each tensor.
        differences = torch.cat([views.sent[part] for part in parts])
        differences.sub_(torch.cat([mean[part] for part in parts]))
        distances = torch.stack(torch._foreach_norm(differences.split(lengths))).tolist()
        for rows, length, distance in zip(ranges, lengths, distances, strict=True):
            if 0 < distance < math.inf:
                rms = distance / math.sqrt(length)
                self._sizes[rows.slot.name] = rms, rows.slot.end - rows.slot.begin
        errors = [abs(own - agreed.get(name, 0)) for name, own in self._exponents().items()]
        self._counters.request(RankRequestFlags.RESCALE, max(errors, default=0) > MIN_EXPONENT)

    def _exponents(self) -> dict[str, float]:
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

    def contribution(self, layout: FlatLayout) -> AllReduceInput:
        """Returns the all-reduce input for new scales: (is measured, exponent) for each tensor."""
        self._counters.request(RankRequestFlags.RESCALE, is_wanted=False)
        self._counters.request(RankRequestFlags.NO_UPDATE, is_wanted=False)
        exponents = self._exponents()
        pairs = [(name in exponents, exponents.get(name, 0.0)) for name in layout.slot_names]
        values = torch.tensor(pairs, dtype=layout.dtype).view(-1)
        return AllReduceInput(values, weight=1.0, purpose=RoundPurpose.STATUS)


def _sample(begin: int, end: int) -> slice:
    """Returns an evenly spaced sample of a range.

    Its stride is odd, so that it covers all columns of most matrices.
    """
    return slice(begin, end, math.ceil((end - begin) / MAX_SAMPLE_SIZE) | 1)

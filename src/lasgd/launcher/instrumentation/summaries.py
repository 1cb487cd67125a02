"""Summarizes samples, to recognize a dataset on another machine."""

from __future__ import annotations

import math
import os
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch

TOLERANCE = 1e-3
"""The relative difference up to which two summaries count as equal, as decoders may differ between
machines."""


def summarize(sample: Any) -> list[float]:
    """Returns one number for each tensor, array, image, string or number in a nested `sample`."""
    if isinstance(sample, str) and os.path.isfile(sample):
        sample = os.path.basename(sample)  # machines keep their data in different folders
    if isinstance(sample, str):
        sample = sample.encode()
    if isinstance(sample, bytes):
        return [zlib.crc32(sample)]
    if isinstance(sample, Mapping):
        return summarize(list(sample.values()))
    if isinstance(sample, list | tuple) and not _has_only_numbers(sample):
        summary = []
        for item in sample:
            summary += summarize(item)
        return summary
    try:
        return [_weighted_sum(sample)]
    except (TypeError, ValueError, RuntimeError):
        return []  # it is not numeric


def _has_only_numbers(items: Sequence[Any]) -> bool:
    return all(isinstance(item, int | float) for item in items)


def _weighted_sum(values: Any) -> float:
    """Returns a weighted sum of the magnitudes in a tensor or in anything that NumPy converts."""
    if not isinstance(values, torch.Tensor):
        values = torch.as_tensor(np.array(values))
    magnitudes = values.detach().cpu().flatten().double().abs().nan_to_num(nan=0.0, posinf=0.0)
    # Unequal weights tell apart sequences that have the same sum.
    weights = torch.arange(1, len(magnitudes) + 1, dtype=torch.float64) * math.e % 1
    # Ranks compare hashes of this value. A cumulative sum has a fixed order, whereas the rounding
    # of a dot product depends on the BLAS library and the processor.
    partial_sums = (magnitudes * weights).cumsum(0)
    return float(partial_sums[-1]) if len(partial_sums) else 0.0


def differs(first: Sequence[float], second: Sequence[float]) -> bool:
    """Returns whether two summaries belong to different samples."""
    if len(first) != len(second):
        return True
    pairs = zip(first, second, strict=True)
    return not all(math.isclose(one, other, rel_tol=TOLERANCE) for one, other in pairs)

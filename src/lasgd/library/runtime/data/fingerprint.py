"""Summarizes samples, to recognize a dataset on another machine or after a restart."""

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
    if isinstance(sample, str | bytes):
        return [zlib.crc32(sample.encode() if isinstance(sample, str) else sample)]
    if isinstance(sample, Mapping):
        return summarize(list(sample.values()))
    if isinstance(sample, list | tuple) and not all(
        isinstance(item, int | float) for item in sample
    ):
        return [number for item in sample for number in summarize(item)]
    try:
        values = sample if isinstance(sample, torch.Tensor) else torch.as_tensor(np.array(sample))
        values = values.detach().cpu().flatten().double().abs().nan_to_num(0.0, 0.0)
        # Unequal weights tell apart sequences that have the same sum.
        return [
            float(values @ (torch.arange(1, len(values) + 1, dtype=torch.float64) * math.e % 1))
        ]
    except (TypeError, ValueError, RuntimeError):
        return []


def differs(saved: Sequence[float], *reads: Sequence[float]) -> bool:
    """Returns whether the `saved` summary of a sample differs in a part that is the same in all its new `reads`."""
    if len(set(map(len, reads))) > 1:
        return False
    return len(saved) != len(reads[0]) or any(
        len(set(new)) == 1 and not math.isclose(old, new[0], rel_tol=TOLERANCE)
        for old, *new in zip(saved, *reads, strict=True)
    )

"""Summarizes samples, to recognize a dataset on another machine or after a restart."""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch

TOLERANCE = 1e-3
"""The relative difference up to which two summaries count as equal, as decoders may differ between machines."""


def summarize(sample: Any) -> list[float]:
    """Returns one number for each tensor, array, image, string or number in a nested `sample`."""
    if isinstance(sample, str | bytes):
        return [zlib.crc32(sample.encode() if isinstance(sample, str) else sample)]
    if isinstance(sample, Mapping):
        return summarize(list(sample.values()))
    if isinstance(sample, list | tuple) and not all(isinstance(item, int | float) for item in sample):
        return [number for item in sample for number in summarize(item)]
    try:
        values = sample if isinstance(sample, torch.Tensor) else torch.as_tensor(np.array(sample))
        return [float(values.detach().abs().double().nan_to_num(0.0, 0.0).sum())]
    except (TypeError, ValueError, RuntimeError):
        return []


def differs(saved: Sequence[float], current: Sequence[float], reread: Sequence[float]) -> bool:
    """Returns whether two summaries of a sample differ in a part that is not random, as a `reread` of it shows."""
    if len(saved) != len(current):
        return len(current) == len(reread)
    triples = zip(saved, current, reread, strict=False)
    return any(b == c and not math.isclose(a, b, rel_tol=TOLERANCE) for a, b, c in triples)

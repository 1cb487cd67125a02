"""The mean of the replicas, and how far they are apart."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor


def mean_replica(replicas: Sequence[Any]) -> Tensor:
    """The mean of the finite replicas as a new vector, (D,); the first replica's values where none is finite."""
    finite = _finite(replicas)
    return _mean(finite) if finite else replicas[0].parameters()


def consensus_distance(replicas: Sequence[Any]) -> float:
    """sqrt(mean_i |x_i - mean_j x_j|^2) over the finite replicas, with Euclidean norms; NaN where none is finite."""
    finite = _finite(replicas)
    if not finite:
        return math.nan
    mean = _mean(finite)
    squares = [float((replica.parameters() - mean).double().square().sum()) for replica in finite]
    return math.sqrt(math.fsum(squares) / len(squares))


def _finite(replicas: Sequence[Any]) -> list[Any]:
    return [replica for replica in replicas if torch.isfinite(replica.parameters()).all()]


def _mean(replicas: Sequence[Any]) -> Tensor:
    first = replicas[0].parameters()
    total = first.to(torch.float64, copy=True)
    for replica in replicas[1:]:  # one at a time, because `parameters` returns a copy
        total.add_(replica.parameters())
    return total.div_(len(replicas)).to(first.dtype)

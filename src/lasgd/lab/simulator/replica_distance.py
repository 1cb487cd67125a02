"""The mean of several model replicas, and their distance from it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor


def shared_model(replicas: Sequence[Any]) -> Tensor:
    """Returns the vector to evaluate, (D,). It is valid until the simulation continues."""
    latest = replicas[0].latest_mean
    # The mean of the replicas would also hold progress that compression has not sent yet.
    if latest is not None and latest.is_complete:
        return latest.values
    return mean_replica(replicas)


def mean_replica(replicas: Sequence[Any]) -> Tensor:
    """Returns the mean parameter vector of the replicas that are free of NaN and Inf.

    If there is no such replica, it returns the parameters of the first one.
    """
    finite = _finite_replicas(replicas)
    if not finite:
        return replicas[0].parameters()
    return _mean(finite)


def consensus_distance(replicas: Sequence[Any]) -> float:
    """Returns the RMS distance of the finite replicas from their mean, or NaN if there is none."""
    finite = _finite_replicas(replicas)
    if not finite:
        return math.nan
    mean = _mean(finite)
    squares = [float((replica.parameters() - mean).double().square().sum()) for replica in finite]
    return math.sqrt(math.fsum(squares) / len(squares))


def _finite_replicas(replicas: Sequence[Any]) -> list[Any]:
    return [replica for replica in replicas if torch.isfinite(replica.parameters()).all()]


def _mean(replicas: Sequence[Any]) -> Tensor:
    first = replicas[0].parameters()
    total = first.to(torch.float64, copy=True)
    for replica in replicas[1:]:  # one at a time, because `parameters` returns a copy
        total.add_(replica.parameters())
    return total.div_(len(replicas)).to(first.dtype)

"""Detects ranks whose data follows different distributions, for `weighting="auto"`.

Each rank computes a few fixed random features of its first samples, and publishes a confidence
interval for the mean of each. The data differs if two ranks' intervals for one feature are
disjoint.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from lasgd.library.common import devices
from lasgd.library.core.rank_counters import RankRequestFlags
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.monitoring.model_inputs import batch_tensors, register_input_hook

MIN_BATCHES = 16
MIN_SAMPLES = 512
"""A rank publishes its intervals when it has seen this many batches and this many samples."""
MIN_DISTINCT_SAMPLES = 16
"""A rank with fewer distinct samples publishes none."""

MAX_TENSORS = 3
MAX_ROWS = 64
MAX_ELEMENTS = 256
"""How many tensors of a batch, samples of a tensor and elements of a sample are read."""
FEATURES = 8
"""The number of features per tensor."""

STANDARD_ERRORS = 4.0
"""The half-width of an interval. Two ranks with equally distributed data have disjoint ones about
once in 10^7."""
ROUNDING_MARGIN = 1e-4
"""Intervals are wider by this fraction of the mean, so that rounding cannot separate them."""

WARN_SPEED_RATIO = 1.5
"""Different data causes a warning only if one rank is this many times as fast as another."""


class _TensorSummary(NamedTuple):
    """What is kept of one tensor of a batch."""

    shape: torch.Size
    features: Tensor  # (rows, FEATURES)


class ShardDetector(RuntimeComponent):
    """Switches to weighting by shard if this rank's first batches differ from another rank's.

    It sees the batches of `Averaging.batches`, or else the model's inputs.
    """

    def __init__(
        self, context: RankContext, model: nn.Module, can_weight: bool, warn: Callable[[str], None]
    ):
        """Without `can_weight`, it only warns."""
        self._context = context
        self._can_weight = can_weight
        self._warn = warn
        self._weighting = context.run_state.track_shards(is_active=False)
        self._basis = torch.randn(
            MAX_ELEMENTS, FEATURES, generator=torch.Generator().manual_seed(0), device="cpu"
        )
        self._batches: list[list[_TensorSummary]] | None = []  # None when recording has ended
        # The published features. The training thread sets this once, for the communicator to read.
        self._names: list[str] = []

        # The communicator thread owns these.
        self._num_received = 0
        self._differs = False
        self._has_warned = False

        context.scalars.on_round(self._after_round)
        self._handle = register_input_hook(model, self._record)

    def close(self) -> None:
        """Stops recording, and removes the forward hook. Idempotent."""
        self._batches = None
        self._handle.remove()

    # Training thread

    def observe(self, batch: Any) -> None:
        """Records the features of a batch of `Averaging.batches`."""
        # If the batch has tensors, the model's inputs would only repeat it.
        if self._batches is not None and self._record(batch):
            self._handle.remove()

    def _record(self, batch: Any) -> bool:
        """Records a batch, and publishes the intervals after the last one that is needed.

        Returns False if the batch has no tensors. On a GPU, only publishing synchronizes.
        """
        # Ranks that divide a shared dataset have the same distribution by construction.
        if self._batches is None or self._context.run_state.sample_schedule is not None:
            self.close()
            return True
        with contextlib.suppress(Exception):  # unusual tensors must never break training
            usable = (tensor for tensor in batch_tensors(batch) if tensor.dim() and tensor.numel())
            tensors = list(islice(usable, MAX_TENSORS))
            if not tensors:
                return False
            self._batches.append([self._summarize(tensor) for tensor in tensors])
            samples_per_batch = min(len(tensors[0]), MAX_ROWS)
            if len(self._batches) < max(MIN_BATCHES, MIN_SAMPLES / samples_per_batch):
                return True
            self._publish(self._batches)
        self.close()
        return True

    def _summarize(self, tensor: Tensor) -> _TensorSummary:
        rows = tensor.detach()[:MAX_ROWS].reshape(min(len(tensor), MAX_ROWS), -1)
        stride = math.ceil(rows.shape[1] / MAX_ELEMENTS)
        rows = rows[:, ::stride, None].float().nan_to_num(0.0, 0.0, 0.0)  # (rows, elements, 1)
        self._basis = devices.to_device(self._basis, rows.device)
        if tensor.is_floating_point():  # random projections
            values = rows * self._basis[: rows.shape[1]]
        else:  # random Fourier features, because labels and tokens have no meaningful magnitude
            frequencies = 2 + self._basis[0] / 3
            values = torch.cos(rows * frequencies)
        return _TensorSummary(tensor.shape, values.mean(1))

    def _publish(self, batches: list[list[_TensorSummary]]) -> None:
        # A column has the summaries of the same tensor, such as the labels, in all batches.
        columns = list(zip(*batches, strict=False))
        column_samples = []  # (samples, FEATURES) for each column
        for column in columns:
            column_samples.append(torch.cat([summary.features for summary in column]).cpu())
        # A repeated sample adds no certainty.
        num_distinct = max(len(samples.unique(dim=0)) for samples in column_samples)
        if num_distinct < MIN_DISTINCT_SAMPLES:
            return

        names = []
        for index, column in enumerate(columns):
            means, widths = _confidence_intervals(column, column_samples[index], num_distinct)
            for feature, (mean, width) in enumerate(zip(means, widths, strict=True)):
                name = f"{index} {_comparable_shape(column)} {feature}"
                names.append(name)
                self._context.scalars.publish_internal(f"{name} low", mean - width)
                self._context.scalars.publish_internal(f"{name} high", mean + width)
        self._names = names

    # Communicator thread

    def _after_round(self, num_received: int) -> None:
        """Compares the ranks' intervals if new ones have arrived, and warns once."""
        if self._names and not self._differs and num_received != self._num_received:
            self._num_received = num_received
            self._differs = any(map(self._has_disjoint_intervals, self._names))
            counters = self._context.replica.counters
            counters.request(RankRequestFlags.WEIGHT_BY_SHARD, self._differs and self._can_weight)
        if self._differs and not self._has_warned:
            self._warn_if_speeds_differ()

    def _has_disjoint_intervals(self, name: str) -> bool:
        lows = self._context.scalars.values(f"{name} low").values()
        highs = self._context.scalars.values(f"{name} high").values()
        return max(lows, default=-math.inf) > min(highs, default=math.inf)

    def _warn_if_speeds_differ(self) -> None:
        speed_ratio = self._weighting.speed_ratio
        if speed_ratio <= WARN_SPEED_RATIO:
            return
        self._has_warned = True
        if self._can_weight:
            remedy = (
                'Weighting by shard is now on. Pass weighting="shard" to attach to use it from the '
                "first step"
            )
        else:
            remedy = (
                'Shuffle the data across the ranks, or attach with weighting="shard", '
                "adapt_steps=True and a numeric learning rate"
            )
        self._warn(
            f"the ranks have different data, and one takes {speed_ratio:.1f} times as many steps "
            f"as another, which would bias the model towards its data. {remedy}"
        )


def _confidence_intervals(
    column: Sequence[_TensorSummary], samples: Tensor, num_distinct: int
) -> tuple[list[float], list[float]]:
    """Returns the mean of each feature of `samples`, and the half-width of its interval."""
    batch_means = torch.stack([summary.features.mean(0) for summary in column]).cpu()
    # The first estimate assumes independent samples. The second also holds if those of one batch
    # are correlated.
    variance = torch.maximum(
        samples.var(0) / min(num_distinct, len(samples)), batch_means.var(0) / len(batch_means)
    )
    means = samples.mean(0)
    widths = STANDARD_ERRORS * variance.sqrt() + ROUNDING_MARGIN * means.abs()
    return means.tolist(), widths.tolist()


def _comparable_shape(column: Sequence[_TensorSummary]) -> tuple[int, ...] | int:
    """Returns what must be equal on two ranks for their features of a tensor to be compared."""
    first_shape = column[0].shape
    if all(summary.shape[1:] == first_shape[1:] for summary in column):
        return tuple(first_shape[1:])
    # Padding depends on the batch size, so tensors of varying lengths need an equal one.
    return first_shape[0]

"""Detects ranks whose data follows different distributions, for `weighting="auto"`.

Each rank computes a few fixed random features of its first samples, and publishes a confidence
interval for the mean of each. The data differs if two ranks' intervals for one feature are
disjoint.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.monitoring.usage_checks import batch_tensors
from lasgd.library.runtime.optimizer.optimizer_hooks import CopySafeHook

MIN_BATCHES = 16
MIN_SAMPLES = 512
MIN_DISTINCT_SAMPLES = 16
MAX_TENSORS = 3
MAX_ROWS = 64
MAX_ELEMENTS = 256
FEATURES = 8
"""How many tensors of a batch, samples of a tensor and elements of a sample are read, and the
features per tensor."""
STANDARD_ERRORS = 4.0
"""The half-width of an interval. Two ranks with equally distributed data have disjoint ones about
once in 10^7."""
WARN_SPEED_RATIO = 1.5


class ShardDetector(RuntimeComponent):
    """Summarizes the first batches, or else the model's inputs, and weights by shard if other ranks' are different."""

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
        # each tensor's shape and features; None when done
        self._batches: list[list[tuple[Any, Tensor]]] | None = []
        self._names: list[str] = []
        self._differs = False
        self._has_warned = False
        self._received = 0
        context.scalars.after_round = self._compare
        self._handle = model.register_forward_pre_hook(
            CopySafeHook(self._observe_inputs), with_kwargs=True
        )

    def observe(self, batch: Any) -> None:
        """Records the features of a batch of `Averaging.batches`.

        The model's inputs are then no longer needed.
        """
        if self._batches is not None and self._record(batch):
            self._handle.remove()

    def _observe_inputs(
        self, model: nn.Module, inputs: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        if not torch.compiler.is_compiling() and model.training and torch.is_grad_enabled():
            self._record((inputs, kwargs))

    def _record(self, batch: Any) -> bool:
        """Returns whether the batch has tensors.

        On a GPU, only the last recorded batch causes a synchronization.
        """
        if self._batches is not None and self._context.run_state.sample_schedule is None:
            with contextlib.suppress(Exception):  # unusual tensors must never break training
                tensors = list(
                    islice((t for t in batch_tensors(batch) if t.dim() and t.numel()), MAX_TENSORS)
                )
                if not tensors:
                    return False
                self._batches.append([(tensor.shape, self._features(tensor)) for tensor in tensors])
                if len(self._batches) < max(
                    MIN_BATCHES, MIN_SAMPLES / min(len(tensors[0]), MAX_ROWS)
                ):
                    return True
                self._publish(self._batches)
        self.close()
        return True

    def _features(self, tensor: Tensor) -> Tensor:
        """Returns random projections of floating-point samples, or random Fourier features of labels and tokens."""
        rows = tensor.detach()[:MAX_ROWS].reshape(min(len(tensor), MAX_ROWS), -1)
        rows = rows[:, :: -(-rows.shape[1] // MAX_ELEMENTS), None].float().nan_to_num(0.0, 0.0, 0.0)
        basis = self._basis = self._basis.to(rows.device, non_blocking=True)
        values = (
            rows * basis[: rows.shape[1]]
            if tensor.is_floating_point()
            else torch.cos(rows * (2 + basis[0] / 3))
        )
        return values.mean(1)  # (rows, FEATURES)

    def _publish(self, batches: list[list[tuple[Any, Tensor]]]) -> None:
        columns = [tuple(zip(*column, strict=True)) for column in zip(*batches, strict=False)]
        samples = [torch.cat(features).cpu() for _, features in columns]
        # a repeated sample adds no certainty
        distinct = max(len(each.unique(dim=0)) for each in samples)
        names = []
        for index, (shapes, features) in enumerate(
            columns if distinct >= MIN_DISTINCT_SAMPLES else ()
        ):
            # Padding depends on the batch size, so tensors of varying lengths are compared only if
            # that is equal.
            kind = (
                tuple(shapes[0][1:]) if len({shape[1:] for shape in shapes}) == 1 else shapes[0][0]
            )
            values = samples[index]
            means = torch.stack([each.mean(0) for each in features]).cpu()
            variance = torch.maximum(
                values.var(0) / min(distinct, len(values)), means.var(0) / len(means)
            )
            # also covers rounding
            widths = STANDARD_ERRORS * variance.sqrt() + 1e-4 * values.mean(0).abs()
            for feature, (mean, width) in enumerate(
                zip(values.mean(0).tolist(), widths.tolist(), strict=True)
            ):
                names.append(name := f"{index} {kind} {feature}")
                self._context.scalars.publish_internal(f"{name} low", mean - width)
                self._context.scalars.publish_internal(f"{name} high", mean + width)
        self._names = names

    def _compare(self, received: int) -> None:
        """Compares the ranks' intervals if new ones have arrived, and warns once.

        Runs on the communicator thread.
        """
        if self._names and not self._differs and received != self._received:
            self._received, read = received, self._context.scalars.values
            self._differs = any(
                max(read(f"{name} low").values(), default=-math.inf)
                > min(read(f"{name} high").values(), default=math.inf)
                for name in self._names
            )
            self._context.replica.counters.wants_weighting = self._differs and self._can_weight
        if (
            self._differs
            and not self._has_warned
            and self._weighting.speed_ratio > WARN_SPEED_RATIO
        ):
            self._has_warned = True
            remedy = (
                "Shuffle the data across the ranks, or attach with adapt_steps=True and a numeric "
                "learning rate"
            )
            if self._can_weight:
                remedy = 'Weighting by shard is now on. Pass weighting="shard" to attach to use it from the first step'
            self._warn(
                f"the ranks have different data, and one takes {self._weighting.speed_ratio:.1f} "
                "times as many steps as another, which would bias the model towards its data. "
                f"{remedy}"
            )

    def close(self) -> None:
        """Stops recording, and removes the forward hook. Idempotent."""
        self._batches = None
        self._handle.remove()

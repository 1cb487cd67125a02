"""Keeps a program's decisions on the gradient's norm as they would be under DDP.

A local gradient has more noise than the mean, and so a larger norm. A threshold that was chosen
for DDP would reject far more steps. Now and then, each node therefore sends a short random
projection of its gradient. Projections keep norms, and that of the mean is the mean of them.

Source: M. Charikar, K. Chen, M. Farach-Colton, "Finding frequent items in data streams" (2002).
"""

from __future__ import annotations

import itertools
import statistics
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lasgd.ddp.ranks.reports import MAX_LEAD, Projection, Status
from lasgd.system.devices import HostCopy, to_device
from lasgd.system.replacements import NORMS
from lasgd.system.torch_distributed import local_tensor

LENGTH = 251
"""The elements of a projection. It is prime, so that they do not follow a matrix's columns."""
SMALL_ELEMENTS = 2**13
JOINED_TENSORS = 128
"""Small gradients are concatenated in groups of this many, which bounds the temporary memory."""
MAX_INTERVAL = 32
RECENT = 7
"""The ratio is the median of this many measurements. They are up to MAX_INTERVAL passes apart, and
closer at first, when the share of the noise grows fastest."""


class NormRatios:
    """The ratio of the mean gradient's norm to a local norm, for each set of gradients."""

    def __init__(self, leaders: Sequence[int], is_leader: bool):
        self._leaders = leaders
        self._is_leader = is_leader
        self._passes = 0
        self._due = defaultdict[int, int](int)
        self._signs = torch.empty(0)
        self._copies: deque[tuple[int, int, HostCopy]] = deque()
        self._received = defaultdict[tuple[int, int], dict[int, np.ndarray]](dict)
        self._ratios = defaultdict[int, deque[float]](lambda: deque(maxlen=RECENT))

    def read(self, parameters: int, gradients: Iterable[Tensor]) -> float:
        """Returns the ratio for a set of so many `parameters`, whose `gradients` it may project."""
        if self._is_leader and self._passes >= self._due[parameters]:
            interval = min(MAX_INTERVAL, 1 + self._passes // RECENT)
            self._due[parameters] = self._passes + interval
            if dense := [each for each in gradients if each.layout is torch.strided]:
                self._copies.append((self._passes, parameters, HostCopy(self._project(dense))))
        return statistics.median(self._ratios[parameters] or [1.0])

    @torch.no_grad()
    def _project(self, gradients: Sequence[Tensor]) -> Tensor:
        """Cuts the gradients into rows of LENGTH elements, and adds these with random signs."""
        flat = _join_small([local_tensor(each).reshape(-1).real for each in gradients])
        counts = [each.numel() // LENGTH for each in flat]
        if len(self._signs) < max(counts):
            generator = torch.Generator().manual_seed(0)
            bits = torch.randint(2, (max(counts),), generator=generator, device="cpu")
            self._signs = to_device(2.0 * bits - 1, flat[0].device)
        device = flat[0].device
        zeros = flat[0].new_zeros(LENGTH)
        pieces = []
        for values, count in zip(flat, counts, strict=True):
            rows = values[: count * LENGTH].view(count, LENGTH)
            products = (self._signs[:count].to(rows) @ rows).to(device)
            rest = values[count * LENGTH :].to(device)
            pieces += [products, rest, zeros[rest.numel() :]]
        sums, rests = torch.cat(pieces).float().view(len(flat), 2, LENGTH).unbind(1)
        # Each tensor is rotated differently, so that those of one shape do not share their signs.
        shifts = torch.arange(len(flat), device=device).unsqueeze(1)
        rotations = (torch.arange(LENGTH, device=device) + shifts) % LENGTH
        return (sums - rests).gather(1, rotations).sum(0)

    def pop(self) -> list[Projection]:
        """Counts a pass, and returns the projections that have reached the host."""
        self._passes += 1
        projections = []
        while self._copies and self._copies[0][2].is_complete:
            passes, parameters, copy = self._copies.popleft()
            content = copy.wait().bfloat16().view(torch.uint8).numpy().tobytes()
            projections.append((passes, parameters, content.hex()))
        return projections

    def compare(self, statuses: Mapping[int, Status]) -> None:
        """Adds the projections in the statuses of one pass."""
        for rank, status in statuses.items():
            for passes, parameters, text in status.projections:
                values = torch.frombuffer(bytearray.fromhex(text), dtype=torch.bfloat16)
                self._received[passes, parameters][rank] = values.double().numpy()
        for (passes, parameters), by_rank in list(self._received.items()):
            if len(by_rank) == len(self._leaders):
                self._add_ratio(parameters, np.array([by_rank[rank] for rank in self._leaders]))
            # A node may have taken no norm at that pass.
            if len(by_rank) == len(self._leaders) or passes < self._passes - 4 * MAX_LEAD:
                del self._received[passes, parameters]

    def _add_ratio(self, parameters: int, projections: np.ndarray) -> None:
        if np.isfinite(projections).all() and projections.any():
            local_norm = np.sqrt(np.square(projections).sum(axis=1).mean())
            mean_norm = np.linalg.norm(projections.mean(axis=0))
            self._ratios[parameters].append(float(mean_norm / local_norm))


def _join_small(vectors: Sequence[Tensor]) -> list[Tensor]:
    """Concatenates small vectors, each of which would otherwise take several kernels."""
    joined = [each for each in vectors if each.numel() > SMALL_ELEMENTS]
    small = [each for each in vectors if each.numel() <= SMALL_ELEMENTS]
    for _, alike in itertools.groupby(small, lambda each: each.device):
        joined += map(torch.cat, itertools.batched(alike, JOINED_TENSORS))
    return joined


def scale_returned_norms(adjust: Callable[[Tensor, int, Sequence[Tensor]], float]) -> None:
    """Lets `adjust` change what `clip_grad_norm_` and `get_total_norm` return, in place.

    It receives the norm, the number of parameters, and the tensors whose norm was taken. It returns
    its factor, with which the clipping keeps using the local norm, as the update rule expects.
    A sharded model whose norms are exchanged is clipped by the machines' common norm instead.
    """
    latest_ratio = 1.0  # of `get_total_norm`

    def scale_and_clip(clip: Callable) -> Callable:
        def clip_by_total_norm(
            parameters: Any, max_norm: Any, total_norm: Tensor, *args: Any
        ) -> None:
            if not torch.compiler.is_compiling():
                gradients = [each.grad for each in parameters if each.grad is not None]
                max_norm = max_norm * adjust(local_tensor(total_norm), len(parameters), gradients)
            clip(parameters, max_norm, total_norm, *args)

        return clip_by_total_norm

    def scale_result(get_norm: Callable) -> Callable:
        def get_total_norm(tensors: Any, *args: Any, **kwargs: Any) -> Tensor:
            nonlocal latest_ratio
            tensors = [tensors] if isinstance(tensors, Tensor) else list(tensors)
            norm = get_norm(tensors, *args, **kwargs)
            if not torch.compiler.is_compiling():
                latest_ratio = adjust(local_tensor(norm), len(tensors), tensors)
            return norm

        return get_total_norm

    def clip_by_local_norm(clip: Callable) -> Callable:
        def clip_grads_with_norm_(parameters: Any, max_norm: float, *args: Any, **kwargs: Any):
            ratio = 1.0 if torch.compiler.is_compiling() else latest_ratio
            clip(parameters, max_norm * ratio, *args, **kwargs)

        return clip_grads_with_norm_

    # The program may have imported `clip_grad_norm_` by name, so its second half is replaced.
    NORMS.wrap(torch.nn.utils.clip_grad, "_clip_grads_with_norm_", scale_and_clip)
    NORMS.wrap(torch.nn.utils, "get_total_norm", scale_result)
    NORMS.wrap(torch.nn.utils, "clip_grads_with_norm_", clip_by_local_norm)

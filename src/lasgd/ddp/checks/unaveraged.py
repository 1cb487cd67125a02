"""Compares across the machines what DDP keeps equal, and what averaging leaves alone.

That is the hyperparameters, the frozen weights, the buffers, and the zeros that masks leave in the
trained weights. We cannot know what a program derives from its weights or its gradients. But if
any of these comes to differ, it has relied on one model or one gradient.

Nothing makes a mask outside of the model equal again once it has grown by a local gradient. So one
that scatters zeros over a matrix ends the averaging before it can differ.
"""

from __future__ import annotations

import math
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.averaging.optimizer.inspection import has_torch_step
from lasgd.ddp.ranks.reports import Checksums, Collator, Status
from lasgd.system.devices import HostCopy
from lasgd.system.torch_distributed import plain_parts

INTERVAL_PASSES = 8
MAX_ELEMENTS = 4093
"""A larger tensor is sampled at about this many evenly spaced elements."""
MAX_TRAINED = 16
"""The zeros of this many trained tensors are compared. A mask usually covers most layers."""
MIN_ZEROED_SHARE = 0.01
"""Fewer elements of 16 bits may become zero by chance."""
CORNER = math.isqrt(MAX_ELEMENTS)
"""The rows and the columns of a trained matrix that are sampled."""

USUAL_KEYS = {"lr", "weight_decay", "momentum", "betas"}
"""The hyperparameters of a class that may also keep state in its groups, as Prodigy does."""

MASKS = "masks, which the modules hold,"
HAS_MASK = "the program keeps some weights at zero, and may change that mask by their gradients"


class Samples:
    """Evenly spaced elements of some tensors. Taking them does not synchronize a GPU."""

    def __init__(self, tensors: Iterable[Tensor], max_elements: int = MAX_ELEMENTS):
        self._lengths = defaultdict[Any, dict[int, int]](dict)  # by device and dtype, and by index
        views = defaultdict[Any, list[Tensor]](list)
        for index, tensor in enumerate(tensors):
            for values in plain_parts(tensor)[:1]:
                # An odd stride does not keep hitting the same column.
                view = values.reshape(-1)[:: values.numel() // max_elements | 1]
                views[view.device, view.dtype].append(view)
                self._lengths[view.device, view.dtype][index] = len(view)
        self._copies = {kind: HostCopy(torch.cat(alike)) for kind, alike in views.items()}

    @property
    def is_complete(self) -> bool:
        """Whether `wait` would return at once."""
        return all(copy.is_complete for copy in self._copies.values())

    def wait(self) -> dict[int, np.ndarray]:
        """Returns the bytes of each tensor's sample, (elements, bytes per element), by index."""
        samples = {}
        for kind, lengths in self._lengths.items():
            values = self._copies[kind].wait()
            content = values.view(torch.uint8).numpy().reshape(-1, values.itemsize)
            parts = np.split(content, np.cumsum(list(lengths.values()))[:-1])
            samples.update(zip(lengths, parts, strict=True))
        return samples

    def wait_checksum(self) -> int:
        """Returns a checksum of all samples."""
        return zlib.crc32(b"".join(each.tobytes() for each in self.wait().values()))


class Watched(NamedTuple):
    """A tensor that the program may replace."""

    description: str
    read: Callable[[], Tensor]


class UnaveragedState:
    """Reports this node's values in each status, and compares those of all nodes."""

    def __init__(
        self,
        frozen: Sequence[Tensor],
        find_masks: Callable[[], Iterable[Tensor]],
        buffers: Sequence[Watched],
        trained: Sequence[Tensor],
        leaders: Sequence[int],
    ):
        """All nodes must pass corresponding tensors, in the same order."""
        self._frozen = frozen
        self._buffers = [Watched(MASKS, lambda: _read_zeros(find_masks())), *buffers]
        largest = sorted(trained, key=lambda each: -each.numel())
        self._trained = largest[:MAX_TRAINED]
        self._descriptions = ["frozen weights"] * len(frozen)
        self._descriptions += [each.description for each in self._buffers]
        self._descriptions += ["masks, which set weights to zero,"] * len(self._trained)
        self._passes = 0
        self._samples = deque([self._sample()])
        self._previous: dict[int, int] = {}
        self._were_nonzero: dict[int, np.ndarray] = {}
        self._collator = Collator[Checksums](leaders)
        self._has_mask = False
        self.have_masks_differed = False
        """Whether the masks that the modules hold have come to differ."""
        self._own_weights: set[int] | None = None  # the frozen ones or masks that always differed

    @property
    def shared_frozen(self) -> list[Tensor]:
        """The frozen weights that were equal when averaging began."""
        own = self._own_weights or ()
        return [each for index, each in enumerate(self._frozen) if index not in own]

    def add_pass(self, status: Status) -> Status:
        """Returns the `status` of a pass with the checksums that have changed."""
        self._passes += 1
        if self._passes % INTERVAL_PASSES == 0:
            self._samples.append(self._sample())
        changes = []
        while self._samples and self._samples[0].is_complete:
            samples = self._samples.popleft().wait()
            checksums = {index: self._checksum(index, each) for index, each in samples.items()}
            changes.append(sorted(checksums.items() - self._previous.items()))
            self._previous = checksums
        return status._replace(checksums=changes, has_mask=self._has_mask)

    def _sample(self) -> Samples:
        buffers = (each.read() for each in self._buffers)
        return Samples([*self._frozen, *buffers, *map(_corner, self._trained)])

    def _checksum(self, index: int, sample: np.ndarray) -> int:
        trained_index = index - len(self._frozen) - len(self._buffers)
        if trained_index < 0:
            return zlib.crc32(sample.tobytes())
        is_zero = _find_zeros(sample)
        shape = _corner(self._trained[trained_index]).shape
        # At first, a matrix may be the identity.
        if self._previous and len(shape) == 2 and shape.numel() == len(sample):
            self._has_mask |= _is_scattered(is_zero.reshape(shape))
        # Weights that begin as zeros leave that value on each machine in its own time.
        were_nonzero = self._were_nonzero.get(index)
        if were_nonzero is None or len(were_nonzero) != len(sample):
            were_nonzero = ~is_zero
        self._were_nonzero[index] = were_nonzero | ~is_zero
        is_zeroed = is_zero & were_nonzero
        is_masked = is_zeroed.sum() > max(1, MIN_ZEROED_SHARE * len(sample))
        return zlib.crc32(is_zeroed.tobytes()) if is_masked else 0

    def find_problem(self, statuses: Mapping[int, Status]) -> str:
        """Returns how the statuses of a pass show that the program needs one model, or ""."""
        if any(status.has_mask for status in statuses.values()):
            return HAS_MASK
        if what := self._find_different(statuses):
            return f"the machines' {what} have come to differ, so the program relies on one model"
        return ""

    def _find_different(self, statuses: Mapping[int, Status]) -> str:
        if key := find_different_hyperparameter(statuses):
            return f"values of {key!r}"
        different = set()
        for own, *others in self._collator.add({k: v.checksums for k, v in statuses.items()}):
            different.update(index for other in others for index, _ in set(own) ^ set(other))
            if self._own_weights is None:
                self._own_weights = {index for index in different if index <= len(self._frozen)}
        different.difference_update(self._own_weights or ())
        self.have_masks_differed = len(self._frozen) in different
        for index in sorted(different):
            if 0 <= index < len(self._descriptions):
                return self._descriptions[index]
        return ""


def _corner(weight: Tensor) -> Tensor:
    return weight.detach()[:CORNER].flatten(1)[:, :CORNER] if weight.dim() > 1 else weight


def _find_zeros(sample: np.ndarray) -> np.ndarray:
    """Returns which floats are zero, given their bytes as (elements, bytes per element)."""
    # A mask leaves -0.0 of a negative weight, so the sign, which tops the last byte, is ignored.
    last_byte = sample[:, -1] & 127
    return ~sample[:, :-1].any(1) & (last_byte == 0)


def _read_zeros(masks: Iterable[Tensor]) -> Tensor:
    """Returns where the corners of the `masks` are zero."""
    zeros = [_corner(mask).flatten() == 0 for mask in masks]
    return torch.cat([each.to(zeros[0].device) for each in zeros]) if zeros else torch.empty(0)


def _is_scattered(is_zero: np.ndarray) -> bool:
    """Returns whether a matrix has many zeros outside of the rows and columns that have no others.

    Those are what a dead unit or a rare token leaves of a matrix that began as zeros.
    """
    rest = is_zero[~is_zero.all(1)][:, ~is_zero.all(0)]
    return int(rest.sum()) > max(1, MIN_ZEROED_SHARE * is_zero.size)


def sum_hyperparameters(optimizers: Iterable[Optimizer]) -> dict[str, float]:
    """Sums the numbers of all groups by key, except those on a GPU, which would synchronize."""
    totals = defaultdict[str, float](float)
    for optimizer in optimizers:
        has_only_hyperparameters = has_torch_step(optimizer)
        for group in optimizer.param_groups:
            for key in group if has_only_hyperparameters else group.keys() & USUAL_KEYS:
                totals[key] += _sum_numbers(group[key])
    return {key: total for key, total in totals.items() if total and math.isfinite(total)}


def _sum_numbers(value: Any) -> float:
    if type(value) is tuple:
        return sum(map(_sum_numbers, value))
    is_scalar = isinstance(value, Tensor) and value.is_cpu and value.numel() == 1
    return float(value) if is_scalar or isinstance(value, float) else 0.0


def find_different_hyperparameter(statuses: Mapping[int, Status]) -> str:
    """Returns a key of the parameter groups whose values differ between the nodes, or ""."""
    first = statuses[0].hyperparameters
    for status in statuses.values():
        own = status.hyperparameters
        for key in sorted(first.keys() | own.keys()):
            # Machines may round a schedule differently.
            if not math.isclose(own.get(key, 0), first.get(key, 0), rel_tol=1e-6, abs_tol=1e-15):
                return key
    return ""


def read_buffer(module: nn.Module, key: str) -> Tensor:
    """Returns a buffer, or an empty tensor while it is missing, None or sparse."""
    buffer = module._buffers.get(key)
    return buffer if buffer is not None and buffer.layout is torch.strided else torch.empty(0)

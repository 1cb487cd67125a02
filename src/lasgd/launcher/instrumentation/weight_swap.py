"""Puts a snapshot of the mean into the program's model, and the replica back before a step."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from lasgd.launcher.instrumentation.status_exchange import Snapshot
from lasgd.library.core.flat_layout import TensorSlot

RELATIVE_TOLERANCE = 1e-3
ABSOLUTE_TOLERANCE = 1e-7
"""Smaller changes of swapped-in weights are rounding errors, as from a conversion to float16 and
back."""


class WeightSwap:
    """Exchanges the weights of a model. Owned by the training thread.

    It writes through `.data`, because a backward pass may be pending.
    """

    def __init__(self, model: nn.Module):
        self._model = model
        # Each overwritten tensor, with the values of the replica and those of the snapshot.
        self._replaced: list[tuple[TensorSlot, Tensor, Tensor]] = []
        self._counters: list[tuple[Tensor, Tensor]] = []

    @torch.no_grad()
    def swap_in(self, snapshot: Snapshot, keeps_replica: bool = True) -> None:
        """Overwrites the averaged tensors.

        With `keeps_replica`, their values are kept on the CPU for `swap_out`.
        """
        for slot in snapshot.layout.slots:
            if slot.is_local:
                continue
            tensor = slot.tensor().data
            values = slot.view_in(snapshot.vector)
            if keeps_replica:
                self._replaced.append((slot, tensor.to("cpu", copy=True), values))
            tensor.copy_(values)
        # These counters are integers and so not averaged, but they are part of every checkpoint.
        for module in self._model.modules():
            if isinstance(module, _BatchNorm) and module.num_batches_tracked is not None:
                counter = module.num_batches_tracked.data
                if keeps_replica:
                    self._counters.append((counter, counter.clone()))
                counter.fill_(snapshot.position.steps)

    def swap_out(self) -> None:
        """Restores the replica, except for tensors that the program has changed since `swap_in`."""
        for slot, own, shown in self._replaced:
            tensor = slot.tensor().data
            if tensor.shape == own.shape and _is_unchanged(tensor, shown):
                tensor.copy_(own)
        for counter, own in self._counters:
            counter.copy_(own)
        self.discard_replica()

    def discard_replica(self) -> None:
        """Frees what `swap_in` has kept."""
        self._replaced = []
        self._counters = []


def _is_unchanged(tensor: Tensor, shown: Tensor) -> bool:
    return torch.allclose(
        tensor, shown.to(tensor), RELATIVE_TOLERANCE, ABSOLUTE_TOLERANCE, equal_nan=True
    )

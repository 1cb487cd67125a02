"""A replica's part in a pause, in which the model is the latest mean. Training thread only.

    r <- r + x - m ;  x <- m

The rank's contribution x + r stays as it is, so the next merge gives its own progress back.
"""

from __future__ import annotations

from collections.abc import Callable, Container

import torch
from torch import Tensor

from lasgd.averaging.model.fragment_state import ResidualState
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.tensors.flat_layout import ModelFragment


def hand_over_rest(replica: Replica) -> None:
    """Merges, and copies every fragment whose copy is missing or outdated. It may block."""
    replica.merge(waits=True)
    store = replica.store
    step = replica.counters.local_steps
    with store.lock:
        replica.fences.before_training_access()
        for entry in store.states:
            if not entry.has_copy(step):
                entry.copy_model(step)
        replica.fences.after_training_access()


@torch.no_grad()
def take_mean(
    replica: Replica,
    overwritten: Container[Tensor] = frozenset(),
    adjust: Callable[[ModelFragment], None] = lambda _: None,
) -> None:
    """Sets the model to the latest mean, except for tensors with a write that it still lacks.

    It borrows the send buffer, so the rounds must rest. The `overwritten` tensors hold no progress
    of this rank, so they get nothing back. `adjust` may change a fragment once it has the mean.
    """
    replica.merge(waits=True)
    store = replica.store
    fences = replica.fences
    pending = replica.writes.find_pending()
    kept = {slot.tensor() for slot in replica.layout.slots if slot.name in pending}
    names = {slot.name for slot in replica.layout.slots if slot.tensor() in overwritten}
    with store.lock:
        for entry in store.states:
            views = entry.views
            fences.before_direct_access()
            entry.read_model(replica.counters.local_steps)  # the send buffer gets z = x + r
            entry.replace(store.latest_mean_of(views.fragment))
            views.write_model(replace=True, skips=kept.__contains__)
            adjust(views.fragment)
            entry.move("apply")
            fences.after_training_access()

            fences.before_direct_access()  # a GPU may still be reading r from the host
            # r <- z - x, from the model itself, which may have rounded the mean.
            views.residual.copy_(views.sent)
            views.read_model(views.groups)
            views.residual.sub_(views.sent)
            views.zero_residual(names)
            entry.move("correct")
            fences.after_training_access()


@torch.no_grad()
def drop_progress(replica: Replica, selects: Callable[[Tensor], bool]) -> None:
    """Leaves the selected tensors at the mean that `take_mean` has given them. It may block."""
    names = {slot.name for slot in replica.layout.slots if selects(slot.tensor())}
    if not names:
        return
    fences = replica.fences
    with replica.store.lock:
        fences.before_direct_access()
        for entry in replica.store.states:
            # In the other states, the residual's memory holds a copy or new weights.
            if entry.state is ResidualState.CORRECTION:
                entry.views.zero_residual(names)
        fences.after_training_access()

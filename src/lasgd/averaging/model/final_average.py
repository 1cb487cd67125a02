"""A replica's part in the final average, which overwrites its model x with the mean m.

lasgd.py and elastic/loop/ending.py call the methods in this order:

    release          training thread, after its last step: r <- x + r
    release_copies   communicator, in case the training thread has not released x in time
    freeze           no more merges; either release implies it
    adopt            for each fragment, after the round of its snapshot: r <- m
    apply            training thread: x <- r

Baselines that block use `adopt` and `apply` for every average, on the training thread. replica.py
defines the symbols.
"""

from __future__ import annotations

import torch

from lasgd.averaging.interface.requests import AllReduceInput, AllReduceResult, FailedResponse
from lasgd.averaging.interface.status import Health
from lasgd.averaging.model.external_writes import ExternalWrites
from lasgd.averaging.model.fragment_state import ResidualState
from lasgd.averaging.model.fragment_store import FragmentStore
from lasgd.averaging.model.recovery import Recovery
from lasgd.averaging.tensors.flat_layout import ModelFragment


class FinalAverage:
    """Collects a mean in the residual, and then replaces the whole model with it at once."""

    def __init__(self, store: FragmentStore, recovery: Recovery, writes: ExternalWrites):
        self._store = store
        self._fences = store.fences
        self._recovery = recovery
        self._writes = writes

    def freeze(self) -> None:
        """Stops applying corrections to the model, because the final average will overwrite it."""
        with self._store.lock:
            self._store.freeze()
            self._writes.end()

    @torch.no_grad()
    def release(self) -> None:
        """Adds the model to the residual after the last local step. The model is not read again."""
        with self._store.lock:
            if self._store.is_released:
                return
            self._fences.before_direct_access()
            self._writes.collect()
            self._writes.drop_outdated_corrections()
            for entry in self._store.states:
                entry.absorb_model()
            self._fences.after_training_access()
            self._store.mark_released()

    @torch.no_grad()
    def release_copies(self) -> None:
        """Stores the latest copies of the model in the residual, unless `release` has been called.

        Call it on the communicator thread. Local steps since the copies are discarded.
        """
        store = self._store
        with self._fences.side_stream(), store.lock:
            self._fences.before_communicator_access()
            if not store.is_released:
                for entry in store.states:
                    if entry.is_readable:
                        entry.read_copy()
                        entry.replace(entry.views.sent)
                    else:
                        entry.replace(store.latest_mean_of(entry.views.fragment))
            store.mark_released()
            self._fences.after_communicator_access()

    @torch.no_grad()
    def adopt(self, fragment: ModelFragment, outcome: AllReduceResult | FailedResponse) -> None:
        """Stores a round's mean for `apply`. A failure changes nothing.

        Local steps since the snapshot are discarded.
        """
        if isinstance(outcome, FailedResponse) or outcome.values is None:
            return
        entry = self._store.states[fragment.index]
        with self._fences.side_stream(), self._store.lock:
            self._fences.before_communicator_access()
            entry.replace(outcome.values)
            entry.views.round_ones(entry.views.residual)
            entry.await_mean(False)
            self._fences.after_communicator_access()

    @torch.no_grad()
    def adopted_mean(self, fragment: ModelFragment) -> AllReduceInput:
        """Returns a copy of the mean stored by `adopt`, to resend it to members that missed it."""
        views = self._store.states[fragment.index].views
        with self._fences.side_stream():
            with self._store.lock:
                views.sent.copy_(views.residual)
            return AllReduceInput(self._store.to_host(views.sent), weight=1.0, begin=fragment.begin)

    @torch.no_grad()
    def apply(self) -> None:
        """Overwrites the model with the adopted means, which are bit-identical on all ranks."""
        with self._store.lock:
            self._fences.before_training_access()
            for entry in self._store.states:
                if entry.state is ResidualState.REPLACEMENT:
                    entry.apply()
            self._fences.after_training_access()
            if self._store.is_frozen:
                self._fences.wait_training_access()  # because the residual is about to be freed
            was_unhealthy = self._recovery.reason not in (Health.HEALTHY, Health.WRITTEN)
            self._recovery.finish()
        if was_unhealthy:
            self._recovery.on_reset()

"""The round-robin order in which a replica's fragments are averaged, and changes of their count."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from lasgd.library.core.replica.external_writes import ExternalWrites
from lasgd.library.core.replica.fragment_store import FragmentStore
from lasgd.library.core.replica.replica_recovery import Recovery
from lasgd.library.core.status.replica_health import Health
from lasgd.library.core.tensors.flat_layout import FlatLayout, ModelFragment
from lasgd.library.core.tensors.model_reader import ModelReader

READ_TIMEOUT_S = 3600.0
"""How long an extension waits for the new parameters on MPS. The script may be evaluating, and an
elastic run continues without this rank meanwhile."""


class FragmentCycle:
    """Chooses the fragment of each round, and repartitions the store between two rounds."""

    def __init__(
        self,
        store: FragmentStore,
        recovery: Recovery,
        writes: ExternalWrites,
        reader: ModelReader,
        fragments: int,
    ):
        self._store = store
        self._reader = reader
        self._recovery = recovery
        self._writes = writes
        self._requested_fragments = fragments  # a small model may yield fewer
        self._index = len(store.fragments) - 1  # so that the first round takes fragment 0

    @property
    def position(self) -> tuple[int, int]:
        """The requested fragment count, and the index of the fragment that was averaged last."""
        return self._requested_fragments, self._index

    def advance(self, fragments: int) -> ModelFragment:
        """Returns the next fragment. A new count of `fragments` applies from the next cycle on."""
        self._index = (self._index + 1) % len(self._store.fragments)
        if self._index == 0 and fragments != self._requested_fragments:
            self._repartition(fragments)
        return self._store.fragments[self._index]

    def upcoming(self, count: int) -> list[int]:
        """Returns the indices of the next `count` fragments. Call it under the lock."""
        total = len(self._store.fragments)
        return [(self._index + 1 + ahead) % total for ahead in range(min(count, total))]

    def resume_from(self, position: tuple[int, int]) -> None:
        """Continues from another member's `position`."""
        fragments, index = position
        if fragments != self._requested_fragments:
            self._repartition(fragments)
        self._index = index

    def rejoin(self, position: tuple[int, int], health: Health) -> None:
        """Continues from another member's `position`, and only receives means for a cycle.

        A RETURNING rank keeps the progress that it made meanwhile. A JOINING one copies the mean.
        """
        self.resume_from(position)
        self._recovery.start(health)

    def extend(self, added: Iterable[str]) -> None:
        """Switches to a layout with the `added` parameters, and begins a new cycle."""
        old_names = set(self._store.layout.slot_names)
        layout = self._store.layout.with_added(added)
        tensors = {slot.name: slot.tensor() for slot in layout.slots if slot.name not in old_names}
        on_host = self._reader.wait_on_host(list(tensors.values()), READ_TIMEOUT_S)
        values = dict(zip(tensors, on_host, strict=True))
        self._repartition(self._requested_fragments, layout, values)
        with self._store.lock:  # ranks may have loaded or trained them differently
            self._writes.add(old_names.symmetric_difference(layout.slot_names))
        self._index = len(self._store.fragments) - 1

    @torch.no_grad()
    def _repartition(
        self,
        fragments: int,
        new_layout: FlatLayout | None = None,
        added: Mapping[str, Tensor] | None = None,
    ) -> None:
        store = self._store
        recovery = self._recovery
        with store.fences.side_stream():
            partition = store.allocate_partition(fragments, new_layout, added or {})
            with store.lock:
                store.fences.before_communicator_access()
                # A recovery that is in progress restarts, and lasts one full cycle.
                if new_layout is None:
                    old_fragments = store.fragments
                    store.switch_to(partition, awaits_mean=recovery.is_recovering)
                    recovery.divergence.remap_fragments(old_fragments, store.fragments)
                else:
                    # So does one that only awaits its merge: its means lack the new parameters.
                    store.switch_to(partition, awaits_mean=not recovery.is_healthy)
                    recovery.divergence.reset()
                self._requested_fragments = fragments
                store.fences.after_communicator_access()

"""The round-robin order in which a replica's fragments are averaged."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from lasgd.library.core.replica.external_writes import ExternalWrites
from lasgd.library.core.replica.fragment_store import FragmentStore
from lasgd.library.core.replica.replica_recovery import Recovery
from lasgd.library.core.status.replica_health import Health
from lasgd.library.core.tensors.flat_layout import ModelFragment
from lasgd.library.core.tensors.model_reader import ModelReader

READ_TIMEOUT_S = 3600.0
"""How long an extension waits for the new parameters on MPS. The script may be evaluating, and an
elastic run continues without this rank meanwhile."""


class FragmentCycle:
    """Chooses the fragment of each round, and adds unfrozen parameters between two rounds."""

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
        self.position = len(store.fragments) - 1
        """The index of the fragment that was averaged last. The first round takes fragment 0."""

    def advance(self) -> ModelFragment:
        """Returns the next fragment."""
        self.position = (self.position + 1) % len(self._store.fragments)
        return self._store.fragments[self.position]

    def upcoming(self, count: int) -> list[int]:
        """Returns the indices of the next `count` fragments. Call it under the lock."""
        total = len(self._store.fragments)
        return [(self.position + 1 + ahead) % total for ahead in range(min(count, total))]

    def resume_from(self, position: int) -> None:
        """Continues from another member's `position`."""
        self.position = position

    def rejoin(self, position: int, health: Health) -> None:
        """Continues from another member's `position`, and only receives means for a cycle.

        A RETURNING rank keeps the progress that it made meanwhile. A JOINING one copies the mean.
        """
        self.resume_from(position)
        self._recovery.start(health)

    @torch.no_grad()
    def extend(self, added: Iterable[str]) -> None:
        """Switches to a layout with the `added` parameters, and begins a new cycle."""
        old_names = set(self._store.layout.slot_names)
        layout = self._store.layout.with_added(added)
        tensors = {slot.name: slot.tensor() for slot in layout.slots if slot.name not in old_names}
        on_host = self._reader.wait_on_host(list(tensors.values()), READ_TIMEOUT_S)
        values = dict(zip(tensors, on_host, strict=True))

        store = self._store
        with store.fences.side_stream():
            partition = store.allocate_partition(self._requested_fragments, layout)
            with store.lock:
                store.fences.before_communicator_access()
                # A recovery restarts even if it only awaits its merge, because its means lack the
                # new parameters.
                store.switch_to(partition, values, awaits_mean=not self._recovery.is_healthy)
                store.fences.after_communicator_access()
                # The ranks may have loaded or trained them differently.
                self._writes.add(old_names.symmetric_difference(layout.slot_names))
        self._recovery.divergence.reset()
        self.position = len(self._store.fragments) - 1

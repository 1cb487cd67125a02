"""Warns if the corrections of a rank keep their direction, because its data is unlike others'."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from lasgd.core.agreement.round_plan import RoundFormat
from lasgd.core.model.replica import Replica
from lasgd.core.status.health import PersistenceTest
from lasgd.core.tensors.fragment_views import FragmentViews

ELEMENTS = 512
"""The test uses this many elements at the end of the parameters. An output layer differs most."""
INTERVAL_STEPS = 8


class UnlikeDataWarning:
    """Samples one correction every few steps, on the communicator thread."""

    def __init__(self, replica: Replica, round_format: RoundFormat, warn: Callable[[str], None]):
        self._replica = replica
        self._format = round_format
        self._warn = warn
        self._test = PersistenceTest()
        self._next_step = 0

    def add(self, views: FragmentViews, get_mean: Callable[[], Tensor]) -> None:
        """Implements `ReplicaHooks.on_mean`."""
        steps = self._replica.counters.local_steps
        end = views.parameter_end
        with_parameters = [each for each in self._replica.fragments if each.size > each.buffer_size]
        is_last = views.fragment is with_parameters[-1]
        # What a sparse round leaves out would look like a correction that keeps its direction.
        is_dense = not self._format.is_sparse
        if not (is_last and is_dense and steps >= self._next_step):
            return
        self._next_step = steps + INTERVAL_STEPS
        correction = get_mean()[:end][-ELEMENTS:] - views.sent_parameters[-ELEMENTS:]
        # Unfreezing parameters may change the length.
        if len(correction) == ELEMENTS and self._test.add(correction.sign().cpu().numpy()):
            self._next_step = float("inf")
            self._warn(
                "this rank's data seems unlike that of the others, because its corrections keep "
                'their direction. Shuffle the data across the ranks, or pass weighting="shard"'
            )

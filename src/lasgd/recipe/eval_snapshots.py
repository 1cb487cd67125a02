"""What a rank keeps of a running training, to be evaluated after it: the mean of the replicas, and its own replica."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path

from lasgd import Group
from lasgd.core.mean_collector import MeanSnapshot
from lasgd.recipe.evaluation import EvalSnapshot, EvalSnapshotStore
from lasgd.recipe.loop import Notes
from lasgd.recipe.replicas import SavedReplicas
from lasgd.run_folder.background_writer import BackgroundWriter
from lasgd.runtime.averaging import Averaging


class KeptModels:
    """One rank's. The writer's thread saves them, and an evaluation is left out if the disk is busy."""

    def __init__(
        self,
        out: Path,
        group: Group,
        averaging: Averaging,
        writer: BackgroundWriter,
        notes: Notes,
        earlier_wall_s: float,
        is_first: Callable[[], bool],
    ):
        """`group`: all ranks. `earlier_wall_s`: how long the run had lasted when this rank went on with it. `is_first`:
        whether this rank saves the means for all."""
        self.means = EvalSnapshotStore(out)
        self._out, self._group, self._earlier_wall_s = out, group, earlier_wall_s
        self._averaging, self._writer, self._notes, self._is_first = averaging, writer, notes, is_first
        self._samples_at: dict[int, int] = {}  # for each evaluation, those of the mean that was saved for it

    @property
    def _replicas(self) -> SavedReplicas:
        return SavedReplicas(self._out, self._group.world_size)  # which changes where members come and go

    def forget_later(self) -> None:
        """Removes what was saved later in the run than the checkpoint from which it goes on."""
        self.means.remove(above_samples=self._averaging.run_state.samples)
        self._replicas.remove(above_evaluation=self._averaging.run_state.evaluation)

    def save_mean(self, mean: MeanSnapshot) -> None:
        """Saves the mean that is due."""
        if not self._is_first():
            return
        wall_s = self._wall_s(mean)
        if not self._writer.submit(lambda: self.means.save(EvalSnapshot(mean.vector, mean.samples, wall_s))):
            self._notes.add(f"no evaluation at {mean.samples:,} samples: the disk was busy")
        self._samples_at[mean.evaluation] = mean.samples

    def save_replica(self, own: MeanSnapshot) -> None:
        """Saves this rank's replica of the same moment."""
        wall_s = self._wall_s(own)
        rank = self._averaging.rank
        save = functools.partial(self._replicas.save, rank, own.evaluation, own.vector, own.samples, wall_s)
        if not self._writer.submit(save):
            self._notes.add(f"replica of evaluation {own.evaluation} left out: the disk was busy")

    def _wall_s(self, kept: MeanSnapshot) -> float:
        return self._earlier_wall_s + kept.at_s - (self._averaging.first_step_s or kept.at_s)

    def forget_replicas(self) -> None:
        """Removes the replicas on a disk that rank 0 does not reach, and so cannot compare."""
        self._replicas.remove()

    def compare_replicas(self) -> None:
        """Notes how far the replicas were apart, and saves their means if no rounds have brought any."""
        consensus: dict[int, float | None] = {}
        for evaluation, mean in self._replicas.compared():
            if self._averaging.uses_p2p:
                self.means.save(mean)
            elif evaluation in self._samples_at:
                consensus[self._samples_at[evaluation]] = mean.consensus
        self.means.note_consensus(consensus)
        self._replicas.remove()

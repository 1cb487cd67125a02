"""Saves model snapshots during training, so that evaluating them costs no training time.

At each evaluation point the leader saves the mean of the replicas in means/, and every rank saves
its own replica in replicas/. The replicas give the consensus distance, and also the mean for
algorithms that never compute it (gossip, parameter servers). That requires a run folder that all
hosts share.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import safetensors
import safetensors.torch
from torch import Tensor

from lasgd.library.core.mean_collector import MeanSnapshot
from lasgd.library.core.replica_distance import consensus_distance, mean_replica
from lasgd.library.recording.recorder import Recorder
from lasgd.library.run_folder.file_utils import BackgroundWriter, atomic_write
from lasgd.library.runtime.averaging import Averaging


@dataclass(frozen=True)
class EvalSnapshot:
    """The flattened parameters of a model to evaluate, and when in the run they were copied."""

    vector: Tensor  # (D,)
    samples: int  # of all ranks
    wall_s: float
    virtual_s: float | None = None  # in a simulated run
    consensus: float | None = None  # the distance between the replicas, sqrt(mean_i |x_i - mean|^2)

    @property
    def metadata(self) -> dict[str, float | None]:
        """All fields of the saved model snapshot except the parameter vector."""
        return {name: value for name, value in vars(self).items() if name != "vector"}

    def parameters(self) -> Tensor:
        """Returns the flattened parameters, so that a snapshot can be averaged like a replica."""
        return self.vector


class EvalSnapshotStore:
    """A subfolder of the run folder `out`, with one safetensors file per model snapshot."""

    def __init__(self, out: Path, name: str = "means"):
        self.folder = out / name

    def save(self, snapshot: EvalSnapshot, index: int | None = None) -> None:
        """Writes a model snapshot under `index`, by default its number of samples.

        Raises LasgdError.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        metadata = {name: json.dumps(value) for name, value in snapshot.metadata.items()}
        if index is None:
            index = snapshot.samples
        # With leading zeros, the names sort like the indices.
        with atomic_write(self.folder / f"{index:012d}.safetensors") as path:
            path.write_bytes(safetensors.torch.save({"vector": snapshot.vector}, metadata=metadata))

    def __len__(self) -> int:
        return len(list(self.folder.glob("*.safetensors")))

    def __iter__(self) -> Iterator[EvalSnapshot]:
        """Loads the saved model snapshots one at a time, ordered by index."""
        for path in sorted(self.folder.glob("*.safetensors")):
            with safetensors.safe_open(path, framework="pt") as file:
                metadata = {name: json.loads(text) for name, text in file.metadata().items()}
                # The tensor maps the file, which Windows could then not delete.
                vector = file.get_tensor("vector").clone()
            yield EvalSnapshot(vector, **metadata)

    def remove(self, above: int = -1) -> None:
        """Deletes the snapshots with an index greater than `above`, and the folder if empty."""
        for path in self.folder.glob("*.safetensors"):
            if int(path.stem) > above:
                path.unlink()
        with suppress(OSError):
            self.folder.rmdir()


class EvalSnapshotSaver:
    """Saves one rank's snapshots on a background thread, and skips one if the disk is busy.

    `earlier_wall_s` is the duration of the run before this rank resumed or joined it.
    """

    def __init__(self, averaging: Averaging, recorder: Recorder, earlier_wall_s: float):
        self._averaging = averaging
        self._recorder = recorder
        self._earlier_wall_s = earlier_wall_s
        self._means = EvalSnapshotStore(recorder.folder)
        self._replicas = recorder.folder / "replicas"
        self._evaluation_by_samples: dict[int, int] = {}
        self.writer = BackgroundWriter(recorder.warnings.add)

    def discard_stale(self) -> None:
        """Deletes the snapshots that an earlier attempt saved after the resumed checkpoint."""
        run_state = self._averaging.runtime.run_state
        self._means.remove(above=run_state.samples)
        for evaluation, _, store in self._replica_stores():
            if evaluation > run_state.evaluation:
                store.remove()

    def save_mean(self, mean: MeanSnapshot) -> None:
        """Saves the mean of the replicas if this rank is the leader."""
        if self._recorder.is_leader():
            self._evaluation_by_samples[mean.samples] = mean.evaluation
            self._submit(self._means, mean, mean.samples)

    def save_replica(self, replica: MeanSnapshot) -> None:
        """Saves this rank's replica in replicas/EVALUATION-WORLD_SIZE/."""
        # The world size tells later whether the set is complete, because it may change in a run.
        name = f"{replica.evaluation}-{self._averaging.world_size}"
        store = EvalSnapshotStore(self._replicas, name)
        self._submit(store, replica, self._averaging.rank)

    def reduce_replicas(self) -> None:
        """Replaces the saved replicas by their RMS distance from their mean.

        For point-to-point algorithms, it also saves that mean.
        """
        distances: dict[int, float] = {}
        for evaluation, world_size, store in self._replica_stores():
            if len(store) != world_size:  # a rank has skipped it, or has another disk
                continue
            replicas = list(store)
            distance = consensus_distance(replicas)
            distances[evaluation] = distance
            if self._averaging.runtime.algorithm.uses_p2p:
                vector = mean_replica(replicas)
                self._means.save(replace(replicas[0], vector=vector, consensus=distance))

        for mean in self._means:
            evaluation = self._evaluation_by_samples.get(mean.samples)
            if evaluation in distances:
                self._means.save(replace(mean, consensus=distances[evaluation]))
        shutil.rmtree(self._replicas, ignore_errors=True)

    def wall_s(self, monotonic_s: float) -> float:
        """Converts a `time.perf_counter()` value to seconds since the start of the run."""
        started_s = self._averaging.runtime.counters.started_s or monotonic_s
        return self._earlier_wall_s + monotonic_s - started_s

    def _submit(self, store: EvalSnapshotStore, source: MeanSnapshot, index: int) -> None:
        snapshot = EvalSnapshot(source.vector, source.samples, self.wall_s(source.at_s))
        if not self.writer.submit(lambda: store.save(snapshot, index)):
            self._recorder.warnings.add(
                f"skipped a snapshot for evaluation {source.evaluation}: the disk was busy"
            )

    def _replica_stores(self) -> Iterator[tuple[int, int, EvalSnapshotStore]]:
        for folder in sorted(self._replicas.glob("[0-9]*-*[0-9]")):
            evaluation, world_size = map(int, folder.name.split("-"))
            yield evaluation, world_size, EvalSnapshotStore(self._replicas, folder.name)

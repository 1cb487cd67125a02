"""Saves every rank's own replica at each evaluation, and compares them after the run.

Each is a file replicas/<evaluation>/rank-<rank>.safetensors. Rank 0 takes two things from them: the mean, if no round
brings one (gossip, servers), and the consensus distance, which is the root of the mean over all ranks of |x_i - mean|^2
and tells how far the replicas were apart. Ranks on several hosts need a shared run folder for that.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import safetensors
import safetensors.torch
from torch import Tensor

from lasgd.lab.simulator.replica_means import consensus_distance, mean_replica
from lasgd.recipe.evaluation import EvalSnapshot
from lasgd.run_folder.files import atomic_write


class SavedReplicas:
    """The replicas in one run folder."""

    def __init__(self, out: Path, world_size: int):
        self.folder = out / "replicas"
        self._world_size = world_size

    def save(self, rank: int, evaluation: int, vector: Tensor, samples: int, wall_s: float) -> None:
        """Writes one rank's replica, (D,). Raises LasgdError."""
        folder = self.folder / str(evaluation)
        folder.mkdir(parents=True, exist_ok=True)
        with atomic_write(folder / f"rank-{rank}-of-{self._world_size}.safetensors") as temporary:
            metadata = {"samples": str(samples), "wall_s": repr(wall_s)}
            temporary.write_bytes(safetensors.torch.save({"replica": vector}, metadata=metadata))

    def compared(self) -> Iterator[tuple[int, EvalSnapshot]]:
        """Yields each evaluation with the mean of its replicas, and skips those that lack a rank's replica.

        Samples and time are those that rank 0 knew. The run may have had another number of ranks earlier.
        """
        for folder in sorted(self.folder.glob("[0-9]*"), key=lambda found: int(found.name)):
            paths = sorted(folder.glob("rank-*.safetensors"))  # of as many ranks as there were then
            if not paths or len(paths) != int(paths[0].stem.rpartition("-")[2]):
                continue
            replicas = [safetensors.torch.load_file(path)["replica"] for path in paths]
            with safetensors.safe_open(paths[0], framework="pt") as file:
                metadata = file.metadata()
            mean, consensus = compare(replicas)
            when = int(metadata["samples"]), float(metadata["wall_s"])
            yield int(folder.name), EvalSnapshot(mean, *when, consensus=consensus)

    def remove(self, above_evaluation: int = 0) -> None:
        """Removes what was saved after evaluation `above_evaluation`, and the folder if it is empty then."""
        for folder in self.folder.glob("[0-9]*"):
            if int(folder.name) > above_evaluation:
                shutil.rmtree(folder, ignore_errors=True)
        with suppress(OSError):  # there is none, or it is not empty
            self.folder.rmdir()


@dataclass(frozen=True)
class _Stored:
    """The values of a replica, in the form that lab/simulator/replica_means.py takes."""

    values: Tensor

    def parameters(self) -> Tensor:
        return self.values


def compare(replicas: list[Tensor]) -> tuple[Tensor, float]:
    """The mean and the consensus distance of vectors of equal length, without those that hold NaN or Inf."""
    stored = [_Stored(values) for values in replicas]
    return mean_replica(stored), consensus_distance(stored)

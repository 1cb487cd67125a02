"""Evaluates averaged models on the validation images, after the run, so that no rank spends training time on it.

During the run the means of the replicas are only saved (`EvalSnapshotStore`). Rank 0 evaluates them when all ranks are done.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import safetensors
import safetensors.torch
import torch
from torch import Tensor, nn
from torch.nn import functional

from lasgd.recipe.data.batches import ValidationLoader
from lasgd.recipe.data.dataset import DEFAULT_IMAGE_SIZE, ImageData
from lasgd.run_folder.files import atomic_write
from lasgd.run_folder.records import EvalResult

BATCH = 250
"""Images of up to 224 x 224 pixels that are evaluated at once; of larger ones fewer, with as many pixels."""


@dataclass(frozen=True)
class EvalSnapshot:
    """One mean of the replicas, and when it was taken."""

    vector: Tensor  # (D,)
    samples: int  # of all ranks
    wall_s: float
    virtual_s: float | None = None  # in a simulated run
    consensus: float | None = None  # how far the replicas were apart then: sqrt(mean_i |x_i - mean|^2)


class EvalSnapshotStore:
    """Means of the replicas that are still to be evaluated, each in a file means/<samples>.safetensors."""

    def __init__(self, out: Path):
        self.folder = out / "means"

    def save(self, mean: EvalSnapshot) -> None:
        """Writes one mean. Raises LasgdError, naming the file."""
        self.folder.mkdir(parents=True, exist_ok=True)
        figures = {name: getattr(mean, name) for name in ("samples", "wall_s", "virtual_s", "consensus")}
        metadata = {name: json.dumps(value) for name, value in figures.items()}
        with atomic_write(self.folder / f"{mean.samples:012d}.safetensors") as temporary:
            temporary.write_bytes(safetensors.torch.save({"mean": mean.vector}, metadata=metadata))

    def __len__(self) -> int:
        return len(list(self.folder.glob("*.safetensors")))

    def __iter__(self) -> Iterator[EvalSnapshot]:
        """Reads the means one by one, in the order of samples."""
        for path in sorted(self.folder.glob("*.safetensors")):
            with safetensors.safe_open(path, framework="pt") as file:
                figures = {name: json.loads(text) for name, text in file.metadata().items()}
                yield EvalSnapshot(file.get_tensor("mean"), **figures)

    def note_consensus(self, at_samples: Mapping[int, float | None]) -> None:
        """Adds the distance between the replicas to the means whose samples are a key. Raises LasgdError."""
        for mean in self:
            if mean.samples in at_samples:
                self.save(replace(mean, consensus=at_samples[mean.samples]))

    def remove(self, above_samples: int = -1) -> None:
        """Removes the means taken after `above_samples`, and the folder if it is empty then."""
        for path in self.folder.glob("*.safetensors"):
            if int(path.stem) > above_samples:
                path.unlink()
        with suppress(OSError):  # there is none, or it is not empty
            self.folder.rmdir()


@torch.no_grad()
def evaluate(
    models: Sequence[nn.Module],
    data: ImageData,
    device: torch.device,
    workers: int,
    asked_to_stop: Callable[[], bool] = lambda: False,
) -> tuple[list[EvalResult], tuple[str, ...]]:
    """Each model's results on the validation images, and the names of the images that could not be read.

    Reads each image once for all models, and leaves them in the modes they had. Returns no results if `asked_to_stop`
    becomes true on the way.
    """
    modes = [model.training for model in models]
    tallies = [_Tally() for _ in models]
    try:
        for model in models:
            model.eval()
        at_once = max(1, min(BATCH, BATCH * DEFAULT_IMAGE_SIZE**2 // data.image_size**2))
        with ValidationLoader(data, at_once, workers, device) as batches:
            for images, labels in batches:
                for model, counters in zip(models, tallies, strict=True):
                    counters.count(model(images).float(), labels)
                    if asked_to_stop():
                        return [], batches.skipped
            skipped = batches.skipped
    finally:
        for model, mode in zip(models, modes, strict=True):
            model.train(mode)
    return [counters.final() for counters in tallies], skipped


@dataclass
class _Tally:
    """One model's results so far."""

    seen: int = 0
    first: int = 0
    five: int = 0
    loss: float = 0.0

    def count(self, logits: Tensor, labels: Tensor) -> None:
        best = logits.topk(min(5, logits.shape[1]), dim=1).indices == labels[:, None]
        self.seen += len(labels)
        self.first += int(best[:, 0].sum())
        self.five += int(best.sum())
        self.loss += float(functional.cross_entropy(logits, labels, reduction="sum"))

    def final(self) -> EvalResult:
        share = 1.0 / self.seen if self.seen else math.nan
        return EvalResult(top1=self.first * share, top5=self.five * share, loss=self.loss * share)

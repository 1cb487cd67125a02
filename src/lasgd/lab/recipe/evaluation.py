"""Measures the accuracy of a run's final model, and of the snapshots saved during training."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor, nn
from torch.nn import functional

from lasgd import DataError, LasgdError
from lasgd.errors import escape_controls
from lasgd.lab.recipe.data.batches import validation_loader
from lasgd.lab.recipe.data.dataset import DEFAULT_IMAGE_SIZE, ImageSplits
from lasgd.lab.recipe.data.images import format_names
from lasgd.records.folder.model_file import save_model
from lasgd.records.folder.run_info import (
    EvalResult,
    append_metrics,
    read_json,
    read_run,
    update_run,
    write_json_atomically,
)
from lasgd.system.host import usable_cores

BATCH_SIZE = 250
"""Validation batch size for images of up to 224 x 224 pixels. Larger images use proportionally
smaller batches."""

SNAPSHOTS = "snapshots"


@torch.no_grad()
def evaluate(model: nn.Module, data: ImageSplits, workers: int) -> tuple[EvalResult, list[str]]:
    """Returns the validation accuracy and loss, and a message for each unreadable image.

    It leaves `model` in evaluation mode. Raises DataError if no image can be read.
    """
    model.eval()
    device = next(model.parameters()).device
    scaled_batch_size = BATCH_SIZE * DEFAULT_IMAGE_SIZE**2 // data.image_size**2
    batch_size = max(1, min(BATCH_SIZE, scaled_batch_size))
    total = {"top1": 0.0, "top5": 0.0, "loss": 0.0}
    skipped: list[str] = []
    for batch in validation_loader(data, batch_size, workers):
        skipped += batch.skipped
        if len(batch.labels):
            images, labels = batch.on(device)
            _add_batch_metrics(total, model(images).float(), labels)

    num_images = len(data.val) - len(skipped)
    if not num_images:
        raise DataError(f"no validation image can be read: {format_names(skipped, 3)}.")
    return EvalResult(**{name: value / num_images for name, value in total.items()}), skipped


def _add_batch_metrics(total: dict[str, float], logits: Tensor, labels: Tensor) -> None:
    """Adds the numbers of correct predictions and the summed loss of one batch to `total`."""
    predictions = logits.topk(min(5, logits.shape[1]), dim=1).indices  # (B, 5), the best first
    is_correct = predictions == labels[:, None]
    total["top1"] += int(is_correct[:, 0].sum())
    total["top5"] += int(is_correct.sum())
    total["loss"] += float(functional.cross_entropy(logits, labels, reduction="sum"))


def save_snapshot(
    out: Path, weights: Mapping[str, Any], number: int, samples: int, rank: int = 0, **point: Any
) -> None:
    """Saves a state dict for point `number` of the learning curve.

    If several ranks save the same point, the mean of their weights is evaluated. `point` has
    further fields for the line in metrics.jsonl.
    """
    folder = out / SNAPSHOTS
    name = f"{samples:015d}-{number}-{rank}"  # with leading zeros, the names sort by their samples
    try:
        folder.mkdir(exist_ok=True)
        save_model(folder, weights, f"{name}.safetensors")
        write_json_atomically(folder / f"{name}.json", {"samples": samples, **point})
    except (LasgdError, OSError) as error:  # a full disk must not end the training
        logging.getLogger("lasgd").warning(f"the learning curve will lack a point: {error}")


def remove_snapshots(out: Path, after_samples: int = -1) -> None:
    """Deletes the snapshots taken after `after_samples` samples, and their folder if empty."""
    for path in (out / SNAPSHOTS).glob("[0-9]*"):
        if int(path.name.partition("-")[0]) > after_samples:
            path.unlink(missing_ok=True)
    with suppress(OSError):
        (out / SNAPSHOTS).rmdir()


def evaluate_run(
    out: Path, model: nn.Module, data: ImageSplits, workers: int, **final_point: Any
) -> None:
    """Adds the accuracy of `model` to run.json, and the learning curve to metrics.jsonl.

    `model` must hold the final weights, and is then overwritten with each snapshot. `final_point`
    has further fields for the final model's line in metrics.jsonl. Raises LasgdError.
    """
    torch.set_num_threads(usable_cores())  # the other ranks have finished
    # The final model is evaluated first, so that an interruption loses only the learning curve.
    final, unreadable = evaluate(model, data, workers)
    skipped = SkippedImages(out)
    skipped.add(unreadable)
    update_run(out, final=final, skipped_images=skipped.of_all_ranks())

    metrics = out / "metrics.jsonl"
    by_number: dict[str, list[Path]] = {}
    for path in sorted((out / SNAPSHOTS).glob("*.json")):
        _, number, _ = path.stem.split("-")
        by_number.setdefault(number, []).append(path)
    for paths in by_number.values():
        _load_mean(model, [path.with_suffix(".safetensors") for path in paths])
        result, _ = evaluate(model, data, workers)
        append_metrics(metrics, top1=result.top1, loss=result.loss, **read_json(paths[-1]))
    samples = read_run(out).samples
    append_metrics(metrics, samples=samples, top1=final.top1, loss=final.loss, **final_point)
    remove_snapshots(out)


def _load_mean(model: nn.Module, paths: Sequence[Path]) -> None:
    """Loads the mean of several saved replicas. Integer buffers come from the first replica."""
    mean = model.state_dict()  # the files lack any extra state, and the versions of the layers
    mean.update(safetensors.torch.load(paths[0].read_bytes()))
    for count, path in enumerate(paths[1:], start=2):
        for name, values in safetensors.torch.load(path.read_bytes()).items():
            if values.is_floating_point():
                mean[name].lerp_(values, 1 / count)
    model.load_state_dict(mean)


class SkippedImages:
    """Lists unreadable images in logs/skipped-images.txt, to which all ranks of a host append."""

    def __init__(self, out: Path):
        self._path = out / "logs" / "skipped-images.txt"
        self._written: set[str] = set()

    def add(self, messages: Iterable[str]) -> None:
        """Appends the messages that this object has not seen before."""
        for message in set(messages) - self._written:
            self._written.add(message)
            with suppress(OSError), open(self._path, "a", encoding="utf-8") as file:
                print(escape_controls(message), file=file)

    def of_all_ranks(self) -> list[str]:
        """Returns the distinct messages in the file."""
        if not self._path.exists():
            return []
        return sorted(set(self._path.read_text(encoding="utf-8").splitlines()))

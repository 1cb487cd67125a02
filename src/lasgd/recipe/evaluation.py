"""Evaluates the final model and the saved snapshots on the validation set after training, and writes the results."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, cast

import torch
from torch import nn
from torch.nn import functional

from lasgd.library.common.cpu_cores import usable_cores
from lasgd.library.common.errors import LasgdError
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.run_folder.disk_space import FullDiskFallbackWriter
from lasgd.library.run_folder.model_file import save_model
from lasgd.library.run_folder.records import (
    EvalResult,
    RunRecord,
    append_metrics,
    truncate_metrics,
    write_run,
)
from lasgd.library.run_folder.timeline import Timeline, write_chrome_trace
from lasgd.recipe.classifier import save_classifier
from lasgd.recipe.data.batches import ValidationLoader
from lasgd.recipe.data.dataset import DEFAULT_IMAGE_SIZE, ImageSplits
from lasgd.recipe.data.images import describe_error, open_image
from lasgd.recipe.data.preprocessing import Preprocessing
from lasgd.recipe.display.live import ProgressDisplay
from lasgd.recipe.eval_snapshots import EvalSnapshotStore
from lasgd.recipe.settings import TrainSettings
from lasgd.recipe.setup import make_model

BATCH_SIZE = 250
"""Validation batch size for images of up to 224 x 224 pixels. Larger images use proportionally
smaller batches."""
MAX_MODELS_PER_PASS = 5
MAX_BYTES_PER_PASS = 64 * 2**20
"""Limit on the total size of the snapshots that are evaluated together in one pass over the
validation set."""


@torch.no_grad()
def evaluate(
    models: Sequence[nn.Module],
    data: ImageSplits,
    device: torch.device,
    workers: int,
    should_stop: Callable[[], bool] = lambda: False,
) -> tuple[list[EvalResult], tuple[str, ...]]:
    """Returns each model's validation accuracy and loss, and the names of the images that could not be decoded.

    Reads each image once for all models, and restores their training modes. Returns no results if
    `should_stop` becomes true during the pass.
    """
    modes = [model.training for model in models]
    totals = [{"top1": 0.0, "top5": 0.0, "loss": 0.0} for _ in models]
    num_images = 0
    batch_size = max(1, min(BATCH_SIZE, BATCH_SIZE * DEFAULT_IMAGE_SIZE**2 // data.image_size**2))
    try:
        for model in models:
            model.eval()
        with ValidationLoader(data, batch_size, workers, device) as batches:
            for images, labels in batches:
                num_images += len(labels)
                for model, total in zip(models, totals, strict=True):
                    logits = model(images).float()
                    correct = logits.topk(min(5, logits.shape[1]), dim=1).indices == labels[:, None]
                    total["top1"] += int(correct[:, 0].sum())
                    total["top5"] += int(correct.sum())
                    total["loss"] += float(
                        functional.cross_entropy(logits, labels, reduction="sum")
                    )
                    if should_stop():
                        return [], batches.skipped
    finally:
        for model, mode in zip(models, modes, strict=True):
            model.train(mode)
    scale = 1.0 / num_images if num_images else math.nan
    return [
        EvalResult(**{name: value * scale for name, value in total.items()}) for total in totals
    ], batches.skipped


@torch.no_grad()
def classify(
    model: Any, transform: Preprocessing, paths: Sequence[Path], top: int
) -> Iterator[dict[str, Any]]:
    """Yields the `top` most probable of `model.classes` for each image file, or the `error` if it cannot be decoded."""
    device = next(model.parameters()).device
    for path in paths:
        try:
            with open_image(path) as image:
                inputs = transform(image)[None]
        except Exception as error:  # decoders raise errors of many types for damaged files
            yield {"image": str(path), "error": describe_error(error)}
            continue
        values, labels = (
            model(inputs.to(device))[0].float().softmax(0).topk(min(top, len(model.classes)))
        )
        if not values.isfinite().all():
            yield {
                "image": str(path),
                "error": "the model's output is not finite, so its training has diverged",
            }
            continue
        best = [
            {"class": model.classes[n], "probability": float(p)}
            for n, p in zip(labels, values, strict=True)
        ]
        yield {"image": str(path), **best[0], "top": best}


def recorded_settings(settings: TrainSettings, samples: int | None) -> dict[str, Any]:
    """Returns the settings as run.json stores them, with a budget in epochs converted to `samples`."""
    return settings.model_dump(mode="json") | {"samples": samples, "epochs": None}


@dataclass(frozen=True)
class ResultWriter:
    """Saves and evaluates the models of a real or simulated image classification run, and writes its run.json."""

    out: Path
    settings: TrainSettings
    data: ImageSplits | None
    models: Sequence[nn.Module]
    """The final model, optionally followed by its moving average. Empty after a simulation without
    gradients."""
    display: ProgressDisplay | None = None
    should_stop: Callable[[], bool] = lambda: False

    def write(
        self, record: RunRecord, timelines: Sequence[Timeline], **final_point: float | None
    ) -> None:
        """Adds the evaluation results to `record` in place and writes all result files.

        Raises LasgdError.

        `final_point` is the final model's `wall_s` in metrics.jsonl, and optionally its `virtual_s`
        and `consensus`. The model is written first and run.json last, so a folder with the status
        `finished` is complete. An interrupted run has no final model and keeps its snapshots. A run
        that is stopped during the evaluation keeps its model.
        """
        begin_s = time.monotonic()
        warn = functools.partial(record.notes.insert, 0)  # the summary prints only the first notes
        writer = FullDiskFallbackWriter(self.out, warn)
        if self.data is not None and self.models:
            record.augmentation = str(self.data.augmentation)
        if record.status == "finished" and self.models:
            self._save_models(writer, warn)
            self._evaluate_all(writer, record, final_point)
            if self.should_stop():
                record.status = "interrupted"
        try:
            writer.write(lambda out: write_chrome_trace(out / "timeline.json.gz", timelines))
        except LasgdError as error:  # run.json is more important
            record.notes.append(str(error))
        record.finish_s += time.monotonic() - begin_s
        writer.write_last(lambda out: write_run(out, record))
        if self.display:
            self.display.status("")
            self.display.close()

    def _save_models(self, writer: FullDiskFallbackWriter, warn: Callable[[str], None]) -> None:
        try:
            save_model(self.out, self.models[0].state_dict())
        except LasgdError:
            if snapshots := EvalSnapshotStore(self.out):
                snapshots.remove()
                warn(
                    "the disk was full: the evaluation snapshots were deleted to make room for "
                    "model.safetensors"
                )
            writer.write(lambda out: save_model(out, self.models[0].state_dict()))
        if len(self.models) > 1:
            writer.write(
                lambda out: save_model(
                    out, self.models[1].state_dict(), "moving-average.safetensors"
                )
            )
        writer.write(
            functools.partial(
                save_classifier, settings=self.settings, data=cast(ImageSplits, self.data)
            )
        )

    def _evaluate_all(
        self, writer: FullDiskFallbackWriter, record: RunRecord, final_point: Mapping[str, Any]
    ) -> None:
        """Evaluates the final model before the snapshots, so that an interruption loses only the learning curve."""
        assert self.data is not None
        torch.set_num_threads(usable_cores())  # the other ranks have finished
        data = self.data
        model = self.models[0]
        store = EvalSnapshotStore(self.out)
        device = next(model.parameters()).device
        layout = FlatLayout(model)

        def run_pass(models: Sequence[nn.Module], num_done: int) -> list[EvalResult]:
            if self.display:
                self.display.status(
                    "evaluating the averaged models", f"{num_done + 1} of {len(store) + 1}"
                )
            results, skipped = evaluate(
                models, data, device, self.settings.workers, self.should_stop
            )
            record.skipped_images = list(dict.fromkeys([*record.skipped_images, *skipped]))
            return results

        def append(result: EvalResult, **point: Any) -> None:
            writer.write(
                lambda out: append_metrics(
                    out / "metrics.jsonl", top1=result.top1, loss=result.loss, **point
                )
            )

        if not (final := run_pass(self.models, 0)):
            return
        record.final, record.moving_average = final[0], final[1] if len(final) > 1 else None
        # The lines before the first snapshot remain. They are those of a finished run that this one
        # extends.
        first_samples = next((snapshot.samples for snapshot in store), record.samples)
        truncate_metrics(self.out / "metrics.jsonl", max(0, first_samples - 1))
        per_pass = max(
            1, min(MAX_MODELS_PER_PASS, MAX_BYTES_PER_PASS // (layout.size * layout.dtype.itemsize))
        )
        untrained = self.settings.model_copy(update={"pretrained": False})
        clones = [make_model(untrained, data).to(device) for _ in range(min(per_pass, len(store)))]
        snapshots = iter(store)
        num_done = 1
        while chunk := list(islice(snapshots, per_pass)):
            for clone, mean in zip(clones, chunk, strict=False):
                clone.load_state_dict(
                    model.state_dict() | layout.state_dict(model, mean.vector.to(device))
                )
            if not (results := run_pass(clones[: len(chunk)], num_done)):
                break
            num_done += len(chunk)
            for mean, result in zip(chunk, results, strict=True):
                append(result, **mean.metadata)
        else:
            store.remove()
        append(final[0], samples=record.samples, **final_point)

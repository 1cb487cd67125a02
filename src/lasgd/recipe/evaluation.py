"""Evaluates the final model and the saved snapshots after training, and writes the results."""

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
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.spectral_norm import SpectralNorm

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
from lasgd.library.system.cpu_cores import usable_cores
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
    """Returns each model's validation accuracy and loss, and the names of unreadable images.

    Reads each image once for all models, and restores their training modes. Returns no results if
    `should_stop` becomes true during the pass.
    """
    modes = [model.training for model in models]
    totals = [{"top1": 0.0, "top5": 0.0, "loss": 0.0} for _ in models]
    num_images = 0
    scaled_batch_size = BATCH_SIZE * DEFAULT_IMAGE_SIZE**2 // data.image_size**2
    batch_size = max(1, min(BATCH_SIZE, scaled_batch_size))
    try:
        for model in models:
            model.eval()
        with ValidationLoader(data, batch_size, workers, device) as batches:
            for images, labels in batches:
                num_images += len(labels)
                for model, total in zip(models, totals, strict=True):
                    _add_batch_metrics(total, model(images).float(), labels)
                    if should_stop():
                        return [], batches.skipped
    finally:
        for model, mode in zip(models, modes, strict=True):
            model.train(mode)
    scale = 1.0 / num_images if num_images else math.nan
    results = []
    for total in totals:
        means = {name: value * scale for name, value in total.items()}
        results.append(EvalResult(**means))
    return results, batches.skipped


def _add_batch_metrics(total: dict[str, float], logits: Tensor, labels: Tensor) -> None:
    """Adds the numbers of correct predictions and the summed loss of one batch to `total`."""
    predictions = logits.topk(min(5, logits.shape[1]), dim=1).indices  # (B, 5), the best first
    is_correct = predictions == labels[:, None]
    total["top1"] += int(is_correct[:, 0].sum())
    total["top5"] += int(is_correct.sum())
    total["loss"] += float(functional.cross_entropy(logits, labels, reduction="sum"))


@torch.no_grad()
def classify(
    model: Any, transform: Preprocessing, paths: Sequence[Path], top: int
) -> Iterator[dict[str, Any]]:
    """Yields the `top` most probable of `model.classes` for each image file.

    The result for an image that cannot be classified has an `error` instead.
    """
    device = next(model.parameters()).device
    for path in paths:
        try:
            with open_image(path) as image:
                inputs = transform(image)[None]
        except Exception as error:  # decoders raise errors of many types for damaged files
            yield {"image": str(path), "error": describe_error(error)}
            continue
        logits = model(inputs.to(device))[0].float()
        probabilities, labels = logits.softmax(0).topk(min(top, len(model.classes)))
        if not probabilities.isfinite().all():
            problem = "the model's output is not finite, so its training has diverged"
            yield {"image": str(path), "error": problem}
            continue
        best = []
        for label, probability in zip(labels, probabilities, strict=True):
            best.append({"class": model.classes[label], "probability": float(probability)})
        yield {"image": str(path), **best[0], "top": best}


def recorded_settings(settings: TrainSettings, samples: int | None) -> dict[str, Any]:
    """Returns the settings as run.json stores them, with `samples` in place of epochs."""
    return settings.model_dump(mode="json") | {"samples": samples, "epochs": None}


@dataclass(frozen=True)
class ResultWriter:
    """Saves and evaluates the models of a real or simulated run, and writes its run.json."""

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

        `final_point` is the final model's `wall_s` in metrics.jsonl, and optionally its `virtual_s`
        and `consensus`. The model is written first and run.json last, so a folder with the status
        `finished` is complete. An interrupted run has no final model and keeps its snapshots. A run
        that is stopped during the evaluation keeps its model.

        Raises LasgdError if the model or run.json cannot be written.
        """
        begin_s = time.perf_counter()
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
        record.finish_s += time.perf_counter() - begin_s
        writer.write_last(lambda out: write_run(out, record))
        if self.display:
            self.display.status("")
            self.display.close()

    def _save_models(self, writer: FullDiskFallbackWriter, warn: Callable[[str], None]) -> None:
        try:
            save_model(self.out, self.models[0].state_dict())
        except LasgdError:
            # The model is more important than the learning curve, so make room and try again.
            snapshots = EvalSnapshotStore(self.out)
            if snapshots:
                snapshots.remove()
                warn(
                    "the disk was full: the evaluation snapshots were deleted to make room for "
                    "model.safetensors"
                )
            writer.write(lambda out: save_model(out, self.models[0].state_dict()))
        if len(self.models) > 1:
            average = self.models[1].state_dict()
            writer.write(lambda out: save_model(out, average, "moving-average.safetensors"))
        data = cast(ImageSplits, self.data)
        writer.write(lambda out: save_classifier(out, self.settings, data))

    def _evaluate_all(
        self, writer: FullDiskFallbackWriter, record: RunRecord, final_point: Mapping[str, Any]
    ) -> None:
        """Evaluates the final model and the snapshots, and appends the results to metrics.jsonl."""
        torch.set_num_threads(usable_cores())  # the other ranks have finished
        store = EvalSnapshotStore(self.out)

        # The final model is first, so that an interruption loses only the learning curve.
        final = self._evaluate_pass(self.models, record, num_done=0, num_total=len(store) + 1)
        if not final:
            return
        record.final = final[0]
        record.moving_average = final[1] if len(final) > 1 else None

        # The lines before the first snapshot remain. They are those of a finished run that this one
        # extends.
        first_samples = next((snapshot.samples for snapshot in store), record.samples)
        truncate_metrics(self.out / "metrics.jsonl", max(0, first_samples - 1))
        self._evaluate_snapshots(writer, record, store)
        _append_result(writer, final[0], samples=record.samples, **final_point)

    def _evaluate_snapshots(
        self, writer: FullDiskFallbackWriter, record: RunRecord, store: EvalSnapshotStore
    ) -> None:
        """Appends the learning curve to metrics.jsonl, and removes `store` unless it is stopped."""
        assert self.data is not None
        model = self.models[0]
        device = next(model.parameters()).device
        layout = FlatLayout(model)

        # The models of one pass share the work of decoding the validation images.
        snapshot_bytes = layout.size * layout.dtype.itemsize
        per_pass = max(1, min(MAX_MODELS_PER_PASS, MAX_BYTES_PER_PASS // snapshot_bytes))
        # The weights of the clones are overwritten, so they need not be loaded.
        untrained = self.settings.model_copy(update={"pretrained": False})
        num_clones = min(per_pass, len(store))
        clones = [make_model(untrained, self.data).to(device) for _ in range(num_clones)]

        snapshots = iter(store)
        num_done = 1  # the final model
        while chunk := list(islice(snapshots, per_pass)):
            for clone, snapshot in zip(clones, chunk, strict=False):
                averaged = layout.state_dict(model, snapshot.vector.to(device))
                clone.load_state_dict(model.state_dict() | averaged)
                update_singular_vectors(clone)
            results = self._evaluate_pass(clones[: len(chunk)], record, num_done, len(store) + 1)
            if not results:
                return
            num_done += len(chunk)
            for snapshot, result in zip(chunk, results, strict=True):
                _append_result(writer, result, **snapshot.metadata)
        store.remove()

    def _evaluate_pass(
        self, models: Sequence[nn.Module], record: RunRecord, num_done: int, num_total: int
    ) -> list[EvalResult]:
        """Returns the results of `models`, or none if stopped. Adds skipped images to `record`."""
        assert self.data is not None
        if self.display:
            self.display.status("evaluating the averaged models", f"{num_done + 1} of {num_total}")
        device = next(self.models[0].parameters()).device
        results, skipped = evaluate(
            models, self.data, device, self.settings.workers, self.should_stop
        )
        # Every pass skips the same images, which are listed only once.
        record.skipped_images = list(dict.fromkeys([*record.skipped_images, *skipped]))
        return results


@torch.no_grad()
def update_singular_vectors(model: nn.Module, iterations: int = 50) -> None:
    """Fits the buffers of `spectral_norm`, which snapshots lack, to the model's weights."""
    model.train()  # in which every computation of such a weight makes a power iteration
    for module in model.modules():
        hooks = module._forward_pre_hooks.values()
        spectral_norms = [hook for hook in hooks if isinstance(hook, SpectralNorm)]
        for _ in range(iterations):
            if isinstance(module, ParametrizationList):
                module()
            for hook in spectral_norms:
                hook(module, None)


def _append_result(writer: FullDiskFallbackWriter, result: EvalResult, **point: Any) -> None:
    """Appends a line with `result` and the fields of `point` to metrics.jsonl."""
    writer.write(
        lambda out: append_metrics(
            out / "metrics.jsonl", top1=result.top1, loss=result.loss, **point
        )
    )

"""Saves the class names and preprocessing of a trained model, and loads it from a run folder."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any, Literal

import safetensors.torch
import torch
from pydantic import BaseModel, Field
from torch import Tensor, nn

from lasgd.errors import ConfigurationError, DataError
from lasgd.lab.recipe.data.dataset import ImageSplits
from lasgd.lab.recipe.data.images import open_image
from lasgd.lab.recipe.data.preprocessing import Preprocessing
from lasgd.lab.recipe.model_libraries import find_model, loading_errors, read_folder
from lasgd.lab.recipe.models import build_model, check_model
from lasgd.lab.recipe.settings import TrainSettings, is_import_path, is_library_model
from lasgd.records.folder.run_info import (
    check_format,
    read_record,
    write_json_atomically,
    write_versioned,
)

CLASSIFIER_FILE = "classifier.json"
MODEL_FILE = "model.safetensors"


class ClassifierRecord(BaseModel, extra="forbid"):
    """The contents of classifier.json: what is needed besides the weights to classify an image."""

    model: str
    norm: Literal["group", "batch"]
    classes: Annotated[tuple[str, ...], Field(min_length=1)]
    preprocessing: Preprocessing


def save_classifier(out: Path, settings: TrainSettings, data: ImageSplits) -> None:
    """Writes classifier.json, and the files that Transformers or timm needs to load `out`.

    Raises LasgdError.
    """
    files = {}
    if is_library_model(settings.model):
        files = find_model(settings.model).files(data.classes, data.preprocessing)
    record = ClassifierRecord(
        model=settings.model,
        norm=settings.norm,
        classes=data.classes,
        preprocessing=data.preprocessing,
    )
    for name, contents in files.items():
        write_json_atomically(out / name, contents)
    write_versioned(out / CLASSIFIER_FILE, record.model_dump())


def load_classifier(
    run: str | os.PathLike[str], *, model: str | None = None
) -> tuple[nn.Module, Preprocessing]:
    """Returns the model that `lasgd train` saved in a run folder, and its transform.

    Loading needs no network. For example:

        model, transform = lasgd.load_classifier("runs/pets")
        logits = model(transform(Image.open("cat.jpg"))[None])
        print(model.classes[logits.argmax()])

    The model is on the CPU and in evaluation mode, and its attribute `classes` has the class names.
    The transform converts a PIL image of any mode and size into a tensor (C, H, W).

    Args:
        run: The run folder. Its files cannot make this function execute code.
        model: The import path `package.module:callable`, if the run's model was given that way.
            The callable is imported and called.

    Raises:
        ConfigurationError: If the folder has no complete model, or if it needs a `model` that was
            not passed.
    """
    folder = Path(run)
    check_format(folder)
    if not (folder / CLASSIFIER_FILE).exists() or not (folder / MODEL_FILE).exists():
        raise ConfigurationError(
            f"{folder} is not the folder of a finished run of lasgd train. If that run has "
            "stopped, continue it with --resume."
        )
    record = read_record(folder / CLASSIFIER_FILE, ClassifierRecord)
    if model is None and is_import_path(record.model):
        raise ConfigurationError(
            f"{folder}: loading this model imports and calls {record.model!r}. If you trust that "
            "code, repeat it with --model, or with model= in Python."
        )
    if model not in (None, record.model):
        raise ConfigurationError(
            f"{folder} was trained with the model {record.model!r}, not with {model!r}."
        )
    with loading_errors(str(folder)):
        module = _build_untrained(folder, record)
        load_weights(module, folder / MODEL_FILE)
    check_model(
        module,
        channels=len(record.preprocessing.mean),
        image_size=record.preprocessing.size,
        num_classes=len(record.classes),
    )
    vars(module)["classes"] = record.classes
    return module.eval(), record.preprocessing


@torch.no_grad()
def classify(model: Any, transform: Preprocessing, path: Path, top: int) -> list[dict[str, Any]]:
    """Returns the `top` most probable of `model.classes` for an image file. Raises DataError."""
    with open_image(path) as image:
        inputs = transform(image)[None]
    logits = model(inputs.to(next(model.parameters()).device))[0].float()
    if not logits.isfinite().all():
        raise DataError(f"{path}: the model's output is not finite, so its training has diverged")
    probabilities, labels = logits.softmax(0).topk(min(top, len(model.classes)))
    return [
        {"class": model.classes[label], "probability": float(probability)}
        for label, probability in zip(labels, probabilities, strict=True)
    ]


def _build_untrained(folder: Path, record: ClassifierRecord) -> nn.Module:
    num_classes = len(record.classes)
    # Transformers and timm models have their config.json in the run folder, so nothing is
    # downloaded.
    if is_library_model(record.model) and not record.model.startswith("torchvision:"):
        return read_folder(folder).build(num_classes, pretrained=False)
    channels = len(record.preprocessing.mean)
    return build_model(record.model, num_classes=num_classes, channels=channels, norm=record.norm)


def load_weights(module: nn.Module, path: Path) -> None:
    """Loads the state dict in a safetensors file into `module`."""
    # A safetensors file holds only tensors, so any extra state keeps its initial value.
    state = module.state_dict()  # includes the version metadata that some layers need for loading
    tensor_keys = [key for key, value in state.items() if isinstance(value, Tensor)]
    for key in tensor_keys:  # so that a tensor that the file lacks is an error
        del state[key]
    state.update(safetensors.torch.load(path.read_bytes()))
    module.load_state_dict(state)

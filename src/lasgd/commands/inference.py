"""The commands `lasgd predict` and `lasgd evaluate`, which use the model of a finished run."""

from __future__ import annotations

import contextlib
import os
from json import dumps
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter, validators

from lasgd.errors import ConfigurationError, DataError, format_count
from lasgd.records.folder.run_info import SETTINGS_FILE, read_run, read_versioned
from lasgd.system.output import print_error, print_line

PREDICT_HELP = "Classify pictures with the model of a finished run."
EVALUATE_HELP = "Measure the accuracy of the model of a finished run on labeled images."

Json = Annotated[bool, Parameter(help="Print the results as JSON.")]
Model = Annotated[
    str | None,
    Parameter(help="The run's model, if it is a package.module:callable. Allows importing it."),
]
Device = Annotated[
    Literal["auto", "cpu", "cuda", "mps", "xpu"],
    Parameter(help="Device to run the model on. `auto` uses a GPU if one is available."),
]


def predict(
    run: Path,
    /,
    *images: Path,
    top: Annotated[int, Parameter(validator=validators.Number(gte=1))] = 1,
    json: Json = False,
    model: Model = None,
    device: Device = "auto",
) -> int:
    """Runs `lasgd predict`. Returns 1 if an image could not be read, after classifying the others.

    Args:
        run: The run folder.
        images: Image files, or folders to search for them.
        top: Number of classes to show for each image, the most probable first.
    """
    from lasgd.lab.recipe.classifier import (
        classify,  # imports torch
        load_classifier,
    )
    from lasgd.lab.recipe.data.images import list_images
    from lasgd.system.devices import select_device

    paths = []
    for path in images:
        if path.is_dir():
            paths.extend(path / name for name in list_images(path))
        else:
            paths.append(path)
    if not paths:
        raise ConfigurationError(
            "found no images. Give files or folders, as in lasgd predict runs/one cat.jpg."
        )
    classifier, transform = load_classifier(run, model=model)
    classifier.to(select_device(device))
    rows = []
    for path in paths:
        try:
            best = classify(classifier, transform, path, top)
        except DataError as error:
            print_error(f"lasgd: {error}")
            continue
        rows.append({"image": str(path), **best[0], "top": best})
        if not json:
            cells = [f"{row['class']} {row['probability']:.1%}" for row in best]
            print_line(f"{path}: {', '.join(cells)}")
    if json:
        print(dumps(rows, indent=2))
    return 0 if len(rows) == len(paths) else 1


def evaluate(
    run: Path,
    /,
    *,
    data: str | None = None,
    workers: Annotated[int, Parameter(validator=validators.Number(gte=0))] = 1,
    json: Json = False,
    model: Model = None,
    device: Device = "auto",
) -> None:
    """Runs `lasgd evaluate`.

    Args:
        run: The run folder.
        data: A dataset as in lasgd train, whose validation split is used, or a folder with
            <class>/*. Default: the run's dataset.
        workers: Number of DataLoader worker processes.
    """
    from lasgd.lab.recipe import evaluation  # imports torch
    from lasgd.lab.recipe.classifier import load_classifier
    from lasgd.lab.recipe.data.dataset import VALIDATION_KEY, open_validation
    from lasgd.system.devices import select_device

    classifier, transform = load_classifier(run, model=model)
    trained_on = read_versioned(run / SETTINGS_FILE)["data"]
    source = os.path.expanduser(data or trained_on)
    classes = vars(classifier)["classes"]
    is_same_path = os.path.realpath(source) == os.path.realpath(trained_on)
    images = open_validation(source, classes, transform, was_trained_on=is_same_path)
    # A run that is being extended has no record.
    has_record = (run / "run.json").exists()
    held_out = read_run(run).settings.get(VALIDATION_KEY) if has_record else None
    if images.is_val_held_out and held_out not in (None, images.fingerprint()[VALIDATION_KEY]):
        raise DataError(
            f"the images in {source} have changed since the run, so the held-out images would "
            "include some that the model was trained on. Give --data a folder of other images."
        )
    if not is_same_path:
        with contextlib.suppress(DataError):  # too few images to hold any out
            moved = open_validation(source, classes, transform, was_trained_on=True)
            if moved.fingerprint()[VALIDATION_KEY] == held_out:
                images = moved
    result, skipped = evaluation.evaluate(classifier.to(select_device(device)), images, workers)
    for message in skipped:
        print_error(f"lasgd: skipped {message}")

    num_images = len(images.val) - len(skipped)
    if json:
        print(dumps(result.model_dump() | {"images": num_images, "skipped_images": skipped}))
    else:
        loss = "not finite" if result.loss is None else f"{result.loss:.4f}"
        noun = "held-out image" if images.is_val_held_out else "image"
        counted = f"{format_count(num_images, noun)} of {source}"
        print_line(f"top-1 {result.top1:.2%}, top-5 {result.top5:.2%}, loss {loss} on {counted}")

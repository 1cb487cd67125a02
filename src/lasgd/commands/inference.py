"""The commands `lasgd predict` and `lasgd evaluate`, which use the model of a finished run."""

from __future__ import annotations

import math
import os
from json import dumps
from pathlib import Path
from typing import Annotated, Any, Literal

from cyclopts import Parameter, validators

from lasgd.launcher.processes.safe_output import print_error, print_line
from lasgd.library.common.errors import ConfigurationError, DataError, format_count
from lasgd.library.common.signals import raise_on_sigint
from lasgd.library.run_folder.records import EvalResult, as_json, read_run

PREDICT_HELP = "Classify pictures with the model of a finished run."
EVALUATE_HELP = "Measure the accuracy of the model of a finished run on labeled images."

Json = Annotated[bool, Parameter(help="Print the results as JSON.")]
Model = Annotated[
    str | None, Parameter(help="The run's package.module:callable, if any, to allow importing it.")
]
Device = Annotated[
    Literal["auto", "cpu", "cuda", "mps", "xpu"],
    Parameter(help="`auto` uses a GPU if one is available."),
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
    from lasgd.library.common.devices import select_device
    from lasgd.recipe.classifier import load_classifier  # imports torch
    from lasgd.recipe.data.images import list_images
    from lasgd.recipe.evaluation import classify

    paths = []
    for path in images:
        if path.is_dir():
            paths.extend(path / os.fsdecode(name) for name in list_images(bytes(path)))
        else:
            paths.append(path)
    if not paths:
        raise ConfigurationError(
            "found no images. Give files or folders, as in lasgd predict runs/one cat.jpg."
        )
    classifier, transform = load_classifier(run, model=model)
    rows = list(classify(classifier.to(select_device(device)), transform, paths, top))
    failed = [row for row in rows if "error" in row]
    for row in failed:
        print_error(f"lasgd: {row['image']}: {row['error']}")
    if json:
        print(dumps(as_json(rows), indent=2))
    else:
        _print_predictions(rows)
    return 1 if failed else 0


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
        data: A dataset as in lasgd train, of which val is used, or a folder with <class>/*.
            Default: that of the run.
        workers: Number of DataLoader worker processes.
    """
    from lasgd.library.common.devices import select_device
    from lasgd.recipe import evaluation  # imports torch
    from lasgd.recipe.classifier import load_classifier
    from lasgd.recipe.data.dataset import open_validation

    classifier, transform = load_classifier(run, model=model)
    if data:
        record = None
        source = data
        was_trained_on = _is_dataset_of_run(source, run)
    else:
        record = read_run(run)
        source = str(record.settings.get("data"))
        was_trained_on = True
    try:
        with raise_on_sigint():  # so that Ctrl-C removes a partially unpacked archive
            images = open_validation(
                source, vars(classifier)["classes"], transform, was_trained_on=was_trained_on
            )
    except DataError as error:
        if record is None:
            raise
        raise DataError(
            f"{error} That is the dataset in {run / 'run.json'}; give its location with --data."
        ) from error
    target = select_device(device)
    [result], skipped = evaluation.evaluate([classifier.to(target)], images, target, workers)
    for message in skipped:
        print_error(f"lasgd: skipped {message}")
    # The stored path may lead to other data by now. The run's own final result reveals that.
    if record is not None and record.final and not _is_same_result(result, record.final):
        print_error(
            f"lasgd: run.json has a different result, with a top-1 of {record.final.top1:.2%}. "
            f"{os.path.abspath(source)} may not be the dataset of the run; give its location with "
            "--data."
        )
    num_images = len(images.val) - len(skipped)
    if json:
        print(dumps(result.model_dump() | {"images": num_images, "skipped_images": skipped}))
    else:
        loss = "not finite" if result.loss is None else f"{result.loss:.4f}"
        noun = "held-out image" if images.is_val_held_out else "image"
        counted = format_count(num_images, noun)
        print_line(f"top-1 {result.top1:.2%}, top-5 {result.top5:.2%}, loss {loss} on {counted}")


def _is_dataset_of_run(source: str, run: Path) -> bool:
    try:
        return os.path.samefile(os.path.expanduser(source), str(read_run(run).settings.get("data")))
    except (OSError, ConfigurationError):
        # The model is usable without its dataset and its run.json.
        return False


def _is_same_result(first: EvalResult, second: EvalResult) -> bool:
    """Compares the losses, with a tolerance for the rounding of different devices."""
    return math.isclose(first.loss or 0.0, second.loss or 0.0, rel_tol=0.01, abs_tol=1e-4)


def _print_predictions(rows: list[dict[str, Any]]) -> None:
    table = []
    for row in rows:
        for prediction in row.get("top", ()):
            table.append((row["image"], prediction["class"], f"{prediction['probability']:.1%}"))
    if table:
        _print_table([("image", "class", "probability"), *table])


def _escape_newlines(row: tuple[str, ...]) -> tuple[str, ...]:
    # A file name may contain a newline, which would break its row.
    return tuple(cell.replace("\n", "\\n") for cell in row)


def _print_table(rows: list[tuple[str, ...]]) -> None:
    rows = [_escape_newlines(row) for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print_line("  ".join(map(str.ljust, row, widths)).rstrip())

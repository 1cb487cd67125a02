"""Writes the settings.json of a run, and reads that of any earlier version."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lasgd.errors import ConfigurationError
from lasgd.lab.recipe.settings import TrainSettings, option
from lasgd.records.folder.run_info import SETTINGS_FILE, read_versioned, write_versioned

REMOVED_ALGORITHMS = (
    "cocod_sgd",
    "diloco",
    "easgd",
    "independent",
    "local_sgd",
    "overlap_local_sgd",
    "post_local_sgd",
    "sparseloco",
)

REMOVED_OPTIONS: dict[str, tuple[float | None, ...]] = {
    "anchor_momentum": (None,),
    "boost": (None, 0),
    "error_decay": (None,),
    "outer_lr": (None,),
    "pull": (None,),
    "synchronous_fraction": (None,),
    "top_k": (None,),
}
"""The options that only format 1 has, each with the values that ask for nothing that is gone."""


def write_settings(out: Path, settings: TrainSettings) -> None:
    """Writes settings.json into the run folder `out`. Raises LasgdError."""
    write_versioned(out / SETTINGS_FILE, settings.model_dump(mode="json"))


def read_settings(path: Path) -> dict[str, Any]:
    """Returns the stored settings of a run or a comparison that is to be continued.

    Raises ConfigurationError if this version would train something else than the file asks for.
    """
    values = read_versioned(path)
    _check_available(path, values)
    return {name: value for name, value in values.items() if name not in REMOVED_OPTIONS}


def _check_available(path: Path, values: Mapping[str, Any]) -> None:
    remedy = "Continue with the version of lasgd that started it"
    if values.get("algorithm") in REMOVED_ALGORITHMS:
        raise ConfigurationError(
            f"{path}: the run trains with {values['algorithm']}, which this version of lasgd does "
            f"not have. {remedy}. lasgd watch, evaluate and predict can still read it."
        )
    for name, harmless_values in REMOVED_OPTIONS.items():
        if values.get(name) not in harmless_values:
            raise ConfigurationError(
                f"{path}: the run trains with {option(name)} {values[name]}, which this version "
                f'of lasgd does not have. {remedy}, or set "{name}" to null in that file to '
                "continue without it."
            )

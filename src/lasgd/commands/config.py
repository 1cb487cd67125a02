"""Resolves the settings of a run from the command line, a config file, a preset and the run being resumed."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from pydantic import ValidationError

from lasgd.emulation.cluster.faults import FaultPlan
from lasgd.library.common.errors import ConfigurationError, unknown_name_error
from lasgd.library.run_folder.records import read_json
from lasgd.recipe import presets
from lasgd.recipe.settings import (
    BUDGETS,
    MAY_DIFFER,
    PRETRAINED_LR,
    TrainSettings,
    is_import_path,
    option,
)

SettingsT = TypeVar("SettingsT", bound=TrainSettings)


def read_config(path: Path, schema: type[TrainSettings] = TrainSettings) -> dict[str, Any]:
    """Reads settings from a TOML file whose keys are option names.

    Raises ConfigurationError if it is invalid.
    """
    try:
        with open(path, "rb") as file:
            values = tomllib.load(file)
    except OSError as error:
        raise ConfigurationError(
            f"--config: {path} cannot be read: {error.strerror or error}."
        ) from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigurationError(f"--config: {path} is not a TOML file: {error}.") from error
    return check_keys(values, f"{path}: config key", schema)


def check_keys(
    values: Mapping[str, Any], context: str, schema: type[TrainSettings] = TrainSettings
) -> dict[str, Any]:
    """Returns `values` keyed by field name (- becomes _).

    Raises ConfigurationError for unknown or repeated keys.
    """
    settings = {}
    for key, value in values.items():
        field = key.replace("-", "_")
        if field not in schema.model_fields:
            raise unknown_name_error(
                context, key, (name.replace("_", "-") for name in schema.model_fields)
            )
        if field in settings:
            raise ConfigurationError(
                f"{context} {field.replace('_', '-')!r} is given twice, with - and with _. Keep "
                "one."
            )
        settings[field] = value
    return settings


def combine_settings(
    cli_values: Mapping[str, Any],
    config: Mapping[str, Any],
    stored: SettingsT | None = None,
    schema: type[SettingsT] = TrainSettings,
) -> SettingsT:
    """Returns the settings in which `cli_values` overrides `config`, on top of the `stored` ones of a resumed run.

    Raises ConfigurationError if a value differs from the resumed run's and is not allowed to
    change.
    """
    values = _override(config, cli_values)
    requested = validate_settings(values, schema)
    if stored is None:
        return requested
    if any(name in values for name in BUDGETS) and requested.budget != stored.budget:
        _check_extension(stored, requested)
        stored = stored.model_copy(update=dict([requested.budget]))
    for name in (name for name in values if name not in BUDGETS):
        old = getattr(stored, name)
        new = getattr(requested, name)
        if old != new and name not in MAY_DIFFER:
            raise ConfigurationError(
                f"{option(name)}: {new} differs from the resumed run's {old}. A resumed run keeps "
                "its settings: omit the option, or start a new run."
            )
    if (
        is_import_path(stored.model) and "model" not in values
    ):  # a run folder must not be able to choose the code that runs
        raise ConfigurationError(
            f"--resume: resuming this run imports and calls {stored.model!r}. If you trust that "
            "code, repeat it with --model."
        )
    return stored.model_copy(
        update={name: getattr(requested, name) for name in values if name in MAY_DIFFER}
    )


def _check_extension(stored: TrainSettings, requested: TrainSettings) -> None:
    (old_unit, old), (new_unit, new) = stored.budget, requested.budget
    if new_unit != old_unit or new < old:
        raise ConfigurationError(
            f"{option(new_unit)}: the resumed run has a budget of {old:,.12g} {old_unit}. Omit the "
            f"option, or extend the run with a larger total, such as {option(old_unit)} "
            f"{2 * old:.12g}."
        )


def _override(base: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Merges two dicts of settings.

    Any budget (samples, epochs or seconds) in `overrides` replaces that in `base`.
    """
    has_budget = any(name in overrides for name in BUDGETS)
    return {
        name: value for name, value in base.items() if not (has_budget and name in BUDGETS)
    } | dict(overrides)


def resolve_settings(
    cli_values: TrainSettings | None,
    config: Path | None,
    stored: SettingsT | None = None,
    schema: type[SettingsT] = TrainSettings,
    preset: str | None = None,
    joins: bool = False,
) -> SettingsT:
    """Returns a command's settings from its options, config file and preset, in decreasing order of precedence.

    `stored` has the settings of a resumed run, in which case the preset is ignored. `joins` is true
    for --join, where the total number of ranks is unknown. Raises ConfigurationError.
    """
    options = {} if cli_values is None else cli_values.model_dump(exclude_unset=True)
    values = {} if config is None else read_config(config, schema)
    if preset is not None and stored is None:
        explicit = validate_settings(_override(values, options), schema).model_dump(
            exclude_unset=True
        )
        environment = os.environ if "RANK" in os.environ else {}  # RANK is set by torchrun
        values = _override(presets.resolve_preset(preset, explicit, environment, joins), values)
    if stored is None and (values | options).get("pretrained"):
        values.setdefault("lr", PRETRAINED_LR)
    return combine_settings(options, values, stored, schema)


def read_resumed_settings(folder: Path) -> TrainSettings:
    """Reads the settings of the run in `folder`.

    Raises ConfigurationError if the run cannot be resumed.
    """
    if not folder.is_dir():
        raise ConfigurationError(f"--resume: {folder} is not a folder.")
    path = folder / "settings.json"
    try:
        values = read_json(path)
        if not isinstance(values, dict):
            raise ConfigurationError(f"{path} does not contain settings.")
        if {"network", "compute"} <= values.keys():
            raise ConfigurationError(
                f"the run in {folder} was simulated, and a simulation cannot be resumed. Start a "
                "new one with lasgd simulate."
            )
        stored = validate_settings(check_keys(values, f"{path}: setting"))
        # do not inject the same faults again
        return stored.model_copy(update={"faults": FaultPlan()})
    except ConfigurationError as error:
        raise ConfigurationError(f"--resume: {error}") from error


def validate_settings(
    values: Mapping[str, Any], schema: type[SettingsT] = TrainSettings
) -> SettingsT:
    """Builds settings from `values` without type coercion.

    Raises ConfigurationError with one line per problem.
    """
    try:
        return schema.model_validate(dict(values), strict=True)
    except ValidationError as error:
        raise ConfigurationError("\n".join(format_validation_error(error))) from error


def format_validation_error(error: ValidationError) -> list[str]:
    """Formats a pydantic error as one line per option, such as `--lr: must be greater than 0, got -0.1`."""
    by_option: dict[str, tuple[list[str], Any]] = {}
    for problem in error.errors():
        name = option(str(problem["loc"][0])) if problem["loc"] else ""
        requirements, _ = by_option.setdefault(name, ([], problem["input"]))
        requirement = (
            problem["msg"].removeprefix("Value error, ").replace("Input should be", "must be", 1)
        )
        requirement = requirement.split(", unable to parse")[0]
        if requirement not in requirements:
            requirements.append(requirement)
    return [
        f"{name}: {_join_alternatives(requirements)}, got {value}"
        if name
        else _join_alternatives(requirements)
        for name, (requirements, value) in by_option.items()
    ]


def _join_alternatives(requirements: Iterable[str]) -> str:
    """Joins the validation messages for a union type, as in `must be 'auto' or a valid integer`."""
    first, *others = requirements
    return " or ".join([first, *(other.removeprefix("must be ") for other in others)])

"""Groups the training options in `--help`, and resolves the settings of a run.

The settings come from the command line, a preset and a resumed run.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Group, Parameter
from pydantic import ValidationError

from lasgd.errors import ConfigurationError, unknown_name_error
from lasgd.lab.recipe.settings import (
    BUDGETS,
    MAY_DIFFER,
    PRETRAINED_LR,
    TrainSettings,
    is_import_path,
    option,
    resolve_preset,
)
from lasgd.lab.recipe.stored_settings import read_settings
from lasgd.records.folder.run_info import SETTINGS_FILE, check_format

# The sections of `--help`


COMMON = Group.create_ordered("Common options")
CLUSTER = Group.create_ordered("Simulated cluster")
DATA = Group.create_ordered("Data and model")
OPTIMIZER = Group.create_ordered("Optimizer")
OUTPUT = Group.create_ordered("Checkpoints, evaluation and logging")
HARDWARE = Group.create_ordered("Devices and precision")
ELASTIC = Group.create_ordered("Elastic training and timeouts")
AVERAGING = Group.create_ordered("Averaging")
BASELINES = Group.create_ordered("Options of other algorithms")
EMULATION = Group.create_ordered("Emulation")

_FIELDS_BY_GROUP = (
    (COMMON, "data model pretrained algorithm ranks samples epochs seconds batch_size lr seed"),
    (CLUSTER, "network compute"),
    (DATA, "image_size augmentation mirror workers norm"),
    (OPTIMIZER, "momentum weight_decay decay_biases label_smoothing warmup"),
    (OUTPUT, "evaluations checkpoints checkpoint_every_s"),
    (HARDWARE, "device nodes precision channels_last compile averages_on"),
    (ELASTIC, "elastic max_restarts timeout_s start_timeout_s"),
    (AVERAGING, "wire fragments steps_per_round outer_momentum"),
    (BASELINES, "staleness_aware topology"),
    (EMULATION, "condition"),
)

FLATTEN = Parameter(name="*")
"""An annotation that turns each field of a pydantic model or dataclass into a separate option."""

_PRESET = (
    "Named set of defaults. `imagenet` is a ResNet-50 recipe (docs/how-to/image-classifier.md)."
)
PresetName = Annotated[str | None, Parameter(group=DATA, help=_PRESET)]
CommonPath = Annotated[Path | None, Parameter(group=COMMON)]


def assign_help_groups(model: type[TrainSettings]) -> None:
    """Annotates the fields of a settings class with their help sections.

    The class does not declare them itself, so that ranks need not import cyclopts.
    """
    for group, names in _FIELDS_BY_GROUP:
        for name in model.model_fields.keys() & names.split():
            field = model.model_fields[name]
            field.metadata = [*field.metadata, Parameter(group=group)]


# Resolving the settings


def check_keys(values: Mapping[str, Any], context: str) -> dict[str, Any]:
    """Returns `values` keyed by field name (- becomes _).

    Raises ConfigurationError for unknown or repeated keys.
    """
    settings = {}
    for key, value in values.items():
        field = key.replace("-", "_")
        if field not in TrainSettings.model_fields:
            raise unknown_name_error(
                context, key, (name.replace("_", "-") for name in TrainSettings.model_fields)
            )
        if field in settings:
            raise ConfigurationError(
                f"{context} {field.replace('_', '-')!r} is given twice, with - and with _. Keep "
                "one."
            )
        settings[field] = value
    return settings


def combine_settings[SettingsT: TrainSettings](
    values: Mapping[str, Any],
    stored: SettingsT | None = None,
    schema: type[SettingsT] = TrainSettings,
) -> SettingsT:
    """Returns the settings with these `values`, and all others from `stored` or the defaults.

    `stored` has the settings of a resumed run. Raises ConfigurationError if a value differs from
    the resumed run's and is not allowed to change.
    """
    requested = validate_settings(values, schema)
    if stored is None:
        return requested
    if any(name in values for name in BUDGETS) and requested.budget != stored.budget:
        _check_extension(stored, requested)
        unit, total = requested.budget
        stored = stored.model_copy(update={unit: total})
    for name in values:
        if name in BUDGETS:
            continue
        old = getattr(stored, name)
        new = getattr(requested, name)
        if old != new and name not in MAY_DIFFER:
            raise ConfigurationError(
                f"{option(name)}: {new} differs from the resumed run's {old}. A resumed run keeps "
                "its settings: omit the option, or start a new run."
            )
    # A run folder may come from somebody else, so it must not be able to choose the code that runs.
    if is_import_path(stored.model) and "model" not in values:
        raise ConfigurationError(
            f"--resume: resuming this run imports and calls {stored.model!r}. If you trust that "
            "code, repeat it with --model."
        )
    changes = {name: getattr(requested, name) for name in values if name in MAY_DIFFER}
    return stored.model_copy(update=changes)


def _check_extension(stored: TrainSettings, requested: TrainSettings) -> None:
    """Raises ConfigurationError unless the requested budget extends the stored one."""
    old_unit, old = stored.budget
    new_unit, new = requested.budget
    if new_unit != old_unit or new < old:
        raise ConfigurationError(
            f"{option(new_unit)}: the resumed run has a budget of {old:,.12g} {old_unit}. Omit the "
            f"option, or extend the run with a larger total, such as {option(old_unit)} "
            f"{2 * old:.12g}."
        )


def _override(base: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Merges two dicts of settings.

    Any budget (samples, epochs or seconds) in `overrides` replaces the budget in `base`.
    """
    merged = dict(base)
    if any(name in overrides for name in BUDGETS):
        for name in BUDGETS:
            merged.pop(name, None)
    merged.update(overrides)
    return merged


def resolve_settings[SettingsT: TrainSettings](
    cli_values: TrainSettings | None,
    stored: SettingsT | None = None,
    schema: type[SettingsT] = TrainSettings,
    preset: str | None = None,
    joins: bool = False,
) -> SettingsT:
    """Returns a command's settings from its options, which take precedence over the preset.

    `stored` has the settings of a resumed run, in which case the preset is ignored. `joins` is true
    for --join, where the total number of ranks is unknown. Raises ConfigurationError.
    """
    values = {}
    if cli_values is not None:
        # An option's default must not override the preset or the resumed run.
        values = cli_values.model_dump(exclude_unset=True)
    if preset is not None and stored is None:
        environment = os.environ if "RANK" in os.environ else {}  # RANK is set by torchrun
        preset_values = resolve_preset(preset, values, environment, joins)
        values = _override(preset_values, values)
    if stored is None and values.get("pretrained"):
        values.setdefault("lr", PRETRAINED_LR)
    return combine_settings(values, stored, schema)


def read_resumed_settings(folder: Path) -> TrainSettings:
    """Reads the settings of the run in `folder`.

    Raises ConfigurationError if the run cannot be resumed.
    """
    check_format(folder)
    path = folder / SETTINGS_FILE
    values = read_settings(path)
    if not values.keys() <= TrainSettings.model_fields.keys():
        raise ConfigurationError(f"--resume: {path} is not from this version of lasgd train.")
    return validate_settings(values)


def validate_settings[SettingsT: TrainSettings](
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
    """Formats a pydantic error as one line per option.

    An example is `--lr: must be greater than 0, got -0.1`.
    """
    # A union type reports one problem for each of its alternatives.
    by_option: dict[str, tuple[list[str], Any]] = {}
    for problem in error.errors():
        name = ""  # for a problem of the settings as a whole
        if problem["loc"]:
            name = option(str(problem["loc"][0]))
        requirements, _ = by_option.setdefault(name, ([], problem["input"]))
        requirement = problem["msg"].removeprefix("Value error, ")
        requirement = requirement.replace("Input should be", "must be", 1)
        requirement = requirement.split(", unable to parse")[0]
        if requirement not in requirements:
            requirements.append(requirement)

    lines = []
    for name, (requirements, value) in by_option.items():
        line = _join_alternatives(requirements)
        if name:
            line = f"{name}: {line}, got {value}"
        lines.append(line)
    return lines


def _join_alternatives(requirements: Iterable[str]) -> str:
    """Joins the validation messages for a union type, as in `must be 'auto' or a valid integer`."""
    first, *others = requirements
    return " or ".join([first, *(other.removeprefix("must be ") for other in others)])

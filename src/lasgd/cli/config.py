"""The settings of a run, put together from the resumed run, the config file and the command line."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, TypeVar

from cyclopts import Group, Parameter
from pydantic import ValidationError

from lasgd.errors import ConfigurationError, unknown
from lasgd.lab.cluster.faults import FaultPlan
from lasgd.recipe import presets
from lasgd.recipe.settings import MAY_DIFFER, Settings, option
from lasgd.run_folder.records import read_json

Kind = TypeVar("Kind", bound=Settings)

FILES = Group("Files", sort_key=1)
_CONFIG = "TOML file with settings, such as batch-size = 64. Options on the command line take precedence."
ConfigFile = Annotated[Path | None, Parameter(group=FILES, help=_CONFIG)]
"""The option --config, which is the same for all commands."""

_PRESET = (
    "Settings by name: `imagenet` trains ResNet-50 as is usual today (docs/how-to/imagenet.md). Options and --config take "
    "precedence."
)
PresetName = Annotated[str | None, Parameter(group=FILES, help=_PRESET)]
"""The option --preset."""

_BUDGETS = ("samples", "epochs", "seconds")


def read_config(path: Path, kind: type[Settings] = Settings) -> dict[str, Any]:
    """The settings in a TOML file, whose keys are named like the options, without the leading dashes.

    Raises ConfigurationError for a file that cannot be read or is not TOML, and for a key that is not a setting.
    """
    try:
        with open(path, "rb") as file:
            values = tomllib.load(file)
    except OSError as error:
        raise ConfigurationError(f"--config: {path} cannot be read: {error.strerror or error}.") from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigurationError(f"--config: {path} is not a TOML file: {error}.") from error
    return check_keys(values, f"{path}: config key", kind)


def check_keys(values: Mapping[str, Any], what: str, kind: type[Settings] = Settings) -> dict[str, Any]:
    """Returns `values` by field name. Their keys may be spelt with - or _.

    Raises ConfigurationError for a key that is not a setting, and for a setting that is given in both spellings.
    """
    settings = {}
    for key, value in values.items():
        field = key.replace("-", "_")
        if field not in kind.model_fields:
            raise unknown(what, key, (name.replace("_", "-") for name in kind.model_fields))
        if field in settings:
            raise ConfigurationError(f"{what} {field.replace('_', '-')!r} is given twice, with - and with _. Keep one.")
        settings[field] = value
    return settings


def combine(
    given: Mapping[str, Any], config: Mapping[str, Any], stored: Kind | None = None, kind: type[Kind] = Settings
) -> Kind:
    """The settings of a run: `given` on the command line, else from the `config` file, else as the resumed run's.

    A budget on the command line (`samples`, `epochs` or `seconds`) replaces the config file's, whichever that is.
    Raises ConfigurationError for values that differ from the resumed run's, except for settings in MAY_DIFFER.
    """
    values = _over(config, given)
    wanted = validated(values, kind)
    if stored is None:
        return wanted
    for name in values:
        before, now = getattr(stored, name), getattr(wanted, name)
        if before != now and name not in MAY_DIFFER:
            raise ConfigurationError(
                f"{option(name)}: {now} differs from the resumed run's {before}. A resumed run keeps its settings: "
                "leave the option out, or start a new run."
            )
    if ":" in stored.model and "model" not in values:  # a run folder must not be able to choose the code that runs
        raise ConfigurationError(
            f"--resume: resuming this run imports and calls {stored.model!r}. If you trust that code, repeat it with "
            "--model."
        )
    return stored.model_copy(update={name: getattr(wanted, name) for name in values if name in MAY_DIFFER})


def _over(first: Mapping[str, Any], then: Mapping[str, Any]) -> dict[str, Any]:
    """The values of `first` and `then`, which take precedence; so does their budget, whichever that is."""
    has_budget = any(name in then for name in _BUDGETS)
    return {name: value for name, value in first.items() if not (has_budget and name in _BUDGETS)} | dict(then)


def merged(
    given: Settings | None,
    config: Path | None,
    stored: Kind | None = None,
    kind: type[Kind] = Settings,
    preset: str | None = None,
    joins: bool = False,
) -> Kind:
    """`combine` for a command's own arguments: the settings from its options, if any, the path of a config file, and
    the name of a preset. `joins`: the command joins a run, of whose ranks it knows only its own.

    A resumed run keeps its settings, so a preset changes nothing there.
    """
    options = {} if given is None else given.model_dump(exclude_unset=True)
    values = {} if config is None else read_config(config, kind)
    if preset is not None and stored is None:
        chosen = validated(_over(values, options), kind).model_dump(exclude_unset=True)
        environment = os.environ if "RANK" in os.environ else {}  # else there is no launcher
        values = _over(presets.resolve_preset(preset, chosen, environment, joins), values)
    return combine(options, values, stored, kind)


def read_stored(folder: Path) -> Settings:
    """The settings of the run in `folder`. Raises ConfigurationError if there is none that can be resumed."""
    if not folder.is_dir():
        raise ConfigurationError(f"--resume: {folder} is not a folder.")
    path = folder / "settings.json"
    try:
        values = read_json(path)
        if not isinstance(values, dict):
            raise ConfigurationError(f"{path} does not hold settings.")
        if {"network", "compute"} <= values.keys():
            raise ConfigurationError(
                f"the run in {folder} was simulated, and a simulation cannot be resumed. Start a new one with "
                "lasgd simulate."
            )
        stored = validated(check_keys(values, f"{path}: setting"))
        return stored.model_copy(update={"faults": FaultPlan()})  # they have happened, and may be why it is resumed
    except ConfigurationError as error:
        raise ConfigurationError(f"--resume: {error}") from error


def validated(values: Mapping[str, Any], kind: type[Kind] = Settings) -> Kind:
    """Settings of `kind` from `values` of the right types: neither "32" nor true is a number.

    Raises ConfigurationError with one line per problem.
    """
    try:
        return kind.model_validate(dict(values), strict=True)
    except ValidationError as error:
        raise ConfigurationError("\n".join(problems(error))) from error


def problems(error: ValidationError) -> list[str]:
    """One line per problem, such as `--lr: must be greater than 0, got -0.1`."""
    by_option: dict[str, tuple[list[str], Any]] = {}
    for problem in error.errors():
        name = option(str(problem["loc"][0])) if problem["loc"] else ""
        requirements, _ = by_option.setdefault(name, ([], problem["input"]))
        requirement = problem["msg"].removeprefix("Value error, ").replace("Input should be", "must be", 1)
        requirement = requirement.split(", unable to parse")[0]
        if requirement not in requirements:
            requirements.append(requirement)
    return [
        f"{name}: {_alternatives(requirements)}, got {value}" if name else _alternatives(requirements)
        for name, (requirements, value) in by_option.items()
    ]


def _alternatives(requirements: Iterable[str]) -> str:
    """Joins the requirements of a union's members: `must be 'auto' or a valid integer`."""
    first, *others = requirements
    return " or ".join([first, *(other.removeprefix("must be ") for other in others)])

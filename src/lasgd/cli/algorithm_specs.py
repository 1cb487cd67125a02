"""Parses the `--algorithms` option of `lasgd compare`: comma-separated entries of the form NAME[:setting=value]...

lasgd,sync_sgd                          two algorithms with the shared settings
local_sgd:steps-per-round=10:lr=0.1     one algorithm with two overridden settings
lasgd,lasgd                             the same entry twice, as `lasgd` and `lasgd (2)`, to show run-to-run variance
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from pydantic import ValidationError

from lasgd.cli.config import check_keys, format_validation_error
from lasgd.errors import ConfigurationError, unknown_name_error
from lasgd.lab.compare.plan import ComparisonEntry
from lasgd.recipe.settings import Settings

SHARED_FIELDS = frozenset(
    {
        *("data", "image_size", "model", "norm", "batch_size", "samples", "epochs", "seconds"),
        *("ranks", "device", "seed", "condition", "evaluations", "algorithm"),
    }
)
"""Settings that are the same for all entries of a comparison."""

_HINTS = {"seed": "Give --seeds.", "condition": "Give --condition, once for each.", "algorithm": "Use NAME for it."}


def parse_entries(arguments: Iterable[str], shared: Settings) -> tuple[ComparisonEntry, ...]:
    """Parses the values of --algorithms into comparison entries. Raises ConfigurationError for an invalid one."""
    specs = [spec.strip() for argument in arguments for spec in argument.split(",")]
    if not any(specs):
        raise ConfigurationError("--algorithms: no entry is given. Expected names, as in lasgd,sync_sgd.")
    label_counts: Counter[str] = Counter()
    return tuple(_parse_entry(spec, shared, label_counts) for spec in specs)


def _parse_entry(spec: str, shared: Settings, label_counts: Counter[str]) -> ComparisonEntry:
    from lasgd.algorithms.registry import find  # imports torch

    name, *pairs = (token.strip() for token in spec.split(":"))
    context = f"--algorithms: entry {spec!r}"
    if not name:
        raise ConfigurationError(
            f"{context} names no algorithm. Expected NAME[:setting=value]..., separated by commas, as in "
            "lasgd,local_sgd:steps-per-round=10."
        )
    values: dict[str, Any] = {}
    for pair in pairs:
        key, equals, value = (token.strip() for token in pair.partition("="))
        if not equals or not value:
            raise ConfigurationError(f"{context}: {pair!r} is not a setting. Expected setting=value, as in lr=0.1.")
        if key in values:
            raise ConfigurationError(f"{context}: {key!r} is given twice.")
        values[key] = value
        if key.replace("-", "_") not in Settings.model_fields:
            allowed = (field.replace("_", "-") for field in Settings.model_fields.keys() - SHARED_FIELDS)
            raise unknown_name_error(f"{context}: setting", key, allowed)
    values = check_keys(values, f"{context}: setting")
    for field in values:
        if field in SHARED_FIELDS:
            option = field.replace("_", "-")
            raise ConfigurationError(
                f"{context}: {option} is the same for all entries of a comparison. "
                + (_HINTS.get(field) or f"Give it once, as --{option}.")
            )
    with _prefix_errors(context):
        parsed = Settings.model_validate(values)
    overrides = {field: getattr(parsed, field) for field in values}
    label = ":".join(
        [name, *(f"{field.replace('_', '-')}={_format_value(value)}" for field, value in overrides.items())]
    )
    label_counts[label] += 1
    entry = ComparisonEntry(label if label_counts[label] == 1 else f"{label} ({label_counts[label]})", name, overrides)
    with _prefix_errors(context):
        settings = entry.settings(shared, "fast", 0)
    # With a budget in seconds, the condition decides how many steps there are, and with them the best learning rate.
    return replace(entry, is_tuned_once=settings.seconds is None and find(name).is_synchronous)


@contextmanager
def _prefix_errors(context: str) -> Iterator[None]:
    try:
        yield
    except ValidationError as error:
        raise ConfigurationError("\n".join(f"{context}: {line}" for line in format_validation_error(error))) from error


def _format_value(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:.12g}" if isinstance(value, float) else str(value)

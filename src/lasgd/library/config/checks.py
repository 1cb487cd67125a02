"""Checks of numeric options, whose errors name the option."""

from __future__ import annotations

from lasgd.library.common.errors import ConfigurationError, format_count


def check_integers(minimum: int, **values: int) -> None:
    """Raises ConfigurationError unless each of `values` is an integer of at least `minimum`."""
    for name, value in values.items():
        is_integer = isinstance(value, int) and not isinstance(value, bool)
        if not is_integer or value < minimum:
            raise ConfigurationError(
                f"{name} should be an integer of at least {minimum}, got {value!r}"
            )


def check_range(minimum: float, maximum: float, **values: float) -> None:
    """Raises ConfigurationError unless each of `values` is a number from `minimum` to `maximum`."""
    for name, value in values.items():
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        if not is_number or not minimum <= value <= maximum:  # this form also rejects NaN
            raise ConfigurationError(
                f"{name} should be a number from {minimum:g} to {maximum:,.0f}, got {value!r}"
            )


def check_budget(subject: str, samples: int, world_size: int, batch_size: int) -> None:
    """Raises ConfigurationError if `samples` is less than one batch per rank.

    The message starts with `subject`.
    """
    minimum = world_size * batch_size
    if samples < minimum:
        raise ConfigurationError(
            f"{subject} is less than one batch on every rank: {format_count(world_size, 'rank')} "
            f"times a batch of {batch_size} need at least {minimum:,}."
        )

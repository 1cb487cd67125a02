"""Reads environment variables and pasted text as people and their tools write them."""

from __future__ import annotations

import os
import string
from collections.abc import Mapping

from lasgd.errors import ConfigurationError

_INVISIBLE = string.whitespace + "\N{NO-BREAK SPACE}\N{ZERO WIDTH SPACE}\N{BYTE ORDER MARK}"
_QUOTES = "\"'`\u2018\u2019\u201c\u201d"  # also the typographic ones of mail and chat programs

NOT_UTF8 = "its encoding is not UTF-8 (PowerShell 5 writes UTF-16). Save it as UTF-8"
"""The reason why a text file cannot be read."""


def trim(text: str) -> str:
    """Returns `text` without the white space and the quotes around it.

    A script with Windows line endings appends a carriage return to each value, and both cmd.exe
    and `docker run --env-file` keep quotes.
    """
    return text.strip(_INVISIBLE + _QUOTES)


def read_variable(name: str, environment: Mapping[str, str] | None = None) -> str:
    """Returns the trimmed value of an environment variable, or "" if it is not set."""
    variables = os.environ if environment is None else environment
    return trim(variables.get(name, ""))


def read_choice(name: str, default: str) -> str:
    """Returns the value of a variable that names one of several choices, in lowercase."""
    return read_variable(name).lower() or default


def split_choices(text: str) -> list[str]:
    """Returns the distinct lowercase names in a list with commas, semicolons or spaces."""
    words = text.lower().replace(",", " ").replace(";", " ").split()
    names = filter(None, map(trim, words))
    return list(dict.fromkeys(names))


def read_text(path: str | os.PathLike[str], max_characters: int) -> str:
    """Returns the beginning of a UTF-8 file. Raises OSError, or UnicodeError if it is not UTF-8."""
    with open(path, encoding="utf-8-sig") as file:
        text = file.read(max_characters)
    if "\0" in text:  # UTF-16 without a byte order mark is valid UTF-8, but not the same text
        raise UnicodeError(NOT_UTF8)
    return text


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

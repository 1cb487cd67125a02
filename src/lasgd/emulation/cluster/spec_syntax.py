"""The syntax of --condition.

A condition is a list of terms joined by `+`. A term has the form `name=value,option=value`, and its
values are ranks or numbers with units, such as 20mbit, 100ms, 1% or 4x.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from decimal import Decimal

from lasgd.library.common.errors import ConfigurationError, unknown_name_error


@dataclass(frozen=True)
class Quantity:
    """A kind of value, such as a duration, with its units and its range."""

    description: str
    units: Mapping[str, str]
    """The size of each unit as a decimal string, which avoids the rounding errors of floats."""
    minimum: float
    maximum: float

    def parse(self, text: str) -> float:
        """Parses a number with a unit, such as `100ms` into 0.1. Raises ConfigurationError."""
        match = re.fullmatch(r"(\d+\.?\d*|\.\d+)([a-z%]*)", text, re.ASCII)
        if match is not None and match[2] in self.units:
            value = float(Decimal(match[1]) * Decimal(self.units[match[2]]))
            if self.minimum <= value <= self.maximum:
                return value
        raise ConfigurationError(f"{text!r} is not {self.description}.")


BANDWIDTH = Quantity(
    "a bandwidth from 1kbit to 1000gbit",
    {"gbit": "125e6", "mbit": "125e3", "kbit": "125"},  # in bytes/s
    125.0,
    1.25e11,
)
DURATION = Quantity(
    "a duration from 1us to 3600s", {"s": "1", "ms": "1e-3", "us": "1e-6"}, 1e-6, 3600.0
)
PROBABILITY = Quantity("a percentage from 0% to 100%", {"%": "0.01"}, 0.0, 1.0)
SLOWDOWN = Quantity("a factor from 1x to 1000x", {"x": "1"}, 1.0, 1000.0)
SIGMA = Quantity("a number from 0 to 10", {"": "1"}, 0.0, 10.0)


def parse_rank(text: str) -> int:
    """Parses the number of a rank, or `last` into -1. Raises ConfigurationError."""
    if text == "last":
        return -1
    if not re.fullmatch(r"\d{1,9}", text, re.ASCII):
        raise ConfigurationError(f"{text!r} is not a rank.")
    return int(text)


def parse_options(text: str, known: Collection[str]) -> dict[str, str]:
    """Parses `1gbit,latency=2ms,nat` into {"": "1gbit", "latency": "2ms", "nat": "yes"}.

    Raises ConfigurationError for an unknown or repeated option.
    """
    options = {}
    for item in text.split(","):
        name, _, value = item.rpartition("=")
        if item in known:
            name, value = item, "yes"
        if name and name not in known:
            raise unknown_name_error("option", name, known)
        if name in options:
            raise ConfigurationError(f"{item!r} repeats an earlier value.")
        options[name] = value
    return options

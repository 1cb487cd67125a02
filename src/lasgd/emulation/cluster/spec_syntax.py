"""The syntax that --condition, --network, --compute and --faults share.

A spec, the value of such an option, is a list of terms joined by `+`. A term has the form
`name=value,option=value`, and its values are ranks or numbers with units, such as 20mbit, 100ms, 1%
or 4x. Specs are case-insensitive.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import NoReturn

from lasgd.library.common.errors import ConfigurationError, unknown_name_error


@dataclass(frozen=True)
class MeasurementUnits:
    """A kind of quantity in an option's value, such as a duration, with its units and range."""

    description: str
    units: Mapping[str, str]
    """The size of each unit as a decimal string, largest first."""
    minimum: float
    maximum: float

    def format(self, value: float) -> str:
        """Formats a value with its unit, such as 0.1 as `100ms`.

        Parsing the result restores the float exactly.
        """
        # Decimal arithmetic avoids the rounding errors of dividing floats by the unit's size.
        exact = Decimal(repr(float(value)))
        fitting = [unit for unit, size in self.units.items() if exact >= Decimal(size)]
        smallest = list(self.units)[-1]
        unit = fitting[0] if fitting else smallest
        number = (exact / Decimal(self.units[unit])).normalize()
        return f"{number:f}{unit}"

    def check(self, name: str, value: float | None) -> None:
        """Raises ConfigurationError, which mentions `name`, if `value` is outside the range."""
        if value is not None:
            check_value(
                name,
                value,
                self.minimum <= value <= self.maximum,
                f"{self.minimum:g} to {self.maximum:g}",
            )


BANDWIDTH = MeasurementUnits(
    "a bandwidth", {"gbit": "125e6", "mbit": "125e3", "kbit": "125"}, 125.0, 1.25e11
)  # in bytes/s
DURATION = MeasurementUnits("a duration", {"s": "1", "ms": "1e-3", "us": "1e-6"}, 1e-6, 3600.0)
SIZE = MeasurementUnits("a size", {"gb": "1e9", "mb": "1e6", "kb": "1e3", "b": "1"}, 0.0, math.inf)
PROBABILITY = MeasurementUnits("a percentage", {"%": "0.01"}, 0.0, 1.0)
SLOWDOWN = MeasurementUnits("a factor", {"x": "1"}, 1.0, 1000.0)

DECIMAL_PATTERN = r"\d+\.?\d*|\.\d+"


class OptionTermParser:
    """Parses one `name=value` term of a command-line option.

    Errors quote the term and give a valid example.
    """

    def __init__(self, option: str, text: str, examples: Mapping[str, str]):
        """`examples` maps term names to valid examples for errors. The key "" is the fallback."""
        self.option = option
        self.text = text.strip()
        name, self.has_value, self.value = partition(text, "=")
        self.name = name.casefold()
        self.example = examples.get(self.name, examples[""])

    def fail(self, reason: str, expected: str | None = None) -> NoReturn:
        """Raises a ConfigurationError that quotes the term, the reason and what was expected."""
        raise ConfigurationError(
            f"{self.option} term {self.text!r}: {reason}. Expected {expected or self.example}."
        )

    def check_name(self, known: Collection[str]) -> None:
        """Raises ConfigurationError if the term is empty, has an unknown name or lacks a value."""
        if not self.text:
            self.fail("the term is empty")
        if self.name not in known:
            raise unknown_name_error(f"{self.option} term", self.name, known)
        if not self.has_value:
            self.fail(f"`{self.name}` needs a value")

    def split(self, text: str, separator: str, description: str) -> tuple[str, str]:
        """Splits `text` at the first `separator`. Raises ConfigurationError if there is none."""
        left, has_separator, right = partition(text, separator)
        if not has_separator:
            self.fail(f"{text!r} is not {description}")
        return left, right

    def parse_integer(self, text: str, description: str = "a rank", minimum: int = 0) -> int:
        """Parses a decimal integer of at least `minimum`.

        `description` says in errors what it stands for.
        """
        if not re.fullmatch(r"\d{1,9}", text.strip(), re.ASCII) or int(text) < minimum:
            self.fail(f"{text!r} is not {description}")
        return int(text)

    def parse_quantity(self, text: str, quantity: MeasurementUnits) -> float:
        """Parses a number with a unit, such as `100ms` into 0.1, and checks its range."""
        match = re.fullmatch(f"({DECIMAL_PATTERN})([a-z%]+)", text.casefold(), re.ASCII)
        if match is None or match[2] not in quantity.units:
            units = " or ".join(quantity.units)
            self.fail(
                f"{text!r} is not {quantity.description} (a positive decimal number and {units})"
            )
        value = float(Decimal(match[1]) * Decimal(quantity.units[match[2]]))
        if not quantity.minimum <= value <= quantity.maximum:
            valid_range = (
                f"{quantity.format(quantity.minimum)} to {quantity.format(quantity.maximum)}"
            )
            self.fail(f"{text!r} is out of range", valid_range)
        return value

    def parse_options(self, text: str, known: Collection[str]) -> dict[str, str]:
        """Parses `1gbit,latency=2ms` into {"": "1gbit", "latency": "2ms"}.

        Only the first value may be unnamed.
        """
        options: dict[str, str] = {}
        for item in text.casefold().split(","):
            if item.strip() == "nat":  # the only option that may be given without a value
                item = "nat=yes"
            name, has_value, value = partition(item, "=")
            if not has_value:
                if options or not name:
                    self.fail(f"{name!r} is not an option")
                value = name
                name = ""
            elif name not in known:
                raise unknown_name_error(f"{self.option} term {self.text!r}: option", name, known)
            if name in options:
                self.fail(f"`{name}=` is given twice")
            options[name] = value
        return options


def split_terms(
    option: str, text: str, examples: Mapping[str, str], empty: str | None = None
) -> list[OptionTermParser]:
    """Splits an option's value at `+` and returns a parser for each term.

    The keyword `empty` means no terms.
    """
    terms = [OptionTermParser(option, term, examples) for term in text.casefold().split("+")]
    for term in terms:
        if term.text == empty and len(terms) > 1:
            term.fail(f"`{empty}` cannot be joined with other terms")
    return [term for term in terms if term.text != empty]


def partition(text: str, separator: str) -> tuple[str, bool, str]:
    """Like `str.partition`, but strips both sides and returns whether `separator` occurs."""
    left, match, right = text.partition(separator)
    return left.strip(), bool(match), right.strip()


def check_value(name: str, value: object, is_valid: bool, expected: str) -> None:
    """Raises a ConfigurationError that names the value and what was expected, unless `is_valid`."""
    if not is_valid:
        raise ConfigurationError(f"{name} is {value!r}; expected {expected}.")

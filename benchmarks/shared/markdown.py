"""Formats tables and paragraphs for the generated parts of the documentation."""

import textwrap
from collections.abc import Iterable, Sequence


def table(rows: Iterable[Sequence[str]]) -> str:
    """Returns a Markdown table whose head is the first row."""
    rows = list(rows)
    head, *body = [f"| {' | '.join(row)} |\n" for row in rows]
    return "".join([head, "|---" * len(rows[0]) + "|\n", *body])


def paragraph(*sentences: str) -> str:
    """Joins the sentences, and wraps them like the hand-written text."""
    return textwrap.fill(" ".join(sentences), 120, break_on_hyphens=False) + "\n"


def value_range(values: Iterable[float], digits: int = 1) -> str:
    """Returns `lowest to highest`, or one number if they are equal after rounding."""
    values = sorted(values)
    ends = dict.fromkeys(f"{value:.{digits}f}" for value in (values[0], values[-1]))
    return " to ".join(ends)


def name_seeds(seeds: Sequence[object]) -> str:
    """Returns a phrase such as `seed 1` or `seeds 0, 1 and 2`."""
    *others, last = map(str, seeds)
    if not others:
        return f"seed {last}"
    return f"seeds {', '.join(others)} and {last}"

"""Computes the diffs between the examples and their single-process versions."""

import ast
import difflib
from pathlib import Path

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


def changed_lines(name: str) -> list[str]:
    """Returns the example's lines of code that are not in its plain script."""
    before, after = (_code(EXAMPLES / folder / f"{name}.py") for folder in ("plain", "."))
    return [
        line[1:] for line in list(difflib.unified_diff(before, after, n=0))[2:] if line[0] == "+"
    ]


def _code(script: Path) -> list[str]:
    """Returns one line for each statement of a script, however the formatter has wrapped it."""
    module = ast.parse(script.read_text(encoding="utf-8"))
    del module.body[0]  # the docstring
    return [line for line in ast.unparse(module).splitlines() if line.strip()]

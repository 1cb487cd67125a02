"""Regenerates the module list on the architecture page from the first line of each module's
docstring.
"""

from __future__ import annotations

import ast
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/explanation/architecture.md"
MARKER = "`docs/site/list_modules.py`.\n"
"""The end of the handwritten text. Everything after it is generated."""


def read_summary(module: Path) -> str:
    """Returns the first docstring line of a module, escaped for a Markdown table.

    Raises ValueError if it has none.
    """
    docstring = ast.get_docstring(ast.parse(module.read_text("utf-8")))
    if not docstring:
        raise ValueError(f"{module} has no docstring")
    return docstring.splitlines()[0].replace("|", r"\|")


def render_page() -> str:
    """Returns the text of the architecture page with an up-to-date table of modules for each
    package.
    """
    page = PAGE.read_text("utf-8")
    lines = [page[: page.index(MARKER)] + MARKER]
    for package in sorted(path.parent for path in ROOT.glob("src/lasgd/**/__init__.py")):
        name = ".".join(package.relative_to(ROOT / "src").parts)
        lines += [f"### `{name}`", "", read_summary(package / "__init__.py"), ""]
        if rows := [
            f"| `{module.name}` | {read_summary(module)} |"
            for module in sorted(package.glob("[!_]*.py"))
        ]:
            lines += ["| module | description |", "|---|---|", *rows, ""]
    return "\n".join(lines)


if __name__ == "__main__":
    PAGE.write_text(render_page(), "utf-8")

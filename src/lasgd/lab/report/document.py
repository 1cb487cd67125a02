"""A report as a sequence of blocks (headings, text, tables, charts), for HTML and Markdown."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import jinja2

from lasgd.lab.report.charts import DARK_COLOURS, LIGHT_COLOURS

BlockKind = Literal[
    "heading", "text", "note", "list", "warnings", "commands", "tables", "charts", "timelines"
]


@dataclass(frozen=True)
class ReportTable:
    """A table of formatted text.

    Each row maps column titles to cells, and `highlighted` holds row indices.
    """

    rows: Sequence[Mapping[str, str]]
    left_aligned: Collection[str] = ("algorithm", "condition")
    highlighted: Collection[int] = ()

    @classmethod
    def from_pairs(cls, title: str, pairs: Iterable[tuple[str, str]]) -> ReportTable:
        """Returns a two-column table of names and values."""
        return cls([{title: name, "value": value} for name, value in pairs], (title, "value"))

    def to_markdown(self) -> str:
        """Returns the table as Markdown, or an empty string if it has no rows."""
        if not self.rows:
            return ""
        columns = list(self.rows[0])
        lines = [columns, [self._alignment(column) for column in columns]]
        for row in self.rows:
            lines.append([cell.replace("|", "\\|").replace("\n", " ") for cell in row.values()])
        return "\n".join(f"| {' | '.join(line)} |" for line in lines)

    def _alignment(self, column: str) -> str:
        return ":--" if column in self.left_aligned else "--:"


class ReportDocument:
    """Collects the blocks of a report, and renders them as HTML or Markdown."""

    def __init__(self, title: str):
        self._title = title
        self._blocks: list[tuple[BlockKind, list[Any], dict[str, Any]]] = []

    def add(self, kind: BlockKind, *items: Any, **options: Any) -> None:
        """Appends a block to the report, omitting empty items and blocks that have none left.

        Items are strings (SVG for `charts`), `ReportTable`s for `tables`, and (label, SVG) pairs
        for `timelines`. `charts` takes the options `heading`, `caption` and `legend` (line styles
        by label).
        """
        if any(items):
            self._blocks.append((kind, [item for item in items if item], options))

    def to_html(self) -> str:
        """Returns the report as an HTML page that loads no other resources."""
        loader = jinja2.PackageLoader("lasgd.lab.report", "")
        environment = jinja2.Environment(
            loader=loader, autoescape=True, trim_blocks=True, undefined=jinja2.StrictUndefined
        )
        template = environment.get_template("report.html.j2")
        return template.render(
            title=self._title, blocks=self._blocks, light=LIGHT_COLOURS, dark=DARK_COLOURS
        )

    def to_markdown(self) -> str:
        """Returns the report as Markdown, without its charts and timelines."""
        paragraphs = [f"# {self._title}"]
        for kind, items, _ in self._blocks:
            if kind == "heading":
                paragraphs.append(f"## {items[0]}")
            elif kind in ("text", "note"):
                paragraphs += items
            elif kind in ("list", "warnings"):
                if kind == "warnings":
                    paragraphs.append("**Warnings**")
                paragraphs.append("\n".join(f"- {item}" for item in items))
            elif kind == "commands":
                paragraphs.append("\n".join(["```sh", *items, "```"]))
            elif kind == "tables":
                paragraphs += [table.to_markdown() for table in items]
        return "\n\n".join(filter(None, paragraphs)) + "\n"

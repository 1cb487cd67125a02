"""Helpers that parse the repository's Markdown files."""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

DOCUMENTS = sorted(
    path.relative_to(ROOT).as_posix()
    for path in (
        *ROOT.glob("*.md"),
        *ROOT.glob("benchmarks/*.md"),
        *ROOT.glob("docs/*.md"),
        *ROOT.glob("docs/*/*.md"),
    )
)

_FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Block:
    """One fenced block of a document."""

    document: str
    language: str
    text: str
    line: int
    """The number of the first line, starting at 1."""


def text_of(document: str) -> str:
    return (ROOT / document).read_text(encoding="utf-8")


def blocks(document: str, language: str) -> list[Block]:
    text = text_of(document)
    return [
        Block(document, language, match[2], text[: match.start(2)].count("\n") + 1)
        for match in _FENCE.finditer(text)
        if match[1] == language
    ]


def kinds(document: str) -> set[str]:
    """Returns the languages of a document's code blocks, which are empty for unlabeled ones."""
    return {match[1] for match in _FENCE.finditer(text_of(document))}


def without_blocks(document: str) -> str:
    return _FENCE.sub("", text_of(document))


def anchors(document: str) -> set[str]:
    """Returns the anchors that GitHub generates for a document's headings."""
    headings = re.findall(r"^#+ (.+)$", without_blocks(document), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}

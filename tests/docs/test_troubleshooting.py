"""Compares the messages that the manual quotes with those in the source."""

import ast
import importlib
import re
from collections.abc import Iterator
from pathlib import Path

from documents import ROOT, text_of

VARIABLE = "..."
"""Stands for the text that varies, in a quote and in a message of the source."""
MIN_WORDS = 4
"""A shorter message only passes on a text that was written elsewhere."""

TROUBLESHOOTING = "docs/how-to/troubleshooting.md"
PAGES = (TROUBLESHOOTING, "docs/how-to/ddp.md", "docs/reference/drop-in-details.md")


def quotes(page: str) -> list[str]:
    """Returns the code spans in the first column of a page's tables of messages."""
    tables = re.findall(r"^\| message\b.*\n((?:\|.*\n)+)", text_of(page), re.MULTILINE)
    cells = re.findall(r"^\| (.*?) \|", "".join(tables), re.MULTILINE)
    return re.findall(r"`([^`]+)`", "\n".join(cells))


def render(node: ast.expr, constants: dict[str, object]) -> str:
    """Returns the text of a message, with the `constants` of its module filled in."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(render(part, constants) for part in parts)
        case ast.FormattedValue(value=value):
            return render(value, constants)
        case ast.Name(id=name) if isinstance(constants.get(name), str):
            return str(constants[name])
        case _:
            return VARIABLE


def raised_messages(path: Path) -> Iterator[str]:
    """Yields the message of each `raise SomeError(message)` in a module."""
    name = ".".join(path.relative_to(ROOT / "src").with_suffix("").parts)
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        match node:
            case ast.Raise(exc=ast.Call(ast.Name(kind), [message, *_])) if kind.endswith("Error"):
                yield render(message, vars(importlib.import_module(name)))


def test_every_error_that_the_drop_in_raises_is_explained():
    messages = [
        message
        for path in sorted((ROOT / "src/lasgd/ddp").rglob("*.py"))
        for message in raised_messages(path)
        if len(message.replace(VARIABLE, "").split()) >= MIN_WORDS
    ]
    known = quotes(TROUBLESHOOTING)
    missing = [message for message in messages if not any(quote in message for quote in known)]
    assert messages and missing == [], f"explain these in {TROUBLESHOOTING}"


def test_every_quoted_message_is_in_the_source():
    source = "".join(path.read_text("utf-8") for path in (ROOT / "src").rglob("*.py"))
    source = re.sub(r'"\n *f?"', "", source)  # joins split literals
    source = re.sub(r"\{[^{}\n]*\}", VARIABLE, source)
    quoted = [quote for page in PAGES for quote in quotes(page)]
    assert quoted and [quote for quote in quoted if quote not in source] == []

"""Compares the messages that the troubleshooting page quotes with those in the source."""

import ast
import re
from collections.abc import Iterator

from documents import ROOT, text_of

VARIABLE = "..."
"""Stands for the text that varies, in a quote and in a message of the source."""
MIN_WORDS = 4
"""Shorter strings are names, keys and parts of messages."""

PARTS = (
    "Under averaging, gradients, training losses",
    "from the mean weights, with the first machine's optimizer state",
    "it has other parameters",
    "its outlines are too large",
    "a rank that pauses",
    "its masks and bounds",
    "after ... backward passes,",
    "at a learning rate of",
    "elements (shape checksum",
    "creates a new wrapper",
)
"""Strings that are only printed within a message that is quoted."""


def first_column(text: str) -> list[str]:
    """Returns the code spans in the first column of the tables of messages in `text`."""
    tables = re.findall(r"^\| (?:message|line)\b.*\n((?:\|.*\n)+)", text, re.MULTILINE)
    cells = re.findall(r"^\| (.*?) \|", "".join(tables), re.MULTILINE)
    return re.findall(r"`([^`]+)`", "\n".join(cells))


def strings(node: ast.AST) -> Iterator[str]:
    """Yields the string literals below `node`, except docstrings."""
    match node:
        case ast.Expr(value=ast.Constant()):
            pass
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(
                str(part.value) if isinstance(part, ast.Constant) else VARIABLE for part in parts
            )
        case _:
            for child in ast.iter_child_nodes(node):
                yield from strings(child)


def quotes() -> list[str]:
    """The guide has the lines of a normal run, and the troubleshooting page has all others."""
    pages = text_of("docs/how-to/troubleshooting.md") + text_of("docs/how-to/ddp.md")
    return first_column(pages)


def test_every_message_of_the_drop_in_is_explained():
    messages = [
        text
        for path in sorted((ROOT / "src/lasgd/ddp").rglob("*.py"))
        for text in strings(ast.parse(path.read_text("utf-8")))
        if len(text.replace(VARIABLE, "").split()) >= MIN_WORDS
    ]
    known = [*quotes(), *PARTS]
    missing = [text for text in messages if not any(quote in text for quote in known)]
    assert messages and missing == [], "quote these in docs/how-to/troubleshooting.md"


def test_every_quoted_message_is_in_the_source():
    source = "".join(path.read_text("utf-8") for path in (ROOT / "src").rglob("*.py"))
    source = re.sub(r'"\n *f?"', "", source)  # joins split literals
    source = re.sub(r"\{[^{}\n]*\}", VARIABLE, source)
    assert quotes() and [quote for quote in quotes() if quote not in source] == []

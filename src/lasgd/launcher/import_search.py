"""Finds out whether a script imports a package, directly or indirectly, without running it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

# Parsing a trainer such as timm with `ast` would delay its start by several seconds.
_DOCSTRING = re.compile(r"""("{3}|'{3}).*?\1""", re.DOTALL)
_IMPORT = re.compile(
    r"(?:^|;)[ \t]*(?:from (\.*)([\w.]*) )?import (\([^)]*\)|[^#;\n]*)", re.MULTILINE
)
_NAME = re.compile(r"[\w.]+|\*")


def imports_package(script: Path, package: str, root: Path) -> bool:
    """Returns whether `script`, or a module below `root` that it imports, imports `package`.

    Files that cannot be read count as importing nothing, because Python reports them itself.
    """
    pending = [script]
    visited = set()
    while pending:
        file = pending.pop()
        if file in visited:
            continue
        visited.add(file)
        for folder, name in _imports_in(file, root):
            if folder == root and name.partition(".")[0] == package:
                return True
            pending += _files_of_module(folder, name)
    return False


def _imports_in(file: Path, root: Path) -> Iterator[tuple[Path, str]]:
    """Yields the folder that each import of `file` is relative to, and its dotted name."""
    try:
        text = file.read_text(encoding="utf-8-sig", errors="replace")
    except OSError:
        return
    for dots, module, names in _IMPORT.findall(_DOCSTRING.sub("", text)):
        folder = root
        if dots:
            folder = file.parents[min(len(dots), len(file.parents)) - 1]
        # An imported name may be a submodule. If it is not, no file matches its last part.
        for name in _NAME.findall(names):
            yield folder, f"{module}.{name}".lstrip(".")


def _files_of_module(folder: Path, name: str) -> Iterator[Path]:
    """Yields the files that importing `name` from `folder` executes, with parent packages."""
    for part in name.split("."):
        yield from filter(Path.is_file, [folder / f"{part}.py", folder / part / "__init__.py"])
        folder = folder / part
        if not folder.is_dir():
            return

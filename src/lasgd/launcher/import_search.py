"""Finds out whether a script imports a package, directly or indirectly, without running it."""

from __future__ import annotations

import ast
import warnings
from collections.abc import Iterator
from pathlib import Path


def imports_package(script: Path, package: str, root: Path) -> bool:
    """Returns whether `script`, or a module below `root` that it imports, imports `package`.

    Files that cannot be read or parsed count as importing nothing, because Python reports them
    itself.
    """
    pending = [script]
    visited = {script.resolve()}
    while pending:
        for folder, name in _imports_in(pending.pop(), root):
            if folder == root and name.partition(".")[0] == package:
                return True
            for file in _files_of_module(folder, name):
                if file.resolve() not in visited:
                    visited.add(file.resolve())
                    pending.append(file)
    return False


def _imports_in(file: Path, root: Path) -> Iterator[tuple[Path, str]]:
    """Yields the folder that each import of `file` is relative to, and its dotted name."""
    try:
        with warnings.catch_warnings(action="ignore"):  # such as for invalid escape sequences
            tree = ast.parse(file.read_bytes())
    except (OSError, SyntaxError, ValueError):
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield root, alias.name
        elif isinstance(node, ast.ImportFrom):
            folder = root
            if node.level > 0:
                parents = [".."] * (node.level - 1)
                folder = file.parent.joinpath(*parents)
            prefix = f"{node.module}." if node.module else ""
            # The imported name may be a submodule. If it is not, no file matches its last part.
            for alias in node.names:
                yield folder, prefix + alias.name


def _files_of_module(folder: Path, name: str) -> Iterator[Path]:
    """Yields the files that importing `name` from `folder` executes, with parent packages."""
    for part in name.split("."):
        folder = folder / part
        yield from filter(Path.is_file, [folder.with_suffix(".py"), folder / "__init__.py"])

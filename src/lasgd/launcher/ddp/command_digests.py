"""Compares the commands of two machines by digests, so that access tokens are never sent."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from lasgd.errors import escape_controls
from lasgd.system.terminal import portable_path

SOURCE_SUFFIXES = (".json", ".py", ".sh", ".toml", ".yaml", ".yml")
MAX_SOURCE_BYTES = 2**20
"""A source file up to this size is compared by its content, so its folder may differ between
machines. A larger file counts as data, and is compared by its path."""

_OPTION = re.compile(r"(--[\w.-]+|-[A-Za-z])=?(.*)", re.DOTALL)
_ASSIGNMENT = re.compile(r"([\w.+/]+)=(.+)", re.DOTALL)  # as in Hydra


def digest_parts(words: Sequence[str], is_module: bool) -> dict[str, str]:
    """Returns a digest for each option of a command, and for each of its other words."""
    parts: dict[str, list[bytes]] = {}
    option = "-m" if is_module else ""
    expects_value = is_module
    for index, word in enumerate(words):
        name = option or f"argument {index}"
        match = _OPTION.fullmatch(word)
        if not match and not expects_value:
            match = _ASSIGNMENT.fullmatch(word)
        value = word
        if match:
            option, value = match.groups()
            name = option
        elif not option and word.endswith((".py", ".sh")):
            name = f"the script {Path(word).name}"
        elif not option and index == 0:  # systems differ in /usr/bin/python3 and python.exe
            name = "the program"
            value = re.sub(r"^python[\d.]*", "python", Path(word).stem)
        expects_value = not value
        values = parts.setdefault(escape_controls(name), [])
        if value:
            values.append(_content(value, is_module=name == "-m"))
    return {name: hashlib.sha256(b"\0".join(each)).hexdigest()[:16] for name, each in parts.items()}


def _content(value: str, is_module: bool) -> bytes:
    path = value.replace(".", "/") + ".py" if is_module else value
    is_source = path.endswith(SOURCE_SUFFIXES) and os.path.isfile(path)
    if is_source and os.path.getsize(path) <= MAX_SOURCE_BYTES:
        return Path(path).read_bytes().replace(b"\r\n", b"\n")
    return os.fsencode(portable_path(value))


def find_differences(first: Mapping[str, str], second: Mapping[str, str]) -> list[str]:
    """Returns the names of the parts that differ between two results of `digest_parts`."""
    return [name for name in {**first, **second} if first.get(name) != second.get(name)]

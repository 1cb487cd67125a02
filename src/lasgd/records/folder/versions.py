"""The version of the JSON files of a run folder.

Every release reads the folders of all earlier releases. A change to a file therefore raises
`FORMAT_VERSION`, and the reader of that file converts the earlier versions.

1   The files have no version. settings.json may have removed options
    (lab/recipe/stored_settings.py).
2   The files state their version. A JSON Lines file has the version of status.json.

Checkpoints travel between hosts without their folder, and have a version of their own.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lasgd.errors import ConfigurationError

FORMAT_VERSION = 2
VERSION_KEY = "format_version"


class NewerFormatError(ConfigurationError):
    """A later release of lasgd has written a file in a format that this release does not know."""

    def __init__(self, path: Path, version: int, known_version: int):
        super().__init__(
            f"{path} was written by a newer version of lasgd: it has format {version}, and this "
            f"version reads formats up to {known_version}. Upgrade lasgd to use this run"
        )


def with_version(values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the contents of a file that holds `values` in the current format."""
    return {VERSION_KEY: FORMAT_VERSION, **values}


def without_version(path: Path, contents: Any) -> dict[str, Any]:
    """Returns the values in the parsed `contents` of the file `path`.

    Raises NewerFormatError, or ConfigurationError if lasgd cannot have written the file.
    """
    if not isinstance(contents, dict) or not isinstance(contents.get(VERSION_KEY, 1), int):
        raise ConfigurationError(f"{path} is not the {path.name} of a run of lasgd.")
    values = dict(contents)
    version = values.pop(VERSION_KEY, 1)
    if version > FORMAT_VERSION:
        raise NewerFormatError(path, version, FORMAT_VERSION)
    return values


def find_checkpoints(folder: Path) -> list[Path]:
    """Returns the checkpoints in `folder`, ordered by their samples."""
    return sorted(folder.glob("0*.safetensors"))

"""Writes tar archives for the tests of datasets."""

import io
import tarfile
from pathlib import Path


def pack(path: Path, files: dict[str, bytes], mode: str = "w") -> Path:
    """Writes `files`, by name, into an archive at `path`, and returns `path`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, mode) as tar:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
    return path

"""Unpacks a tar archive into a cache folder exactly once, even if several ranks request it."""

from __future__ import annotations

import hashlib
import lzma
import shutil
import tarfile
import zlib
from pathlib import Path

import filelock

from lasgd import DataError
from lasgd.system import files
from lasgd.system.files import cache_folder


def unpack_cached(archive: Path) -> Path:
    """Returns the cache folder with the contents of `archive`, unpacking it first if necessary.

    Raises DataError if the archive is damaged or unsafe, or if the cache is not writable.
    """
    # A modified archive gets another folder.
    stat = archive.stat()
    identity = ascii((str(archive.resolve()), stat.st_size, stat.st_mtime_ns))
    digest = hashlib.sha256(identity.encode()).hexdigest()[:16]
    target = cache_folder() / f"{archive.name}-{digest}"
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with filelock.FileLock(f"{target}.lock"):
            if not target.is_dir():
                _unpack(archive, target)
    except (tarfile.TarError, EOFError, lzma.LZMAError, zlib.error, OSError) as error:
        raise DataError(
            f"{archive} cannot be unpacked into {target.parent}: {error}. Unpack it yourself, and "
            "pass the folder."
        ) from error
    return target


def _unpack(archive: Path, target: Path) -> None:
    # The folder gets its final name only when it is complete.
    temporary = Path(f"{target}.tmp")
    shutil.rmtree(temporary, ignore_errors=True)
    try:
        with tarfile.open(archive, tarinfo=_StrictTarInfo) as tar:
            tar.extractall(temporary, filter="data")
            # Decompressors verify their checksum only when they reach the end of the stream.
            while tar.fileobj and tar.fileobj.read(2**20):
                pass
        files.replace(temporary, target)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


class _StrictTarInfo(tarfile.TarInfo):
    """A TarInfo that raises on a corrupt header, which tarfile would treat as the end of file."""

    @classmethod
    def fromtarfile(cls, tarfile_: tarfile.TarFile) -> tarfile.TarInfo:  # type: ignore[override]
        """Reads the next member header from the archive. Raises ReadError if it is corrupt."""
        try:
            return super().fromtarfile(tarfile_)
        except tarfile.EOFHeaderError:  # type: ignore[attr-defined]  # the regular end marker
            raise
        except tarfile.HeaderError as error:
            raise tarfile.ReadError(f"{error} at byte {tarfile_.offset}") from error

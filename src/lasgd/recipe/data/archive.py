"""Unpacks a tar archive into a cache folder exactly once, even if several ranks request it.

1. The folder name includes a digest of the archive's path, size and mtime, so a modified archive is
   unpacked again.
2. The lock holder unpacks into a temporary folder and then renames it, so a folder with the final
   name is complete.
3. The temporary folder is removed after an error. If the process is killed, the next lock holder
   removes it.
"""

from __future__ import annotations

import hashlib
import lzma
import shutil
import tarfile
import tempfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import filelock

from lasgd.library.common.errors import ConfigurationError, DataError
from lasgd.library.system import files
from lasgd.library.system.private_files import cache_folder

LOCK_TIMEOUT_S = 600.0
MAX_GROWTH = 50
MIN_SIZE_LIMIT_BYTES = 100 * 10**6
"""Guard against decompression bombs: an archive may expand by this factor or to this many bytes,
whichever is more."""


def archive_stem(archive: Path) -> str:
    """Returns an archive's name without its suffixes, such as `cifar10` for cifar10.tar.xz."""
    name = archive.name
    for suffix in (".gz", ".xz", ".bz2", ".tar", ".tgz", ".txz"):
        name = name.removesuffix(suffix)
    return name or archive.name


def unpack_cached(
    archive: Path,
    cache: Path | None = None,
    check: Callable[[Path], object] = lambda folder: None,
) -> Path:
    """Returns the cache folder with the contents of `archive`, unpacking it first if necessary.

    `check` validates a newly unpacked folder; if it raises, nothing is cached. Raises DataError if
    the archive is damaged or unsafe, if the cache is not writable, or if another process holds the
    lock for more than `LOCK_TIMEOUT_S`.
    """
    stat = archive.stat()
    identity = f"{archive.resolve()}\0{stat.st_size}\0{stat.st_mtime_ns}"
    digest = hashlib.sha256(identity.encode(errors="surrogateescape")).hexdigest()[:16]
    name = f"{archive_stem(archive)}-{digest}"
    cache = cache or cache_folder()
    target = cache / name
    if target.is_dir():
        return target
    try:
        cache.mkdir(parents=True, exist_ok=True)
        with wait_lock(cache / f".{name}.lock", LOCK_TIMEOUT_S):
            # Another process may have unpacked it while this one waited for the lock.
            if not target.is_dir():
                _unpack(archive, target, check)
    except OSError as error:
        raise DataError(
            f"{archive}: cannot be unpacked into {cache}: {error}. Free space or make it writable, "
            "or choose another cache folder with the environment variable XDG_CACHE_HOME."
        ) from error
    return target


def _unpack(archive: Path, target: Path, check: Callable[[Path], object]) -> None:
    if not hasattr(tarfile, "data_filter"):
        raise ConfigurationError(
            "unpacking an archive safely needs Python 3.11.4 or newer; unpack it manually"
        )
    prefix = f".{target.name}-"
    for stale in target.parent.glob(f"{prefix}*"):
        shutil.rmtree(stale, ignore_errors=True)
    temporary = Path(tempfile.mkdtemp(prefix=prefix, dir=target.parent))
    try:
        _extract(archive, temporary)
        check(temporary)
        files.replace(temporary, target)
    except BaseException:  # also clean up after KeyboardInterrupt
        shutil.rmtree(temporary, ignore_errors=True)
        raise


def _extract(archive: Path, folder: Path) -> None:
    try:
        with tarfile.open(archive, tarinfo=StrictTarInfo) as tar:
            tar.extractall(folder, filter=_member_filter(archive))
            # Decompressors verify their checksum only when they reach the end of the stream.
            while tar.fileobj and tar.fileobj.read(2**20):
                pass
    except tarfile.FilterError as error:
        raise DataError(f"{archive}: refused, because a member is unsafe: {error}") from error
    except (tarfile.TarError, EOFError, lzma.LZMAError, zlib.error) as error:
        raise DataError(
            f"{archive}: is not a tar archive, or is damaged or truncated ({_first_line(error)}). "
            "Expected .tar, .tar.gz, .tar.bz2 or .tar.xz. If it is one of these, download it again."
        ) from error
    except OSError as error:
        # Decompressors report damage as an OSError without errno, unlike a full disk or a
        # permission error.
        if error.errno is None:
            raise DataError(
                f"{archive}: is damaged ({_first_line(error)}); download it again."
            ) from error
        raise


def _member_filter(archive: Path) -> Callable[[tarfile.TarInfo, str], tarfile.TarInfo | None]:
    """Returns an extraction filter that rejects unsafe members and decompression bombs."""
    archive_bytes = archive.stat().st_size
    max_bytes = max(MAX_GROWTH * archive_bytes, MIN_SIZE_LIMIT_BYTES)

    def check_member(member: tarfile.TarInfo, path: str) -> tarfile.TarInfo | None:
        if member.offset_data + member.size > max_bytes:
            raise DataError(
                f"{archive}: refused, because its {archive_bytes / 1e6:,.1f} MB would become more "
                f"than {max_bytes / 1e6:,.0f} MB, with {member.name!r}. If that is expected, "
                "unpack it manually."
            )
        return tarfile.data_filter(member, path)

    return check_member


class StrictTarInfo(tarfile.TarInfo):
    """A TarInfo that raises on a corrupt header, which tarfile would treat as the end of file."""

    @classmethod
    def fromtarfile(cls, tarfile_: tarfile.TarFile) -> tarfile.TarInfo:  # type: ignore[override]
        """Reads the next member header from the archive. Raises ReadError if it is corrupt."""
        try:
            return super().fromtarfile(tarfile_)
        except tarfile.EOFHeaderError:  # type: ignore[attr-defined]  # the regular end marker, a block of zeros
            raise
        except tarfile.HeaderError as error:
            raise tarfile.ReadError(f"{error} at byte {tarfile_.offset}") from error


@contextmanager
def wait_lock(path: Path, timeout_s: float) -> Iterator[None]:
    """Holds an exclusive inter-process file lock within the block.

    Raises DataError after waiting for `timeout_s`.
    """
    try:
        held = filelock.FileLock(path).acquire(timeout_s)
    except filelock.Timeout:
        raise DataError(
            f"{path}: another process has been unpacking for {timeout_s:.0f} s. Stop it if it "
            "is stuck, or unpack the archive manually and pass the folder instead."
        ) from None
    with held:
        yield


def _first_line(error: BaseException) -> str:
    lines = str(error).splitlines()
    if not lines:
        return type(error).__name__
    return lines[0].rstrip(":")

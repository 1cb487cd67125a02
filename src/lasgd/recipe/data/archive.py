"""Unpacks a tar archive of images once, into a cache folder, even if several ranks ask for it at the same moment.

1. The folder's name holds a digest of the archive's path, size and time of change, so a changed archive is unpacked
   again.
2. The process that gets the lock unpacks into a hidden folder and then renames it. A folder with the final name is
   therefore complete, and the processes that waited for the lock find it.
3. After an error the hidden folder is removed. If a process is killed, the next one that gets the lock removes it.
"""

from __future__ import annotations

import hashlib
import lzma
import os
import shutil
import tarfile
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from lasgd.errors import ConfigurationError, DataError

LOCK_TIMEOUT_S = 600.0
MAX_GROWTH, ALWAYS_FINE = 50, 100 * 10**6
"""An archive may grow by this factor when it is unpacked, or to this many bytes. Images hardly shrink when packed."""


def default_cache() -> Path:
    """The folder for unpacked archives: $XDG_CACHE_HOME/lasgd, else ~/.cache/lasgd."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "lasgd"


def data_name(archive: Path) -> str:
    """The archive's name without .tar, .tar.xz, .tgz and the like: `cifar10` for cifar10.tar.xz."""
    name = archive.name
    for suffix in (".gz", ".xz", ".bz2", ".tar", ".tgz", ".txz"):
        name = name.removesuffix(suffix)
    return name or archive.name


def unpacked(
    archive: Path,
    cache: Path | None = None,
    check: Callable[[Path], object] = lambda folder: None,
    timeout_s: float = LOCK_TIMEOUT_S,
) -> Path:
    """The folder with the content of `archive`, unpacked now or by an earlier call.

    `check` is called with the unpacked folder; if it raises an error, nothing is kept and the error is passed on.

    Raises DataError where the archive is damaged or of another kind, where a file in it would land outside the folder,
    where the cache cannot be written, and where another process holds the lock for longer than `timeout_s`.
    """
    stat = archive.stat()
    identity = f"{archive.resolve()}\0{stat.st_size}\0{stat.st_mtime_ns}"
    name = f"{data_name(archive)}-{hashlib.sha256(identity.encode(errors='surrogateescape')).hexdigest()[:16]}"
    cache = cache or default_cache()
    target = cache / name
    if target.is_dir():
        return target
    try:
        cache.mkdir(parents=True, exist_ok=True)
        with wait_lock(cache / f".{name}.lock", timeout_s):
            if not target.is_dir():
                _unpack(archive, target, check)
    except OSError as error:
        raise DataError(
            f"{archive}: cannot be unpacked into {cache}: {error}. Make room or make it writable, or choose another "
            "cache folder with the environment variable XDG_CACHE_HOME."
        ) from error
    return target


def _unpack(archive: Path, target: Path, check: Callable[[Path], object]) -> None:
    if not hasattr(tarfile, "data_filter"):
        raise ConfigurationError("unpacking an archive safely needs Python 3.11.4 or newer; unpack it by hand instead")
    prefix = f".{target.name}-"
    for stale in target.parent.glob(f"{prefix}*"):
        shutil.rmtree(stale, ignore_errors=True)
    hidden = Path(tempfile.mkdtemp(prefix=prefix, dir=target.parent))
    try:
        _extract(archive, hidden)
        check(hidden)
        hidden.rename(target)
    except BaseException:  # a KeyboardInterrupt leaves nothing behind either
        shutil.rmtree(hidden, ignore_errors=True)
        raise


def _extract(archive: Path, folder: Path) -> None:
    try:
        with tarfile.open(archive, tarinfo=StrictTarInfo) as tar:
            tar.extractall(folder, filter=_safe_and_small(archive))
            while tar.fileobj and tar.fileobj.read(2**20):  # to the end, where decompressors compare their checksums
                pass
    except tarfile.FilterError as error:
        raise DataError(f"{archive}: refused, because a member is unsafe: {error}") from error
    except (tarfile.TarError, EOFError, lzma.LZMAError, zlib.error) as error:
        raise DataError(
            f"{archive}: is not a tar archive, or is damaged or truncated ({_first_line(error)}). Expected .tar, "
            ".tar.gz, .tar.bz2 or .tar.xz. If it is one of these, download it again."
        ) from error
    except OSError as error:
        # Decompressors report damage as an OSError without a number; a full disk or a missing right has one.
        if error.errno is None:
            raise DataError(f"{archive}: is damaged ({_first_line(error)}); download it again.") from error
        raise


def _safe_and_small(archive: Path) -> Callable[[tarfile.TarInfo, str], tarfile.TarInfo | None]:
    """A filter for members: raises DataError before one is written that makes the whole too large."""
    packed = archive.stat().st_size
    most = max(MAX_GROWTH * packed, ALWAYS_FINE)

    def checked(member: tarfile.TarInfo, path: str) -> tarfile.TarInfo | None:
        if member.offset_data + member.size > most:
            raise DataError(
                f"{archive}: refused, because its {packed / 1e6:,.1f} MB would become more than {most / 1e6:,.0f} MB, "
                f"with {member.name!r}. If it is right that it grows so much, unpack it by hand and name the folder in "
                "its place."
            )
        return tarfile.data_filter(member, path)

    return checked


class StrictTarInfo(tarfile.TarInfo):
    """Raises an error for damage between two files in the archive, which tarfile would take for the end of it."""

    @classmethod
    def fromtarfile(cls, tarfile_: tarfile.TarFile) -> tarfile.TarInfo:  # type: ignore[override]
        """The next file, as tarfile asks for it. Raises ReadError."""
        try:
            return super().fromtarfile(tarfile_)
        except tarfile.EOFHeaderError:  # type: ignore[attr-defined]  # the proper end: a block of zeros
            raise
        except tarfile.HeaderError as error:
            raise tarfile.ReadError(f"{error} at byte {tarfile_.offset}") from error


@contextmanager
def wait_lock(path: Path, timeout_s: float) -> Iterator[None]:
    """Holds an exclusive lock between processes. The lock file is removed when the last process is done with it.

    Raises DataError where another process holds the lock for longer than `timeout_s`.
    """
    import fcntl

    release_process_group = time.monotonic() + timeout_s
    while True:
        file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            while True:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    if time.monotonic() > release_process_group:
                        raise DataError(
                            f"{path}: another process has been unpacking for {timeout_s:.0f} s. If it is stuck, end "
                            "it; or unpack the archive by hand and name the folder in its place."
                        ) from None
                    time.sleep(0.05)
            # The previous holder has removed the file. A lock on a removed file excludes nobody, so try again.
            if _same_file(file, path):
                try:
                    yield
                finally:
                    path.unlink(missing_ok=True)
                return
        finally:
            os.close(file)


def _same_file(file: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file), path.stat())
    except FileNotFoundError:
        return False


def _first_line(error: BaseException) -> str:
    return (str(error).splitlines() or [type(error).__name__])[0].rstrip(":")

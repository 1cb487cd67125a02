"""Reads, writes and deletes checkpoint shards, the files in which each rank stores its state.

Checkpoint 4 of a run with two ranks consists of 000004/rank-0-of-2.pt and 000004/rank-1-of-2.pt.
"""

from __future__ import annotations

import re
import zipfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import torch

from lasgd.library.common.errors import ConfigurationError, LasgdError
from lasgd.library.run_folder.file_utils import atomic_write, find_paths

FORMAT_VERSION = 5
MAX_CREATE_ATTEMPTS = 100


@dataclass(frozen=True)
class ShardStorage:
    """The checkpoint files in `folder` that belong to shard `index` of `num_shards`."""

    folder: Path
    index: int
    num_shards: int

    def path(self, number: int) -> Path:
        """Returns the path of this shard's file in checkpoint `number`."""
        return self.folder / f"{number:06d}" / f"rank-{self.index}-of-{self.num_shards}.pt"

    def save(self, number: int, shard: Mapping[str, Any]) -> None:
        """Writes this shard of checkpoint `number` atomically.

        Raises a LasgdError that names the file on failure.
        """
        self.start_save(number, shard)()

    def start_save(self, number: int, shard: Mapping[str, Any]) -> Callable[[], None]:
        """Hands `shard` to the operating system, after which its tensors may change.

        Raises LasgdError.

        Returns the function that waits for the disk and completes the file. Another thread may call
        it.
        """
        steps = self._save_in_steps(self.path(number), shard)
        next(steps)
        return lambda: next(steps, None)

    def _save_in_steps(self, path: Path, shard: Mapping[str, Any]) -> Iterator[None]:
        try:
            with atomic_write(path) as temporary, _create_file(temporary) as file:
                # Given a path instead of a file object, torch reports a full disk only as a failed
                # assertion.
                torch.save({"version": FORMAT_VERSION, **shard}, file)
                file.flush()
                yield
                if unsafe := torch.serialization.get_unsafe_globals_in_checkpoint(temporary):
                    raise LasgdError(
                        f"{path} was not written, because {', '.join(unsafe)} cannot be loaded "
                        "safely. Keep only tensors and plain Python values in state dicts, or call "
                        "torch.serialization.add_safe_globals"
                    )
        except (LasgdError, OSError, RuntimeError) as error:
            with suppress(OSError):
                path.parent.rmdir()
            if isinstance(error, LasgdError):
                raise
            raise LasgdError(
                f"{path} could not be written: {_cause(error)}; earlier checkpoints are kept."
            ) from error

    def load(self, number: int) -> dict[str, Any]:
        """Loads this shard of checkpoint `number`. See `load_shard`."""
        return load_shard(self.path(number))

    def prune(self, keep: range) -> None:
        """Deletes this shard's files, including partially written ones, of checkpoints whose number is not in `keep`.

        Files from a run with more ranks are assigned to the current shards modulo `num_shards`.
        Folders whose name is not a number, such as a user's backup copy, are ignored.
        """
        for path in find_paths(self.folder, "*/rank-*-of-*.pt") + find_paths(
            self.folder, "*/.rank-*-of-*.pt.*.tmp"
        ):
            number = path.parent.name
            index = path.name.split("-")[1]
            is_assigned = (
                number.isdigit() and index.isdigit() and int(index) % self.num_shards == self.index
            )
            if is_assigned and int(number) not in keep:
                with suppress(OSError):
                    path.unlink()
                    path.parent.rmdir()  # succeeds for the last shard only


class ShardFile(NamedTuple):
    """Describes one file in a folder of checkpoints."""

    number: int
    num_shards: int
    index: int  # pyright: ignore[reportIncompatibleMethodOverride]
    # identifies the ranks that were started together; empty if the file cannot be read
    attempt: str = ""
    samples: int = 0  # of all ranks together
    problem: str = ""  # why the file cannot be read

    def path(self, folder: Path) -> Path:
        """Returns the path of the file in `folder`."""
        return ShardStorage(folder, self.index, self.num_shards).path(self.number)


def list_shards(folder: Path) -> list[ShardFile]:
    """Describes all shards in `folder`, without reading their tensors."""
    files = []
    for path in find_paths(folder, "*/rank-*-of-*.pt"):
        if match := re.fullmatch(
            r"(\d{6,})/rank-(\d+)-of-(\d+)\.pt", f"{path.parent.name}/{path.name}"
        ):
            file = ShardFile(int(match[1]), int(match[3]), int(match[2]))
            try:
                shard = load_shard(path, lazily=True)
                files.append(
                    file._replace(
                        attempt=shard["attempt"], samples=shard["averaging"]["agreed_samples"]
                    )
                )
            except (ConfigurationError, KeyError) as error:
                problem = (
                    str(error)
                    if isinstance(error, ConfigurationError)
                    else f"{path} is not a checkpoint"
                )
                # a running rank may delete it
                files += [file._replace(problem=problem)] if path.exists() else []
    return files


def load_shard(path: Path, lazily: bool = False) -> dict[str, Any]:
    """Loads a shard to the CPU, without executing code from the file.

    `lazily` maps it and skips the checksums.

    Raises ConfigurationError if the file is damaged or has another format version.
    """
    try:
        # torch.save stores a CRC-32 per record, which torch.load ignores
        with zipfile.ZipFile(path) as archive:
            if any(record.compress_type != zipfile.ZIP_STORED for record in archive.infolist()):
                # torch.save never compresses
                raise ValueError("it is compressed, and could expand to any size")
            if not lazily and (record := archive.testzip()):
                raise ValueError(f"damaged: the checksum of record {record} does not match")
        shard = torch.load(path, map_location="cpu", weights_only=True, mmap=lazily)
    except Exception as error:  # a damaged file can raise any exception type
        cause = (
            "truncated or not a checkpoint"
            if isinstance(error, zipfile.BadZipFile)
            else _cause(error)
        )
        raise ConfigurationError(f"{path} cannot be read: {cause}") from error
    if not isinstance(shard, dict) or shard.get("version") != FORMAT_VERSION:
        raise ConfigurationError(f"{path} is not a checkpoint of this version of lasgd")
    return shard


def _create_file(path: Path, attempts: int = MAX_CREATE_ATTEMPTS) -> BinaryIO:
    """Creates the parent folder of `path` and opens the file for writing, retrying if the folder disappears.

    A rank that fails to write its shard removes the empty checkpoint folder, possibly right after
    this rank created it.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        return open(path, "wb")
    except (FileExistsError, FileNotFoundError):
        if not attempts:
            raise
    return _create_file(path, attempts - 1)


def _cause(error: BaseException) -> str:
    """Returns the operating system's message from the exception chain of `error`, or else the error's first line."""
    inner: BaseException | None = error
    while inner is not None:
        if isinstance(inner, OSError) and inner.strerror:
            return inner.strerror
        inner = inner.__cause__ or inner.__context__
    return str(error).splitlines()[0][:200] if str(error) else type(error).__name__

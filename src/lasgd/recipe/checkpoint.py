"""Checkpoints, which consist of one file per rank: checkpoints/000004/rank-0-of-2.pt and rank-1-of-2.pt.

Every rank saves its own part, because replicas, optimizer states and positions differ. All parts of a checkpoint are
taken after the same round, at each rank's next step boundary. Older checkpoints are removed only when all ranks have
said, in the header, that the newer one is on disk and healthy.
"""

from __future__ import annotations

import zipfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import torch

from lasgd.errors import ConfigurationError, LasgdError
from lasgd.recipe.settings import MAY_DIFFER
from lasgd.run_folder.records import atomic_write, complete_checkpoints

VERSION = 3
_ATTEMPTS = 100


class Checkpoints:
    """One rank's parts of the checkpoints in the run folder `out`."""

    def __init__(self, out: Path, rank: int, world_size: int):
        self.folder = out / "checkpoints"
        self.rank, self.world_size = rank, world_size
        self._out = out

    def part(self, number: int) -> Path:
        """The path of this rank's part of a checkpoint."""
        return self.part_of(number, self.rank, self.world_size)

    def part_of(self, number: int, rank: int, ranks: int) -> Path:
        """The path of the part of another rank, or of one when there were another number of `ranks`."""
        return self.folder / f"{number:06d}" / f"rank-{rank}-of-{ranks}.pt"

    def save(self, number: int, state: Mapping[str, Any]) -> None:
        """Saves this rank's part, completely or not at all. Raises LasgdError, naming the file."""
        path = self.part(number)
        try:
            with atomic_write(path) as temporary, _created(temporary) as file:
                # torch gets an open file, because on a full disk its own only reports that an assertion failed.
                torch.save({"version": VERSION, "number": number, **state}, file)
        except (LasgdError, OSError, RuntimeError) as error:
            with suppress(OSError):
                path.parent.rmdir()
            if isinstance(error, LasgdError):
                raise
            raise LasgdError(f"{path} could not be written: {_reason(error)}; earlier checkpoints are kept.") from error

    def numbers(self) -> list[int]:
        """The checkpoints that this rank has saved its part of, in ascending order."""
        folders = (part.parent.name for part in self.folder.glob(f"*/{self.part(0).name}"))
        return sorted(int(name) for name in folders if name.isdigit())

    def usable(self) -> list[tuple[int, int]]:
        """The checkpoints from which this rank could go on: the number of each, and how many ranks it has.

        With as many ranks as now, this rank needs its own part only, and otherwise all of them.
        """
        others = [(number, ranks) for number, ranks in complete_checkpoints(self._out) if ranks != self.world_size]
        return sorted([(number, self.world_size) for number in self.numbers()] + others)

    def load(self, number: int) -> dict[str, Any]:
        """Loads this rank's part, see `load_part`."""
        return self.load_part(self.part(number))

    def load_part(self, path: Path) -> dict[str, Any]:
        """Loads a part on the CPU, without executing code from it. Raises ConfigurationError if damaged."""
        try:
            _check_sums(path)
            state = torch.load(path, map_location="cpu", weights_only=True)
        except Exception as error:  # damaged bytes can cause any of them
            raise ConfigurationError(
                f"rank {self.rank}: the checkpoint {path} cannot be read: {_reason(error)}"
            ) from error
        if not isinstance(state, dict) or state.get("version") != VERSION:
            raise ConfigurationError(f"rank {self.rank}: {path} is no checkpoint of this version of lasgd")
        return state

    def remove_before(self, number: int) -> None:
        """Removes this rank's parts of checkpoints older than `number`."""
        _remove(path for path in self._files() if int(path.parent.name) < number)

    def remove_unfinished(self) -> None:
        """Removes files that this rank was writing when it was killed."""
        _remove(self._files(".rank-*-of-*.pt.*.tmp"))

    def remove_after(self, number: int) -> None:
        """Removes this rank's parts of checkpoints newer than `number`, from which the run continues."""
        _remove(path for path in self._files() if int(path.parent.name) > number)

    def _files(self, name: str = "rank-*-of-*.pt") -> Iterator[Path]:
        """This rank's parts, and its share of those of ranks that are no more."""
        for path in self.folder.glob(f"[0-9]*/{name}"):
            rank = path.name.split("-")[1]
            is_copy = not path.parent.name.isdigit()  # that somebody has made
            if rank.isdigit() and int(rank) % self.world_size == self.rank and not is_copy:
                yield path


def _remove(paths: Iterable[Path]) -> None:
    """Removes the files, and their folders if they are empty then."""
    for path in list(paths):
        with suppress(OSError):
            path.unlink()
        with suppress(OSError):
            path.parent.rmdir()


def _created(path: Path) -> BinaryIO:
    """Opens a new file for writing, in a folder that another rank may be removing.

    A rank that cannot save its part removes the checkpoint's folder if it is empty, which may be just after this rank
    has made it. Each rank does so once, so more attempts than ranks are enough.
    """
    for _ in range(_ATTEMPTS):
        # If the folder is removed at the wrong moment, mkdir says that it exists, or open that it does not.
        with suppress(FileExistsError, FileNotFoundError):
            return _opened(path)
    return _opened(path)


def _opened(path: Path) -> BinaryIO:
    path.parent.mkdir(parents=True, exist_ok=True)
    return open(path, "wb")


def _check_sums(path: Path) -> None:
    """Raises ValueError if bytes are missing or have changed.

    torch.save writes a zip archive with a CRC-32 of every record, but torch.load does not compare it.
    """
    try:
        with zipfile.ZipFile(path) as records:
            damaged = records.testzip()
    except zipfile.BadZipFile as error:
        raise ValueError(f"truncated, damaged, or no checkpoint ({error})") from error
    if damaged is not None:
        raise ValueError(f"damaged: the bytes of its record {damaged} have changed")


def common_checkpoints(usable_of_ranks: Sequence[Sequence[Sequence[int]]], folder: Path) -> list[tuple[int, int]]:
    """The checkpoints that every rank can use, newest first, with their numbers of ranks: see `Checkpoints.usable`.

    Raises ConfigurationError if there are none.
    """
    usable = [{(number, ranks) for number, ranks in of_rank} for of_rank in usable_of_ranks]
    common = set.intersection(*usable)
    if common:
        return sorted(common, reverse=True)
    have = "; ".join(
        f"rank {rank}: {sorted(number for number, _ in found) or 'none'}" for rank, found in enumerate(usable)
    )
    raise ConfigurationError(
        f"no checkpoint in {folder} is complete ({have}). If the ranks are on several hosts, copy all parts into this "
        "folder on each of them"
    )


def check_same_run(stored: Mapping[str, Any], now: Mapping[str, Any], folder: Path) -> None:
    """Raises ConfigurationError if the checkpoint's run had other settings than this one."""
    before = stored["settings"]
    for name in sorted(before.keys() | now.keys()):
        if name not in MAY_DIFFER and before.get(name) != now.get(name):
            raise ConfigurationError(
                f"the checkpoint in {folder} is of a run with {name}={before.get(name)!r}, this one has "
                f"{name}={now.get(name)!r}. Resume the run with the settings that it had"
            )


def _reason(error: BaseException) -> str:
    """The system's reason, even if torch has wrapped it in an error of its own; otherwise the first line of `error`."""
    inner: BaseException | None = error
    while inner is not None:
        if isinstance(inner, OSError) and inner.strerror:
            return inner.strerror
        inner = inner.__cause__ or inner.__context__
    return str(error).splitlines()[0][:200] if str(error) else type(error).__name__


def copied(state: Any) -> Any:
    """A deep copy of a state dict, with all tensors on the CPU, so that training can continue while it is saved."""
    if isinstance(state, torch.Tensor):
        return state.detach().to("cpu", copy=True)
    if isinstance(state, Mapping):
        return {key: copied(value) for key, value in state.items()}
    if isinstance(state, list | tuple):
        return type(state)(copied(value) for value in state)
    return state

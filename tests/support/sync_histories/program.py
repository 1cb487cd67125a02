"""A training that saves in several styles, and checks what it loads."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from lasgd.launcher.ddp.folder_access import FolderAccess
from sync_histories.disks import Disk

STYLES = ("folders", "in place", "renamed", "renamed from one name", "swapped")
CHECKPOINT_BYTES = 200


class Checkpoint(NamedTuple):
    """Each of its files holds all this, and its own name."""

    step: int = 0
    serial: int = 0
    ranks: int = 0
    samples: tuple[str, ...] = ()
    """The other files that rank 0 had written by then."""

    @property
    def contents(self) -> dict[str, bytes]:
        names = ["model", *(f"shard-{rank}" for rank in range(self.ranks))] if self.ranks else []
        return {name: json.dumps([name, *self]).encode().ljust(CHECKPOINT_BYTES) for name in names}


def find_folders(root: Path) -> list[Path]:
    """Returns the folders of all checkpoints, with the newest last."""
    return sorted([*root.glob("checkpoint-*"), *root.glob("last")])


def read(folder: Path) -> Checkpoint:
    """Raises AssertionError for a checkpoint that is incomplete or mixed."""
    try:
        _, step, serial, ranks, samples = json.loads((folder / "model").read_bytes())
        checkpoint = Checkpoint(step, serial, ranks, tuple(samples))
        for name, content in checkpoint.contents.items():
            assert (folder / name).read_bytes() == content, f"mixed: {name} of {folder}"
    except (OSError, ValueError) as error:
        raise AssertionError(f"mixed: {folder} is incomplete: {error}") from None
    return checkpoint


def load(root: Path) -> Checkpoint:
    """Checks all checkpoints, and returns the newest."""
    checkpoints = [Checkpoint(), *map(read, find_folders(root))]
    assert not any(root.glob("tmp*")), f"mixed: {root} has the folder of an unfinished save"
    for name in checkpoints[-1].samples:
        assert (root / "samples" / name).exists(), f"mixed: {root} lacks the sample {name}"
    return checkpoints[-1]


class Program:
    """One rank on each disk. Its generators yield between two writes."""

    def __init__(self, disks: Sequence[Disk], style: str, required: set[bytes], syncs: bool):
        """It adds what it writes to `required`, and takes out what it deletes."""
        self._disks = disks
        self._root = disks[0].root
        self._style = style
        self._required = required
        self._syncs = syncs
        self._access = FolderAccess(self._root, 0, lambda *_: 0, print)

    def log(self, step: int) -> None:
        for rank, disk in enumerate(self._disks):
            with disk.acting():
                disk.write(disk.root / f"log-{rank}", b".", False, "ab")
                disk.write(disk.root / "status", b"%d" % step, False)

    def write_sample(self, name: str) -> None:
        for disk in self._disks:
            (disk.root / "samples").mkdir(exist_ok=True)
        self._write(self._disks[0], self._root / "samples" / name, name.encode())

    def remove_empty_folders(self) -> None:
        for disk in self._disks:
            with contextlib.suppress(OSError):
                (disk.root / "samples").rmdir()

    def save(self, step: int, serial: int) -> Iterator[Checkpoint]:
        samples = tuple(sorted(path.name for path in self._root.glob("samples/*")))
        checkpoint = Checkpoint(step, serial, len(self._disks), samples)
        final = "last" if self._style in ("in place", "swapped") else f"checkpoint-{step:04}"
        names = {"renamed": f"tmp-{step}", "renamed from one name": "tmp", "swapped": "tmp"}
        first = names.get(self._style, final)
        if self._style == "in place":
            self._forget(self._root / final)
        for name, content in reversed(checkpoint.contents.items()):
            disk = self._disks[0 if name == "model" else int(name.removeprefix("shard-"))]
            for length in (len(content) // 2, len(content)):
                self._write(disk, disk.root / first / name, content[:length])
                yield checkpoint
        if first != final:
            if (self._root / final).exists():
                self._rename(final, "previous")
            self._rename(first, final)
            yield checkpoint
        for folder in [*find_folders(self._root)[:-2], *self._root.glob("previous")]:
            self._forget(folder)
            with self._disks[0].acting():
                shutil.rmtree(folder)
            yield checkpoint

    def _write(self, disk: Disk, path: Path, content: bytes) -> None:
        if path.exists():
            self._required.discard(path.read_bytes())
        with disk.acting():
            disk.write(path, content, self._syncs)
        self._required.add(content)

    def _rename(self, source: str, target: str) -> None:
        with self._disks[0].acting():
            (self._root / source).rename(self._root / target)
            self._access.note_rename(None, self._root / source, self._root / target)

    def _forget(self, folder: Path) -> None:
        """In a shared folder, the files of all ranks would go with those of rank 0."""
        for path in folder.glob("*"):
            self._required.discard(path.read_bytes())
            _, step, serial, ranks, samples = json.loads(path.read_bytes())
            checkpoint = Checkpoint(step, serial, ranks, tuple(samples))
            self._required.difference_update(checkpoint.contents.values())

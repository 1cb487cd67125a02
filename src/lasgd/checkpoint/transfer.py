"""Sends the newest checkpoint to the ranks that lack it, so that hosts need no shared file system."""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import tempfile
import weakref
import zlib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Any

import torch

from lasgd.errors import ConfigurationError, PeerError, format_ranks
from lasgd.rendezvous.group import RankGroup

CHUNK_BYTES = 4 * 2**20

_exchanges: weakref.WeakKeyDictionary[RankGroup, dict[str, Iterator[int]]] = weakref.WeakKeyDictionary()
"""Numbers the exchanges of each group and generation, because a topic can be used only once."""


def wait_gather(group: RankGroup, value: Any, timeout_s: float) -> list[Any]:
    """Returns the JSON-serializable `value` of every member of `group`. Collective."""
    number = next(_exchanges.setdefault(group, {}).setdefault(group.rendezvous.generation, itertools.count()))
    payloads = group.wait_exchange(f"checkpoint/{number}", json.dumps(value).encode(), timeout_s)
    return [json.loads(payload) for payload in payloads]


def wait_newest(
    group: RankGroup, offer: tuple[int, Path] | None, scratch: Path, timeout_s: float, is_wanted: bool = True
) -> Path | None:
    """Returns a local path to the newest checkpoint that any rank offers, or None if there is none. Collective.

    Args:
        group: The ranks. None of them may be joining a run in progress.
        offer: The number of samples of this rank's newest checkpoint, and its file or folder.
        scratch: The folder in which a received copy is stored, under a new subfolder. The caller deletes it.
        timeout_s: The timeout of each exchange and of each chunk of 4 MiB.
        is_wanted: If False, this rank only helps with the transfer, and the result is None.

    Raises:
        ConfigurationError: If a file cannot be read or stored.
        PeerError: If another rank fails.
    """
    all_samples = wait_gather(group, offer[0] if offer else -1, timeout_s)
    if (newest := max(all_samples)) < 0:
        return None
    path = Path(offer[1]) if offer and offer[0] == newest else None
    if group.world_size == 1:
        return path if is_wanted else None
    try:
        replies = wait_gather(group, [path and _list_files(path), is_wanted], timeout_s)
        source, files = group.members[all_samples.index(newest)], replies[all_samples.index(newest)][0]
        receivers = [r for r, (own, wants) in zip(group.members, replies, strict=True) if wants and own != files]
        if group.rank in receivers:
            Path(scratch).mkdir(parents=True, exist_ok=True)
            folder = Path(tempfile.mkdtemp(prefix=".received-", dir=scratch))
            path = folder / PurePosixPath(files[0][0]).parts[0]
        if receivers and group.rank in (source, receivers[0]):
            size = f"{sum(size for _, size, _ in files) / 1e6:,.2f} MB"
            logging.getLogger("lasgd").warning(
                f"rank {source} sends a checkpoint of {size} to {format_ranks(receivers)}"
            )
        for name, size, _ in files if receivers else ():
            if PurePosixPath(name).is_absolute() or ".." in PurePosixPath(name).parts:
                raise PeerError(f"rank {source} offers a checkpoint with the invalid file name {name!r}")
            mode = "rb" if group.rank == source else "wb" if group.rank in receivers else None
            _wait_broadcast_file(group, source, path.parent / name if path and mode else None, size, timeout_s)
    except OSError as error:
        raise ConfigurationError(f"rank {group.rank}: the checkpoint could not be transferred: {error}") from error
    return path if is_wanted else None


def _list_files(path: Path) -> list[tuple[str, int, int]]:
    """Returns the name relative to the parent of `path`, the size and the CRC-32 of each file at or below `path`."""
    files = []
    for each in sorted(filter(Path.is_file, [path, *path.rglob("*")])):
        crc = 0
        with open(each, "rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                crc = zlib.crc32(chunk, crc)
        files.append((each.relative_to(path.parent).as_posix(), each.stat().st_size, crc))
    if not files:
        raise FileNotFoundError(f"{path} holds no file")
    return files


def _wait_broadcast_file(group: RankGroup, source: int, path: Path | None, size: int, timeout_s: float) -> None:
    """Copies the file `path` of rank `source` to `path` on the other ranks. A rank without a path discards it."""
    is_source, buffer = group.rank == source, torch.empty(min(size, CHUNK_BYTES), dtype=torch.uint8)
    if path is not None:
        path.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.nullcontext() if path is None else open(path, "rb" if is_source else "wb") as file:
        for begin in range(0, size, CHUNK_BYTES):
            chunk = buffer[: size - begin]
            if file is not None and is_source:
                file.readinto(chunk.numpy().data)  # pyright: ignore[reportAttributeAccessIssue]
            group.wait_broadcast(chunk, source, timeout_s)
            if file is not None and not is_source:
                file.write(chunk.numpy().data)

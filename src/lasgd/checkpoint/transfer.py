"""Sends the newest checkpoint to the ranks that lack it, so that hosts need no shared file system.

Files are split where their tensors begin, so that a rank need not receive tensors that its model has already.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import re
import shutil
import struct
import unicodedata
import zipfile
from collections.abc import Sequence
from pathlib import Path, PurePosixPath
from typing import Annotated, Any

import numpy as np
import torch
from msgspec import Meta
from torch import Tensor, nn

from lasgd.core.flat_layout import local_tensor
from lasgd.errors import ConfigurationError
from lasgd.protocol import Label, PositiveCount, require
from lasgd.rendezvous.group import RankGroup
from lasgd.runtime.membership.broadcast import MAX_CHUNK_BYTES, Pieces, digest, wait_copied

MIN_TENSOR_BYTES = 1024
"""Smaller tensors are not looked up, because their digests would cost too much in comparison."""
MAX_FILES, MAX_PARTS, MAX_FOLDER_DEPTH, MAX_NAME_BYTES = 10_000, 2**20, 16, 255
MAX_SHARE_OF_DISK = 0.9
"""A received checkpoint may take this share of the free space."""

Listing = Annotated[list[tuple[str, list[PositiveCount]]], Meta(max_length=MAX_FILES)]
"""The files of a checkpoint: each one's relative path with forward slashes, and the sizes of its parts in bytes."""

_SPECIAL_CHARACTERS = re.compile(r'[<>:"/\\|?*]|[. ]\Z')  # Windows ignores a final dot or space
_DEVICE_NAME = re.compile(r"(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[0-9¹²³]) *(\..*)?", re.IGNORECASE)


def wait_newest(
    group: RankGroup,
    offer: tuple[int, Path] | None,
    scratch: Path,
    timeout_s: float,
    models: Sequence[nn.Module] = (),
    is_wanted: bool = True,
) -> Path | None:
    """Returns a local path to the newest checkpoint that any rank offers, or None if there is none. Collective.

    Args:
        group: The ranks. None of them may be joining a run in progress.
        offer: The number of samples of this rank's newest checkpoint, and its file or folder.
        scratch: The folder in which a received copy is stored, under a subfolder. The caller deletes it. A call that is
            repeated after a failure continues to fill the same copy.
        timeout_s: The timeout of each exchange and of each chunk.
        models: Tensors of these modules and of this rank's own checkpoint are not sent.
        is_wanted: If False, this rank only helps with the transfer, and the result is None.

    Raises:
        ConfigurationError: If a file cannot be read or stored.
        PeerError: If another rank fails.
    """
    all_samples = group.wait_gather("checkpoint", offer[0] if offer else -1, timeout_s, schema=int)
    if (newest := max(all_samples)) < 0:
        return None
    path, source = offer and Path(offer[1]), group.members[all_samples.index(newest)]
    if group.world_size == 1:
        return path if is_wanted else None
    try:
        files = _list_files(path) if path else []
        own = [part for name, sizes in files for part in _map(path.parent / name, sizes, "c")] if path else []
        pieces = Pieces(own)
        summary = digest(json.dumps([files, pieces.summary]).encode()).hex() if offer and offer[0] == newest else ""
        replies = group.wait_gather("checkpoint", [summary, is_wanted], timeout_s, schema=tuple[Label, bool])
        wanted = replies[group.members.index(source)][0]
        if any(wants and each != wanted for each, wants in replies):
            offered = [(portable_path(name), sizes) for name, sizes in files if group.rank == source]
            listing = group.wait_gather("checkpoint", offered, timeout_s, schema=Listing)[all_samples.index(newest)]
            if is_wanted and summary != wanted:
                # The name is computed here, so no character of it comes from another rank.
                key = digest(json.dumps([listing, wanted]).encode())[4:12].hex()
                folder = Path(scratch) / f".received-{group.rank}-{key}"
                path, parts = create_files(folder, listing, f"rank {source}")
                pieces = Pieces(parts)
            elif group.rank != source:
                pieces = Pieces([])
            state = [value for model in models for value in model.state_dict().values()]
            known = [local_tensor(value) for value in state if isinstance(value, Tensor) and not value.is_meta]
            wait_copied(group, pieces, source, "a checkpoint", timeout_s, known + own)
    except OSError as error:
        raise ConfigurationError(f"rank {group.rank}: the checkpoint could not be transferred: {error}") from error
    return path if is_wanted else None


def portable_path(name: str) -> str:
    """Returns a relative path that stays below its folder on every operating system. It is `name` if that does."""
    parts = []
    for part in name.split("/"):
        part = "".join(character if character.isprintable() else "_" for character in part)
        part = _SPECIAL_CHARACTERS.sub("_", part)
        parts.append(f"_{part}" if not part or _DEVICE_NAME.fullmatch(part) else part)
    return "/".join(parts)


def create_files(folder: Path, listing: Listing, sender: str) -> tuple[Path, list[Tensor]]:
    """Creates the files that `sender` has listed below `folder`. Returns the checkpoint's path and the mapped parts.

    Raises MalformedMessageError before creating anything if the listing is invalid, and OSError if it does not fit.
    """
    _check_listing(listing, sender)
    missing_bytes, root = 0, folder.parent.resolve() / folder.name
    for name, sizes in listing:
        path = root / name
        if path.resolve() != path:
            raise OSError(f"{folder / name} is or lies below a symbolic link")
        missing_bytes += sum(sizes) - (path.stat().st_size if path.exists() else 0)
    folder.parent.mkdir(parents=True, exist_ok=True)
    if missing_bytes > MAX_SHARE_OF_DISK * (free_bytes := shutil.disk_usage(folder.parent).free):
        raise OSError(f"that of {sender} needs {missing_bytes:,} bytes, and {folder.parent} has {free_bytes:,} free")
    parts = [part for name, sizes in listing for part in _create(folder / name, sizes)]
    return folder / PurePosixPath(listing[0][0]).parts[0], parts


def _check_listing(listing: Listing, sender: str) -> None:
    what, names = "the files of a checkpoint", [name for name, _ in listing]
    for name in names:
        parts = name.split("/")
        is_valid = name == portable_path(name) and len(parts) <= MAX_FOLDER_DEPTH
        is_valid = is_valid and all(len(part.encode()) <= MAX_NAME_BYTES for part in parts)
        require(is_valid, sender, what, f"the file name {name!r} is invalid")
    require(len({name.partition("/")[0] for name in names}) == 1, sender, what, "they are not one file or folder")
    distinct = {unicodedata.normalize("NFC", name).casefold() for name in names}  # as macOS and Windows compare them
    require(len(distinct) == len(names), sender, what, "a file is listed twice")
    require(sum(len(sizes) for _, sizes in listing) <= MAX_PARTS, sender, what, "they have too many parts")


def _list_files(path: Path) -> list[tuple[str, list[int]]]:
    """Returns the name relative to the parent of `path`, and the sizes of the parts, of each file at or below it."""
    files = sorted(filter(Path.is_file, [path, *path.rglob("*")]))
    if not files:
        raise FileNotFoundError(f"{path} holds no file")
    return [(each.relative_to(path.parent).as_posix(), _part_sizes(each)) for each in files]


def _part_sizes(path: Path) -> list[int]:
    """Splits a file of `torch.save` or safetensors where tensors begin and end. Any other file is a single part."""
    size, spans = path.stat().st_size, []
    with open(path, "rb") as file, contextlib.suppress(zipfile.BadZipFile, struct.error, ValueError, KeyError):
        if path.suffix == ".safetensors":
            begin = 8 + int.from_bytes(file.read(8), "little")
            entries: dict[str, Any] = json.loads(file.read(min(size, begin - 8)))
            spans = [[begin + at for at in entries[name]["data_offsets"]] for name in entries.keys() - {"__metadata__"}]
        else:
            for record in zipfile.ZipFile(file).infolist():
                file.seek(record.header_offset + 26)  # the lengths of the two fields between the header and the data
                begin = record.header_offset + 30 + sum(struct.unpack("<HH", file.read(4)))
                spans.append([begin, begin + record.compress_size])
    cuts = {at for span in spans if span[1] - span[0] >= MIN_TENSOR_BYTES for at in span if 0 < at < size}
    return [end - begin for begin, end in itertools.pairwise(sorted({0, size, *cuts}))]


def _map(path: Path, sizes: list[int], mode: Any) -> Sequence[Tensor]:
    return torch.from_numpy(np.memmap(path, mode=mode)).split(sizes) if sizes else ()


def _create(path: Path, sizes: list[int]) -> Sequence[Tensor]:
    """Maps a file for writing. It is filled with zeros first, because a full disk would crash a write to the map."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "ab") as file:
        for begin in range(file.tell(), total := sum(sizes), MAX_CHUNK_BYTES):
            file.write(bytes(min(MAX_CHUNK_BYTES, total - begin)))
    return _map(path, sizes, "r+")

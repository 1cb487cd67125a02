"""Sends the newest checkpoint to the ranks that lack it, so that hosts need no shared file system.

The file is split where its tensors begin, so that a rank need not receive tensors that its model
has already.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import shutil
import struct
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import torch
from msgspec import Meta
from torch import Tensor, nn

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.common.protocol import Label, PositiveCount, require
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core.flat_layout import local_tensor
from lasgd.library.runtime.membership.broadcast import MAX_CHUNK_BYTES, Pieces, digest, wait_copied

MIN_TENSOR_BYTES = 1024
"""Smaller tensors are not looked up, because their digests would cost too much in comparison."""
MAX_PARTS = 2**20
MAX_SHARE_OF_DISK = 0.9
"""A received checkpoint may take this share of the free space."""

PartSizes = Annotated[list[PositiveCount], Meta(max_length=MAX_PARTS)]
"""The sizes in bytes of the consecutive parts of a file."""


def wait_newest(
    group: RankGroup,
    offer: tuple[int, Path] | None,
    scratch: Path,
    timeout_s: float,
    models: Sequence[nn.Module] = (),
    is_wanted: bool = True,
) -> Path | None:
    """Returns a local path to the newest checkpoint that any rank offers, or None if there is none.

    Collective.

    Args:
        group: The ranks. None of them may be joining a run in progress.
        offer: The number of samples of this rank's newest checkpoint, and its file.
        scratch: The folder in which a received copy is stored, under a subfolder. The caller
            deletes it. A call that is repeated after a failure continues to fill the same copy.
        timeout_s: The timeout of each exchange and of each chunk.
        models: Tensors of these modules and of this rank's own checkpoint are not sent.
        is_wanted: If False, this rank only helps with the transfer, and the result is None.

    Raises:
        ConfigurationError: If the file cannot be read or stored.
        PeerError: If another rank fails.
    """
    all_samples = group.wait_gather("checkpoint", offer[0] if offer else -1, timeout_s, schema=int)
    if (newest := max(all_samples)) < 0:
        return None
    path = offer and Path(offer[1])
    source = group.members[all_samples.index(newest)]
    if group.world_size == 1:
        return path if is_wanted else None
    try:
        own_sizes = _part_sizes(path) if path else []
        own = list(_map(path, own_sizes, "c")) if path else []
        pieces = Pieces(own)
        summary = ""
        if offer and offer[0] == newest:
            summary = digest(json.dumps([own_sizes, pieces.summary]).encode()).hex()
        replies = group.wait_gather(
            "checkpoint", [summary, is_wanted], timeout_s, schema=tuple[Label, bool]
        )
        wanted = replies[group.members.index(source)][0]
        if any(wants and each != wanted for each, wants in replies):
            offered = own_sizes if group.rank == source else []
            sizes = group.wait_gather("checkpoint", offered, timeout_s, schema=PartSizes)[
                all_samples.index(newest)
            ]
            require(sizes, f"rank {source}", "a checkpoint", "it is empty")
            if is_wanted and summary != wanted:
                # The name is computed here, so no character of it comes from another rank.
                key = digest(json.dumps([sizes, wanted]).encode())[4:12].hex()
                path = Path(scratch) / f".received-{group.rank}-{key}" / "shard.pt"
                pieces = Pieces(list(create_file(path, sizes, f"rank {source}")))
            elif group.rank != source:
                pieces = Pieces([])
            state = [value for model in models for value in model.state_dict().values()]
            known = [
                local_tensor(value)
                for value in state
                if isinstance(value, Tensor) and not value.is_meta
            ]
            wait_copied(group, pieces, source, "a checkpoint", timeout_s, known + own)
    except OSError as error:
        raise ConfigurationError(
            f"rank {group.rank}: the checkpoint could not be transferred: {error}"
        ) from error
    return path if is_wanted else None


def create_file(path: Path, sizes: list[int], sender: str) -> Sequence[Tensor]:
    """Creates the folder and the file for the checkpoint of `sender`, and returns the file's parts, mapped for writing.

    Raises OSError before creating either if one of them is a symbolic link, or if the file does not
    fit on the disk.
    """
    if path.is_symlink() or path.parent.is_symlink():
        raise OSError(f"{path} is or lies below a symbolic link")
    scratch = path.parent.parent
    total_bytes = sum(sizes)
    scratch.mkdir(parents=True, exist_ok=True)
    existing_bytes = path.stat().st_size if path.exists() else 0
    missing_bytes = total_bytes - existing_bytes
    free_bytes = shutil.disk_usage(scratch).free
    if missing_bytes > MAX_SHARE_OF_DISK * free_bytes:
        raise OSError(
            f"that of {sender} needs {missing_bytes:,} bytes, and {scratch} has {free_bytes:,} free"
        )
    path.parent.mkdir(exist_ok=True)
    # The file is filled with zeros first, because a full disk would crash a write to the map.
    with open(path, "ab") as file:
        for begin in range(existing_bytes, total_bytes, MAX_CHUNK_BYTES):
            file.write(bytes(min(MAX_CHUNK_BYTES, total_bytes - begin)))
    return _map(path, sizes, "r+")


def _part_sizes(path: Path) -> list[int]:
    """Splits a file of `torch.save` where tensors begin and end.

    A damaged file may be a single part.
    """
    size = path.stat().st_size
    spans = []
    with (
        open(path, "rb") as file,
        contextlib.suppress(zipfile.BadZipFile, struct.error, ValueError),
    ):
        for record in zipfile.ZipFile(file).infolist():
            # the lengths of the two fields between the header and the data
            file.seek(record.header_offset + 26)
            begin = record.header_offset + 30 + sum(struct.unpack("<HH", file.read(4)))
            spans.append([begin, begin + record.compress_size])
    cuts = {
        at
        for span in spans
        if span[1] - span[0] >= MIN_TENSOR_BYTES
        for at in span
        if 0 < at < size
    }
    return [end - begin for begin, end in itertools.pairwise(sorted({0, size, *cuts}))]


def _map(path: Path, sizes: list[int], mode: Any) -> Sequence[Tensor]:
    return torch.from_numpy(np.memmap(path, mode=mode)).split(sizes) if sizes else ()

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
from dataclasses import dataclass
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

RECEIVED_PREFIX = ".received-"
"""The name of a folder with a received file begins with this."""

# The local header of a ZIP record has 30 bytes. Its last four are the lengths of the name and of
# the extra field, which lie between the header and the data.
_ZIP_HEADER_BYTES = 30
_ZIP_LENGTHS = struct.Struct("<HH")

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
    """Returns a local path to the newest checkpoint that any rank offers, if any. Collective.

    Args:
        group: The ranks. None of them may be joining a run in progress.
        offer: The number of samples of this rank's newest checkpoint, and its file.
        scratch: The folder in which a received copy is stored, under a subfolder. The caller
            deletes it. A call that is repeated after a failure continues to fill the same copy.
        timeout_s: The timeout of each exchange and of each chunk.
        models: Tensors of these modules and of this rank's own checkpoint are not sent.
        is_wanted: If False, this rank only helps with the transfer, and the result is None.

    Raises:
        ConfigurationError: If the file cannot be read or stored, or not safely with this PyTorch.
        PeerError: If another rank fails.
    """
    own_samples, own_path = offer or (-1, None)
    all_samples = group.wait_gather("checkpoint", own_samples, timeout_s, schema=int)
    newest = max(all_samples)
    if newest < 0:
        return None
    path = own_path
    if group.world_size > 1:
        source = group.members[all_samples.index(newest)]
        transfer = _FileTransfer(group, source, Path(scratch), timeout_s, models, is_wanted)
        try:
            path = transfer.wait_file(own_path, is_newest=own_samples == newest)
        except OSError as error:
            raise ConfigurationError(
                f"rank {group.rank}: the checkpoint could not be transferred: {error}"
            ) from error
    return path if is_wanted else None


@dataclass
class _FileTransfer:
    """One rank's part in copying the file of rank `source` to the ranks that want it."""

    group: RankGroup
    source: int
    scratch: Path
    timeout_s: float
    models: Sequence[nn.Module]
    is_wanted: bool

    def wait_file(self, path: Path | None, is_newest: bool) -> Path | None:
        """Returns the received file, or this rank's own `path` if it needs none. Collective."""
        group = self.group
        source_index = group.members.index(self.source)
        own_sizes = []
        own_parts = []
        if path is not None:
            own_sizes = _part_sizes(path)
            own_parts = list(_map(path, own_sizes, "c"))  # copy-on-write, so the file is safe
        pieces = Pieces(own_parts)

        # Files with equally many samples may still differ, so the ranks compare their contents.
        summary = ""
        if is_newest:
            summary = digest(json.dumps([own_sizes, pieces.summary]).encode()).hex()
        replies = group.wait_gather(
            "checkpoint", [summary, self.is_wanted], self.timeout_s, schema=tuple[Label, bool]
        )
        source_summary, _ = replies[source_index]
        # All ranks have the same replies, so they return here together, as with a shared disk.
        if not any(wants and other != source_summary for other, wants in replies):
            return path

        offered = own_sizes if group.rank == self.source else []
        all_sizes = group.wait_gather("checkpoint", offered, self.timeout_s, schema=PartSizes)
        sizes = all_sizes[source_index]
        require(sizes, f"rank {self.source}", "a checkpoint", "it is empty")
        if self.is_wanted and summary != source_summary:
            path = self._received_path(sizes, source_summary)
            pieces = Pieces(list(create_file(path, sizes, f"rank {self.source}")))
        elif group.rank != self.source:
            pieces = Pieces([])  # it needs nothing, but must take part in the collectives
        known = self._model_tensors() + own_parts
        wait_copied(group, pieces, self.source, "a checkpoint", self.timeout_s, known)
        return path

    def _received_path(self, sizes: list[int], summary: str) -> Path:
        # The name is computed here, so no character of it comes from another rank. It depends on
        # the contents, so that a repeated transfer continues to fill the same file.
        key = digest(json.dumps([sizes, summary]).encode())[4:12].hex()
        return self.scratch / f"{RECEIVED_PREFIX}{self.group.rank}-{key}" / "shard.pt"

    def _model_tensors(self) -> list[Tensor]:
        tensors = []
        for model in self.models:
            for value in model.state_dict().values():
                if isinstance(value, Tensor) and not value.is_meta:
                    tensors.append(local_tensor(value))
        return tensors


def create_file(path: Path, sizes: list[int], sender: str) -> Sequence[Tensor]:
    """Creates the file for the checkpoint of `sender`, and returns its parts, mapped for writing.

    Raises OSError before creating the file or its folder if one of them is a symbolic link, or if
    the file does not fit on the disk.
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
            header_end = record.header_offset + _ZIP_HEADER_BYTES
            file.seek(header_end - _ZIP_LENGTHS.size)
            begin = header_end + sum(_ZIP_LENGTHS.unpack(file.read(_ZIP_LENGTHS.size)))
            spans.append((begin, begin + record.compress_size))

    cuts = {0, size}
    for begin, end in spans:
        if end - begin >= MIN_TENSOR_BYTES:
            # The records of a damaged file may lie outside of it.
            cuts.update(offset for offset in (begin, end) if 0 < offset < size)
    return [end - begin for begin, end in itertools.pairwise(sorted(cuts))]


def _map(path: Path, sizes: list[int], mode: Any) -> Sequence[Tensor]:
    if not sizes:  # an empty file cannot be mapped
        return ()
    return torch.from_numpy(np.memmap(path, mode=mode)).split(sizes)

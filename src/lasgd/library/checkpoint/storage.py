"""Writes, reads and deletes checkpoints.

A checkpoint is the file SAMPLES.safetensors. Its metadata has the version of the format, the
`Contents` as JSON, and a checksum of those and of the tensors.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import safetensors
import torch
from torch import Tensor

from lasgd.library.checkpoint.encoding import decode_state
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.common.protocol import Count, Seconds, decode_text
from lasgd.library.run_folder.file_utils import find_checkpoints
from lasgd.library.run_folder.model_file import save_tensors
from lasgd.library.runtime.data.batch_iterator import LoopPosition

FORMAT_VERSION = "7"


class Contents(msgspec.Struct):
    """All of a checkpoint except its tensors."""

    samples: Count
    elapsed_s: Seconds
    round: Count
    position: LoopPosition
    budget: tuple[float | None, float | None]  # in samples and in seconds
    hyperparameters: str  # those with which the run began
    shapes: list[list[int]]  # those of the model's parameters
    states: dict[str, Any]  # the result of `encode_state` for each object, by name
    has_joined: bool = False  # whether the rank that saved it had joined a run in progress


class Checkpoint(NamedTuple):
    """A file that has been read and verified."""

    path: Path
    checksum: int
    part_sizes: list[int]  # the bytes of its header, and of each tensor that follows
    contents: Contents
    states: dict[str, Any]  # the decoded states, whose tensors are mapped from the file


def write_checkpoint(folder: Path, contents: Contents, tensors: Mapping[str, Tensor]) -> None:
    """Writes a checkpoint atomically, and then deletes all earlier ones but the last.

    Checkpoints with more samples are never deleted. Raises LasgdError or OSError.
    """
    text = json.dumps(msgspec.to_builtins(contents))
    metadata = {"lasgd": FORMAT_VERSION, "contents": text, "crc32": str(_checksum(text, tensors))}
    path = folder / f"{contents.samples:015d}.safetensors"
    folder.mkdir(exist_ok=True)
    save_tensors(path, tensors, metadata)

    earlier = [other for other in find_checkpoints(folder) if other.name < path.name]
    # Temporary files remain of received checkpoints, and of processes that were killed.
    for outdated in [*earlier[:-1], *folder.glob(".*tmp*")]:
        with suppress(OSError):  # Windows does not delete a file that a rank is reading
            outdated.unlink()


def read_checkpoint(path: Path) -> Checkpoint:
    """Reads a file that may come from another machine. Raises ConfigurationError."""
    try:
        return _read(path)
    except Exception as error:  # a damaged file can raise any type of exception
        cause = decode_text(str(error).encode(errors="replace"))
        raise ConfigurationError(f"{path} cannot be read: {cause}") from error


def _read(path: Path) -> Checkpoint:
    if path.suffix == ".pt":
        raise ValueError("an earlier version of lasgd has saved it, in another format")
    with safetensors.safe_open(path, framework="pt") as file:
        metadata = file.metadata() or {}
        if metadata.get("lasgd") != FORMAT_VERSION:
            raise ValueError("it is not a checkpoint of this version of lasgd")
        tensors = {name: file.get_tensor(name) for name in file.offset_keys()}
    checksum = _checksum(metadata["contents"], tensors)
    if metadata["crc32"] != str(checksum):
        raise ValueError("it is damaged, because its checksum does not match")

    sizes = [tensor.nbytes for tensor in tensors.values()]
    header_bytes = path.stat().st_size - sum(sizes)
    # Python's parser is used because states may hold infinity, which strict JSON lacks.
    contents = msgspec.convert(json.loads(metadata["contents"]), Contents)
    states = {name: decode_state(state, tensors) for name, state in contents.states.items()}
    return Checkpoint(path, checksum, [header_bytes, *sizes], contents, states)


def read_newest(folder: Path) -> tuple[Checkpoint | None, list[str]]:
    """Returns the newest intact checkpoint in `folder`, and the problems of any newer ones."""
    problems = []
    for path in reversed(find_checkpoints(folder)):
        try:
            return read_checkpoint(path), problems
        except ConfigurationError as error:
            problems.append(str(error))
    return None, problems


def _checksum(text: str, tensors: Mapping[str, Tensor]) -> int:
    checksum = zlib.crc32(text.encode())
    for name in sorted(tensors):
        values = tensors[name].contiguous()
        flat = values.as_strided((values.numel(),), (1,))
        checksum = zlib.crc32(flat.view(torch.uint8).numpy().data, checksum)
    return checksum

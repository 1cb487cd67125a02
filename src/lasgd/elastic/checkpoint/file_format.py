"""The checkpoint format: encodes state dicts, and writes, reads and deletes checkpoint files.

A checkpoint is the file SAMPLES.safetensors. Its metadata has the version of the format, the
`Contents` as JSON, and a checksum of the contents and the tensors. Nested state dicts are split
into tensors and JSON, so a checkpoint needs no pickle.
"""

from __future__ import annotations

import json
import zlib
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
import safetensors
import torch
from torch import Tensor

from lasgd.elastic.data.batch_iterator import LoopPosition
from lasgd.errors import ConfigurationError
from lasgd.network.messaging.protocol import Count, Seconds, decode_text
from lasgd.records.folder.model_file import save_tensors
from lasgd.records.folder.versions import NewerFormatError, find_checkpoints

AddTensor = Callable[[str, Tensor], None]
"""A callback that receives the name and the values of each dense tensor in a state."""


def encode_state(state: Any, name: str, add_tensor: AddTensor) -> Any:
    """Returns `state` as JSON values, in which tensors have names that begin with `name`.

    Numbers, strings, None and lists stand for themselves. Any other value becomes a JSON object
    whose only key names its kind:

        {0: torch.ones(3)}   is encoded as   {"dict": [[0, {"tensor": "optimizer/state/0"}]]}

    Raises ConfigurationError for a value that is neither a tensor nor a plain Python value.
    """
    if isinstance(state, np.generic):
        state = state.item()
    if state is None or isinstance(state, int | float | str):
        return state
    if isinstance(state, list | tuple):
        items = []
        for index, item in enumerate(state):
            items.append(encode_state(item, f"{name}/{index}", add_tensor))
        return items if isinstance(state, list) else {"tuple": items}
    if isinstance(state, Mapping):
        pairs = []
        for key, value in state.items():
            encoded_value = encode_state(value, f"{name}/{key}", add_tensor)
            pairs.append([encode_state(key, name, add_tensor), encoded_value])
        # MultiStepLR keeps its milestones in a Counter, and calls its methods.
        return {"counter" if isinstance(state, Counter) else "dict": pairs}
    if isinstance(state, Tensor):
        return _encode_tensor(state.detach(), name, add_tensor)
    raise ConfigurationError(
        f"a checkpoint cannot hold {name}, which has the type {type(state).__name__}. Keep only "
        "tensors, numbers, strings, lists, tuples and dicts in its state"
    )


def _encode_tensor(tensor: Tensor, name: str, add_tensor: AddTensor) -> Any:
    if tensor.is_sparse:  # the momentum of an embedding with sparse=True
        tensor = tensor.coalesce()
        parts = [tensor.indices(), tensor.values(), list(tensor.shape)]
        return {"sparse": encode_state(parts, name, add_tensor)}
    if tensor.is_complex():
        return {"complex": _encode_tensor(torch.view_as_real(tensor), name, add_tensor)}
    if tensor.is_quantized or tensor.layout is not torch.strided:
        raise ConfigurationError(
            f"a checkpoint cannot hold {name}, which is a quantized or compressed tensor. Keep it "
            "out of the state dict, for example with register_buffer(persistent=False)"
        )
    add_tensor(name, tensor)
    return {"tensor": name}


def decode_state(encoded: Any, tensors: dict[str, Tensor]) -> Any:
    """Undoes `encode_state`, and removes the tensors that it uses from `tensors`.

    The input may come from another machine. If it is invalid, any exception may be raised.
    """
    match encoded:
        case list():
            return [decode_state(item, tensors) for item in encoded]
        case {"tuple": items}:
            return tuple(decode_state(items, tensors))
        case {"dict": pairs}:
            return dict(decode_state(pairs, tensors))
        case {"counter": pairs}:
            return Counter(dict(decode_state(pairs, tensors)))
        case {"tensor": name}:
            # Each tensor is used once, so a small file cannot describe a large state.
            return tensors.pop(name)
        case {"complex": values}:
            return torch.view_as_complex(decode_state(values, tensors))
        case {"sparse": parts}:
            # Operators would access foreign memory if an index were out of range.
            return torch.sparse_coo_tensor(*decode_state(parts, tensors), check_invariants=True)
        case dict():
            raise ValueError("a value is of an unknown kind")
    return encoded


FORMAT_VERSION = "7"
"""The version that is written. Every later release must read all versions from 7 on."""


class Contents(msgspec.Struct):
    """All of a checkpoint except its tensors."""

    samples: Count
    elapsed_s: Seconds
    round: Count
    position: LoopPosition
    budget: tuple[float | None, float | None]  # in samples and in seconds
    hyperparameters: str  # the optimizer hyperparameters with which the run began
    shapes: list[list[int]]  # the shapes of the model's parameters
    states: dict[str, Any]  # the result of `encode_state` for each object, by name
    has_joined: bool = False  # whether the rank that saved it had joined a run in progress
    has_unlike_data: bool = False  # whether the run had changed to weighting by shard by itself


class Checkpoint(NamedTuple):
    """A checkpoint file that has been read and verified."""

    path: Path
    checksum: int
    part_sizes: list[int]  # the bytes of its header, and of each tensor that follows
    contents: Contents
    states: dict[str, Any]  # the decoded states, whose tensors are mapped from the file


def write_checkpoint(folder: Path, contents: Contents, tensors: Mapping[str, Tensor]) -> None:
    """Writes a checkpoint atomically, and then deletes all earlier checkpoints but the newest.

    Checkpoints with more samples are never deleted. Raises LasgdError or OSError.
    """
    text = json.dumps(msgspec.to_builtins(contents))
    metadata = {"lasgd": FORMAT_VERSION, "contents": text, "crc32": str(_checksum(text, tensors))}
    path = folder / f"{contents.samples:015d}.safetensors"
    folder.mkdir(exist_ok=True)
    save_tensors(path, tensors, metadata)

    earlier = [other for other in find_checkpoints(folder) if other.name < path.name]
    # Received checkpoints and killed processes leave temporary files behind.
    for outdated in [*earlier[:-1], *folder.glob(".*tmp*")]:
        with suppress(OSError):  # Windows does not delete a file that a rank is reading
            outdated.unlink()


def read_checkpoint(path: Path) -> Checkpoint:
    """Reads a checkpoint that may come from another machine. Raises ConfigurationError."""
    try:
        return _read(path)
    except NewerFormatError:
        raise
    except Exception as error:  # a damaged file can raise any type of exception
        cause = decode_text(str(error).encode(errors="replace"))
        raise ConfigurationError(f"{path} cannot be read: {cause}") from error


def _read(path: Path) -> Checkpoint:
    with safetensors.safe_open(path, framework="pt") as file:
        metadata = file.metadata() or {}
        version = metadata.get("lasgd", "")
        if version.isdecimal() and int(version) > int(FORMAT_VERSION):
            raise NewerFormatError(path, int(version), int(FORMAT_VERSION))
        if version != FORMAT_VERSION:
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
    """Returns the newest intact checkpoint in `folder`, and why any newer files are unreadable."""
    problems = []
    for path in reversed(find_checkpoints(folder)):
        try:
            return read_checkpoint(path), problems
        except NewerFormatError as error:
            # The file is intact, so resuming from an older one would discard its training.
            return None, [*problems, str(error)]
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

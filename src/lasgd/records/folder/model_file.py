"""Saves state dicts in the safetensors format."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
from torch import Tensor

from lasgd.system.files import atomic_write


def save_model(out: Path, state: Mapping[str, Any], name: str = "model.safetensors") -> None:
    """Writes the tensors of a model's state dict into the run folder `out`. Raises LasgdError."""
    save_tensors(out / name, state, {})


def save_tensors(path: Path, state: Mapping[str, Any], metadata: Mapping[str, str]) -> None:
    """Writes the tensors in `state` and the `metadata` atomically. Raises LasgdError."""
    with atomic_write(path) as temporary:
        temporary.touch()
        # `save_file` ignores the umask and makes the file readable only by its owner, so the mode
        # of a normally created file is restored afterwards.
        mode = temporary.stat().st_mode
        try:
            safetensors.torch.save_file(_untie(state), temporary, {"format": "pt", **metadata})
        except safetensors.SafetensorError as error:
            raise OSError(str(error)) from error
        temporary.chmod(mode)


def _untie(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """Returns the tensors of a state dict, without the shared memory that safetensors rejects."""
    addresses: set[int] = set()
    tensors = {}
    for name, tensor in state.items():
        if not isinstance(tensor, Tensor):  # the result of a module's get_extra_state
            continue
        contiguous = tensor.contiguous()
        address = contiguous.data_ptr()
        if address in addresses:  # tied weights
            contiguous = contiguous.clone()
        addresses.add(address)
        tensors[name] = contiguous
    return tensors

"""The models in a run folder: model.safetensors, and moving-average.safetensors where one was asked for."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
from torch import Tensor

from lasgd.run_folder.files import atomic_write

FILE, MOVING_AVERAGE = "model.safetensors", "moving-average.safetensors"


def save_model(out: Path, state: Mapping[str, Any], name: str = FILE) -> None:
    """Writes the tensors of a model's state dict into the run folder `out`. Raises LasgdError."""
    with atomic_write(out / name) as temporary:
        # Not save_file, whose files only their owner may read, whatever the umask says.
        temporary.write_bytes(safetensors.torch.save(_untied(state), metadata={"format": "pt"}))


def _untied(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """Copies tied tensors, because safetensors refuses tensors that share memory.

    Leaves out what modules keep beside tensors (`get_extra_state`).
    """
    seen: set[int] = set()
    found = {}
    for name, tensor in state.items():
        if not isinstance(tensor, Tensor):
            continue
        whole = tensor.contiguous()
        found[name] = whole.clone() if whole.data_ptr() in seen else whole
        seen.add(whole.data_ptr())
    return found

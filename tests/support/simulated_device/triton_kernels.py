"""Stands in for lasgd's Triton kernel, which reads memory by its addresses.

It takes one launch, as the kernel does. Unlike a GPU, it refuses every address that no living
allocation holds. The kernel's own code is tested with Triton's interpreter, and on a real GPU.
"""

import sys
import types

import numpy as np
import torch
from torch import Tensor

from simulated_device import costs, hazard_log, kernels, memory
from simulated_device.state import lock, settings
from simulated_device.streams import current_stream

MODULE = "lasgd.averaging.model.triton_products"


def register() -> None:
    """Replaces the kernel's module, which must not have been used yet."""
    sys.modules[MODULE] = module = types.ModuleType(MODULE)
    module.launch = launch


def launch(addresses: Tensor, alignment: int, dtype: torch.dtype, vector: Tensor, products: Tensor):
    if not settings.has_triton:
        raise RuntimeError("Failed to find C compiler")
    if any(tensor.is_cpu for tensor in (addresses, vector, products)):
        raise ValueError("Pointer argument cannot be accessed from Triton (cpu tensor?)")
    if (memory.on_host(addresses) % alignment).any():
        raise RuntimeError("CUDA error: misaligned address")
    hazard_log.note_use()
    site = costs.call_site()
    matrices = _find_matrices(memory.on_host(addresses).numpy(), dtype, len(vector))
    with lock:
        operation = current_stream().submit(site)
        kernels.log_accesses([addresses, vector, products, *matrices], [products], operation)
    factors = memory.on_host(vector)
    parts = memory.on_host(products).split(list(map(len, matrices)))
    for matrix, part in zip(matrices, parts, strict=True):
        torch.mv(memory.on_host(matrix).to(factors.dtype), factors, out=part)
    costs.count("launches", 1, site)


def _find_matrices(addresses: np.ndarray, dtype: torch.dtype, columns: int) -> list[Tensor]:
    """Returns a view for each run of neighboring blocks."""
    row_bytes = columns * dtype.itemsize
    matrices = []
    for run in np.split(addresses, np.flatnonzero(np.diff(addresses) != row_bytes) + 1):
        rows = memory.view_at(int(run[0]), len(run) * row_bytes, dtype)
        matrices.append(rows.view(-1, columns))
    return matrices

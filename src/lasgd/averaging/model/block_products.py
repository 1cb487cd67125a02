"""Multiplies each block of many tensors with one vector, for the fingerprints of write_detector.py.

A GPU with Triton reads all blocks where they are, in one kernel for each dtype. Any other GPU first
joins the tensors in batches, since a kernel for each of them would take too many launches.
"""

from __future__ import annotations

import functools
import itertools
import logging
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from lasgd.system import devices

BLOCK_ELEMENTS = 1024
LOAD_BYTES = 16
"""The widest load of a GPU's thread, which needs an aligned address."""

CPU_BATCH_ELEMENTS = 2**17
GPU_BATCH_ELEMENTS = 2**23
"""The maximum size of a temporary copy: small enough for a CPU's cache, and on a GPU large enough
to need few kernel launches."""
MIN_GPU_BATCHES = 8
"""On a GPU, which may be nearly full, a temporary copy is also at most this part of the model."""

WriteProducts = Callable[[Tensor], None]
"""Writes the product of each block to its argument, in order. It does not synchronize a GPU."""


def prepare_products(tensors: Sequence[Tensor], vector: Tensor, model_size: int) -> WriteProducts:
    """Returns the function for these flat `tensors`, which must keep their memory meanwhile."""
    matrices = [matrix for tensor in tensors for matrix in _as_blocks(tensor)]
    if matrices and all(_suits_kernel(matrix, vector) for matrix in matrices):
        return _AddressedBlocks(matrices, vector).write_products
    return _BatchedBlocks(matrices, vector, model_size).write_products


def _as_blocks(flat: Tensor) -> Iterator[Tensor]:
    """Yields views with one block per row. The last block may overlap the one before it."""
    remainder = len(flat) % BLOCK_ELEMENTS
    yield flat[: len(flat) - remainder].view(-1, BLOCK_ELEMENTS)
    if remainder:
        yield flat[-BLOCK_ELEMENTS:].view(1, BLOCK_ELEMENTS)


class _BatchedBlocks:
    """Computes the products with PyTorch's operations, on any device."""

    def __init__(self, matrices: Sequence[Tensor], vector: Tensor, model_size: int):
        self._vector = vector
        batch_elements = CPU_BATCH_ELEMENTS
        if not vector.is_cpu:
            batch_elements = min(GPU_BATCH_ELEMENTS, model_size // MIN_GPU_BATCHES)
        self._batches = self._form_batches(matrices, max(1, batch_elements // BLOCK_ELEMENTS))
        self._rows = [sum(map(len, batch)) for batch in self._batches]
        self._scratch_rows = 0
        for batch, rows in zip(self._batches, self._rows, strict=True):
            if batch[0].dtype != vector.dtype:
                self._scratch_rows = max(self._scratch_rows, rows)

    def _form_batches(self, matrices: Sequence[Tensor], max_rows: int) -> list[list[Tensor]]:
        is_on_cpu = self._vector.is_cpu
        batches: list[list[Tensor]] = []
        free_rows = 0
        for matrix in matrices:
            needs_copy = matrix.dtype != self._vector.dtype
            for part in matrix.split(max_rows) if needs_copy else [matrix]:
                # On a CPU, joining matrices would take longer than the calls that it saves.
                if is_on_cpu or len(part) > free_rows or part.dtype != batches[-1][0].dtype:
                    batches.append([])
                    free_rows = max_rows
                batches[-1].append(part)
                free_rows -= len(part)
        return batches

    def write_products(self, products: Tensor) -> None:
        scratch = self._vector.new_empty(self._scratch_rows, BLOCK_ELEMENTS)
        for (blocks, *others), part in zip(self._batches, products.split(self._rows), strict=True):
            if others:
                blocks = torch.cat([blocks, *others])
            if blocks.dtype != scratch.dtype:  # a 16-bit product would round small changes away
                blocks = scratch[: len(blocks)].copy_(blocks)
            torch.mv(blocks, self._vector, out=part)  # `out` also keeps autocast away


class _AddressedBlocks:
    """Computes the products with a Triton kernel, from a table of the blocks' addresses."""

    def __init__(self, matrices: Sequence[Tensor], vector: Tensor):
        self._vector = vector
        self._matrices = matrices  # which keeps their memory from being freed
        self._tables: list[tuple[Tensor, int, torch.dtype]] = []
        for dtype, alike in itertools.groupby(matrices, lambda matrix: matrix.dtype):
            addresses = np.concatenate(list(map(_read_addresses, alike)))
            alignment = dtype.itemsize if (addresses % LOAD_BYTES).any() else LOAD_BYTES
            on_device = devices.to_device(torch.from_numpy(addresses), vector.device)
            self._tables.append((on_device, alignment, dtype))
        self._rows = [len(addresses) for addresses, *_ in self._tables]

    def write_products(self, products: Tensor) -> None:
        from lasgd.averaging.model import triton_products

        for table, part in zip(self._tables, products.split(self._rows), strict=True):
            triton_products.launch(*table, self._vector, part)


def _read_addresses(matrix: Tensor) -> np.ndarray:
    row_bytes = BLOCK_ELEMENTS * matrix.element_size()
    return matrix.data_ptr() + row_bytes * np.arange(len(matrix), dtype=np.int64)


def _suits_kernel(matrix: Tensor, vector: Tensor) -> bool:
    """Returns whether the kernel can read `matrix`. Unlike PyTorch, it checks no address."""
    if type(matrix) is not Tensor or matrix.device != vector.device:
        return False
    end_bytes = matrix.storage_offset() * matrix.element_size() + matrix.nbytes
    if matrix.untyped_storage().nbytes() < end_bytes:
        return False
    return _has_kernel(vector.device, matrix.dtype, vector.dtype)


@functools.cache
def _has_kernel(device: torch.device, dtype: torch.dtype, product_dtype: torch.dtype) -> bool:
    """Tries the kernel, which needs a C compiler, a cache and a recent GPU. Synchronizes."""
    if not devices.may_have_triton(device):
        return False
    blocks = torch.ones(1, BLOCK_ELEMENTS, dtype=dtype, device=device)
    vector = torch.ones(BLOCK_ELEMENTS, dtype=product_dtype, device=device)
    product = vector.new_zeros(1)
    try:
        _AddressedBlocks([blocks], vector).write_products(product)
    except Exception as error:
        logging.getLogger("lasgd").info(f"searching for writes without Triton: {error!r}")
        return False
    return product.item() == BLOCK_ELEMENTS

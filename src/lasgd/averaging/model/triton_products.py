"""The Triton kernel of block_products.py. Importing this module fails where Triton is missing."""

# Triton's stubs do not describe the language within a kernel.
# pyright: reportArgumentType=false, reportIndexIssue=false, reportMissingImports=false

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

ROWS = 8
"""The blocks that one program of the kernel reads."""
DTYPES = {
    torch.float16: tl.float16,
    torch.bfloat16: tl.bfloat16,
    torch.float32: tl.float32,
    torch.float64: tl.float64,
}


def launch(
    addresses: Tensor, alignment: int, dtype: torch.dtype, vector: Tensor, products: Tensor
) -> None:
    """Multiplies `vector` with the block of `dtype` at each of the `addresses`, into `products`.

    All addresses are multiples of `alignment`, which is the size of the kernel's loads.
    """
    count = len(addresses)
    with torch.cuda.device_of(vector):
        multiply_blocks[(triton.cdiv(count, ROWS),)](
            addresses, vector, products, count, alignment, DTYPES[dtype], len(vector), ROWS
        )


@triton.jit(do_not_specialize=["products", "count"])  # so that it is compiled once for each dtype
def multiply_blocks(
    addresses: tl.tensor,
    vector: tl.tensor,
    products: tl.tensor,
    count: tl.tensor,
    ALIGNMENT: tl.constexpr,
    DTYPE: tl.constexpr,
    COLUMNS: tl.constexpr,
    ROWS: tl.constexpr,
) -> None:
    """Sums in the dtype of `vector`. Addresses have 64 bits, so tensors may have any size."""
    rows = tl.program_id(0) * ROWS + tl.arange(0, ROWS)
    columns = tl.arange(0, COLUMNS)
    # The last program reads the last block again in place of those that do not exist.
    begins = tl.load(addresses + tl.minimum(rows, count - 1)).to(tl.pointer_type(DTYPE))
    begins = tl.multiple_of(begins, ALIGNMENT)
    factors = tl.load(vector + columns)
    values = tl.load(begins[:, None] + columns[None, :]).to(factors.dtype)  # (ROWS, COLUMNS)
    tl.store(products + rows, tl.sum(values * factors[None, :], axis=1), mask=rows < count)

"""The wire formats, and the codecs that compress into them.

A codec compresses a difference from the latest mean.

    codec    elements per block   bytes per block          bits per element
    int8     256                  260                      8.1
    sparse   32 s                 2 + 4 (1 + log2(s + 1))  0.64 for s = 7, 0.011 for s = 1,023

To add a wire format:

 1. Write a class with the members of `Codec`.
 2. Add a row to `WIRE_FORMATS`. The `wire` option, the command line, the simulator, the state that
    a joining rank receives and the tests of all codecs take their names from there.
 3. Raise PROTOCOL_VERSION in network/messaging/protocol.py, because older ranks do not know the
    name, and run `python tests/test_wire_format.py`.

The new format is used when it is asked for by name, with error feedback, like "int8". Only "sparse"
changes how rounds work, and `wire="auto"` chooses among "fp32", "int8" and "sparse"
(controller.py).
"""

# `Codec` documents the methods.
# ruff: noqa: D102

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import cache
from typing import TYPE_CHECKING, Literal, NamedTuple, Protocol

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from lasgd.errors import unknown_name_error
from lasgd.system import devices

WIRE_FORMATS: dict[str, str | None] = {
    "fp32": None,  # uncompressed
    "int8": "Int8Codec",
    "sparse": "SparseCodec",
}
"""Every wire format, with the name of its class."""

WIRE_OPTIONS = ("auto", *WIRE_FORMATS)
"""The valid values of the `wire` option."""

# msgspec and pydantic validate against this type. Type checkers reject a computed Literal.
if TYPE_CHECKING:
    WireFormat = str
else:
    WireFormat = Literal[tuple(WIRE_FORMATS)]

MIN_INDEX_BITS = 3
MAX_INDEX_BITS = 15
"""The range of `index_bits`. The sparse codec sends one element in 2^index_bits - 1. A denser
format would encode much more slowly."""


class Codec(Protocol):
    """Compresses flat tensors to uint8 `codes` of shape (blocks, block_bytes).

    Each block of elements becomes one row of bytes, and the last block may be short. A row of zero
    bytes must stand for a block of zeros, and decoding a single tensor with the factor 1 must give
    the same bits on every machine and device.
    """

    name: str  # its key in WIRE_FORMATS
    block: int  # the elements per block
    block_bytes: int

    def encode(self, values: Tensor, codes: Tensor) -> None:
        """Compresses `values` into `codes`, and overwrites `values` with the decoded result.

        Finite values must give finite codes. Clamp values that are too large for the format; error
        feedback sends the rest later.
        """
        ...

    def add_decoded(self, codes: Tensor, total: Tensor, factors: Sequence[float] = (1.0,)) -> None:
        """Adds several encoded tensors to `total`, each multiplied by its factor.

        `codes` has the shape (len(factors), blocks, block_bytes). Decoding them in one call matters
        for small models, whose rounds consist mostly of the overhead of operations.
        """
        ...

    def find_defect(self, codes: Tensor, elements: int) -> str | None:
        """Returns why `codes` are invalid, or None if each tensor has `elements` finite values.

        `codes` has the shape (tensors, blocks, block_bytes).
        """
        ...


def check_wire(name: str) -> None:
    """Raises ConfigurationError unless `name` is a valid value of the `wire` option."""
    if name not in WIRE_OPTIONS:
        raise unknown_name_error("wire format", name, WIRE_OPTIONS)


def find_codec(name: str, index_bits: int = MIN_INDEX_BITS) -> Codec | None:
    """Returns the codec of a wire format other than "auto", or None for "fp32".

    Only "sparse" uses `index_bits`.
    """
    class_name = WIRE_FORMATS.get(name)
    if class_name is None:
        return None
    if name == "sparse":
        return _create_codec(class_name, index_bits)
    return _create_codec(class_name)


@cache
def _create_codec(class_name: str, *arguments: int) -> Codec:
    return globals()[class_name](*arguments)


CPU_TILE_SIZE = 1 << 19
GPU_TILE_SIZE = 1 << 25
"""The number of elements that are processed at a time: few enough for a CPU's cache, and on a GPU
enough to need few kernel launches."""
MAX_BFLOAT16 = torch.finfo(torch.bfloat16).max
"""Float32 values above this are clamped, because bfloat16 could round them to infinity."""
MIN_NORMAL = torch.finfo(torch.float32).tiny


class Int8Codec:
    """Encodes each element as int8, with one float32 absmax scale per block.

    A row holds the 4 bytes of the scale, followed by one byte per element. A scale has only 16
    significant bits, so its product with an element is exact. Decoding therefore gives the same
    bits with and without a fused multiply-add.
    """

    name = "int8"
    block = 256
    block_bytes = 260

    def encode(self, values: Tensor, codes: Tensor) -> None:
        for blocks, rows in _tiles(values, codes, self.block, tile_size(values) // self.block):
            scales = rows[:, :4].view(torch.float32)
            # On a CPU, these two are several times as fast as `aminmax` along a dimension.
            lowest = blocks.amin(1, keepdim=True)
            highest = blocks.amax(1, keepdim=True)
            exact_scales = torch.maximum(highest, lowest.neg_()).div_(127.0)
            # With a denormal scale, a quotient could be rounded beyond the range of int8.
            scales.copy_(exact_scales.clamp_min_(MIN_NORMAL))
            scales.view(torch.int32).bitwise_and_(~0xFF)  # which leaves 16 significant bits
            divisors = scales.to(blocks.dtype)
            blocks.div_(divisors).round_()
            rows.view(torch.int8)[:, 4 : 4 + blocks.shape[1]].copy_(blocks)
            blocks.mul_(divisors)

    def add_decoded(self, codes: Tensor, total: Tensor, factors: Sequence[float] = (1.0,)) -> None:
        for blocks, rows in _tiles(total, codes, self.block, tile_size(total) // self.block):
            elements = rows.view(torch.int8)[..., 4 : 4 + blocks.shape[1]]
            scales = rows[..., :4].view(torch.float32)
            for own_elements, own_scales, factor in zip(elements, scales, factors, strict=True):
                # A GPU converts the elements within this kernel, and so needs no temporary memory.
                blocks.addcmul_(own_elements, own_scales, value=factor)

    def find_defect(self, codes: Tensor, elements: int) -> str | None:
        scales = codes[:, : ceil_div(elements, self.block), :4].view(torch.float32)
        if not _is_finite(scales):
            return "a scale that is not finite"
        return None


class SparseCodec:
    """Sends the sign of the largest of every s elements, with one bfloat16 scale per block.

    A block is a matrix of s rows and 32 columns. Each column yields one entry, 2 * row + sign, in
    which the first row has the number 1. The scale is the root mean square of the selected
    elements. Entry 0 stands for no element, so that zeros and elements below half the scale stay
    unchanged. A short last block has fewer columns and thus the same density.

    Selecting within columns needs no sorting, gives messages of a fixed size, and spends no more
    bits on indices than an entropy-coded top-k. Sources: A. F. Aji, K. Heafield, "Sparse
    Communication for Distributed Gradient Descent" (2017), arXiv 1704.05021, and F. Sattler et al.,
    "Sparse Binary Compression" (2018), arXiv 1805.08768.
    """

    name = "sparse"
    COLUMNS = 32

    def __init__(self, index_bits: int):
        self.sparsity = 2**index_bits - 1
        """The number s of elements of which one is sent."""
        self._entry_bits = index_bits + 1
        self.block = self.COLUMNS * self.sparsity
        # The 2 bytes of the scale, followed by the packed entries.
        self.block_bytes = 2 + self.COLUMNS // 8 * self._entry_bits

    # With a small model, the number of operations decides the cost, and each is quicker without
    # autograd's tracking of views.
    @torch.inference_mode()
    def encode(self, values: Tensor, codes: Tensor, decay: float = 0.0) -> None:
        """Like `Codec.encode`, but leaves the share `decay` of unselected elements in `values`."""
        tables = _sparse_tables(self._entry_bits, values.device)
        for blocks, rows in _tiles(values, codes, self.block, tile_size(values) // self.block):
            matrices = self._as_matrices(blocks)  # (blocks, s, columns)

            # The bits of a magnitude order like an integer. With the row in the lowest of them, a
            # vectorized maximum replaces argmax, which is several times slower.
            keys = matrices.float().view(torch.int32) & (0x7FFFFFFF - self.sparsity)
            keys.bitwise_or_(tables.row_numbers)
            selected = keys.amax(1, keepdim=True).long().bitwise_and_(self.sparsity)
            largest = matrices.gather(1, selected)  # (blocks, 1, columns)

            # Dividing by each block's peak prevents the squares from overflowing.
            magnitudes = largest.abs().clamp_(max=MAX_BFLOAT16)
            peaks = magnitudes.amax(2, keepdim=True).clamp_(1e-37, 3e38)
            relative_rms = (magnitudes / peaks).square_().mean(2, keepdim=True).sqrt_()
            scales = relative_rms.mul_(peaks).bfloat16()  # (blocks, 1, 1)
            rows[:, :2].view(torch.bfloat16).copy_(scales.squeeze(1))

            # Operations on bool tensors are several times slower, so these are all on floats.
            is_sent = magnitudes.mul_(2).gt_(scales)
            signs = largest.sign_().mul_(is_sent)
            first_row_entries = torch.rsub(signs, 2.5, alpha=0.5)  # 2 if positive, 3 if negative
            entries = first_row_entries.add_(selected, alpha=2).mul_(is_sent)
            self._pack(entries.int().squeeze(1), rows, tables)

            decoded = signs.mul_(scales)
            if decay:
                matrices.mul_(decay)
            else:
                matrices.zero_()
            matrices.scatter_(1, selected, decoded)
            self._write_back(matrices, blocks)

    @torch.inference_mode()
    def add_decoded(self, codes: Tensor, total: Tensor, factors: Sequence[float] = (1.0,)) -> None:
        tables = _sparse_tables(self._entry_bits, total.device)
        weights = _as_tensor(factors, total).view(-1, 1, 1)
        # Only the entries are processed, and each of them takes several int64.
        max_blocks = tile_size(total) // (4 * len(factors) * self.COLUMNS)
        for blocks, rows in _tiles(total, codes, self.block, max_blocks):
            matrices = self._as_matrices(blocks)
            columns = matrices.shape[2]
            entries = self._unpack(rows, tables)[..., :columns]  # (tensors, blocks, columns)
            scales = rows[..., :2].view(torch.bfloat16) * weights
            values = (_look_up(tables.signs, entries) * scales).transpose(0, 1)
            row_indices = _look_up(tables.rows, entries).transpose(0, 1)
            if len(factors) > 1 or total.is_cpu:
                matrices.scatter_add_(1, row_indices, values)
            else:
                # This must give the same bits everywhere, but the atomic addition in CUDA's
                # `scatter_add_` flushes denormal numbers to zero.
                sums = matrices.gather(1, row_indices).add_(values)
                matrices.scatter_(1, row_indices, sums)
            self._write_back(matrices, blocks)

    def find_defect(self, codes: Tensor, elements: int) -> str | None:
        scales = codes[:, : ceil_div(elements, self.block), :2].view(torch.bfloat16)
        if not _is_finite(scales):
            return "a scale that is not finite"

        # In a full block every index is valid, so only a short last block is checked.
        full_blocks, remainder = divmod(elements, self.block)
        if not remainder:
            return None
        columns = ceil_div(remainder, self.sparsity)
        tables = _sparse_tables(self._entry_bits, codes.device)
        for entries in self._unpack(codes[:, full_blocks], tables).tolist():
            for column, entry in enumerate(entries):
                row = entry // 2 - 1
                if entry and (column >= columns or row * columns + column >= remainder):
                    return "an index that is out of range"
        return None

    def _as_matrices(self, blocks: Tensor) -> Tensor:
        """Returns `blocks` in the shape (blocks, s, columns), as a view or a zero-padded copy."""
        if padding := -blocks.shape[1] % self.sparsity:
            blocks = torch.nn.functional.pad(blocks, (0, padding))
        return blocks.view(blocks.shape[0], self.sparsity, -1)

    def _write_back(self, matrices: Tensor, blocks: Tensor) -> None:
        """Copies the result of `_as_matrices` back into `blocks`, unless they share memory."""
        if matrices.numel() != blocks.numel():
            blocks.copy_(matrices.view(1, -1)[:, : blocks.shape[1]])

    def _pack(self, entries: Tensor, rows: Tensor, tables: _SparseTables) -> None:
        if missing_columns := self.COLUMNS - entries.shape[1]:
            entries = torch.nn.functional.pad(entries, (0, missing_columns))
        digits = tables.digits
        values = entries.view(-1, 1, self.COLUMNS // 8, 8)
        if digits.number > 1:
            values = (values >> digits.lows).bitwise_and_(digits.masks)  # (blocks, digits, 4, 8)
        words = (values << digits.shifts).sum(3)
        word_bytes = words.view(torch.uint8).flatten(1)
        rows[:, 2:].copy_(_take_columns(word_bytes, digits.packed_bytes))

    def _unpack(self, rows: Tensor, tables: _SparseTables) -> Tensor:
        digits = tables.digits
        words = _take_columns(rows[..., 2:], digits.word_bytes).view(torch.int64)
        words = torch.unflatten(words, -1, (digits.number, self.COLUMNS // 8, 1))
        values = (words >> digits.shifts).bitwise_and_(digits.masks)  # (..., digits, 4, 8)
        if digits.number > 1:
            return values.bitwise_left_shift_(digits.lows).sum(-3).flatten(-2)
        return values.flatten(-3)


def _look_up(table: Tensor, indices: Tensor) -> Tensor:
    if table.is_cpu:  # where `take` is several times slower
        return table.index_select(0, indices.flatten()).view(indices.shape)
    return table.take(indices)


def _take_columns(values: Tensor, columns: Tensor) -> Tensor:
    """Returns these `columns` of the last dimension, in contiguous memory."""
    return values.gather(-1, columns.expand(*values.shape[:-1], -1))


class _Digits(NamedTuple):
    """How the entries of the sparse codec are packed, with the same operations for any length.

    An entry is cut into digits of up to 7 bits, so that the digits of eight entries fit into one
    int64 word. A message has the used bytes of the four words of each digit in turn.
    """

    number: int
    lows: Tensor  # (number, 1, 1): the lowest bit of each digit in an entry
    masks: Tensor  # (number, 1, 1)
    shifts: Tensor  # (number, 1, 8): the position of each of the eight digits in its word
    packed_bytes: Tensor  # the byte of the words that each byte of a message holds
    word_bytes: Tensor  # the reverse; an unused byte of a word has any index


def _create_digits(entry_bits: int, device: torch.device) -> _Digits:
    lows = torch.arange(0, entry_bits, 7, device="cpu").view(-1, 1, 1)
    widths = (entry_bits - lows).clamp_max(7)
    positions = torch.arange(8, device="cpu")
    # Eight digits of w bits fill w bytes.
    is_used = (positions < widths).expand(-1, SparseCodec.COLUMNS // 8, -1).flatten()
    packed_bytes = is_used.nonzero().flatten()
    word_bytes = is_used.cumsum(0) - 1
    tensors = (lows, 2**widths - 1, widths * positions, packed_bytes, word_bytes)
    return _Digits(len(lows), *(devices.to_device(tensor, device) for tensor in tensors))


class _SparseTables(NamedTuple):
    """The constant tensors of a sparse codec on one device."""

    row_numbers: Tensor  # (s, 1)
    signs: Tensor  # indexed by entry
    rows: Tensor  # indexed by entry
    digits: _Digits


_tables: dict[tuple[int, torch.device], _SparseTables] = {}


def _sparse_tables(entry_bits: int, device: torch.device) -> _SparseTables:
    """Returns the tables that all threads and streams share. The tables are never freed."""
    key = (entry_bits, device)
    if key not in _tables:
        tables = _create_tables(entry_bits, device)
        # They are on the CPU if the GPU has run out of memory (host_fallback.py).
        if any(isinstance(each, Tensor) and each.device != device for each in tree_leaves(tables)):
            return tables
        # Two threads can create them at once. `functools.cache` would keep the later result, and
        # free the earlier one while the kernels of another stream may still read it.
        _tables.setdefault(key, tables)
    return _tables[key]


def _create_tables(entry_bits: int, device: torch.device) -> _SparseTables:
    entries = torch.arange(2**entry_bits, device="cpu")
    # An entry that stands for no element adds zero to the first row.
    signs = ((1 - 2 * (entries & 1)) * (entries > 1)).float()
    rows = (entries // 2 - 1).clamp_min(0)
    row_numbers = rows[2::2].int().unsqueeze(1)
    digits = _create_digits(entry_bits, device)
    row_numbers = devices.to_device(row_numbers, device)
    signs = devices.to_device(signs, device)
    rows = devices.to_device(rows, device)
    devices.wait_device(device)  # so that every stream may read them
    return _SparseTables(row_numbers, signs, rows, digits)


def _tiles(
    values: Tensor, codes: Tensor, block: int, max_blocks: int
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yields views of `values` in the shape (blocks, elements), each with its rows of `codes`.

    A view has up to `max_blocks` full blocks. A short last block comes in a view of its own.
    """
    full = values.numel() // block
    max_blocks = max(1, max_blocks)
    for begin in range(0, full, max_blocks):
        end = min(full, begin + max_blocks)
        yield values[begin * block : end * block].view(-1, block), codes[..., begin:end, :]
    if values.numel() % block:
        yield values[full * block :].view(1, -1), codes[..., full : full + 1, :]


def ceil_div(dividend: int, divisor: int) -> int:
    """Returns the quotient of two integers, rounded up."""
    return -(-dividend // divisor)


def tile_size(values: Tensor) -> int:
    """Returns how many elements of `values` to process at a time."""
    return CPU_TILE_SIZE if values.device.type == "cpu" else GPU_TILE_SIZE


def _as_tensor(factors: Sequence[float], like: Tensor) -> Tensor:
    # Creating it on a GPU directly would synchronize.
    on_host = torch.tensor(factors, dtype=like.dtype, device=devices.CPU)
    return devices.to_device(on_host, like.device)


def _is_finite(values: Tensor) -> bool:
    # The maximum is NaN if any value is. `isfinite` would take twice as many operations.
    return not values.numel() or math.isfinite(values.abs().max().item())

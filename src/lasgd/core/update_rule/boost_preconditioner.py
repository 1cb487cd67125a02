"""The boost: an extra step of the mean in the directions in which a weight matrix has moved least.

The mean of many ranks has little noise and could take larger steps. But larger local steps drive
the ranks apart, and a larger outer step overshoots in high-curvature directions, in which the ranks
have converged before their mean arrives. A few such directions dominate the update of a weight
matrix, so the boost is that update with its singular values equalized. For a tile of ROWS rows,
with the mean m, the previous mean m', and the strength kappa:

    update       W = m - m'
    whitened     U = (W W^T / s^2 + DAMPING)^(-1/2) W   s^2 = |W|^2 / ROWS, so that |U| <= |W|
    boost        b = kappa rho U                        rho, 0 to 1: how steady U has been recently
                 m <- m + b ;  m' <- m' + b             this keeps b out of the outer momentum

If most directions have high curvature, the boost makes the mean oscillate. `SignFlipCounter` then
lowers rho.

Every rank computes the boost itself, and the results must be bit-identical because quantized rounds
send differences from the latest mean. Devices differ in the summation order of a matrix product and
in the last bit of a quotient. So all sums here are sums of integers below 2^53, which float64 adds
exactly in any order, and only integer tensors are divided.

A GPU needs few large operations, so tiles are processed at three levels:

    block   adjacent tiles of one weight matrix         copied from and added to the mean
    stack   tiles of one shape, from several matrices   multiplied as float64
    batch   stacks of any shapes                        everything that is per tile

Sources: whitened steps are those of Shampoo (V. Gupta, T. Koren, Y. Singer 2018, arXiv 1802.09568)
and Muon (K. Jordan et al. 2024). The Newton-Schulz iteration is in N. Higham, "Functions of
Matrices" (2008), chapter 6.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from lasgd.core.tensors.flat_layout import ModelFragment, Section

ROWS = 32
"""The number of weight matrix rows that are whitened together as one tile. Each element costs 4 *
ROWS operations."""

MIN_COLUMNS = 16
MAX_COLUMNS = 2048
"""Matrices with fewer than MIN_COLUMNS columns get no boost. Matrices with more than MAX_COLUMNS
are split into several tiles."""

DAMPING = 0.01
"""Limits the amplification of directions with almost no update to a factor of 1 / sqrt(DAMPING)."""

SAMPLED_SIGNS = 64
"""The number of signs sampled from each tile's whitened update, to count how many flip by the next
cycle."""

STEADY_FLIP_RATE = 1.1
MAX_FLIP_RATE = 1.7
"""The sign flip rates, relative to pure noise, up to which the boost is at full strength and from
which it is off."""

EMA_SHIFT = 4
"""The sign flip counts decay by 2^-EMA_SHIFT per cycle. With a faster decay, rho follows the
oscillation and amplifies it."""


class BatchLimits(NamedTuple):
    """The most elements that are processed at a time. The limits do not affect the result."""

    batch: int
    stack: int


CPU_LIMITS = BatchLimits(1 << 19, 1 << 18)
GPU_LIMITS = BatchLimits(1 << 26, 1 << 24)
"""The limits by device. A CPU is fastest within its cache, and a GPU with few large operations."""

_UPDATE_BITS = 12  # a tile's largest update is scaled to between 2^12 and 2^13
_ONE = 1 << 20  # the fixed-point representation of 1
_ITERATIONS = 5  # enough to bring every singular value of U within 10% of its target

# The exponent field of a float32, and its bias.
_EXPONENT_SHIFT = 23
_EXPONENT_MASK = 0xFF << _EXPONENT_SHIFT
_EXPONENT_BIAS = 127


class Block(NamedTuple):
    """Vertically adjacent tiles of one weight matrix."""

    begin: int  # of the first element, within the fragment
    row_size: int  # of the matrix
    tiles: int
    tile_shape: tuple[int, int]  # rows, columns

    @property
    def size(self) -> int:
        """The number of elements."""
        return self.tiles * math.prod(self.tile_shape)

    def view(self, values: Tensor) -> Tensor:
        """Returns a (tiles, rows, columns) view of these tiles in a fragment's flat `values`."""
        strides = (self.tile_shape[0] * self.row_size, self.row_size, 1)
        return values[self.begin :].as_strided((self.tiles, *self.tile_shape), strides)


def find_blocks(fragment: ModelFragment, max_elements: int) -> list[Block]:
    """Returns blocks that cover a fragment's weight matrices, ordered by the shape of their tiles.

    The order of the tiles does not depend on `max_elements`. The rows of a convolution are its
    output channels.
    """
    blocks = []
    for rows in fragment.rows:
        row_size = (rows.end - rows.begin) // rows.n_rows
        slot = rows.slot
        if slot.section is Section.BUFFER:
            continue
        if row_size < MIN_COLUMNS:
            continue
        # Long rows are split into the fewest tiles of about equal width.
        columns = math.ceil(row_size / math.ceil(row_size / MAX_COLUMNS))
        for column in range(0, row_size, columns):
            width = min(columns, row_size - column)
            row = 0
            while (remaining := rows.n_rows - row) > 1:
                height = min(ROWS, remaining)
                tiles = min(remaining // height, _max_tiles(max_elements, width))
                begin = rows.begin - fragment.begin + row * row_size + column
                blocks.append(Block(begin, row_size, tiles, (height, width)))
                row += tiles * height
    return sorted(blocks, key=lambda block: block.tile_shape)


def _max_tiles(max_elements: int, width: int) -> int:
    return max(1, max_elements // _tile_cost(width))


def _tile_cost(width: int) -> int:
    # A tile's four Gram matrices take as much memory as this many more columns.
    return ROWS * (width + 2 * ROWS)


def _split_into_batches(blocks: Sequence[Block], max_elements: int) -> list[list[Block]]:
    batches: list[list[Block]] = []
    room = 0
    for block in blocks:
        cost = block.tiles * _tile_cost(block.tile_shape[1])
        if cost > room:
            batches.append([])
            room = max_elements
        batches[-1].append(block)
        room -= cost
    return batches


class _Stack(NamedTuple):
    """Consecutive tiles of a batch that have the same shape."""

    tiles: slice  # within the batch
    values: Tensor  # (tiles, rows, columns)


class SignFlipCounter:
    """Detects oscillation by counting each tile's sign changes between whitened updates.

    If only noise moves a mean with momentum beta, successive updates have correlation beta and so
    differ in sign with probability arccos(beta) / pi (Sheppard's formula). A higher rate indicates
    overshooting.
    """

    def __init__(self, tiles: int, device: torch.device):
        self._signs = torch.zeros(tiles, SAMPLED_SIGNS, device=device)
        # The signs that were compared, and those that have flipped, in units of 1 / _ONE.
        self._counts = torch.zeros(2, tiles, dtype=torch.int64, device=device)

    def steadiness(self, tiles: slice, samples: Tensor, momentum: float) -> Tensor:
        """Counts the sign flips of these `tiles` since the previous call, and returns their rho.

        Rho is an integer from 0 to `max_steadiness(momentum)`, which stands for 1. The call
        overwrites `samples`, (tiles, SAMPLED_SIGNS), which come from the whitened updates.
        """
        signs = samples.sign_()
        products = self._signs[tiles] * signs
        self._signs[tiles] = signs
        counts = self._counts[:, tiles]
        counts.sub_(counts >> EMA_SHIFT)
        counts.add_(torch.stack([products != 0, products < 0]).sum(2), alpha=_ONE)
        compared, flipped = counts
        # While nothing has been compared, the rate is 1.
        flip_rate = (flipped + 1).mul_(_ONE).floor_divide_(compared + 1)
        rho = round(MAX_FLIP_RATE * _noise_rate(momentum)) - flip_rate
        return rho.clamp_(0, max_steadiness(momentum))


def max_steadiness(momentum: float) -> int:
    """Returns the result of `SignFlipCounter.steadiness` that stands for rho = 1."""
    return max(1, round((MAX_FLIP_RATE - STEADY_FLIP_RATE) * _noise_rate(momentum)))


def _noise_rate(momentum: float) -> int:
    # Rounding also hides that math libraries differ in the last bit.
    return round(_ONE * math.acos(momentum) / math.pi)


class BoostPreconditioner:
    """Adds a whitened (Shampoo-like) copy of the mean's latest update to the mean.

    Only the communicator thread may use it. It keeps 272 bytes per tile. A call needs temporary
    memory for one batch, and for two stacks in float64.
    """

    def __init__(
        self,
        fragments: Sequence[ModelFragment],
        device: torch.device,
    ):
        self._fragments = fragments
        self._limits = CPU_LIMITS if device.type == "cpu" else GPU_LIMITS
        self._batches: list[list[list[Block]]] = []  # by fragment
        self._flips: list[SignFlipCounter] = []
        for fragment in fragments:
            blocks = find_blocks(fragment, self._limits.batch)
            self._batches.append(_split_into_batches(blocks, self._limits.batch))
            self._flips.append(SignFlipCounter(sum(block.tiles for block in blocks), device))

    def add(
        self,
        fragment: ModelFragment,
        mean: Tensor,
        previous: Tensor,
        *,
        strength: float,
        momentum: float,
    ) -> None:
        """Adds a whitened copy of a fragment's update `mean - previous` to both tensors in place.

        `momentum` is the outer momentum. The first call adds zero, because there are no sign
        statistics yet.
        """
        flips = self._flips[fragment.index]
        factor = strength / (max_steadiness(momentum) * _ONE * math.sqrt(ROWS))
        first_tile = 0
        for blocks in self._batches[fragment.index]:
            batch = _Batch(blocks, mean, self._limits.stack)
            batch.subtract(mean, previous)
            units = batch.round_to_integers()
            batch.whiten()

            tiles = slice(first_tile, first_tile + batch.tiles)
            rho = flips.steadiness(tiles, batch.sample(), momentum)
            batch.scale(units.mul_(rho).mul_(factor))
            batch.add_to(mean)
            batch.add_to(previous)
            first_tile = tiles.stop


class _Batch:
    """The update W of some tiles in one flat tensor, which is turned into their boost in place."""

    def __init__(self, blocks: Sequence[Block], like: Tensor, max_stack_elements: int):
        self.tiles = sum(block.tiles for block in blocks)
        self._values = like.new_empty(sum(block.size for block in blocks))
        self._max_stack_elements = max_stack_elements

        # One block with gaps would make a whole foreach call launch one kernel per tensor, so
        # such blocks are kept apart. Each entry has the blocks and their parts of the values.
        self._copies: dict[bool, tuple[list[Block], list[Tensor]]] = {}
        parts = self._values.split([block.size for block in blocks])
        for block, part in zip(blocks, parts, strict=True):
            has_gaps = block.tile_shape[1] < block.row_size
            similar_blocks, similar_parts = self._copies.setdefault(has_gaps, ([], []))
            similar_blocks.append(block)
            similar_parts.append(part.view(block.tiles, *block.tile_shape))

        self._stacks: list[_Stack] = []
        first_tile = 0
        offset = 0
        for shape, equal_blocks in itertools.groupby(blocks, lambda block: block.tile_shape):
            tiles = sum(block.tiles for block in equal_blocks)
            values = self._values[offset : offset + tiles * math.prod(shape)].view(tiles, *shape)
            self._stacks.append(_Stack(slice(first_tile, first_tile + tiles), values))
            first_tile += tiles
            offset += values.numel()

    def subtract(self, mean: Tensor, previous: Tensor) -> None:
        """Sets the values to `mean - previous`, which are flat tensors of the fragment."""
        for blocks, parts in self._copies.values():
            torch._foreach_copy_(parts, [block.view(mean) for block in blocks])
            torch._foreach_sub_(parts, [block.view(previous) for block in blocks])

    def add_to(self, target: Tensor) -> None:
        """Adds the values to a flat tensor of the fragment."""
        for blocks, parts in self._copies.values():
            torch._foreach_add_([block.view(target) for block in blocks], parts)

    def scale(self, factors: Tensor) -> None:
        """Multiplies each tile by its element of `factors`, (tiles,)."""
        factors = factors.to(self._values.dtype).view(-1, 1, 1)
        for tiles, values in self._stacks:
            values.mul_(factors[tiles])

    def round_to_integers(self) -> Tensor:
        """Rounds the tiles to small integers, and returns each tile's unit, (tiles,)."""
        extremes = self._values.new_empty(2, self.tiles)
        for tiles, values in self._stacks:
            torch.amin(values, (1, 2), out=extremes[0, tiles])
            torch.amax(values, (1, 2), out=extremes[1, tiles])
        largest = extremes.abs_().amax(0).clamp_(1e-24, 1e30).float()

        # The units are powers of two, which are computed exactly from the bits of the exponents.
        exponents = largest.view(torch.int32).bitwise_and_(_EXPONENT_MASK)
        units = exponents.sub_(_UPDATE_BITS << _EXPONENT_SHIFT)
        reciprocals = (2 * _EXPONENT_BIAS << _EXPONENT_SHIFT) - units
        self.scale(reciprocals.view(torch.float32))
        self._values.round_()
        return units.view(torch.float32)

    def whiten(self) -> None:
        """Replaces each tile W, which holds integers, by U in units of sqrt(ROWS) / _ONE."""
        stacks = list(self._limited_stacks())
        # Tiles with fewer rows are padded with zeros, which does not change their result.
        grams = self._values.new_zeros(self.tiles, ROWS, ROWS, dtype=torch.float64)
        for tiles, values in stacks:
            rows = values.shape[1]
            update = values.double()
            if rows == ROWS:
                torch.bmm(update, update.mT, out=grams[tiles])
            else:
                grams[tiles, :rows, :rows] = torch.bmm(update, update.mT)

        roots = _inverse_roots(grams)
        for tiles, values in stacks:
            rows = values.shape[1]
            whitened = torch.bmm(roots[tiles, :rows, :rows], values.double())
            # Elements without an update get no boost, because the user may have masked them.
            values.ne_(0).mul_(whitened)

    def _limited_stacks(self) -> Iterator[_Stack]:
        """Yields parts of the stacks that are small enough for a copy in float64."""
        for tiles, values in self._stacks:
            first_tile = tiles.start
            for part in values.split(_max_tiles(self._max_stack_elements, values.shape[2])):
                yield _Stack(slice(first_tile, first_tile + len(part)), part)
                first_tile += len(part)

    def sample(self) -> Tensor:
        """Returns evenly spaced elements of each tile, and then zeros, (tiles, SAMPLED_SIGNS)."""
        samples = self._values.new_zeros(self.tiles, SAMPLED_SIGNS)
        for tiles, values in self._stacks:
            flat = values.flatten(1)
            # The stride is one longer, so that the sampled elements lie in different columns.
            sample = flat[:, :: flat.shape[1] // SAMPLED_SIGNS + 1]
            samples[tiles, : sample.shape[1]] = sample
        return samples


def _inverse_roots(grams: Tensor) -> Tensor:
    """Returns (W W^T / |W|^2 + DAMPING / ROWS)^(-1/2) in fixed point, given each W W^T."""
    integers = grams.long()
    squared_norms = _diagonal(integers).sum(1).clamp_min_(1).view(-1, 1, 1)
    # Half of the divisor makes the quotient round to the nearest integer.
    dividends = torch.add(squared_norms >> 1, integers, alpha=_ONE)
    gram = grams.copy_(dividends.floor_divide_(squared_norms))
    _diagonal(gram).add_(round(_ONE * DAMPING / ROWS))

    # Each Newton-Schulz step takes `gram` nearer to the identity, and `root` is the product of the
    # steps. The square roots of gram's eigenvalues lie between `lower` and 1. `stretch` makes the
    # step take both ends to the same, highest value.
    lower = math.sqrt(DAMPING / ROWS)
    root = None
    for iteration in range(1, _ITERATIONS + 1):
        stretch = math.sqrt(3 / (1 + lower + lower * lower))
        linear = 1.5 * stretch
        cubic = -0.5 * stretch * stretch * stretch
        # step = linear I + cubic gram
        step = torch.mul(gram, cubic).round_()
        _diagonal(step).add_(round(_ONE * linear))
        root = step if root is None else _product(step, root)
        if iteration < _ITERATIONS:
            gram = _product(_product(step, gram), step)
        lower *= linear + cubic * lower * lower
    assert root is not None
    return root


def _product(left: Tensor, right: Tensor) -> Tensor:
    """Returns the batched product of two fixed-point matrices, in units of 1 / _ONE."""
    return torch.empty_like(left).baddbmm_(left, right, beta=0, alpha=1 / _ONE).round_()


def _diagonal(matrices: Tensor) -> Tensor:
    return matrices.diagonal(dim1=1, dim2=2)

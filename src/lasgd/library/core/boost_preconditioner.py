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
send differences from the latest mean. The summation order of a matrix product depends on the
hardware, so all sums here are sums of integers below 2^53, which float64 adds exactly in any order.

Sources: whitened steps are those of Shampoo (V. Gupta, T. Koren, Y. Singer 2018, arXiv 1802.09568)
and Muon (K. Jordan et al. 2024). The Newton-Schulz iteration is in N. Higham, "Functions of
Matrices" (2008), chapter 6.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from lasgd.library.core.flat_layout import ModelFragment, Section

ROWS = 32
"""The number of weight matrix rows that are whitened together as one tile. Each element costs 4 *
ROWS operations."""

MIN_COLUMNS = 16
MAX_COLUMNS = 2048
"""Matrices with fewer columns than the minimum get no boost; those above the maximum are split into
several tiles."""

DAMPING = 0.01
"""Limits the amplification of directions with almost no update to a factor of 1 / sqrt(DAMPING)."""

SAMPLED_SIGNS = 64
"""The number of signs sampled from each tile's whitened update, to count how many flip by the next
cycle."""

STEADY_FLIP_RATE = 1.1
MAX_FLIP_RATE = 1.7
"""The sign flip rates, relative to pure noise, up to which the boost is at full strength and from
which it is off."""

EMA_DECAY = 15 / 16
"""The decay per cycle of the sign flip counts. With a lower value, rho follows the oscillation and
amplifies it."""

CPU_STACK_LIMITS = (1 << 18, 16)
GPU_STACK_LIMITS = (1 << 20, 96)
"""The most elements and tiles that are whitened in one batched operation. A CPU is fastest within
its cache, and a GPU with few large operations. The result is the same."""

_MAX_UPDATE = 2.0**12  # the integer to which a tile's largest update is scaled
_ONE = 2.0**20  # the fixed-point representation of 1
_ITERATIONS = 5  # enough to bring every singular value of U within 10% of its target


class WeightMatrixBlocks(NamedTuple):
    """A stack of vertically adjacent tiles of one weight matrix, which are whitened together."""

    begin: int  # of the first element, within the fragment
    row_size: int  # of the matrix
    shape: tuple[int, int, int]  # tiles, rows, columns

    def view(self, values: Tensor) -> Tensor:
        """Returns a (tiles, rows, columns) view of these tiles in a fragment's flat `values`."""
        strides = (self.shape[1] * self.row_size, self.row_size, 1)
        return values[self.begin :].as_strided(self.shape, strides)


def tile_stacks(
    fragment: ModelFragment, max_elements: int, max_tiles: int, excluded: Container[str] = ()
) -> Iterator[WeightMatrixBlocks]:
    """Yields stacks of tiles that cover a fragment's weight matrices.

    The rows of a convolution are its output channels.
    """
    for rows in fragment.rows:
        row_size = (rows.end - rows.begin) // rows.n_rows
        slot = rows.slot
        if slot.section is Section.BUFFER or not slot.is_optimized:
            continue
        if row_size < MIN_COLUMNS or slot.name in excluded:
            continue
        # Long rows are split into the fewest tiles of about equal width.
        columns = math.ceil(row_size / math.ceil(row_size / MAX_COLUMNS))
        row = 0
        while (remaining := rows.n_rows - row) > 1:
            height = min(ROWS, remaining)
            tiles = min(remaining // height, max_tiles, max_elements // (height * columns))
            for column in range(0, row_size, columns):
                begin = rows.begin - fragment.begin + row * row_size + column
                width = min(columns, row_size - column)
                yield WeightMatrixBlocks(begin, row_size, shape=(tiles, height, width))
            row += tiles * height


class SignFlipCounter:
    """Detects oscillation by counting each tile's sign changes between whitened updates.

    If only noise moves a mean with momentum beta, successive updates have correlation beta and so
    differ in sign with probability arccos(beta) / pi (Sheppard's formula). A higher rate indicates
    overshooting.
    """

    def __init__(self, tiles: int, device: torch.device):
        self._signs = torch.zeros(tiles, SAMPLED_SIGNS, dtype=torch.int8, device=device)
        self._compared, self._unchanged = torch.zeros(2, tiles, dtype=torch.float64, device=device)

    def steadiness(self, whitened: Tensor, momentum: float) -> Tensor:
        """Counts the sign flips since the previous call, and returns rho, (tiles, 1, 1)."""
        flat = whitened.flatten(1)
        # The stride is one longer, so that the sampled elements lie in different columns.
        sample = flat[:, :: flat.shape[1] // SAMPLED_SIGNS + 1]
        signs = (sample > 0).to(torch.int8) - (sample < 0).to(torch.int8)
        # The products overwrite the previous signs, and are then overwritten by the new ones.
        products = self._signs[:, : signs.shape[1]].mul_(signs)
        self._compared.mul_(EMA_DECAY).add_((products != 0).sum(1))
        self._unchanged.mul_(EMA_DECAY).add_((products > 0).sum(1))
        products.copy_(signs)

        # The rate is rounded, because math libraries differ in the last bit.
        noise_rate = round(math.acos(momentum) / math.pi, 9)
        flip_rate = (1 - self._unchanged / self._compared.clamp_min(1)) * (1 / noise_rate)
        rho = (MAX_FLIP_RATE - flip_rate) * (1 / (MAX_FLIP_RATE - STEADY_FLIP_RATE))
        return rho.clamp_(0, 1).view(-1, 1, 1)


class BoostPreconditioner:
    """Adds a whitened (Shampoo-like) copy of the mean's latest update to the mean.

    Only the communicator thread may use it. It needs up to 5 MB of scratch memory on a CPU and
    20 MB on a GPU, plus 80 bytes per tile.
    """

    def __init__(
        self,
        fragments: Sequence[ModelFragment],
        device: torch.device,
        excluded: Container[str] = (),
    ):
        """The tensors named in `excluded` get no boost."""
        limits = CPU_STACK_LIMITS if device.type == "cpu" else GPU_STACK_LIMITS
        self._stacks = [list(tile_stacks(fragment, *limits, excluded)) for fragment in fragments]

        shapes = [stack.shape for stacks in self._stacks for stack in stacks]
        max_elements = max(map(math.prod, shapes), default=0)
        max_gram_elements = max((tiles * rows**2 for tiles, rows, _ in shapes), default=0)
        self._tile_scratch = torch.empty(2, max_elements, dtype=torch.float64, device=device)
        self._gram_scratch = self._tile_scratch.new_empty(4, max_gram_elements)

        self._flips: list[list[SignFlipCounter]] = []
        for stacks in self._stacks:
            self._flips.append([SignFlipCounter(stack.shape[0], device) for stack in stacks])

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
        stacks = self._stacks[fragment.index]
        for stack, flips in zip(stacks, self._flips[fragment.index], strict=True):
            new = stack.view(mean)
            old = stack.view(previous)
            # Both scratch tensors also serve to convert other values to float64.
            update, boost = (_view(scratch, stack.shape) for scratch in self._tile_scratch)
            update.copy_(new).sub_(boost.copy_(old))

            # The update is rounded to small integers, so that the matrix products are exact.
            largest = torch.abs(update, out=boost).amax((1, 2), keepdim=True)
            unit = largest.clamp_min_(1e-200).mul_(1 / _MAX_UPDATE)
            update.div_(unit).round_()
            torch.bmm(self._inverse_root(update), update, out=boost)

            # Elements without an update get no boost, because the user may have masked them.
            boost.mul_(update.ne_(0))
            factor = unit.mul_(flips.steadiness(boost, momentum))
            factor.mul_(strength / (_ONE * math.sqrt(ROWS)))
            boost.mul_(factor)
            for values in (new, old):
                update.copy_(values).add_(boost)
                values.copy_(update)

    def _inverse_root(self, update: Tensor) -> Tensor:
        """Returns (W W^T / |W|^2 + DAMPING / ROWS)^(-1/2) of each tile W, in fixed point."""
        tiles, rows, _ = update.shape
        gram, root, step, spare = (
            _view(scratch, (tiles, rows, rows)) for scratch in self._gram_scratch
        )
        torch.bmm(update, update.mT, out=gram)
        squared_norms = _diagonal(gram).sum(1).clamp_min_(1)
        gram.div_(squared_norms.mul_(1 / _ONE).view(-1, 1, 1)).round_()
        _diagonal(gram).add_(round(_ONE * DAMPING / ROWS))
        _diagonal(root.zero_()).fill_(_ONE)

        # Each Newton-Schulz step takes `gram` nearer to the identity, and `root` is the product of
        # the steps. The square roots of gram's eigenvalues lie between `lower` and 1. `stretch`
        # makes the step take both ends to the same, highest value.
        lower = math.sqrt(DAMPING / ROWS)
        for _ in range(_ITERATIONS):
            stretch = math.sqrt(3 / (1 + lower + lower * lower))
            linear = 1.5 * stretch
            cubic = -0.5 * stretch * stretch * stretch
            # step = linear I + cubic gram
            torch.mul(gram, cubic, out=step).round_()
            _diagonal(step).add_(round(_ONE * linear))
            # gram <- step gram step ; root <- step root
            _product(step, gram, out=spare)
            _product(spare, step, out=gram)
            _product(step, root, out=spare)
            root, spare = spare, root
            lower *= linear + cubic * lower * lower
        return root


def _product(left: Tensor, right: Tensor, out: Tensor) -> Tensor:
    """Returns the batched product of two fixed-point matrices, in units of 1 / _ONE."""
    return out.baddbmm_(left, right, beta=0, alpha=1 / _ONE).round_()


def _view(scratch: Tensor, shape: tuple[int, int, int]) -> Tensor:
    return scratch[: math.prod(shape)].view(shape)


def _diagonal(matrices: Tensor) -> Tensor:
    return matrices.diagonal(dim1=1, dim2=2)

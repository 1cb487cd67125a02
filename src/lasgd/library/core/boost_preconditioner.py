"""The boost: an extra, whitened update of the mean along the directions in which a weight matrix has moved least.

The mean of many ranks has little noise and could take larger steps. But larger local steps drive
the ranks apart, and a larger outer step overshoots in high-curvature directions, in which the ranks
have converged before their mean arrives. A few such directions dominate the update of a weight
matrix, so the boost is that update with its singular values equalized. For a tile of ROWS rows,
with the mean m, the previous mean m', and the strength kappa:

    update       W = m - m'
    whitened     U = (W W^T / s^2 + DAMPING)^(-1/2) W      s^2 = |W|^2 / ROWS, so that |U| <= |W|
    boost        b = kappa rho U                           rho, 0 to 1: how steady U has been in recent cycles
                 m <- m + b ;  m' <- m' + b                shifting both keeps b out of the outer momentum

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

from lasgd.library.core.flat_layout import ModelFragment, TensorCategory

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

_MAX_UPDATE = 2.0**12  # the integer to which a tile's largest update is scaled
_ONE = 2.0**20  # the fixed-point representation of 1
_ITERATIONS = 5  # enough to bring every singular value of U within 10% of its target


class WeightMatrixBlocks(NamedTuple):
    """Vertically adjacent tiles (blocks of rows) of one weight matrix, which are whitened in one batched operation."""

    begin: int  # of the first element, within the fragment
    row_size: int  # of the matrix
    shape: tuple[int, int, int]  # tiles, rows, columns

    def view(self, values: Tensor) -> Tensor:
        """Returns a (tiles, rows, columns) view of these weight matrix blocks in a model slice's flat `values`."""
        strides = (self.shape[1] * self.row_size, self.row_size, 1)
        return values[self.begin :].as_strided(self.shape, strides)


def tile_stacks(
    fragment: ModelFragment, max_elements: int, max_tiles: int, excluded: Container[str] = ()
) -> Iterator[WeightMatrixBlocks]:
    """Yields stacks of row blocks that cover a model slice's weight matrices.

    Convolution rows are output channels.
    """
    for rows in fragment.rows:
        row_size = (rows.end - rows.begin) // rows.n_rows
        if (
            rows.slot.section is TensorCategory.BUFFER
            or not rows.slot.is_optimized
            or row_size < MIN_COLUMNS
        ):
            continue
        if rows.slot.name in excluded:
            continue
        columns = math.ceil(row_size / math.ceil(row_size / MAX_COLUMNS))
        row = 0
        while (remaining := rows.n_rows - row) > 1:
            height = min(ROWS, remaining)
            tiles = min(remaining // height, max_tiles, max_elements // (height * columns))
            for column in range(0, row_size, columns):
                begin = rows.begin - fragment.begin + row * row_size + column
                yield WeightMatrixBlocks(
                    begin, row_size, shape=(tiles, height, min(columns, row_size - column))
                )
            row += tiles * height


class SignFlipCounter:
    """Detects oscillation by counting, per weight matrix block, sign changes between whitened updates of the mean.

    If only noise moves a mean with momentum beta, successive updates have correlation beta and so
    differ in sign with probability arccos(beta) / pi (Sheppard's formula). A higher rate indicates
    overshooting.
    """

    def __init__(self, tiles: int, device: torch.device):
        self._signs = torch.zeros(tiles, SAMPLED_SIGNS, dtype=torch.int8, device=device)
        self._compared, self._unchanged = torch.zeros(2, tiles, dtype=torch.float64, device=device)

    def steadiness(self, whitened: Tensor, momentum: float) -> Tensor:
        """Counts sign flips since the last whitened update and returns a damping factor in [0, 1], (tiles, 1, 1)."""
        flat = whitened.flatten(1)
        # + 1, so that they lie in different columns
        sample = flat[:, :: flat.shape[1] // SAMPLED_SIGNS + 1]
        signs = (sample > 0).to(torch.int8) - (sample < 0).to(torch.int8)
        products = self._signs[:, : signs.shape[1]].mul_(signs)
        self._compared.mul_(EMA_DECAY).add_((products != 0).sum(1))
        self._unchanged.mul_(EMA_DECAY).add_((products > 0).sum(1))
        products.copy_(signs)
        # rounded, because libraries differ in the last bit
        noise_rate = round(math.acos(momentum) / math.pi, 9)
        flip_rate = (1 - self._unchanged / self._compared.clamp_min(1)) * (1 / noise_rate)
        return (
            ((MAX_FLIP_RATE - flip_rate) * (1 / (MAX_FLIP_RATE - STEADY_FLIP_RATE)))
            .clamp_(0, 1)
            .view(-1, 1, 1)
        )


class BoostPreconditioner:
    """Adds a whitened (Shampoo-like) copy of the mean's latest update to the mean.

    Communicator thread only.

    It uses up to 5 MB of scratch memory on a CPU and 20 MB on a GPU, plus 80 bytes per tile (block
    of a weight matrix).
    """

    def __init__(
        self,
        fragments: Sequence[ModelFragment],
        device: torch.device,
        excluded: Container[str] = (),
    ):
        """The tensors named in `excluded` get no boost."""
        # A CPU is fastest within its cache, a GPU with few large operations. The result is the
        # same.
        limits = (1 << 18, 16) if device.type == "cpu" else (1 << 20, 96)
        self._stacks = [list(tile_stacks(fragment, *limits, excluded)) for fragment in fragments]
        shapes = [stack.shape for stacks in self._stacks for stack in stacks]
        self._tile_scratch = torch.empty(
            2, max(map(math.prod, shapes), default=0), dtype=torch.float64, device=device
        )
        self._gram_scratch = self._tile_scratch.new_empty(
            4, max((tiles * rows**2 for tiles, rows, _ in shapes), default=0)
        )
        self._flips = [
            [SignFlipCounter(stack.shape[0], device) for stack in stacks] for stacks in self._stacks
        ]

    def add(
        self,
        fragment: ModelFragment,
        mean: Tensor,
        previous: Tensor,
        *,
        strength: float,
        momentum: float,
    ) -> None:
        """Adds the boost, a whitened copy of a model slice's update `mean - previous`, to both tensors in place.

        `momentum` is the outer momentum. The first call adds zero, because there are no sign
        statistics yet.
        """
        for stack, flips in zip(
            self._stacks[fragment.index], self._flips[fragment.index], strict=True
        ):
            new = stack.view(mean)
            old = stack.view(previous)
            update, boost = (_view(scratch, stack.shape) for scratch in self._tile_scratch)
            update.copy_(new).sub_(boost.copy_(old))
            unit = (
                torch.abs(update, out=boost)
                .amax((1, 2), keepdim=True)
                .clamp_min_(1e-200)
                .mul_(1 / _MAX_UPDATE)
            )
            update.div_(unit).round_()
            torch.bmm(self._inverse_root(update), update, out=boost)
            # elements without an update get no boost: the user may have masked them
            boost.mul_(update.ne_(0))
            boost.mul_(
                unit.mul_(flips.steadiness(boost, momentum)).mul_(
                    strength / (_ONE * math.sqrt(ROWS))
                )
            )
            for values in (new, old):
                values.copy_(update.copy_(values).add_(boost))

    def _inverse_root(self, update: Tensor) -> Tensor:
        """Returns the whitening matrix (W W^T / |W|^2 + DAMPING / ROWS)^(-1/2) of weight blocks W, in fixed point."""
        tiles, rows, _ = update.shape
        gram, root, step, spare = (
            _view(scratch, (tiles, rows, rows)) for scratch in self._gram_scratch
        )
        torch.bmm(update, update.mT, out=gram)
        gram.div_(_diagonal(gram).sum(1).clamp_min_(1).mul_(1 / _ONE).view(-1, 1, 1)).round_()
        _diagonal(gram).add_(round(_ONE * DAMPING / ROWS))
        _diagonal(root.zero_()).fill_(_ONE)
        # Each step takes `gram` nearer to the identity, and `root` collects the steps. The roots of
        # gram's eigenvalues lie between `lower` and 1; `stretch` makes the step take both ends to
        # the same, highest value.
        lower = math.sqrt(DAMPING / ROWS)
        for _ in range(_ITERATIONS):
            stretch = math.sqrt(3 / (1 + lower + lower * lower))
            linear = 1.5 * stretch
            cubic = -0.5 * stretch * stretch * stretch
            _diagonal(torch.mul(gram, cubic, out=step).round_()).add_(round(_ONE * linear))
            _product(_product(step, gram, out=spare), step, out=gram)
            root, spare = _product(step, root, out=spare), root
            lower *= linear + cubic * lower * lower
        return root


def _product(left: Tensor, right: Tensor, out: Tensor) -> Tensor:
    """Returns the batched product of two fixed-point matrices (units of 1 / _ONE), rounded to fixed point."""
    return out.baddbmm_(left, right, beta=0, alpha=1 / _ONE).round_()


def _view(scratch: Tensor, shape: tuple[int, int, int]) -> Tensor:
    return scratch[: math.prod(shape)].view(shape)


def _diagonal(matrices: Tensor) -> Tensor:
    return matrices.diagonal(dim1=1, dim2=2)

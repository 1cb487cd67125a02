"""The boost: the mean goes further in those directions of each weight matrix in which it has moved little.

The mean of many ranks has little noise, and could take long steps. But longer local steps drive the ranks apart, and
a longer step of the mean overshoots in steep directions, where the ranks have settled before their mean arrives. A few
such directions make up most of the movement of a weight matrix. So the boost is that movement with its singular values
evened out. For a tile of ROWS rows, with the mean m, the mean before it m', and the strength kappa:

    movement     W = m - m'
    whitened     U = (W W^T / s^2 + DAMPING)^(-1/2) W      s^2 = |W|^2 / ROWS, so that |U| <= |W|
    boost        b = kappa rho U                           rho, 0 to 1: how steady U has been in the latest cycles
                 m <- m + b ;  m' <- m' + b                so the mean's momentum does not take b for something learnt

Where most directions are steep, a boost makes the mean swing to and fro. The ranks see that, and rho falls (`SignFlipCounter`).

Every rank works the boost out for itself, and all must get the same bits, because coded averages are differences from
the latest mean. Processors add up a matrix product in different orders. So all sums here are sums of whole numbers
below 2^53, which float64 adds exactly in any order.

Sources: whitened steps are those of Shampoo (V. Gupta, T. Koren, Y. Singer 2018, arXiv 1802.09568) and Muon (K. Jordan
et al. 2024). The Newton-Schulz iteration is in N. Higham, "Functions of Matrices" (2008), chapter 6.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from lasgd.core.layout import Fragment, Section

ROWS = 32
"""Rows that are whitened together. Each element costs 4 ROWS operations."""

MIN_COLUMNS, MAX_COLUMNS = 16, 2048
"""Matrices with shorter rows get no boost, and longer rows are cut into several tiles."""

DAMPING = 0.01
"""Keeps directions in which next to nothing has moved from being lengthened more than 1 / sqrt(DAMPING) times."""

SIGNS = 64
"""So many signs of a tile's U are kept until the next cycle, to count how often they flip."""

STEADY, SWINGING = 1.1, 1.7
"""How many times as often as by noise alone signs flip where rho is still 1, and where it has fallen to 0."""

KEPT = 15 / 16
"""The share of the counts that is kept from cycle to cycle. With less, rho swings with the mean, and drives it."""

_LARGEST = 2.0**12  # the whole number that stands for a tile's largest movement
_ONE = 2.0**20  # the whole number that stands for 1 in `_inverse_root`
_ITERATIONS = 5  # they leave no singular value of U more than a tenth too small


class Stack(NamedTuple):
    """Tiles of one matrix that lie below each other, and are whitened at once."""

    begin: int  # of the first element, within the fragment
    row_size: int  # of the matrix
    shape: tuple[int, int, int]  # tiles, rows, columns

    def of(self, values: Tensor) -> Tensor:
        """Returns a view of the tiles in a fragment's `values` (d,)."""
        strides = (self.shape[1] * self.row_size, self.row_size, 1)
        return values[self.begin :].as_strided(self.shape, strides)


def tile_stacks(fragment: Fragment, most_elements: int, most_tiles: int) -> Iterator[Stack]:
    """Yields stacks that cover the fragment's weight matrices. A convolution has a row for each output channel."""
    for rows in fragment.rows:
        row_size = (rows.end - rows.begin) // rows.n_rows
        if rows.place.section is Section.BUFFER or row_size < MIN_COLUMNS:
            continue
        columns = math.ceil(row_size / math.ceil(row_size / MAX_COLUMNS))
        row = 0
        while (left := rows.n_rows - row) > 1:
            height = min(ROWS, left)
            tiles = min(left // height, most_tiles, most_elements // (height * columns))
            for column in range(0, row_size, columns):
                begin = rows.begin - fragment.begin + row * row_size + column
                yield Stack(begin, row_size, shape=(tiles, height, min(columns, row_size - column)))
            row += tiles * height


class SignFlipCounter:
    """Counts, for each tile of a stack, how often elements of U change their sign from one cycle to the next.

    If only noise moves a mean of momentum beta, successive movements have the correlation beta, and so differ in sign
    with the probability arccos(beta) / pi (Sheppard's formula). A mean that turns more often is being pulled back.
    """

    def __init__(self, tiles: int, device: torch.device):
        self._signs = torch.zeros(tiles, SIGNS, dtype=torch.int8, device=device)
        self._compared, self._alike = torch.zeros(2, tiles, dtype=torch.float64, device=device)

    def steadiness(self, whitened: Tensor, momentum: float) -> Tensor:
        """Takes in this cycle's U, (tiles, rows, columns), and returns rho, (tiles, 1, 1)."""
        flat = whitened.flatten(1)
        chosen = flat[:, :: flat.shape[1] // SIGNS + 1]  # + 1, so that they lie in different columns
        signs = (chosen > 0).to(torch.int8) - (chosen < 0).to(torch.int8)
        products = self._signs[:, : signs.shape[1]].mul_(signs)
        self._compared.mul_(KEPT).add_((products != 0).sum(1))
        self._alike.mul_(KEPT).add_((products > 0).sum(1))
        products.copy_(signs)
        by_noise = round(math.acos(momentum) / math.pi, 9)  # rounded, because libraries differ in the last bit
        times = (1 - self._alike / self._compared.clamp_min(1)) * (1 / by_noise)
        return ((SWINGING - times) * (1 / (SWINGING - STEADY))).clamp_(0, 1).view(-1, 1, 1)


class Boost:
    """Boosts the means of a vector that is cut into `fragments`. It belongs to the communicator.

    It takes up to 5 MB on a CPU and 20 MB on a GPU, and 80 bytes for each tile.
    """

    def __init__(self, fragments: Sequence[Fragment], device: torch.device):
        # A CPU is fastest within its cache, a GPU with few large operations. The result is the same.
        most = (1 << 18, 16) if device.type == "cpu" else (1 << 20, 96)
        self._stacks = [list(tile_stacks(fragment, *most)) for fragment in fragments]
        shapes = [stack.shape for stacks in self._stacks for stack in stacks]
        self._wide = torch.empty(2, max(map(math.prod, shapes), default=0), dtype=torch.float64, device=device)
        self._square = self._wide.new_empty(4, max((tiles * rows**2 for tiles, rows, _ in shapes), default=0))
        self._flips = [[SignFlipCounter(stack.shape[0], device) for stack in stacks] for stacks in self._stacks]

    def add(self, fragment: Fragment, mean: Tensor, before: Tensor, *, strength: float, momentum: float) -> None:
        """m <- m + b ; m' <- m' + b, in place, for one fragment's `mean` (d,) and the mean `before` it.

        `momentum` is that of the mean. The first time b is 0, because nothing is known to be steady yet.
        """
        for stack, flips in zip(self._stacks[fragment.index], self._flips[fragment.index], strict=True):
            new, old = stack.of(mean), stack.of(before)
            moved, boost = (_view(room, stack.shape) for room in self._wide)
            moved.copy_(new).sub_(boost.copy_(old))
            unit = torch.abs(moved, out=boost).amax((1, 2), keepdim=True).clamp_min_(1e-200).mul_(1 / _LARGEST)
            moved.div_(unit).round_()
            torch.bmm(self._inverse_root(moved), moved, out=boost)
            boost.mul_(moved.ne_(0))  # what has not moved stays where it is: the user may have masked it
            boost.mul_(unit.mul_(flips.steadiness(boost, momentum)).mul_(strength / (_ONE * math.sqrt(ROWS))))
            for values in (new, old):
                values.copy_(moved.copy_(values).add_(boost))

    def _inverse_root(self, moved: Tensor) -> Tensor:
        """Returns (W W^T / |W|^2 + DAMPING / ROWS)^(-1/2) of each tile, (tiles, rows, rows), in units of 1 / _ONE."""
        tiles, rows, _ = moved.shape
        gram, root, step, spare = (_view(room, (tiles, rows, rows)) for room in self._square)
        torch.bmm(moved, moved.mT, out=gram)
        gram.div_(_diagonal(gram).sum(1).clamp_min_(1).mul_(1 / _ONE).view(-1, 1, 1)).round_()
        _diagonal(gram).add_(round(_ONE * DAMPING / ROWS))
        _diagonal(root.zero_()).fill_(_ONE)
        # Each step takes `gram` nearer to the identity, and `root` collects the steps. The roots of gram's eigenvalues
        # lie between `least` and 1; `stretch` makes the step take both ends to the same, highest value.
        least = math.sqrt(DAMPING / ROWS)
        for _ in range(_ITERATIONS):
            stretch = math.sqrt(3 / (1 + least + least * least))
            linear, cubic = 1.5 * stretch, -0.5 * stretch * stretch * stretch
            _diagonal(torch.mul(gram, cubic, out=step).round_()).add_(round(_ONE * linear))
            _product(_product(step, gram, out=spare), step, out=gram)
            root, spare = _product(step, root, out=spare), root
            least *= linear + cubic * least * least
        return root


def _product(left: Tensor, right: Tensor, out: Tensor) -> Tensor:
    """The matrix product of whole numbers in units of 1 / _ONE, rounded to such numbers."""
    return out.baddbmm_(left, right, beta=0, alpha=1 / _ONE).round_()


def _view(room: Tensor, shape: tuple[int, int, int]) -> Tensor:
    return room[: math.prod(shape)].view(shape)


def _diagonal(matrices: Tensor) -> Tensor:
    return matrices.diagonal(dim1=1, dim2=2)

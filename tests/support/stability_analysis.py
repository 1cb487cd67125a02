"""Finds the step size at which delayed averaging diverges on a quadratic loss.

Each rank takes local steps on h/2 x^2 with learning rate l and momentum mu; c = l h. Let x be the
difference between a rank's parameter and the mean of all ranks. It changes at these events:

    local step   u <- mu u + c x ; x <- x - u         u is the momentum buffer times l
    merge        x <- x + r ; r <- 0                  at every step boundary
    snapshot     s <- x + r                           when a round starts
    correction   r <- r - s                           when the round's mean arrives

Each event is a matrix on (x, u, r, s), and a cycle of one fragment is their product. The mean of
all ranks takes the same local steps, but corrections move it only through the outer momentum beta:

    correction   r <- r + beta (s - m') ; m' <- s     s is the current mean, m' the previous one

docs/explanation/theory.md discusses the results.
"""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

_X, _U, _R, _S, _M = range(5)
# above 2 (1 + mu) <= 4, SGD is unstable even without averaging
_MIN_C = 1e-4
_MAX_C = 4.0
_GRID_POINTS = 400
MAX_STABLE_GROWTH = 1 - 1e-9
"""The largest spectral radius that counts as stable, given the rounding errors of the eigenvalues.
"""


@dataclass(frozen=True)
class _SGDStabilityModel:
    """A linear model of delayed averaging.

    Weights are sent every `steps` steps, and their mean is `delay` steps late. The delay is
    steps / F if F fragments are averaged back to back, and 0 for local SGD, which waits for the
    mean. In all methods, `c` is the step size times the curvature.
    """

    steps: int
    delay: int
    momentum: float = 0.9
    """The momentum mu of the ranks' optimizers."""

    def event_matrices(self, c: float) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Returns the matrices of a local step, a merge, a snapshot and a correction.

        A snapshot reads the weights, a correction stores the update from their mean, and a merge
        applies that update.
        """
        correction = self._correction()
        step, merge, snapshot = (torch.eye(len(correction), dtype=torch.float64) for _ in range(3))
        step[_U, _X] = c
        step[_U, _U] = self.momentum
        step[_X, _X] = 1 - c
        step[_X, _U] = -self.momentum
        merge[_X, _R] = 1.0
        merge[_R, _R] = 0.0
        snapshot[_S, _X] = 1.0
        snapshot[_S, _R] = 1.0
        snapshot[_S, _S] = 0.0
        return step, merge, snapshot, correction

    def growth(self, c: float) -> float:
        """Returns the growth of the error per averaging period: the cycle's spectral radius."""
        step, merge, snapshot, correction = self.event_matrices(c)
        cycle = correction @ torch.linalg.matrix_power(merge @ step, self.delay) @ snapshot
        if not self.delay:
            # A rank that waits for the mean merges it before its next step.
            cycle = merge @ cycle
        cycle = torch.linalg.matrix_power(merge @ step, self.steps - self.delay) @ cycle
        if not torch.isfinite(cycle).all():
            return math.inf
        return float(torch.linalg.eigvals(cycle).abs().max())

    def limit(self) -> float:
        """Returns the smallest unstable `c` to within 3 %, or infinity if it exceeds 4."""
        grid = torch.logspace(
            math.log10(_MIN_C), math.log10(_MAX_C), _GRID_POINTS, dtype=torch.float64
        )
        return next((c for c in grid.tolist() if self.growth(c) > MAX_STABLE_GROWTH), math.inf)

    def _correction(self) -> Tensor:
        raise NotImplementedError


@dataclass(frozen=True)
class ReplicaDriftModel(_SGDStabilityModel):
    """A linear model of how far a replica drifts from the mean of all replicas."""

    def _correction(self) -> Tensor:
        correction = torch.eye(4, dtype=torch.float64)
        correction[_R, _S] = -1.0
        return correction


@dataclass(frozen=True)
class MeanStabilityModel(_SGDStabilityModel):
    """A linear model of the mean's distance from the optimum, under delayed outer momentum."""

    outer_momentum: float = 0.0

    def _correction(self) -> Tensor:
        correction = torch.eye(5, dtype=torch.float64)
        correction[_R, _S] = self.outer_momentum
        correction[_R, _M] = -self.outer_momentum
        correction[_M, _S] = 1.0
        correction[_M, _M] = 0.0
        return correction

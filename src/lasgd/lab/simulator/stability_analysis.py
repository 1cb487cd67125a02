"""How far ranks drift apart between averages on a quadratic, and when their mean diverges: exact, with small matrices.

Each rank takes local steps on h/2 x^2 with gradient noise of variance s^2, learning rate l and momentum mu; c = l h.
Let x be the difference between a rank's parameter and the mean of all ranks. It changes at these events:

    local step   u <- mu u + c x + l noise ; x <- x - u        u is the momentum buffer times l
    merge        x <- x + r ; r <- 0                            at every step boundary
    snapshot     s <- x + r                                     when a round begins
    correction   r <- r - g s                                   when its mean arrives

Each event is a matrix on (x, u, r, s), and a cycle of one fragment is their product. Where that product shrinks every
difference, the stationary covariance is the one that a cycle leaves unchanged.

The mean of all ranks takes the same local steps. Corrections move it only by its own momentum beta:

    correction   r <- r + beta (s - m') ; m' <- s               s is the present mean, m' the previous one

docs/explanation/theory.md draws the conclusions.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

_X, _U, _R, _S, _M = range(5)
_FROM, _TO, _PARTS = 1e-4, 4.0, 400
"""Range and number of the values of c that are tried. Above 2 (1 + mu) <= 4 SGD is unstable even without averaging."""
_MIN_SHRINKING = 1e-9
"""A difference that shrinks less than this in a cycle counts as growing: eigenvalues are no more exact."""


@dataclass(frozen=True)
class ReplicaDriftModel:
    """The cycle of one fragment: a snapshot every `steps` local steps, whose mean arrives `flight` steps later.

    flight = steps where the whole vector is averaged without a break, steps / F where F fragments take turns, and 0 for
    local SGD, which waits for the mean.
    """

    steps: int
    flight: int
    momentum: float = 0.9
    gain: float = 1.0
    """The share g of a correction that is shown; 1 is the merge rule `full`."""

    def growth(self, c: float) -> float:
        """The factor by which differences grow in a cycle: the spectral radius of its matrix."""
        return _spectral_radius(self._product(c))

    def limit(self) -> float:
        """The smallest c at which differences grow, exact to 3 %; infinite if there is none below 4."""
        return _least_growing(self.growth)

    def variance(self, c: float) -> float:
        """The stationary variance of x, in units of (1 - 1/n) l^2 s^2, as a mean over the local steps of a cycle.

        Infinite where differences grow.
        """
        if self.growth(c) > 1 - _MIN_SHRINKING:
            return math.inf
        kick = torch.zeros(4, dtype=torch.float64)
        kick[_X], kick[_U] = -1.0, 1.0
        noise, moments = torch.outer(kick, kick), self._moments(c)

        def through(covariance: Tensor) -> tuple[Tensor, float]:
            seen = 0.0
            for moment, is_step in moments:
                seen += float(covariance[_X, _X]) if is_step else 0.0
                covariance = moment @ covariance @ moment.T + (noise if is_step else 0.0)
            return covariance, seen / self.steps

        whole, added = self._product(c), through(torch.zeros(4, 4, dtype=torch.float64))[0]
        stationary = torch.linalg.solve(torch.eye(16, dtype=torch.float64) - torch.kron(whole, whole), added.flatten())
        return through(stationary.view(4, 4))[1]

    def _product(self, c: float) -> Tensor:
        step, merge, snapshot, correction = self._kinds(c)
        before = torch.linalg.matrix_power(merge @ step, self.flight) @ snapshot
        shown = correction @ before if self.flight else merge @ correction @ before
        return torch.linalg.matrix_power(merge @ step, self.steps - self.flight) @ shown

    def _moments(self, c: float) -> list[tuple[Tensor, bool]]:
        """The events of a cycle in order: (matrix, whether it is a local step)."""
        step, merge, snapshot, correction = self._kinds(c)
        flight = [(step, True), (merge, False)] * self.flight
        after = [(step, True), (merge, False)] * (self.steps - self.flight)
        waited = [(merge, False)] if not self.flight else []
        return [(snapshot, False), *flight, (correction, False), *waited, *after]

    def _kinds(self, c: float) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        step, merge, snapshot, correction = _moments_of(4, c, self.momentum)
        correction[_R, _S] = -self.gain
        return step, merge, snapshot, correction


@dataclass(frozen=True)
class MeanStabilityModel:
    """The same cycle for the mean of all ranks, which has a momentum of its own."""

    steps: int
    flight: int
    momentum: float
    """The momentum mu of the ranks' optimizers."""
    outer_momentum: float
    """The momentum beta of the mean."""

    def growth(self, c: float) -> float:
        """The factor by which the mean's distance from the optimum grows in a cycle."""
        step, merge, snapshot, correction = _moments_of(5, c, self.momentum)
        correction[_R, _S], correction[_R, _M] = self.outer_momentum, -self.outer_momentum
        correction[_M, _S], correction[_M, _M] = 1.0, 0.0
        before = torch.linalg.matrix_power(merge @ step, self.flight) @ snapshot
        whole = torch.linalg.matrix_power(merge @ step, self.steps - self.flight) @ correction @ before
        return _spectral_radius(whole)

    def limit(self) -> float:
        """The smallest c at which the mean diverges, exact to 3 %; infinite if there is none below 4."""
        return _least_growing(self.growth)


def _moments_of(parts: int, c: float, momentum: float) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Matrices of local step, merge and snapshot on the first `parts` of (x, u, r, s, m'); the correction is filled in
    by the caller."""
    step, merge, snapshot, correction = (torch.eye(parts, dtype=torch.float64) for _ in range(4))
    step[_U, _X], step[_U, _U] = c, momentum
    step[_X, _X], step[_X, _U] = 1 - c, -momentum
    merge[_X, _R], merge[_R, _R] = 1.0, 0.0
    snapshot[_S, _X], snapshot[_S, _R], snapshot[_S, _S] = 1.0, 1.0, 0.0
    return step, merge, snapshot, correction


def _spectral_radius(whole: Tensor) -> float:
    """The largest absolute eigenvalue; infinite where a long cycle has overflowed."""
    return float(torch.linalg.eigvals(whole).abs().max()) if torch.isfinite(whole).all() else math.inf


def _least_growing(growth: Callable[[float], float]) -> float:
    rates = torch.logspace(math.log10(_FROM), math.log10(_TO), _PARTS, dtype=torch.float64)
    return next((c for c in rates.tolist() if growth(c) > 1 - _MIN_SHRINKING), math.inf)


def variance_alone(c: float, momentum: float) -> float:
    """The stationary variance of x under synchronous SGD on n ranks, in units of l^2 s^2 / n.

    The mean of ranks that take local steps has the same variance. Infinite where SGD is unstable.
    """
    if not 0 < c < 2 * (1 + momentum):
        return math.inf
    return (1 + momentum) / (c * (1 - momentum) * (2 * (1 + momentum) - c))

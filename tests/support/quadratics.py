"""Small quadratics on a virtual cluster: runs whose result can be computed by hand.

    run = Run("ad_psgd", targets=[[0.0], [4.0]], steps=200, lr=0.1)
    run.x(0), run.ranks[0].counters, run.of(0, "compute")

Rank i descends 0.5 |x - target_i|^2; the optimum of the mean is the mean of the targets.
"""

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from typing import Any

import torch
from torch import Tensor

from lasgd.algorithms import registry
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.lab.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.driver import CommunicationModel, SimulatedCluster
from lasgd.lab.simulator.rank_state import SimulatedRank
from lasgd.lab.simulator.virtual_clock import ScheduledCall
from scripted_driver import Point

Rate = float | Callable[[float], float]
"""A learning rate, or one of progress, 0 to 1."""


class Descent:
    """SGD on one rank's quadratic, as torch has it. The `Work` of a virtual rank."""

    def __init__(
        self, model: Point, target: Tensor, lr: Rate, momentum: float = 0.0, poison_at: int = -1
    ):
        self.model, self.target, self.poison_at = model, target, poison_at
        self.rate = lr if callable(lr) else lambda progress: lr
        self.momentum = momentum
        self.velocity: list[Tensor] = []
        """The momentum buffer, from the first update on."""
        self.gradients = self.updates = 0
        self.progress: list[float] = []
        self.points: list[Tensor] = []
        """Where the gradients were taken."""

    def begin(self) -> None:
        pass

    def gradient(self) -> None:
        self.gradients += 1
        x = self.model.x.detach()
        self.points.append(x.clone())
        self.model.x.grad = x - self.target  # what backward() finds, in a tenth of its time

    def update(self, progress: float) -> None:
        self.updates += 1
        self.progress.append(progress)
        step = self.model.x.grad
        if self.momentum:  # in a fifth of the time that torch.optim.SGD takes, and to the same bits
            if self.velocity:
                self.velocity[0].mul_(self.momentum).add_(step)
            else:
                self.velocity.append(step.clone())
            [step] = self.velocity
        self.model.x.detach().add_(step, alpha=-self.rate(progress))
        if self.updates == self.poison_at:
            with torch.no_grad():
                self.model.x[0] = math.nan


def decaying(lr: float) -> Callable[[float], float]:
    """To nothing in a straight line."""
    return lambda progress: lr * (1 - progress)


class _CutOff(Exception):
    pass


def _cut_off() -> None:
    raise _CutOff


class Run:
    """A cluster that has run, its replicas and its trace."""

    def __init__(
        self,
        algorithm: str,
        targets: Sequence[Sequence[float]],
        *,
        steps: int,
        lr: Rate = 0.1,
        start: Sequence[Sequence[float]] | None = None,
        step_s: float | Sequence[float] | Sequence[Iterator[float]] = 1.0,
        network: NetworkModel | None = None,
        round_s: float = 0.1,
        settings: dict[str, Any] | None = None,
        steps_per_round: float = 1.0,
        momentum: float = 0.0,
        poison: tuple[int, int] | None = None,
        dtype: torch.dtype = torch.float64,
        on_round: Any = None,
        stop_at_s: float | None = None,
        wire: str = "fp32",
    ):
        """`steps`: of each rank, were all equally fast.

        `poison`: (rank, update after which it holds NaN).

        `stop_at_s` cuts the run off at that moment, without a last exact average.
        """
        text, n = registry.find(algorithm, settings), len(targets)
        begin = start or [[0.0] * len(targets[0])] * n
        self.models = [Point(values, dtype) for values in begin]
        self.replicas = [
            Replica(model, RankCounters(1, rank), keeps_mean=text.keeps_mean)
            for rank, model in enumerate(self.models)
        ]
        self.works = [
            Descent(
                model,
                torch.tensor(target, dtype=dtype),
                lr,
                momentum,
                poison[1] if poison and poison[0] == r else -1,
            )
            for r, (model, target) in enumerate(zip(self.models, targets, strict=True))
        ]
        for replica, work in zip(self.replicas, self.works, strict=True):
            replica.recovery.on_reset = work.velocity.clear
        each = [step_s] * n if isinstance(step_s, int | float) else step_s
        self.ranks = [
            SimulatedRank(
                replica, repeat(duration) if isinstance(duration, int | float) else duration, work
            )
            for replica, work, duration in zip(self.replicas, self.works, each, strict=True)
        ]
        self.run_state = SharedRunState(n, n * steps, steps_per_round, wire=wire)
        self.trace: list[tuple[int, str, float, float]] = []
        self.cluster = SimulatedCluster(
            text,
            self.ranks,
            self.run_state,
            CommunicationModel(
                lambda n_bytes, _: round_s * (n_bytes / self.models[0].x.nbytes),
                network or NetworkModel(n, math.inf),
            ),
            lambda *event: self.trace.append(event),
            on_round=on_round,
        )
        if stop_at_s is not None:
            self.cluster.clock.at(stop_at_s, ScheduledCall(_cut_off))
        with contextlib.suppress(_CutOff):
            self.cluster.run()

    def x(self, rank: int) -> Tensor:
        """The rank's parameters, (d,)."""
        return self.models[rank].x.detach()

    @property
    def xs(self) -> Tensor:
        """All ranks', (n, d)."""
        return torch.stack([model.x.detach() for model in self.models])

    def of(self, rank: int, kind: str) -> list[tuple[float, float]]:
        """The rank's intervals of one kind, to a nanosecond."""
        return [(round(b, 9), round(e, 9)) for r, k, b, e in self.trace if (r, k) == (rank, kind)]

    @property
    def steps(self) -> list[int]:
        """Local steps by rank."""
        return [rank.counters.local_steps for rank in self.ranks]

"""Training on a virtual cluster, with a loop and an optimizer as anybody would write them."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.core.counters import RankCounters
from lasgd.core.replica import Replica
from lasgd.core.run_state import EndReason
from lasgd.lab.emulation.fault_injection import missed_faults_error
from lasgd.lab.simulator.elastic import happened
from lasgd.lab.simulator.simulation import SimulationConfig, build_cluster
from lasgd.recipe.local_step import lr_factor
from lasgd.runtime.lifecycle.hyperparameters import HyperparameterOverride

WARMUP = 0.05
"""The share of the run in which the learning rate rises. Then it falls as a cosine."""


def usual(progress: float) -> float:
    """The schedule of `lasgd train`: the lr_factor on the learning rate at this `progress`, from 0 to 1."""
    return lr_factor(progress, WARMUP)


class Loop:
    """One rank's work: its model, its optimizer, and batches of its own."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        next_loss: Callable[[nn.Module], Tensor],
        schedule: Callable[[float], float] = usual,
    ):
        """`next_loss` takes the model and returns its loss on the next batch. `schedule`: as `usual`."""
        self.model, self.optimizer, self.next_loss, self.schedule = model, optimizer, next_loss, schedule
        self.lr = optimizer.param_groups[0]["lr"]

    def begin(self) -> None:
        """Gradients are computed when they are due."""

    def gradient(self) -> None:
        """Computes the gradient of the next batch."""
        self.next_loss(self.model).backward()

    def update(self, progress: float) -> None:
        """The optimizer's step."""
        for group in self.optimizer.param_groups:
            group["lr"] = self.lr * self.schedule(progress)
        self.optimizer.step()
        self.optimizer.zero_grad()


def mean_of_run(simulation: SimulationConfig, loops: Sequence[Loop], adapt_steps: bool) -> nn.Module | None:
    """Runs it and returns a model that holds the final mean; None if the run has diverged.

    `adapt_steps`: ranks step with hyperparameters of their own, as `lasgd.attach` lets them. There is a loop for every
    rank, also for those that join later. Raises RuntimeError if a planned fault does not happen.
    """
    if adapt_steps:
        optimizers, algorithm = [loop.optimizer for loop in loops], simulation.algorithm
        HyperparameterOverride(optimizers, simulation.ranks, algorithm.outer_momentum, boost=algorithm.boost)
    replicas = [
        Replica(
            loop.model,
            RankCounters(simulation.batch_size, rank),
            simulation.initial_fragments,
            keeps_mean=simulation.keeps_mean,
        )
        for rank, loop in enumerate(loops)
    ]
    for replica, loop in zip(replicas, loops, strict=True):
        replica.on_recovery = loop.optimizer.state.clear  # as lasgd.attach does
    cluster, run_states = build_cluster(simulation, replicas, loops)
    cluster.run()
    if run_states[0].end is EndReason.DIVERGED:
        return None
    if (error := missed_faults_error(happened(simulation.faults, cluster))) is not None:
        raise RuntimeError(error)
    return loops[cluster.present[0].counters.rank].model

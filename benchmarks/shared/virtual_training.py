"""Trains ordinary PyTorch models and optimizers on a simulated cluster."""

from collections.abc import Callable, Sequence

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.averaging.agreement.run_state import EndReason
from lasgd.lab.recipe.training import lr_factor
from lasgd.lab.simulator.simulation import (
    SimulationConfig,
    adapt_optimizers,
    build_cluster,
    create_replica,
)

WARMUP = 0.05
"""The fraction of the run used for learning rate warm-up, before the cosine decay."""


def default_schedule(progress: float) -> float:
    """Returns the learning rate multiplier of `lasgd train` at `progress`, from 0 to 1."""
    return lr_factor(progress, WARMUP)


class TrainingLoop:
    """The model, optimizer and data of one simulated rank."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        next_loss: Callable[[nn.Module], Tensor],
        schedule: Callable[[float], float] = default_schedule,
        max_gradient_norm: float | None = None,
    ):
        """`next_loss(model)` returns the loss on the next batch, `schedule(progress)` the learning
        rate multiplier.
        """
        self.model = model
        self.optimizers = optimizers
        self.next_loss = next_loss
        self.schedule = schedule
        self.max_gradient_norm = max_gradient_norm
        self._peak_rates = [
            (group, group["lr"]) for optimizer in optimizers for group in optimizer.param_groups
        ]

    def begin(self) -> None:
        """Does nothing, because gradients are computed on demand."""

    def gradient(self) -> None:
        """Computes the gradient of the next batch."""
        self.next_loss(self.model).backward()

    def update(self, progress: float) -> None:
        """Sets the learning rate for `progress` and takes an optimizer step."""
        if self.max_gradient_norm is not None:
            nn.utils.clip_grad_norm_(self.model.parameters(), self.max_gradient_norm, foreach=True)
        for group, peak_lr in self._peak_rates:
            group["lr"] = peak_lr * self.schedule(progress)
        self.step_optimizers()

    def step_optimizers(self) -> None:
        """Steps all optimizers with the gradient of the batch, and clears it."""
        for optimizer in self.optimizers:
            optimizer.step()
            optimizer.zero_grad()


def train_simulated(
    simulation: SimulationConfig, loops: Sequence[TrainingLoop]
) -> nn.Module | None:
    """Runs the simulation and returns a model with the final average, or None if training diverged.

    `loops` has one entry per rank.
    """
    model, _ = train_timed(simulation, loops)
    return model


def train_timed(
    simulation: SimulationConfig, loops: Sequence[TrainingLoop]
) -> tuple[nn.Module | None, float]:
    """Like `train_simulated`, but also returns the virtual seconds until the end of training."""
    replicas = [
        create_replica(simulation, rank, loop.model, loop.optimizers)
        for rank, loop in enumerate(loops)
    ]
    cluster, run_state = build_cluster(simulation, replicas, loops)
    if simulation.adapts_steps:
        for loop, replica in zip(loops, replicas, strict=True):
            adapt_optimizers(loop.optimizers, replica, run_state, simulation.algorithm)
    cluster.run()
    if run_state.end is EndReason.DIVERGED:
        return None, 0.0
    return loops[0].model, cluster.ended_s or 0.0

"""Trains a task of the census with DDP, or with `lasgd` in virtual time."""

import copy
import math
from collections.abc import Iterable, Sequence

import torch
from torch import nn

from census.tasks import Task
from lasgd.algorithms import registry
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.lab.emulation.cluster.compute_models import StepTimes
from lasgd.lab.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.simulation import ModelSize, SimulationConfig
from shared.virtual_training import TrainingLoop, train_simulated

STEP_S = 0.1
JITTER = 0.05
"""The duration of a step, and the standard deviation of its logarithm."""
SPARE_STEPS = 12
"""The simulation lasts this much longer than the task, so that rank 0 takes all of its steps."""


class ProgramLoop(TrainingLoop):
    """A rank of a DDP program, whose schedule follows its own step count.

    `final_model` is its replica after the task's last step. There is no final average under DDP.
    """

    def __init__(self, task: Task, model: nn.Module, seed: int, rank: int, ranks: int):
        self._generator = torch.Generator().manual_seed(100 + 50 * seed + rank)
        self._batch_size = task.batch_size // ranks
        super().__init__(
            model,
            task.optimizers(model, task.lr),
            lambda model: model(self._generator, self._batch_size, False),
            task.schedule,
            task.max_gradient_norm,
        )
        self.final_model: nn.Module | None = None
        self._steps = 0
        self._last_step = task.steps
        _set_mode(self.optimizers, "train")

    def begin(self) -> None:
        if self._steps == self._last_step and self.final_model is None:
            self.final_model, optimizers = copy.deepcopy((self.model, self._swapping_optimizers))
            _set_mode(optimizers, "eval")

    @property
    def _swapping_optimizers(self) -> list[torch.optim.Optimizer]:
        return [optimizer for optimizer in self.optimizers if hasattr(optimizer, "eval")]

    def gradient(self) -> None:
        if self._steps < self._last_step:
            super().gradient()

    def update(self, progress: float = 0.0) -> None:
        if self._steps < self._last_step:
            super().update(self._steps / self._last_step)
            self._steps += 1


class AlternatingLoop(ProgramLoop):
    """A rank of a GAN. The critic steps first, and the generator after a second backward pass."""

    def step_optimizers(self) -> None:
        of_critic, of_generator = self.optimizers
        of_critic.step()
        self.model(self._generator, self._batch_size, False, trains_critic=False).backward()
        of_generator.step()
        self.model.zero_grad()


def create_loop(task: Task, model: nn.Module, seed: int, rank: int, ranks: int) -> ProgramLoop:
    kind = AlternatingLoop if task.alternates else ProgramLoop
    return kind(task, model, seed, rank, ranks)


def _set_mode(optimizers: Iterable[torch.optim.Optimizer], mode: str) -> None:
    """Switches schedule-free optimizers, which evaluate other weights than they train."""
    for optimizer in optimizers:
        if hasattr(optimizer, mode):
            getattr(optimizer, mode)()


def initial_model(task: Task, seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return task.model()


def train_ddp(task: Task, ranks: int, seed: int) -> float:
    """Returns the held-out loss of DDP, which one process computes."""
    passes = ranks if task.depends_on_split else 1
    loop = create_loop(task, initial_model(task, seed), seed, 0, passes)
    for _ in range(task.steps):
        for _ in range(passes):
            (loop.next_loss(loop.model) / passes).backward()
        loop.update()
    loop.begin()
    return task.held_out_loss(loop.final_model)


def train_lasgd(task: Task, ranks: int, delay: float, seed: int, **options: object) -> float:
    """Returns the held-out loss of rank 0's replica, or infinity if the run diverges.

    An fp32 all-reduce takes `delay` steps. `options` are further fields of the `SimulationConfig`.
    """
    loops = create_loops(task, ranks, seed)
    simulation = configure(loops, task.steps + SPARE_STEPS, delay, seed, **options)
    if train_simulated(simulation, loops) is None:
        return math.inf
    return task.held_out_loss(loops[0].final_model)


def create_loops(task: Task, ranks: int, seed: int) -> list[ProgramLoop]:
    model = initial_model(task, seed)
    # As in the DDP class, each rank keeps its own running statistics.
    model._ddp_params_and_buffers_to_ignore = [name for name, _ in model.named_buffers()]
    return [create_loop(task, copy.deepcopy(model), seed, rank, ranks) for rank in range(ranks)]


def configure(
    loops: Sequence[ProgramLoop], steps: int, delay: float, seed: int, **options: object
) -> SimulationConfig:
    ranks = len(loops)
    vector = ModelSize(FlatLayout(loops[0].model).size)
    bytes_per_s = 2 * (ranks - 1) / ranks * vector.nbytes / (delay * STEP_S)
    defaults = {"algorithm": registry.find("lasgd"), "wire": "auto", "adapts_steps": True}
    return SimulationConfig(
        ranks=ranks,
        compute=StepTimes(STEP_S, {}, JITTER, seed=seed),
        network=NetworkModel(ranks, bytes_per_s),
        vector=vector,
        samples=ranks * steps,
        batch_size=1,
        **(defaults | options),
    )

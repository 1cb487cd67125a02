"""Trains a task of the census with DDP, or with `lasgd` in virtual time."""

import contextlib
import copy
import math
from collections.abc import Iterable, Sequence

import torch
from torch import nn

from census.tasks import Task
from lasgd.algorithms import registry
from lasgd.averaging.model import pause
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.ddp.pauses.statistics import RunningStatistics
from lasgd.lab.emulation.cluster.compute_models import StepTimes
from lasgd.lab.emulation.cluster.network_model import NetworkModel
from lasgd.lab.simulator.simulation import (
    ModelSize,
    SimulationConfig,
    adapt_optimizers,
    build_cluster,
    create_replica,
)
from shared.virtual_training import TrainingLoop

STEP_S = 0.1
JITTER = 0.05
"""The duration of a step, and the standard deviation of its logarithm."""


class ProgramLoop(TrainingLoop):
    """A rank of a DDP program, whose schedule follows its own step count.

    `final_model` is its model after the task's last step, once `begin` has been called.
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


class Finished(Exception):
    """Ends the simulation after the last pause."""


class PausingLoop:
    """A rank that idles after each `interval` steps, and after its last, until it is resumed.

    That is once all ranks have paused, and one further cycle is complete.
    """

    def __init__(self, loop: ProgramLoop, steps: int, interval: int):
        self.loop = loop
        self.steps = 0
        self.is_pausing = False
        self._has_gradient = False
        self._last_step = steps
        self._interval = interval or steps

    def begin(self) -> None:
        pass

    def gradient(self) -> None:
        self._has_gradient = not self.is_pausing
        if self._has_gradient:
            self.loop.gradient()

    def update(self, progress: float) -> None:
        if self._has_gradient:
            self.loop.update()
            self.steps += 1
            self.is_pausing = self.steps % self._interval == 0 or self.steps == self._last_step


def equalize_statistics(models: Sequence[nn.Module]) -> None:
    parts = [RunningStatistics([model]) for model in models]
    if not parts[0].read():
        return
    shares = [each.share(each.read(), len(parts), each is parts[0]) for each in parts]
    for each in parts:
        each.write(sum(shares).numpy().tobytes())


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


def train_lasgd(
    task: Task, ranks: int, delay: float, seed: int, interval: int = 0, **options: object
) -> float:
    """Returns the held-out loss of the mean that a program saves, or infinity if the run diverges.

    An fp32 all-reduce takes `delay` steps. The program pauses after each `interval` steps, and at
    its end. `options` are further fields of the `SimulationConfig`.
    """
    loops = create_loops(task, ranks, seed)
    pausing = [PausingLoop(loop, task.steps, interval) for loop in loops]
    simulation = configure(loops, 100 * task.steps, delay, seed, **options)
    replicas = [
        create_replica(simulation, rank, loop.model, loop.optimizers)
        for rank, loop in enumerate(loops)
    ]
    rounds = 0  # that have ended since all ranks paused, of which the first had begun before

    def on_round() -> None:
        nonlocal rounds
        for rank, replica, override in zip(pausing, replicas, overrides, strict=True):
            if rank.is_pausing:
                override.expect_corrections()
                pause.hand_over_rest(replica)
        rounds = (rounds + 1) * all(rank.is_pausing for rank in pausing)
        if rounds > len(replicas[0].fragments):
            rounds = 0
            for rank, replica in zip(pausing, replicas, strict=True):
                pause.take_mean(replica)
                rank.is_pausing = False
            equalize_statistics([loop.model for loop in loops])
            if pausing[0].steps == task.steps:
                overrides[0].follow_corrections()
                raise Finished

    cluster, run_state = build_cluster(simulation, replicas, pausing, on_round=on_round)
    overrides = [
        adapt_optimizers(loop.optimizers, replica, run_state, simulation.algorithm)
        for loop, replica in zip(loops, replicas, strict=True)
    ]
    with contextlib.suppress(Finished):
        cluster.run()
    loops[0].begin()
    return task.held_out_loss(loops[0].final_model) if loops[0].final_model else math.inf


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

"""What `attach` does differently for a baseline or a custom algorithm than for LASGD."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.autograd import Variable
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from lasgd.algorithms.averagers import BlockingAverager, GradientAverager, WholeModelAverager
from lasgd.algorithms.registry import Algorithm, Lasgd
from lasgd.averaging.averager import Averager
from lasgd.averaging.optimizer.local_steps import LocalSteps
from lasgd.elastic.data.batch_iterator import LoopPosition
from lasgd.elastic.data.shared_samples import SharedData
from lasgd.elastic.loop.ending import LOOP_ADVICE, RunEnding
from lasgd.elastic.loop.role import Role
from lasgd.elastic.loop.run_plan import RunPlan
from lasgd.elastic.loop.training_run import TrainingRun
from lasgd.elastic.monitoring.component import RunComponent
from lasgd.errors import ConfigurationError
from lasgd.network.transport.base import P2PTransport
from lasgd.system.module_hooks import CopySafeHook


def run_class_of(algorithm: Algorithm) -> type[TrainingRun]:
    """Returns the class that runs an algorithm on a real rank."""
    if isinstance(algorithm, Lasgd):
        return TrainingRun
    if algorithm.averages_gradients:
        return SynchronousRun
    is_blocking = algorithm.communicate is None or algorithm.uses_p2p
    return BlockingRun if is_blocking else WholeModelRun


class WholeModelRun(TrainingRun):
    """The run of an algorithm that averages the whole model in the background."""

    AVERAGER = WholeModelAverager

    @staticmethod
    def may_unfreeze(role: Role) -> bool:
        """Returns False. Raises ConfigurationError on a multi-GPU node."""
        if not role.is_alone:
            raise ConfigurationError(
                "this algorithm averages whole replicas; only lasgd averages nodes of several ranks"
            )
        return False

    def __init__(self, plan: RunPlan, batch_sizes: Mapping[int, int]):
        super().__init__(plan, batch_sizes)
        if plan.algorithm.is_synchronous:
            self._checks.assume_equal_steps()
        self.mean.substitute_warning = (
            f"{plan.algorithm.name} keeps no mean of all replicas, so this rank's own weights take "
            "its place until the run has finished"
        )

    def _create_averager(self, **options: Any) -> Averager:
        return self.AVERAGER(self.plan.algorithm, self.plan, **options)

    def _create_shared_data(self, batch_sizes: Mapping[int, int]) -> SharedData | None:
        is_shared = self.plan.algorithm.supports_elastic
        return super()._create_shared_data(batch_sizes) if is_shared else None


class _BlockingEnding(RunEnding):
    def _end_local_steps(self) -> None:
        self._announce_last_step()
        cast(BlockingAverager, self._averager).run_compute_to_end()


class BlockingRun(WholeModelRun):
    """The run of an algorithm that communicates on the training thread."""

    AVERAGER = BlockingAverager
    ENDING = _BlockingEnding

    @property
    def _p2p(self) -> P2PTransport | None:
        return cast(BlockingAverager, self.averager).p2p

    @property
    def rounds(self) -> int:
        """The all-reduces, or else the point-to-point exchanges, of this rank."""
        return super().rounds if self._p2p is None else self.counters.exchanges

    @property
    def bytes_sent(self) -> int:
        """The payload bytes that this rank has sent in collectives and point-to-point messages."""
        return super().bytes_sent + (0 if self._p2p is None else self._p2p.bytes_sent)


class _SynchronousSteps(LocalSteps):
    def before_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        if has_closure:
            raise ConfigurationError(
                "a closure computes gradients within the step, when it is too late to average "
                "them. Call backward() first, and then optimizer.step() without a closure"
            )
        if optimizer in self._stepped:  # each of its steps needs an average, also within a batch
            self.end_step(optimizer)
        super().before_step(optimizer, has_closure)


class _SynchronousEnding(_BlockingEnding):
    def _end_local_steps(self) -> None:
        if not cast(BlockingAverager, self._averager).has_ended:
            raise ConfigurationError(
                f"{self._lifecycle.where}: its loop has ended after {self._counters.samples:,} "
                f"samples, but {self._plan.algorithm.name} needs every rank in every step until "
                f"the run finishes. {LOOP_ADVICE}"
            )
        super()._end_local_steps()


class SynchronousRun(BlockingRun):
    """The run of synchronous SGD."""

    AVERAGER = GradientAverager
    LOCAL_STEPS = _SynchronousSteps
    ENDING = _SynchronousEnding

    def __init__(self, plan: RunPlan, batch_sizes: Mapping[int, int]):
        super().__init__(plan, batch_sizes)
        self.mean.substitute_warning = ""  # all replicas are equal
        if plan.config.ddp:
            self.model = AveragedBackward(self.model, cast(GradientAverager, self.averager))
            self.components.append(self.model.watch)

    def position(self) -> tuple[int, LoopPosition]:
        """Adds the step that the ranks report with the next one, but that the model has already."""
        samples, position = super().position()
        reported = self.loop_state.membership.samples_by_rank.get(self.rank, 0)
        return samples + (self.counters.samples - reported) * self.loop_state.world_size, position

    def _before_step(self) -> None:
        if isinstance(self.model, AveragedBackward):
            self.model.watch.average_if_changed()
        super()._before_step()


class GradientWatch(RunComponent):
    """Notices that gradients have been accumulated since their latest average."""

    def __init__(self, module: nn.Module, averager: GradientAverager):
        self._averager = averager
        self._has_changed = False
        hook = CopySafeHook(self._on_gradient)
        trained = [each for each in module.parameters() if each.requires_grad]
        self._handles = [each.register_post_accumulate_grad_hook(hook) for each in trained]

    def _on_gradient(self, parameter: Tensor) -> None:
        self._has_changed = True

    def average_if_changed(self) -> None:
        """Averages the gradients, unless they are the mean already."""
        if self._has_changed:
            self._has_changed = False
            self._averager.average_gradients()

    def close(self) -> None:
        """Removes the hooks."""
        for handle in self._handles:
            handle.remove()


class AveragedBackward(nn.Module):
    """`Averaging.model` with `ddp=True`, whose backward passes end with the mean gradient."""

    def __init__(self, module: nn.Module, averager: GradientAverager):
        super().__init__()
        self.module = module
        self.watch = GradientWatch(module, averager)
        self._averages = True
        averager.spread_overflows()

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Runs the module."""
        output = self.module(*inputs, **kwargs)
        if self._averages:
            self._average_after_backward(output)
        return output

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Lets the passes in the block accumulate their gradients without an average."""
        self._averages = False
        try:
            yield
        finally:
            self._averages = True

    @torch._disable_dynamo
    def _average_after_backward(self, output: Any) -> None:
        engine: Any = Variable._execution_engine
        for leaf in tree_leaves(output):
            if isinstance(leaf, Tensor) and leaf.grad_fn is not None:
                leaf.register_hook(lambda _: engine.queue_callback(self.watch.average_if_changed))

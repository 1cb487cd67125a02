"""Averages a main program's replica with those of its helpers, while nothing else changes.

This is the runtime of `lasgd run` for unchanged programs. It runs the same algorithm as `attach`,
but for one generation: a period with fixed members, optimizers and trained parameters. It survives
nothing. After a lost rank, a write to the weights or any error, it only reports a `problem`, and
its owner closes it and continues alone. See docs/design/0073-main-program.md.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.library.algorithms import registry
from lasgd.library.common.errors import PeerError
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.config.averaging_config import AveragingConfig
from lasgd.library.core.replica.replica import Replica
from lasgd.library.core.replica.replica_hooks import ReplicaHooks
from lasgd.library.core.replica.write_detector import WriteDetector
from lasgd.library.core.run_state.run_budget import UNLIMITED_SAMPLES
from lasgd.library.core.run_state.run_state import SharedRunState
from lasgd.library.core.run_state.timeouts import ROUND_TIMEOUT_S, THREAD_TIMEOUT_S
from lasgd.library.core.status.rank_counters import RankCounters
from lasgd.library.core.tensors.flat_layout import FlatLayout
from lasgd.library.core.update_rule.optimizer_rules import Rule, groups_with_rules, rule_of
from lasgd.library.core.update_rule.outer_momentum import MIN_FRAGMENTS, default_outer_momentum
from lasgd.library.core.weighting.sample_weighting import SampleWeighting
from lasgd.library.core.weighting.speed_weighting import LocalScaling
from lasgd.library.runtime.engine.averager import CompressingAverager
from lasgd.library.runtime.engine.communicator import Communicator
from lasgd.library.runtime.engine.guarded_rounds import GuardedRounds
from lasgd.library.runtime.engine.offloading import should_offload
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.engine.step_driver import StepDriver
from lasgd.library.runtime.membership.manager import MembershipManager
from lasgd.library.runtime.optimizer.hyperparameters import HyperparameterOverride, is_from_torch
from lasgd.library.runtime.optimizer.optimizer_hooks import OptimizerHooks, in_use_test
from lasgd.library.runtime.optimizer.overwrite_probe import OverwriteProbe

MIN_RANKS_FOR_MOMENTUM = 3
"""Outer momentum gains nothing with two ranks, and what it holds is lost when a generation ends."""
MAX_UNDIVIDED_ELEMENTS = 2**22
SHORT_STEP_S = 1.0
"""With shorter steps, a smaller model is averaged as a whole in every fourth step, instead of a
quarter in each. That is as often, and saves three quarters of the rounds' fixed costs."""
WARMUP_STEPS = 50
"""The learning rate of a shortened program rises to that of the joint batch within its first steps.
Early gradients agree between the ranks, so a larger batch does not yet allow longer steps."""

NOT_FINITE = "its weights hold NaN or Inf"


class GenerationSettings(NamedTuple):
    """What the main program decides for all members."""

    step_s: float
    """The seconds of its step alone, or 0 if they are unknown."""
    unwatched: list[str]
    """The parameters to which the program writes regularly. Their writes are averaged like steps,
    and nothing gets outer momentum, which would amplify them."""
    is_shortened: bool
    """Whether the program takes fewer steps than its learning rate was chosen for."""
    first_step: int
    """The number of steps that the main program has taken before."""


class GenerationAveraging:
    """One rank's part in a generation. Only the training thread calls it.

    It changes the weights only within `optimizer.step()`, never waits, and raises nothing there.
    """

    def __init__(
        self,
        parameters: Mapping[str, Tensor],
        statistics: Mapping[str, Tensor],
        optimizers: Sequence[Optimizer],
        group: RankGroup,
        settings: GenerationSettings,
    ):
        """Hooks into the optimizers, and takes ownership of `group`, whose rank 0 is the main one.

        All ranks need bitwise equal `parameters` and `statistics`, and equal hyperparameters.
        Raises ConfigurationError if those cannot be averaged.
        """
        self.written: list[str] = []
        """The watched parameters that have changed outside of an optimizer step."""
        self._group = group
        self._settings = settings
        self._optimizers = optimizers
        self._stepping = optimizers[0]
        self._weighting = SampleWeighting(group.world_size)
        # The square-root rule for a larger batch (arXiv 2205.10287), which also changes the betas.
        # SGD gained nothing from a higher rate.
        is_adam = all(rule_of(optimizer) is Rule.ADAM for optimizer in optimizers)
        self._lengthens_steps = settings.is_shortened and is_adam

        holder = nn.Module()
        holder._parameters.update(parameters)  # type: ignore[arg-type]
        self._writes = WriteDetector(FlatLayout(holder, includes_frozen=True), settings.unwatched)
        holder._buffers.update(statistics)
        layout = FlatLayout(holder, includes_frozen=True)
        momentum = 0.0
        if group.world_size >= MIN_RANKS_FOR_MOMENTUM and not settings.unwatched:
            max_fragments = len(layout.cut(MIN_FRAGMENTS))
            groups = groups_with_rules(optimizers)
            momentum = default_outer_momentum(groups, group.world_size, max_fragments)

        self._context = context = self._create_context(layout, momentum)
        self._pace = context.run_state.pace
        self._communicator = _create_communicator(context)
        self._steps = StepDriver(context, components=())
        self._steps.start()
        self._override = HyperparameterOverride(
            optimizers, self._scaling, momentum, limits_momentum=True
        )
        # The probe perturbs a weight, so only helpers run it. Its hooks must precede the others.
        self._probes = [
            OverwriteProbe(optimizer, self, context.lifecycle)
            for optimizer in optimizers
            if group.rank > 0 and not is_from_torch(optimizer)
        ]
        self._hooks = OptimizerHooks(optimizers, self._before_step, self._after_step, False, self)
        context.lifecycle.move("start")
        context.counters.start_clock(time.perf_counter())
        self._communicator.start()

    def _create_context(self, layout: FlatLayout, momentum: float) -> RankContext:
        config = AveragingConfig()
        is_whole = layout.size <= MAX_UNDIVIDED_ELEMENTS and self._settings.step_s < SHORT_STEP_S
        fragments = 1 if is_whole else MIN_FRAGMENTS
        run_state = SharedRunState(
            self._group.world_size,
            UNLIMITED_SAMPLES,
            steps_per_round=MIN_FRAGMENTS / fragments,
            fragments=fragments,
            wire="auto",
            model_size=(layout.size, layout.dtype.itemsize),
            is_local=True,  # the link has just carried the whole model, so it needs no probing
            speeds=self._weighting,
            allows_sparse=False,  # it would change the result too much
        )
        # No replica is ever replaced by the mean, because an unhealthy one is a `problem`. Drift
        # changes with the parts, so every round is a new stage, and only NaN and Inf are unhealthy.
        hooks = ReplicaHooks(
            may_merge=lambda _: self._context.replica.is_healthy,
            tensors_in_use=lambda: in_use_test([self._stepping]),
            momentum_limit=lambda parameter: self._override.outer_momentum_of(parameter),
            training_stage=object,
        )
        has_trained = self._settings.first_step > 0
        on_host = should_offload(layout, config.averages_on, fragments, has_trained)
        replica = Replica(
            layout,
            RankCounters(batch_size=1, rank=self._group.rank),
            fragments,
            keeps_mean=True,
            averages_on_host=on_host,
            sends_from_device=True,
            hooks=hooks,
        )
        algorithm = registry.find("lasgd", {"outer_momentum": momentum})
        return RankContext(
            algorithm, config, ROUND_TIMEOUT_S, self._group, replica, run_state, lambda _: None
        )

    def begin(self) -> None:
        """Begins the rounds. Until then, the optimizers step with their own hyperparameters."""
        self._communicator.begin()

    def before_step(self, optimizer: Optimizer, samples: int) -> None:
        """Call it before every `optimizer.step()`, with the samples of the loop's current step."""
        self._stepping = optimizer
        if optimizer is self._optimizers[0]:
            self._hooks.end_step(optimizer)  # if some of the others have not stepped
            self._context.counters.set_batch_size(samples)

    def after_step(self) -> None:
        """Call it after every `optimizer.step()`."""
        # A tensor that a backward pass still needs gets no correction. With several optimizers, it
        # may be free only at the step of its own.
        if len(self._optimizers) > 1 and not self.problem:
            with self._recording_errors():
                self._context.replica.merge()
            self.accept()

    @property
    def round(self) -> int:
        """The number of completed rounds."""
        return self._context.run_state.round

    @property
    def round_interval_s(self) -> float:
        """The target seconds between the starts of two rounds."""
        return self._pace.round_interval_s

    @property
    def has_completed_cycle(self) -> bool:
        """Whether every fragment has been averaged."""
        return self.round >= len(self._context.replica.fragments)

    @property
    def problem(self) -> str:
        """Why this generation applies no more corrections, or "" if it does."""
        if self.written:
            return f"its program has changed {self.written[0]} outside of optimizer.step()"
        if self._context.lifecycle.failure is not None:
            return str(self._context.lifecycle.failure)
        if not self._context.replica.is_healthy:
            return NOT_FINITE
        return ""

    @property
    def peer_error(self) -> PeerError | None:
        """The `problem`, if another rank or a link has caused it."""
        failure = self._context.lifecycle.failure
        if not isinstance(failure, PeerError):
            return None
        return failure.__cause__ if isinstance(failure.__cause__, PeerError) else failure

    def close(self, reason: str) -> None:
        """Removes the hooks and drops all pending corrections, without waiting for the others."""
        self._hooks.remove()
        for component in (self._override, *self._probes, self._communicator):
            component.close()
        self._context.lifecycle.move("close")
        self._steps.close()
        self._group.leave(reason)

    def wait_closed(self) -> None:
        """Waits briefly for the background thread, after `close`."""
        self._communicator.wait_closed(THREAD_TIMEOUT_S)

    # Called within optimizer steps

    def accept(self) -> None:
        """Implements `WriteObserver.accept`."""
        with self._recording_errors():
            self._writes.accept()

    def check(self) -> None:
        """Implements `WriteObserver.check`."""
        with self._recording_errors():
            self._writes.check()
            for slots in self._writes.pop_writes():
                self.written += [slot.name for slot in slots]

    def _before_step(self) -> None:
        self.check()
        if not self.problem:
            self._steps.gradient_done()

    def _after_step(self, skipped: int) -> None:
        if self.problem:
            return
        with self._recording_errors():
            self._steps.step_done(time.perf_counter(), skipped)
        self.accept()

    def _scaling(self) -> LocalScaling:
        if not self._communicator.has_begun:
            return LocalScaling(1, is_averaged=False)
        scaling = self._weighting.scaling(self._group.rank)
        if not self._context.algorithm.outer_momentum:
            # One step of a shortened program stands for several, so its moments must decay faster.
            exponent = scaling.ranks if self._lengthens_steps else 1.0
            scaling = scaling._replace(beta_exponent=exponent)
        if not self._lengthens_steps:
            return scaling
        steps = self._settings.first_step + self._weighting.main_steps
        ranks = scaling.ranks ** min(1.0, steps / WARMUP_STEPS)
        return scaling._replace(ranks=ranks, lr_scale=scaling.lr_scale * math.sqrt(ranks))

    @contextlib.contextmanager
    def _recording_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # such as that of a parameter that the program has resized
            self._context.lifecycle.fail(error, "averaging")


def _create_communicator(context: RankContext) -> Communicator:
    group = context.group
    replica = context.replica
    averager = CompressingAverager(group, replica, context.run_state)
    membership = MembershipManager(group, replica, context.run_state, ROUND_TIMEOUT_S)
    rounds = GuardedRounds(context, averager, membership)
    return Communicator(context, rounds, membership)

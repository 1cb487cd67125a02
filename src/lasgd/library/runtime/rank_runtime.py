"""Creates the background threads, hooks and monitors of one rank, and starts, finishes and closes them together."""

from __future__ import annotations

import logging
import time
import warnings
from collections.abc import Sequence

from torch import nn
from torch.optim import Optimizer

from lasgd.library.common.errors import ConfigurationError, InternalError, format_count
from lasgd.library.communication.rendezvous.membership_policy import MembershipPolicy
from lasgd.library.core.replica_health import WARM_UP_STEPS
from lasgd.library.core.run_state import UNLIMITED_SAMPLES, EndReason
from lasgd.library.core.shard_weighting import ShardWeighting
from lasgd.library.runtime.engine.averager import Averager, CompressingAverager
from lasgd.library.runtime.engine.communicator import Communicator
from lasgd.library.runtime.engine.ddp import DDPGradientSync
from lasgd.library.runtime.engine.p2p_worker import P2PWorker
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.engine.rounds import RoundExecutor
from lasgd.library.runtime.engine.step_driver import StepDriver
from lasgd.library.runtime.engine.write_monitor import WriteMonitor
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.lifecycle.phase import LifecyclePhase
from lasgd.library.runtime.membership.final_buffers import wait_equal_buffers
from lasgd.library.runtime.membership.frozen_weights import FrozenWeightServer
from lasgd.library.runtime.membership.initial_sync import sent_to_joining_ranks
from lasgd.library.runtime.membership.manager import MembershipManager
from lasgd.library.runtime.membership.min_ranks import MinRanksGuard
from lasgd.library.runtime.membership.trained_parameters import TrainedParameterMonitor
from lasgd.library.runtime.monitoring.metrics_logger import MetricsLogger
from lasgd.library.runtime.monitoring.parent_watchdog import ParentWatchdog
from lasgd.library.runtime.monitoring.stats import TrainingStats, stats
from lasgd.library.runtime.nodes.intra_node_sync import IntraNodeSync
from lasgd.library.runtime.optimizer.drift_correction import DriftCorrection
from lasgd.library.runtime.optimizer.hyperparameters import HyperparameterOverride, is_from_torch
from lasgd.library.runtime.optimizer.overwrite_probe import OverwriteProbe
from lasgd.library.runtime.shard_detector import ShardDetector

POLL_INTERVAL_S = 0.05
JOIN_TIMEOUT_S = 2.0
"""The maximum time that `close` waits for each background thread."""
WARN_AFTER_IDLE_STEPS = 10
"""A rank warns if its loop has ended and it has waited for the other ranks for this many step
durations."""
LOOP_ADVICE = (
    "Loop over your data with `for batch in averaging.batches(loader)`, which ends when the budget "
    "is used, and set no limit of your own"
)


class RankRuntime:
    """Owns the background threads, hooks and monitors of one rank.

    Only the training thread calls its methods.
    """

    def __init__(
        self,
        context: RankContext,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        node_sync: IntraNodeSync | None,
        adapts_steps: bool,
    ):
        """Creates the rank's workers and monitors, and opens the connections that the algorithm needs.

        Collective.
        """
        algorithm = context.algorithm
        config = context.config
        group = context.group
        replica = context.replica
        run_state = context.run_state
        peer_stats = context.peer_stats
        if config.wait_for_ranks and group.world_size < config.min_ranks:
            group.policy.require(
                MembershipPolicy.CONTINUE, "wait_for_ranks: ranks can only join an elastic run"
            )
        optimizers = list(optimizers)  # `set_optimizers` changes it in place, for all components
        self.context = context
        self.model = model
        self.optimizers = optimizers
        self.node_sync = node_sync
        self.loop_state = run_state if node_sync is None else node_sync.agreed
        """The run's progress as the training loop sees it, which is equal on all ranks of a node.
        """
        self.has_finished = self.has_warned_of_idling = False
        self._averaged_model = model if node_sync is None else node_sync.node.averaged
        self._unamplified = run_state.treatment.unamplified

        replica.take_model_as_mean()
        # The leader's copy of a sharded model changes whenever it is collected, so only its first
        # state can be checked.
        is_copy = (
            node_sync is not None
            and node_sync.node.weights is not None
            and node_sync.node.weights.is_sharded
        )
        self.write_monitor = WriteMonitor(
            context, algorithm.supports_fragments and not context.is_follower, not is_copy
        )
        self.averager = (
            CompressingAverager(group, replica, run_state)
            if run_state.may_compress
            else Averager(group, replica)
        )
        frozen = sent_to_joining_ranks(self._averaged_model, replica.layout)
        membership = MembershipManager(
            group, replica, run_state, config.start_timeout_s, self.averager.mean_transfer
        )
        extends = algorithm.supports_fragments and node_sync is None
        self._trained = TrainedParameterMonitor(
            model, optimizers, replica, context.lifecycle, extends
        )
        replica.training_stage = lambda: (
            sum(len(optimizer.state) for optimizer in optimizers),
            min(replica.counters.local_steps, WARM_UP_STEPS),
        )
        membership.find_unfrozen = self._trained.find
        membership.layout_callbacks += [self.averager.set_layout, context.means.set_layout]
        self.rounds = RoundExecutor(context, self.averager, membership)
        self.communicator = Communicator(context, self.rounds)
        if context.shared_data is not None:
            context.shared_data.has_begun = lambda: self.communicator.has_begun
        self.ddp = DDPGradientSync(context, model, self.communicator) if config.ddp else None
        self.p2p = group.transport.wait_p2p(config.start_timeout_s) if algorithm.uses_p2p else None
        per_step = [
            self.ddp,
            self.communicator,
            ParentWatchdog(
                replica.counters,
                group.rank,
                self.leave if group.policy.survives_lost_rank else None,
            ),
            self._trained,
            FrozenWeightServer(context, self._averaged_model, frozen)
            if group.rendezvous.messenger
            else None,
            node_sync,
            P2PWorker(context, self.p2p) if self.p2p else None,
        ]
        self.components: list[RuntimeComponent] = [
            component for component in per_step if component is not None
        ]
        # later components do nothing at step boundaries
        self.steps = StepDriver(context, tuple(self.components))

        self.metrics_logger = MetricsLogger(
            replica.counters, self.stats, samples=lambda: run_state.samples
        )
        self.components += [self.metrics_logger, context.scalars]
        membership.callbacks.append(context.scalars.set_members)
        for monitor in (peer_stats.stall_detector, peer_stats.checksum_verifier):
            monitor.set_logger(group.rank, self._warn)
        self.min_ranks = MinRanksGuard(config.min_ranks, config.wait_for_ranks, self._warn)
        membership.callbacks += [self.averager.set_members, peer_stats.set_members]
        # the ranks of a node must react in the same step
        step_callbacks = (node_sync or membership).callbacks
        step_callbacks.append(self.min_ranks.set_members)
        self.override: HyperparameterOverride | None = None
        # its hooks must precede those of Averaging, which may raise an error after a step
        if adapts_steps:
            is_default = "outer_momentum" not in (config.algorithm_settings or {})
            local = [
                parameter
                for name, parameter in model.named_parameters()
                if name in replica.layout.local
            ]
            self.override = HyperparameterOverride(
                optimizers,
                group.world_size,
                algorithm.outer_momentum,
                algorithm.boost,
                is_default,
                local,
            )
            originals = (
                node_sync.node.weights.originals if node_sync and node_sync.node.weights else {}
            )
            limit = self.override.outer_momentum_of
            replica.momentum_limit = lambda parameter: limit(
                originals.get(id(parameter), parameter)
            )
            self.override.lr_scale = replica.lr_scale = lambda: (
                run_state.lr_scale(group.rank) if node_sync is None else node_sync.lr_scale
            )
            self.components.append(self.override)
            step_callbacks.append(self.override.set_members)
        self.shard_detector: ShardDetector | None = None
        if config.keep_mean:
            context.means.keep()
        if group.policy.planned_world_size(group.world_size) > 1:
            if not algorithm.averages_gradients:
                others = [optimizer for optimizer in optimizers if not is_from_torch(optimizer)]
                self.components += [
                    OverwriteProbe(each, self.write_monitor, context.lifecycle) for each in others
                ]
            if group.rank == group.members[0] and (
                node_sync is None or node_sync.node.local_rank == 0
            ):
                logging.getLogger("lasgd.hyperparameters").warning(self._describe_hyperparameters())

    def _describe_hyperparameters(self) -> str:
        algorithm = self.context.algorithm
        override = self.override
        start = (
            f"{algorithm.name} on {format_count(self.context.group.world_size, 'rank')}: each steps"
        )
        if override is None:
            return (
                f"{start} with your hyperparameters, and the outer momentum is "
                f"{algorithm.outer_momentum:g}"
            )
        groups = (
            override.describe(each, index)
            for each in self.optimizers
            for index in range(len(each.param_groups))
        )
        description = f"{start} {'; '.join(dict.fromkeys(groups))}"
        # an unchanged program, which does not call `attach`
        if self.context.run_state.budget == UNLIMITED_SAMPLES:
            return description
        return f"{description}. Pass adapt_steps=False to use your values unchanged"

    def set_weighting(self, weighting: str, model: nn.Module, can_weight: bool) -> None:
        """Sets up the `weighting` of `attach`, before the first round.

        Without `can_weight`, "auto" only warns.
        """
        if weighting == "shard" and self.override is not None:
            self.context.run_state.shard_weighting = ShardWeighting(is_active=True)
            self.context.replica.counters.wants_weighting = True
        elif weighting == "auto" and not self.context.algorithm.is_synchronous:
            self.shard_detector = ShardDetector(self.context, model, can_weight, self._warn)
            self.components.append(self.shard_detector)
        # The ranks of a node must keep equal gradients, but only its leader knows the drift.
        if (
            can_weight
            and (shards := self.context.run_state.shard_weighting)
            and self.node_sync is None
        ):
            self.components.append(
                correction := DriftCorrection(self.optimizers, self.context.replica, shards)
            )
            self.rounds.membership.callbacks.append(correction.set_members)

    def set_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Makes the components follow other optimizers."""
        self.optimizers[:] = optimizers
        if self.override is not None:
            self.override.set_optimizers(optimizers)

    def keep_local(self, prefix: str) -> None:
        """Stops averaging the tensors whose names start with `prefix`, unless they are averaged parameters."""
        layout = self.context.replica.layout
        if not any(name.startswith(prefix) for name in layout.added):
            layout.excluded.update(name for name in layout.slot_names if name.startswith(prefix))
            self._trained.ignore(name for name in layout.frozen if name.startswith(prefix))

    def stats(self) -> TrainingStats:
        """Returns the current statistics of the run and of all ranks. Thread-safe."""
        context = self.context
        per_node = self.node_sync is not None
        links = context.group.links()
        return stats(
            context.group.rank,
            context.replica,
            context.run_state,
            context.peer_stats,
            links,
            per_node,
        )

    def start(self) -> None:
        """Starts the algorithm, the run's clock and the background threads."""
        self.context.lifecycle.move("start")
        self.steps.start()
        self.context.replica.counters.start_clock(time.monotonic())
        for component in self.components:
            component.start()
        if not self.context.group.is_joining:
            self.min_ranks.set_members(self.context.group.members)

    def step_done(self, skipped: int) -> None:
        """Runs the step boundary. `skipped` is the number of local steps that count no batch."""
        self.steps.step_done(time.monotonic(), skipped)
        self.write_monitor.step_done()
        unamplified = self.loop_state.treatment.unamplified
        if self.override is not None and unamplified != self._unamplified:
            self._unamplified = unamplified
            model = self.model if self.node_sync is None else self.node_sync.node.module
            self.override.set_unamplified(
                each for name, each in model.named_parameters() if name in unamplified
            )

    def leave(self) -> None:
        """Marks this rank as leaving the run, or asks its node to leave. Signal-safe."""
        counters = self.context.replica.counters
        if self.node_sync is None or counters.has_left:
            counters.is_leaving = True
        else:
            self.node_sync.wants_leave = True

    def wait_finished(self, reads_model: bool = True) -> None:
        """Keeps averaging without local steps until all ranks finish, then applies the final average.

        Idempotent.

        Without `reads_model`, the model may hold temporary weights, and the latest copies are
        averaged instead.
        """
        algorithm = self.context.algorithm
        lifecycle = self.context.lifecycle
        run_state = self.context.run_state
        if self.has_finished:
            return
        if lifecycle.phase in (LifecyclePhase.READY, LifecyclePhase.CLOSED):
            raise ConfigurationError(
                f"call wait_end between start and close; this averaging is {lifecycle.phase.value}"
            )
        counters = self.context.replica.counters
        node_sync = self.node_sync
        if node_sync is not None:
            node_sync.wait_loop_ended()
        self._hand_over_model(reads_model)
        counters.has_left = True
        if not algorithm.shares_run_state:
            run_state.update_locally(counters)
        for component in self.components:
            component.begin()
        if algorithm.communicate is None or algorithm.uses_p2p:
            self._run_compute_to_end()
        begin_s = time.monotonic()
        self._wait_communicator(begin_s + max(1.0, WARN_AFTER_IDLE_STEPS * counters.step_s))
        lifecycle.raise_failure()
        if run_state.has_final_average:
            self.context.replica.apply_final_average()
            if names := list(self._trained.find(is_last=True)):
                self._warn(
                    f"{names[0]!r} changed too late in the run to be averaged, and differs between "
                    "ranks"
                )
            if self.ddp is not None:
                self.ddp.wait_equal_buffers()
            elif algorithm.shares_run_state and not self.context.is_follower:
                group = self.context.group
                layout = self.context.replica.layout
                timeout_s = self.context.timeout_s
                wait_equal_buffers(
                    group, self._averaged_model, layout, counters.local_steps > 0, timeout_s
                )
        elif (
            node_sync is None
            and self.context.replica.is_released
            and self.context.replica.is_healthy
        ):
            # which is this rank's own weights with their last corrections
            self.context.replica.apply_final_average()
        if node_sync is not None:
            node_sync.wait_ended()
        self.has_finished = True
        counters.waited_s += max(0.0, (self.communicator.end_agreed_s or begin_s) - begin_s)
        if run_state.end is not EndReason.DEPARTED:
            for component in self.components:
                component.wait_finalized()
            if node_sync is not None:
                node_sync.wait_synchronized()  # for the final values of `all_reduce`
        if (
            self.loop_state.end or run_state.end
        ) is EndReason.LEFT and run_state.budget != UNLIMITED_SAMPLES:
            self._warn_of_unused_budget()

    def close(self, reason: str | None) -> None:
        """Stops all background threads and monitors, and leaves the group without waiting for the other ranks."""
        for component in self.components:
            component.close()
        self.context.lifecycle.move("close")
        self.steps.close()
        # this fails a pending collective, so that the communicator can exit
        self.context.group.leave(reason)
        if self.node_sync is not None:
            self.node_sync.node.transport.leave(reason)
        for component in self.components:
            component.wait_closed(JOIN_TIMEOUT_S)

    def warn_if_unfinished(self) -> None:
        """Warns if the process exits after training without having waited for the final average."""
        if not self.has_finished and self.context.replica.counters.local_steps:
            warnings.warn(
                f"{self.context.lifecycle.where}: the script ended without averaging.finish(), at "
                f"{self.context.run_state.progress:.1%} of the budget. The final average is "
                f"missing, so the ranks' models differ. {LOOP_ADVICE}",
                stacklevel=2,
            )

    def _hand_over_model(self, reads_model: bool) -> None:
        """Gives the communicator all that it lacks of this rank's local steps."""
        replica = self.context.replica
        if (
            reads_model
            and self.context.algorithm.communicate
            and not self.context.algorithm.uses_p2p
        ):
            if replica.is_released and (
                names := self.write_monitor.changed_parameters(self._unamplified)
            ):
                self._warn(
                    f"{names[0]!r} was written after the final average had begun, which overwrites "
                    "it. Call averaging.finish() before changing the trained weights"
                )
            self.write_monitor.check()
            replica.release()
        self.communicator.has_loop_ended.set()

    def _warn(self, message: str) -> None:
        self.metrics_logger.warn(message)  # looked up on each call, because a recorder replaces it

    def _run_compute_to_end(self) -> None:
        """Runs the `compute` coroutine without gradients, because other ranks depend on its communication."""
        algorithm = self.context.algorithm
        lifecycle = self.context.lifecycle
        if not self.steps.has_ended and not algorithm.supports_uneven_steps:
            raise ConfigurationError(
                f"{lifecycle.where}: its loop has ended after "
                f"{self.context.replica.counters.samples:,} samples, but {algorithm.name} needs "
                f"every rank in every step until the run finishes. {LOOP_ADVICE}"
            )
        if not algorithm.must_run_after_leaving:
            while self.context.run_state.end is None and not self.communicator.ended.wait(
                POLL_INTERVAL_S
            ):
                lifecycle.raise_failure()
        while not self.steps.has_ended:
            lifecycle.raise_failure()
            self.steps.advance()

    def _wait_communicator(self, warn_at_s: float) -> None:
        while not self.communicator.ended.wait(1.0):
            where = self.context.lifecycle.where
            if not self.communicator.is_alive and not self.communicator.ended.is_set():
                raise InternalError(f"{where}: the communicator's thread is gone")
            is_idle = self.loop_state.end is None and not self.context.replica.counters.is_leaving
            if is_idle and not self.has_warned_of_idling and time.monotonic() > warn_at_s:
                self.has_warned_of_idling = True
                warnings.warn(
                    f"{where}: its loop has ended at {self.context.run_state.progress:.1%} of the "
                    f"budget, so it is idle until the other ranks finish. {LOOP_ADVICE}",
                    stacklevel=4,
                )

    def _warn_of_unused_budget(self) -> None:
        state = self.context.run_state
        if state.budget is None:
            used = f"{state.elapsed_s:,.0f} of {state.budget_s:,.0f} seconds"
        else:
            used = f"{state.samples:,} of {state.budget:,} samples"
        warnings.warn(
            f"the run has ended after {used} ({state.progress:.1%} of the budget), because every "
            f"rank's loop had ended. {LOOP_ADVICE}",
            stacklevel=4,
        )

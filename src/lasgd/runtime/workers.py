"""Creates the replica, the background threads and the monitors of one rank, and connects them."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence

import torch

from lasgd.algorithms.drivers.p2p_worker import P2PWorker
from lasgd.averaging.communicator import Communicator
from lasgd.averaging.interface.rank_counters import RankCounters
from lasgd.averaging.model.health import WARM_UP_STEPS
from lasgd.averaging.model.hooks import NO_HOOKS, ReplicaHooks
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.model.write_monitor import WriteMonitor
from lasgd.averaging.optimizer.override import HyperparameterOverride, has_torch_step
from lasgd.averaging.optimizer.overwrite_probe import OverwriteProbe
from lasgd.averaging.optimizer.step_hooks import OptimizerHooks, clear_state
from lasgd.averaging.placement import Placement, begins_on_host
from lasgd.averaging.reducer import Averager, CompressingAverager
from lasgd.averaging.state.lifecycle import LifecyclePhase
from lasgd.averaging.update_rule.hyperparameters import Conditions
from lasgd.elastic.data.shared_samples import SharedData
from lasgd.elastic.loop.drift_correction import DriftCorrection
from lasgd.elastic.loop.plan import RunPlan
from lasgd.elastic.membership.frozen_weights import FrozenWeightServer, TrainedParameterMonitor
from lasgd.elastic.membership.initial_sync import sent_to_joining_ranks
from lasgd.elastic.membership.manager import MembershipManager
from lasgd.elastic.monitoring.round_warnings import UnlikeDataWarning
from lasgd.elastic.monitoring.stats import TrainingStats, stats
from lasgd.elastic.monitoring.watchdogs import ParentWatchdog
from lasgd.elastic.state.shared_state import SharedRunState
from lasgd.elastic.state.weighting import SizeWeighting
from lasgd.errors import ConfigurationError, format_count
from lasgd.records.metrics_logger import MetricsLogger
from lasgd.runtime.engine.gradient_sync import DDPGradientSync, GradientSyncedReplica
from lasgd.runtime.engine.rank_context import RankContext
from lasgd.runtime.engine.rounds import RoundExecutor
from lasgd.runtime.engine.step_driver import StepDriver
from lasgd.runtime.lifecycle.component import RuntimeComponent
from lasgd.system import devices
from lasgd.system.timeouts import THREAD_TIMEOUT_S

DESCRIBED_STEPS = (100, 1000, 10_000, 100_000)
"""After these steps, the update rule is described again, for the measured rounds."""

CAPTURED_STEP = (
    "a training step is being captured in a CUDA graph. Its replays would run none of lasgd's "
    "hooks, so each rank would train its own model. Train without the graph, or run a DDP program "
    "with LASGD_DDP=exact"
)


class RankWorkers:
    """Owns the objects that average one rank's model, and passes calls between them."""

    def __init__(self, plan: RunPlan, batch_sizes: Mapping[int, int]):
        """Creates the workers and opens the algorithm's connections, but starts no thread.

        Collective. `batch_sizes` has the samples per step of each initial member.
        """
        self.plan = plan
        self._has_peers = plan.group.planned_world_size > 1
        self.optimizers = list(plan.optimizers)
        self.components: list[RuntimeComponent] = []
        """Everything that is started, finalized and closed with the run, in that order."""
        self.override: HyperparameterOverride | None = None
        self._drift_correction: DriftCorrection | None = None
        self._on_mean = NO_HOOKS.on_mean
        self._hooks: OptimizerHooks | None = None

        self.context = self._create_context(batch_sizes)
        self._replica = self.context.replica
        self.sync = plan.role.create_sync(self.context, self._reset_optimizers)
        self._create_rounds()
        self._create_step_components()
        # Components that are added from here on do nothing at step boundaries.
        self.steps = StepDriver(self.context, tuple(self.components))
        self.metrics_logger = MetricsLogger(
            self.context.counters,
            self.stats,
            samples=lambda: self.context.run_state.samples,
            warn=plan.warn,
        )
        self.components.append(self.metrics_logger)
        if plan.adapts_steps:
            self._create_override()
        self._create_optimizer_probes()
        self._description = ""
        self._had_several_objectives = False
        self._describe_rule(Conditions(plan.group.world_size, plan.group.world_size))
        if self._has_peers and not plan.node_sizes:  # it concerns an argument of `attach`
            self._create_drift_correction()

    # Construction

    def _create_context(self, batch_sizes: Mapping[int, int]) -> RankContext:
        plan = self.plan
        run_state = _create_run_state(plan)
        hooks = ReplicaHooks(
            on_recovery=lambda: self.sync.record_recovery(),
            on_apply=lambda fragment: self.sync.record_applied(fragment),
            may_merge=lambda: self.sync.may_merge(),
            tensors_in_use=lambda: self._hooks and self._hooks.is_in_use,
            on_mean=lambda views, get_mean: self._on_mean(views, get_mean),
            lr_scale=lambda: self.sync.conditions().lr_scale,
            training_stage=self._training_stage,
        )
        replica = _create_replica(
            plan, hooks, sends_from_device=run_state.round_format.may_compress
        )

        shared_data = None
        if plan.algorithm.supports_elastic:
            shared_data = SharedData(
                run_state,
                replica.counters,
                batch_sizes,
                split=plan.role.batch_split,
                has_begun=lambda: self.communicator.has_begun,
            )
        return RankContext(
            plan.algorithm,
            plan.config,
            plan.timeout_s,
            plan.group,
            replica,
            run_state,
            plan.warn,
            shared_data,
            plan.role.is_member,
        )

    def _create_rounds(self) -> None:
        """Creates the write monitor, the communicator and the objects that run on its thread."""
        plan = self.plan
        context = self.context
        replica = context.replica
        self.write_monitor = WriteMonitor(
            context,
            is_enabled=plan.algorithm.supports_fragments and plan.role.is_member,
        )
        if replica.sends_from_device:  # which it does if rounds may be compressed
            self.averager: Averager = CompressingAverager(plan.group, replica, context.run_state)
        else:
            self.averager = Averager(plan.group, replica)
        self.placement = Placement(plan, replica, self.averager.follow_replica)
        self.trained_parameters = TrainedParameterMonitor(
            plan.role.model,
            self.optimizers,
            replica,
            context.lifecycle,
            extends=plan.algorithm.supports_fragments and plan.role.is_alone,
        )
        membership = MembershipManager(
            plan.group,
            replica,
            context.run_state,
            plan.config.start_timeout_s,
            on_members=self._set_members,
            on_layout=self.averager.follow_replica,
            find_unfrozen=self.trained_parameters.find,
        )
        self.rounds = RoundExecutor(context, self.averager, membership)
        self.communicator = Communicator(
            context, self.rounds, membership, self.placement.move_if_due
        )

    def _create_step_components(self) -> None:
        """Creates the components that are called at every optimizer step."""
        plan = self.plan
        context = self.context
        group = plan.group

        blocking_rounds = self.communicator.blocking_rounds
        self.ddp: DDPGradientSync | None = None
        if plan.config.ddp:  # it comes first, to handle all-reduces in place of `blocking_rounds`
            self.ddp = DDPGradientSync(context, plan.role.model, blocking_rounds, group.transport)
            self.components.append(self.ddp)
        self.components.append(self.communicator)
        self.components.append(blocking_rounds)

        leave = self.sync.request_leave if group.is_elastic else None
        self.components.append(ParentWatchdog(context.counters, group.rank, leave))
        self.components.append(self.trained_parameters)
        if group.rendezvous.messenger:
            self.components.append(self._create_weight_server())
        self.components.append(self.sync)
        self.components.append(self.placement)

        self.p2p = None
        if plan.algorithm.uses_p2p:
            self.p2p = group.transport.wait_p2p(plan.config.start_timeout_s)
            self.components.append(P2PWorker(context, self.p2p))

    def _create_weight_server(self) -> FrozenWeightServer:
        plan = self.plan
        frozen = sent_to_joining_ranks(plan.role.averaged, plan.layout)
        return FrozenWeightServer(
            plan.group,
            plan.role.averaged,
            frozen,
            self._replica.reader,
            self.context.lifecycle,
            self.context.peer_stats,
            transfer_timeout_s=plan.config.start_timeout_s,
            close_timeout_s=plan.timeout_s,
        )

    def _create_override(self) -> None:
        plan = self.plan
        self.override = override = HyperparameterOverride(
            self.optimizers,
            self.sync.conditions,
            plan.algorithm.outer_momentum,
            on_clipping=self.context.counters.record_clipping,
            parameters=dict(plan.role.module.named_parameters(remove_duplicate=False)),
            local=plan.layout.local,
            low_precision=plan.low_precision,
        )
        self.components.append(override)
        self._replica.set_outer_momentum(override.outer_momentum_of)

    def _create_optimizer_probes(self) -> None:
        """Checks how each custom optimizer changes the parameters."""
        if self.plan.algorithm.averages_gradients or not self._has_peers:
            return
        for optimizer in self.optimizers:
            if has_torch_step(optimizer):
                continue
            probe = OverwriteProbe(optimizer, self.write_monitor, self.context.lifecycle)
            self.components.append(probe)

    def _create_drift_correction(self) -> None:
        weighting = self.context.run_state.shard_weighting
        # The ranks of a node must keep equal gradients, but only its leader knows the drift.
        if weighting is not None and self.plan.role.is_alone:
            self._drift_correction = DriftCorrection(self.optimizers, self._replica, weighting)
            self.components.append(self._drift_correction)
            self._on_mean = self._drift_correction.add_drift
        elif self.plan.weighting is None and self.plan.can_weight:
            round_format = self.context.run_state.round_format
            self._on_mean = UnlikeDataWarning(self._replica, round_format, self.plan.warn).add

    def _describe_rule(self, conditions: Conditions) -> None:
        """Tells the user what the update rule does under `conditions`, unless that is no news."""
        plan = self.plan
        group = plan.group
        if not self._has_peers or not plan.role.is_member or group.rank != group.members[0]:
            return
        if self.override is None:
            momentum = plan.algorithm.outer_momentum or 0
            steps = f"with your hyperparameters, and the outer momentum is {momentum:g}"
        else:
            steps = self.override.describe(conditions)
        if steps != self._description:
            self._description = steps
            rounds = "sparse" if conditions.is_sparse else "dense"
            plan.inform(
                f"with {rounds} rounds and a cycle of {conditions.cycle_steps:.2g} steps, each of "
                f"{format_count(group.world_size, 'replica')} steps {steps}"
            )

    # Called by the runtime

    def hook_into_optimizers(
        self,
        before: Callable[[], None],
        after: Callable[[int], None],
        expects_backward: Callable[[], bool] = lambda: False,
    ) -> OptimizerHooks:
        """Calls `before` and `after` around each local step, until `close`. See `OptimizerHooks`.

        They must call `before_step` and `after_step`.
        """
        averages_gradients = self.plan.algorithm.averages_gradients
        self._hooks = OptimizerHooks(
            self.optimizers, before, after, averages_gradients, self.write_monitor, expects_backward
        )
        return self._hooks

    @property
    def has_started(self) -> bool:
        """Whether `start` has been called."""
        return self.context.lifecycle.phase is not LifecyclePhase.READY

    def start(self) -> None:
        """Starts the algorithm, the run's clock and the background threads."""
        self.context.lifecycle.move("start")
        self.steps.start()
        self.context.counters.start_clock(time.perf_counter())
        for component in self.components:
            component.start()

    def before_step(self) -> None:
        """Prepares a local step whose gradient has been computed."""
        if devices.is_capturing(self.plan.layout.device):
            raise ConfigurationError(f"{self.context.lifecycle.where}: {CAPTURED_STEP}")
        self.write_monitor.before_step()
        self.steps.gradient_done()

    def after_step(self, skipped: int) -> None:
        """Runs the step boundary. `skipped` is the number of local steps that count no batch."""
        # The algorithm applies the pending corrections, and hands over the next fragments.
        self.steps.step_done(time.perf_counter(), skipped)
        self.write_monitor.step_done()
        is_due = self.context.counters.local_steps in DESCRIBED_STEPS
        if self.override is not None:
            self.override.follow_corrections()
            if self.override.objectives.has_several and not self._had_several_objectives:
                self._had_several_objectives = is_due = True
        if is_due:
            self._describe_rule(self.sync.conditions())

    def close(self, reason: str | None = None) -> None:
        """Disconnects and joins the threads. The errors of other ranks quote `reason`."""
        if self._hooks:
            self._hooks.remove()
        for component in self.components:
            component.close()
        self.context.lifecycle.move("close")
        self.steps.close()
        self._replica.reader.close()
        # Leaving fails a pending collective, so that the communicator can exit and be joined.
        self.plan.group.leave(reason)
        self.plan.role.close(reason)
        for component in self.components:
            component.wait_closed(THREAD_TIMEOUT_S)

    def poll(self) -> None:
        """Raises a background thread's failure, and copies any weights that a thread waits for.

        Every loop in which the training thread waits for the run must call it.
        """
        self.context.lifecycle.raise_failure()
        self._replica.reader.serve()

    def stats(self) -> TrainingStats:
        """Returns the current statistics of the run and of all ranks. Thread-safe."""
        context = self.context
        group = context.group
        return stats(
            group.rank, context.replica, context.run_state, context.peer_stats, group.links()
        )

    # Called by the workers

    def _set_members(self, members: Sequence[int]) -> None:
        """Passes on a membership change, on the communicator thread and before the next round."""
        self.averager.set_members(members)
        self.context.peer_stats.set_members(members)
        if self._drift_correction is not None:
            self._drift_correction.set_members(members)

    @torch.no_grad()
    def _reset_optimizers(self) -> None:
        """Clears the optimizer state, which belongs to weights that have just been replaced."""
        context = self.context
        has_lost_training = context.counters.local_steps > 0  # unlike a rank that is new to the run
        if has_lost_training and context.is_member:
            health = self._replica.recovery.latest_reason
            reason = "missed rounds" if health.is_joining else health.description
            logging.getLogger("lasgd").warning(
                f"{context.lifecycle.where}: this rank {reason}. Its weights have been reset to "
                "the mean of the other ranks, and its optimizer state has been cleared"
            )
        for optimizer in self.optimizers:
            clear_state(optimizer)

    def _training_stage(self) -> tuple[int, int]:
        trained_parameters = sum(len(optimizer.state) for optimizer in self.optimizers)
        return trained_parameters, min(self.context.counters.local_steps, WARM_UP_STEPS)


def _create_run_state(plan: RunPlan) -> SharedRunState:
    config = plan.config
    can_weight = plan.adapts_steps and plan.can_weight
    is_by_shard = plan.weighting == "shard"
    return SharedRunState(
        plan.group.world_size,
        samples=plan.samples,
        seconds=plan.seconds,
        wire=config.wire,
        steps_per_round=plan.algorithm.steps_per_round(config.steps_per_round),
        fragments=plan.fragments,
        model_size=(plan.layout.size, plan.layout.dtype.itemsize),
        is_local=plan.group.is_local,
        members=plan.group.members,
        weights_by_speed=can_weight and not is_by_shard,
        weights_by_shard=can_weight and is_by_shard,
        speeds=SizeWeighting(plan.node_sizes) if plan.node_sizes else None,
    )


def _create_replica(plan: RunPlan, hooks: ReplicaHooks, sends_from_device: bool) -> Replica:
    """Returns the replica. Its latest mean is the model, which must be equal on all ranks."""
    replica_class = GradientSyncedReplica if plan.config.ddp else Replica
    return replica_class(
        plan.layout,
        RankCounters(plan.batch_size, plan.group.rank),
        plan.fragments,
        keeps_mean=plan.algorithm.supports_fragments or plan.group.is_elastic or sends_from_device,
        averages_on_host=begins_on_host(plan),
        sends_from_device=sends_from_device,
        hooks=hooks,
    )

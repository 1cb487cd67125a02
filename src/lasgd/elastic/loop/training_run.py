"""One rank's run of `attach`, from the start to `close`.

The script's `Averaging` owns a `TrainingRun`, which owns the `Averager`. It adds the budget, the
data, the members and the end of the run.
"""

from __future__ import annotations

import atexit
import functools
import logging
import os
import sys
import time
import weakref
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, cast

from torch.optim import Optimizer

from lasgd.averaging.agreement.lifecycle import LifecyclePhase
from lasgd.averaging.averager import Averager
from lasgd.averaging.interface.status import Health, IntervalCallback, RankCounters
from lasgd.averaging.optimizer.local_steps import LocalSteps
from lasgd.averaging.round_options import RuleOptions
from lasgd.elastic.data.batch_iterator import BatchIterator, LoopPosition
from lasgd.elastic.data.seeding import RunSeeds, reseed_after_resume
from lasgd.elastic.data.shared_samples import SharedData
from lasgd.elastic.loop.ending import RunEnding
from lasgd.elastic.loop.leadership import Leadership
from lasgd.elastic.loop.mean_model import MeanModelProvider
from lasgd.elastic.loop.role import Role
from lasgd.elastic.loop.rounds import ElasticRounds
from lasgd.elastic.loop.run_plan import RunPlan
from lasgd.elastic.loop.usage_checks import UsageChecks
from lasgd.elastic.membership.frozen_weights import FrozenWeightServer
from lasgd.elastic.membership.initial_sync import sent_to_joining_ranks
from lasgd.elastic.monitoring.component import RunComponent
from lasgd.elastic.monitoring.stats import TrainingStats, stats
from lasgd.elastic.monitoring.watchdogs import ParentWatchdog
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.errors import ConfigurationError, PeerError
from lasgd.records.metrics_logger import MetricsLogger
from lasgd.system.output import detail_level
from lasgd.system.timeouts import POLL_INTERVAL_S, THREAD_TIMEOUT_S, NoProgressTimeout


class _LoggerComponent(MetricsLogger, RunComponent):
    """The logger, which starts and ends with the run."""


_attached = weakref.WeakKeyDictionary[Optimizer, weakref.ref["TrainingRun"]]()
"""The runtime to which each optimizer was attached most recently."""


class TrainingRun:
    """Takes one rank through the phases of a run, and calls its averager at each step.

    Only the training thread calls its methods, unless they say so. A script uses `Averaging`
    instead, because this class is not stable.
    """

    LOCAL_STEPS = LocalSteps
    ENDING = RunEnding

    @staticmethod
    def may_unfreeze(role: Role) -> bool:
        """Returns whether the layout can grow. Raises ConfigurationError for an unsuitable role."""
        return role.is_alone

    def __init__(self, plan: RunPlan, batch_sizes: Mapping[int, int]):
        """Takes ownership of the plan's group and role, and hooks into the optimizers. Collective.

        `batch_sizes` has the samples per step of each initial member.
        """
        self.plan = plan
        self.role = plan.role
        self.group = plan.group
        self.config = plan.config
        self.model = plan.role.model
        """The module that the training loop calls."""
        self.has_joined = False
        """Whether this rank has received its model from a run in progress."""
        self.close_reason: str | None = None
        """The reason why this rank left before the run finished, or None."""
        self.components: list[RunComponent] = []
        """Everything that is started, finalized and closed with the run, in that order."""
        self._interval_callbacks: list[IntervalCallback] = []

        self.averager = averager = self._create_averager(
            layout=plan.layout,
            counters=RankCounters(plan.batch_size, plan.group.rank),
            create_run_state=self._create_run_state,
            rule=RuleOptions(
                adapts_steps=plan.adapt_steps,
                outer_momentum=plan.algorithm.outer_momentum,
                low_precision=plan.low_precision,
            ),
            warn=plan.warn,
        )
        self.replica = averager.replica
        self.counters = averager.counters
        self.lifecycle = averager.lifecycle
        self.communicator = averager.communicator
        self.run_state = cast(SharedRunState, averager.run_state)
        self.loop_state = cast(SharedRunState, averager.loop_state)
        """The progress of the run as the training loop sees it, equal on all ranks of a node."""
        self._log_notes()

        self._shared_data = self._create_shared_data(batch_sizes)
        self._rounds = ElasticRounds(
            plan, averager, self.run_state, self._shared_data, self._record_interval
        )
        self.communicator.use(self._rounds)
        averager.timer.record_with(self._record_interval)
        self.peer_stats = self._rounds.peer_stats
        self._create_components()
        self._local_steps = self.LOCAL_STEPS(
            plan.optimizers, self._before_step, self._after_step, averager.write_monitor
        )

        self.leadership = Leadership(plan.group, self.run_state, plan.role.is_member)
        self.ending = self.ENDING(plan, averager, self.peer_stats, self.components)
        self.mean = MeanModelProvider(plan, averager, self.ending)
        self.loop = BatchIterator(
            self.loop_state,
            self.counters,
            self._on_batch,
            self.wait_end,
            self._shared_data,
            shard=lambda: self.role.data_shard(self.group, self.loop_state.members),
            on_idle=self.on_idle,
        )
        self._checks = UsageChecks(plan, averager, self.peer_stats, self.ensure_started)
        self._seeds = RunSeeds(self.rank)

        self.error_at_start: BaseException | None = None
        """The exception that the script was handling when the run started."""
        self._register_with_process()

    def _create_averager(self, **options: Any) -> Averager:
        plan = self.plan
        arguments = plan.optimizers, plan.group, plan.config
        return plan.role.create_averager(*arguments, timeout_s=plan.timeout_s, **options)

    def _create_run_state(self, world_size: int, **options: Any) -> SharedRunState:
        plan = self.plan
        is_by_shard = plan.weighting == "shard"
        return SharedRunState(
            world_size,
            plan.samples,
            seconds=plan.seconds,
            weights_by_speed=plan.weights_ranks and not is_by_shard,
            weights_by_shard=plan.weights_ranks and is_by_shard,
            **options,
        )

    def _create_shared_data(self, batch_sizes: Mapping[int, int]) -> SharedData | None:
        """Returns what divides the samples of an ElasticSampler, or None for fixed shards."""
        return SharedData(
            self.run_state,
            self.counters,
            batch_sizes,
            split=self.role.batch_split,
            has_begun=lambda: self.communicator.has_begun,
        )

    def _create_components(self) -> None:
        plan = self.plan
        leave = self.leave if self.group.is_elastic else None
        self._parent = ParentWatchdog(self.counters, self.group.rank, leave)
        self._weight_server: FrozenWeightServer | None = None
        if self.group.rendezvous.messenger:
            self._weight_server = FrozenWeightServer(
                self.group,
                self.role.averaged,
                sent_to_joining_ranks(self.role.averaged, plan.layout),
                self.replica.reader,
                self.lifecycle,
                self.peer_stats,
                transfer_timeout_s=self.config.start_timeout_s,
                close_timeout_s=plan.timeout_s,
            )
            self.components.append(self._weight_server)
        if self._rounds.drift_correction is not None:
            self.components.append(self._rounds.drift_correction)
        # The next status header carries the loss to the other ranks, even if there is no sink.
        self.metrics_logger = _LoggerComponent(self.stats, plan.warn, self.counters.record_loss)
        self.components.append(self.metrics_logger)

    def _register_with_process(self) -> None:
        self._pid = os.getpid()
        for optimizer in self.plan.optimizers:
            _attached[optimizer] = weakref.ref(self)
        # Closing at exit notifies the other ranks, and joins threads that could abort a finalized
        # interpreter.
        self._at_exit = functools.partial(_close_at_exit, weakref.ref(self))
        atexit.register(self._at_exit)

    # Status

    @property
    def rank(self) -> int:
        """The rank of this process, which is unique in the run."""
        return self.role.rank_in(self.group)

    @property
    def finished(self) -> bool:
        """Whether the training loop should exit, because the run is over or this rank leaves it."""
        return self.loop_state.end is not None or self.counters.is_leaving

    @property
    def is_closed(self) -> bool:
        """Whether `close` has been called."""
        return self.lifecycle.phase is LifecyclePhase.CLOSED

    @property
    def end_agreed_s(self) -> float | None:
        """The `time.perf_counter()` of the round in which the ranks agreed to finish, or None."""
        return self.communicator.end_agreed_s

    @property
    def rounds(self) -> int:
        """The averages in which this rank has taken part."""
        return self.run_state.round

    def position(self) -> tuple[int, LoopPosition]:
        """Returns the samples that this rank's model has been trained on, and the loop's place."""
        return self.loop.position()

    def stats(self) -> TrainingStats:
        """Returns the current statistics of the run and of all ranks. Thread-safe."""
        group = self.group
        return stats(group.rank, self.replica, self.run_state, self.peer_stats, group.links())

    def log(self, numbers: dict[str, Any]) -> None:
        """Implements `Averaging.log`."""
        self.metrics_logger.log(numbers, self.run_state.samples, self.counters.elapsed_s)

    def _log_notes(self) -> None:
        for note in self.averager.pop_notes():
            logging.getLogger("lasgd.hyperparameters").log(detail_level(), note)

    @property
    def bytes_sent(self) -> int:
        """The payload bytes that this rank has sent."""
        return self.group.bytes_sent

    # Extensions

    def add_component(self, component: RunComponent, before: RunComponent | None = None) -> None:
        """Adds a component that starts and ends with the run, last or ahead of `before`."""
        components = self.components
        index = len(components) if before is None else components.index(before)
        components.insert(index, component)

    def on_record(self, callback: IntervalCallback) -> None:
        """Registers a callback that any thread calls for each timed step, wait or round."""
        self._interval_callbacks.append(callback)

    def _record_interval(self, kind: str, begin_s: float, end_s: float) -> None:
        for callback in self._interval_callbacks:
            callback(kind, begin_s, end_s)

    # Starting

    def start(self) -> None:
        """Starts the algorithm, the run's clock and the background threads."""
        self.averager.start()
        for component in self.components:
            component.start()
        self.error_at_start = sys.exception()

    def ensure_started(self) -> None:
        """Calls `start` unless that has been done."""
        if not self.averager.has_started:
            self.start()

    def _serve_joining_ranks(self) -> None:
        """Lets joining ranks fetch the frozen weights, which the script has loaded by now."""
        if self._weight_server is not None:
            self._weight_server.begin()

    def _poll(self) -> None:
        """Raises a background thread's failure, and copies any weights that a thread waits for."""
        self.lifecycle.raise_failure()
        self.peer_stats.stall_detector.thread.claim()
        self.replica.reader.serve()

    def wait_attached(self) -> None:
        """Waits until this rank holds the model with which it begins. Raises PeerError."""
        if self.group.is_joining:
            self.wait_joined(self.config.start_timeout_s)
        self.role.wait_attached()

    def wait_joined(self, timeout_s: float) -> None:
        """Waits until this joining rank holds the run's model.

        Raises PeerError if no round completes for `timeout_s`.
        """
        if self.role.is_member:  # a follower gets the model from its leader afterwards
            self.replica.cycle.rejoin(self.replica.cycle.position, Health.JOINING)
        self.start()
        self.communicator.begin()
        self._wait_healthy(timeout_s)
        self.averager.write_monitor.continue_run()
        self.has_joined = True
        self.counters.start_clock(time.perf_counter())

    def wait_resumed(
        self, round_: int, samples: int, elapsed_s: float, position: LoopPosition
    ) -> None:
        """Continues with the progress of a checkpoint, whose model this rank has loaded."""
        self.run_state.resume(round_, samples, elapsed_s)
        self.counters.continue_clock(elapsed_s)
        self.loop.resume(position)
        self.role.wait_synchronized()
        self.averager.write_monitor.continue_run()
        reseed_after_resume(samples)

    def _wait_healthy(self, timeout_s: float) -> None:
        idle_timer = NoProgressTimeout(timeout_s, self.run_state.round)
        while not self.replica.is_healthy:
            has_ended = self.communicator.ended.wait(POLL_INTERVAL_S)
            self._poll()
            # Only a merge makes the replica healthy. It is deferred while the communicator holds
            # the replica's lock, so it may take several attempts.
            self.replica.merge()
            if self.replica.is_healthy:
                return
            where = self.lifecycle.where
            if has_ended and not self.run_state.has_final_average:
                raise PeerError(
                    f"{where}: the run was stopped before this rank had received its model"
                )
            if has_ended:
                self.mean.apply_final_average()
            elif idle_timer.has_expired(self.run_state.round):
                raise PeerError(
                    f"{where}: no fragment of the model has arrived for {timeout_s:g} s"
                )

    # The training loop

    def batches[Batch](self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Implements `Averaging.batches`."""
        self._checks.begin_loop()
        return self._seeds.iterate(self._local_steps.iterate(self.loop.batches(loader)))

    def epochs(self, n: int) -> Iterator[int]:
        """Implements `Averaging.epochs`."""
        # A resumed run may repeat the end of an epoch before its first step, and must keep what
        # that writes. A joining rank repeats the ends of epochs that the others have completed.
        if not self.has_joined:
            self.averager.write_monitor.undo_initial_writes()
        return self._seeds.iterate(self.loop.epochs(n, self.run_state.budget.samples))

    def step_boundary(self) -> None:
        """Implements `Averaging.step_boundary`."""
        if self.is_closed:
            return
        ran_no_hooks = self._local_steps.boundary()
        if ran_no_hooks and self.averager.override is not None:
            self.averager.override.count_manual_step()

    def _on_batch(self, batch: Any) -> None:
        self.lifecycle.check_open()
        # Otherwise a loop that catches the errors of optimizer.step() would never end.
        self._poll()
        self._checks.observe(batch)
        self.ensure_started()

    def on_idle(self) -> None:
        """Checks for errors and keeps the workers running while this rank has no samples."""
        self._on_batch(None)
        self.communicator.begin()
        self.role.wait_synchronized()
        for component in self.components:
            component.on_idle()

    def _before_step(self) -> None:
        if os.getpid() != self._pid:  # a forked worker inherits the hooks, but not the threads
            return
        if not self.averager.has_started:
            self.start()
            self.counters.skip_step_duration()  # its forward and backward passes are over
        self.averager.before_step()
        self._serve_joining_ranks()

    def _after_step(self, skipped: int) -> None:
        """Runs the step boundary. `skipped` is the number of local steps that count no batch."""
        if os.getpid() != self._pid:
            return
        self._poll()

        self.averager.after_step(skipped, self._local_steps.is_in_use)
        self._log_notes()
        self._parent.step_done()
        self._rounds.trained_parameters.step_done()
        if self._shared_data is not None:
            self._shared_data.step_done(skipped)
        self.mean.restore_final_average()

        self._checks.step_done()
        self.loop.step_done()

    # Ending

    def leave(self) -> None:
        """Implements `Averaging.leave`. Signal-safe."""
        if not self.group.is_elastic:
            raise ConfigurationError(
                "only a rank of an elastic run can leave alone; stop() ends the run for all ranks"
            )
        self.role.request_leave(self.counters)
        self.communicator.begin()

    def wait_end(self) -> None:
        """Waits until all ranks have finished and applies the final average, without closing.

        All replicas are then identical, unless the run was stopped early.
        Raises PeerError if a round times out, and warns if all loops ended before the budget was
        used.
        """
        self._local_steps.end_step()
        self._serve_joining_ranks()
        self.ending.wait_finished()
        self.mean.restore_final_average()
        if self.has_joined and not self.counters.local_steps and self.loop.is_in_past_epoch:
            # The script is about to repeat the end of an epoch, whose writes the model has already.
            self.mean.keep_final_average()
        self._seeds.close()

    def close(self, reason: str | None = None) -> None:
        """Implements `Averaging.close`."""
        if self.is_closed or os.getpid() != self._pid:
            return
        if reason is None and self.averager.has_started and not self.communicator.ended.is_set():
            reason = "its averaging was closed before the run finished"
        self.close_reason = reason

        atexit.unregister(self._at_exit)
        self._checks.close()
        self.loop.close()
        self._seeds.close()
        self._local_steps.remove()
        for component in self.components:
            component.close()
        self.averager.close(reason)
        for component in self.components:
            component.wait_closed(THREAD_TIMEOUT_S)


def close_previous_runs(optimizers: Iterable[Optimizer]) -> None:
    """Closes finished runs whose hooks are still on these optimizers.

    Raises ConfigurationError if such a run is still in progress.
    """
    for optimizer in optimizers:
        if optimizer not in _attached:
            continue
        earlier = _attached[optimizer]()
        if earlier is None:
            continue
        active = (LifecyclePhase.RUNNING, LifecyclePhase.ENDING, LifecyclePhase.AVERAGED)
        if earlier.lifecycle.phase in active and not earlier.ending.has_finished:
            raise ConfigurationError(
                "this optimizer belongs to a run that is in progress. Call its finish() or close() "
                "first"
            )
        earlier.close()


def _close_at_exit(reference: weakref.ref[TrainingRun]) -> None:
    runtime = reference()
    if runtime is None:
        return
    reason = "its process ended without closing the averaging"
    # sys.last_value holds the uncaught exception. In an interactive session it may be an old one.
    error = None if hasattr(sys, "ps1") else getattr(sys, "last_value", None)
    if error is not None:
        runtime.close(f"{reason}, after {type(error).__name__}: {error}")
        return
    runtime.ending.warn_if_unfinished()
    if runtime.end_agreed_s is None:
        runtime.close(reason)
    else:
        runtime.close()

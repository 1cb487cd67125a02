"""The object that `lasgd.attach` returns, through which a training loop controls and observes the averaging."""

from __future__ import annotations

import atexit
import functools
import logging
import os
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.library.common.errors import ConfigurationError, PeerError
from lasgd.library.communication.rendezvous.membership_policy import MembershipPolicy
from lasgd.library.core.flat_layout import FlatLayout
from lasgd.library.core.mean_collector import MeanSnapshot
from lasgd.library.core.rank_counters import IntervalCallback
from lasgd.library.core.replica_health import Health
from lasgd.library.core.timeouts import NoProgressTimeout
from lasgd.library.runtime.checkpoint_resharding import reshard
from lasgd.library.runtime.collective_guard import CollectiveGuard
from lasgd.library.runtime.data.batch_iterator import Batch, BatchIterator
from lasgd.library.runtime.leadership import Leadership
from lasgd.library.runtime.lifecycle.phase import LifecyclePhase
from lasgd.library.runtime.mean_model import MeanModelProvider
from lasgd.library.runtime.monitoring.stats import TrainingStats
from lasgd.library.runtime.monitoring.usage_checks import DuplicateBatchDetector, LocalScheduleCheck
from lasgd.library.runtime.optimizer.optimizer_hooks import OptimizerHooks
from lasgd.library.runtime.rank_runtime import RankRuntime
from lasgd.library.runtime.seeding import reseed_after_resume, restore_common_seed, seed_per_rank
from lasgd.library.runtime.state_dict import AveragingStateSaver

CLOSED_MESSAGE = "this averaging is closed; call lasgd.attach again for another run"
JOIN_POLL_INTERVAL_S = 0.01

_attached: weakref.WeakKeyDictionary[Optimizer, weakref.ref[Averaging]] = (
    weakref.WeakKeyDictionary()
)
"""The Averaging to which each optimizer was attached most recently."""


def close_previous_runs(optimizers: Iterable[Optimizer]) -> None:
    """Closes finished runs whose hooks are still on these optimizers.

    Raises ConfigurationError for a running one.
    """
    for optimizer in optimizers:
        earlier = reference() if (reference := _attached.get(optimizer)) is not None else None
        if earlier is None:
            continue
        if earlier.is_running:
            raise ConfigurationError(
                "this optimizer belongs to a run that is in progress. Call its finish() or close() "
                "first"
            )
        earlier.close()


class Averaging:
    """The handle for one rank's background averaging.

    `lasgd.attach` creates it, and the training thread uses it.

    Background errors, such as a lost rank or divergence, are raised by the next `optimizer.step()`,
    by `batches`, or at the end of the `with` block.
    """

    def __init__(self, runtime: RankRuntime):
        context = runtime.context
        self.algorithm = context.algorithm
        self.config = context.config
        self.group = context.group
        self.replica = context.replica
        self.counters = context.replica.counters
        self.run_state = context.run_state
        self.metrics_logger = runtime.metrics_logger
        self.node = runtime.node_sync.node if runtime.node_sync else None
        self.leadership = Leadership(self.group, self.run_state, self.node)
        self.model: nn.Module = runtime.ddp.module if runtime.ddp else runtime.model
        """The module that the training loop calls: the attached model, or its DDP wrapper with
        `ddp=True`."""
        self.has_joined = False
        """Whether this rank has received its model from a run in progress. It must then not load a
        checkpoint."""
        self.checkpointer: Any = None
        """The `lasgd.Checkpointer` that `attach` has created for `run`, or None."""
        self.close_reason: str | None = None
        """The reason why this rank left before the run finished, or None."""
        self.runtime = runtime
        self._context = context
        self._lifecycle = context.lifecycle
        model = runtime.node_sync.node.module if runtime.node_sync else runtime.model
        optimizers = runtime.optimizers
        self._pid = os.getpid()
        self._error_at_start: BaseException | None = None
        self._replicas_delivered = 0
        self._replica_callback: Callable[[MeanSnapshot], None] | None = None
        self._hooks = self._create_hooks()
        self.duplicate_check = DuplicateBatchDetector(model, self.counters, self._ensure_started)
        self.schedule_check = LocalScheduleCheck(
            optimizers[0], functools.partial(context.scalars.reduce, op="mean")
        )
        whole = self.node.weights.whole if self.node and self.node.weights else model
        self._reshard = functools.partial(reshard, model=whole, layout=self.replica.initial_layout)
        self._loop = BatchIterator(
            runtime.loop_state, self.counters, self._on_batch, self.wait_end, context.shared_data
        )
        self._loop.shard, self._loop.on_idle = self._shard, self._on_idle
        self._mean = MeanModelProvider(runtime, model)
        self._state = AveragingStateSaver(context, self._loop, runtime.averager)
        self.collective_guard = CollectiveGuard(runtime, model, self._start_and_wait_end)
        self._recovery_callbacks: list[Callable[[], None]] = []
        for optimizer in optimizers:
            _attached[optimizer] = weakref.ref(self)
        if runtime.node_sync is None:
            self.replica.on_recovery = self._reset_optimizers
        else:
            runtime.node_sync.reset_optimizers = self._reset_optimizers
        # Closing at exit notifies the other ranks, and joins threads that could abort a finalized
        # interpreter.
        self._at_exit = functools.partial(_close_at_exit, weakref.ref(self))
        atexit.register(self._at_exit)
        seed_per_rank(self.rank, self)
        self._seeded_state = torch.get_rng_state()

    def _create_hooks(self) -> OptimizerHooks:
        optimizers = self.runtime.optimizers
        writes = self.runtime.write_monitor
        return OptimizerHooks(
            optimizers,
            self._before_step,
            self._after_step,
            self.algorithm.averages_gradients,
            writes,
        )

    def set_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Replaces the attached optimizers, whose parameters must be in the model.

        Call it outside of `batches`.
        """
        self._hooks.end_step()
        self._hooks.remove()
        self.runtime.set_optimizers(optimizers)
        self._hooks = self._create_hooks()

    # Progress

    @property
    def finished(self) -> bool:
        """Whether the training loop should exit, because the run has finished or this rank is leaving it."""
        self.collective_guard.has_seen_end = (
            self.runtime.loop_state.end is not None or self.counters.is_leaving
        )
        return self.collective_guard.has_seen_end

    @property
    def is_running(self) -> bool:
        """Whether training has started on this rank and has not finished, failed or been closed."""
        return (
            self._lifecycle.phase
            in (LifecyclePhase.RUNNING, LifecyclePhase.ENDING, LifecyclePhase.AVERAGED)
            and not self.runtime.has_finished
        )

    @property
    def progress(self) -> float:
        """The fraction of the budget that all ranks together have used, from 0 to 1, as of the latest round."""
        return self.runtime.loop_state.progress

    @property
    def checkpoint_due(self) -> int:
        """The number of the newest checkpoint that the ranks have agreed to save, or 0."""
        return self.runtime.loop_state.checkpoint

    @property
    def durable_checkpoint(self) -> int:
        """The number of the newest checkpoint that every rank has finished writing."""
        return self.runtime.loop_state.durable_checkpoint

    @property
    def evaluation_due(self) -> int:
        """The number of the newest evaluation that is due, or 0."""
        return self.runtime.loop_state.evaluation

    @property
    def first_step_s(self) -> float | None:
        """The `time.monotonic()` at which training started on this rank, or None before that."""
        return self.counters.started_s

    @property
    def end_agreed_s(self) -> float | None:
        """The `time.monotonic()` of the round in which the ranks agreed to finish, or None."""
        return self.runtime.communicator.end_agreed_s

    @property
    def arrived_s(self) -> float | None:
        """The `time.monotonic()` at which the latest all-reduce completed, or None."""
        return self.runtime.rounds.arrived_s

    @property
    def rank(self) -> int:
        """The rank of this process, which is unique in the run.

        A multi-GPU node is a member under its first one.

        An elastic run can lose rank 0, and never reuses that number. Test `is_leader` instead of
        `rank == 0`.
        """
        return self.group.rank if self.node is None else self.node.rank

    @property
    def is_leader(self) -> bool:
        """Whether this is the one rank that should do what is done once per run, such as saving the model.

            if averaging.is_leader:
                torch.save(model.state_dict(), "model.pt")

        The leader is the lowest live rank, on whichever machine that runs. In an elastic run it can
        change at any step, so read this property each time. No rank is the leader during the
        seconds that it takes to detect its loss.

        The leader no longer changes once the run has finished, not even after `close`. If all ranks
        leave or close before the end, the last one to do so is the leader. Reading the property
        neither blocks nor communicates. If the network is partitioned just as the run finishes,
        there may be a second leader, which logs a warning.
        """
        if self.run_state.end is not None:
            self.leadership.was_asked_at_end = True
        return self.leadership.is_leader()

    @property
    def world_size(self) -> int:
        """The current number of ranks that average together, in which a multi-GPU node counts once."""
        return self.group.world_size

    @property
    def bytes_sent(self) -> int:
        """The payload bytes that this rank has sent in collectives and point-to-point messages."""
        return self.group.bytes_sent + (self.runtime.p2p.bytes_sent if self.runtime.p2p else 0)

    @property
    def uses_p2p(self) -> bool:
        """Whether the algorithm uses point-to-point messages, and so has no global mean during training."""
        return self.algorithm.uses_p2p

    @property
    def stall_timeout_s(self) -> float:
        """The time without an optimizer step after which a rank is reported as stalled."""
        return self._context.peer_stats.stall_detector.limit_s

    @property
    def ddp_waited_s(self) -> float:
        """The time for which forward and backward passes have blocked on DDP's communication."""
        return self.runtime.ddp.waited_s if self.runtime.ddp else 0.0

    # Metrics

    def stats(self) -> TrainingStats:
        """Returns the current statistics of the run and of every rank, without communicating."""
        return self.runtime.stats()

    def log(self, **numbers: Any) -> None:
        """Logs scalars or one-element tensors by name, without blocking or synchronizing the GPU.

        The leader's values go to the run folder and the trackers, averaged over one second. `loss`
        is shared with all ranks. `top1` and `val_loss` are recorded individually, as evaluation
        results.
        """
        self.metrics_logger.log(numbers)

    def all_reduce(
        self, name: str, value: float | Tensor | None = None, op: Literal["mean", "sum"] = "mean"
    ) -> float:
        """Publishes this rank's latest `value` of a scalar, and returns the mean or sum of all ranks' latest values.

        Unlike `torch.distributed.all_reduce`, it neither blocks nor synchronizes the GPU, and ranks
        may call it any number of times. The other ranks' values are a few rounds old, and a CUDA
        tensor counts once it has been computed. Without any value yet, the mean is NaN. The sum
        includes the last values of ranks that have left.

        Without `value`, it only reads the result, which after the end of the run is exact and equal
        on all ranks.
        """
        return self._context.scalars.reduce(name, value, op)

    # Callbacks

    def on_record(self, callback: IntervalCallback) -> None:
        """Registers `callback(kind, begin_s, end_s)`, which any thread calls for each timed step, wait or round."""
        self._context.interval_callbacks.append(callback)

    def on_bucket(self, wait: Callable[[], None]) -> None:
        """Registers a callback that runs before the all-reduce of each DDP gradient bucket."""
        if self.runtime.ddp is not None:
            self.runtime.ddp.before_bucket = wait

    def on_replica(self, callback: Callable[[MeanSnapshot], None]) -> None:
        """Registers a callback that gets a copy of the local model on the training thread when an evaluation is due."""
        self._replica_callback = callback

    def on_evaluation(self, callback: Callable[..., None]) -> None:
        """Registers a callback that gets a MeanSnapshot on the communicator thread when an evaluation is due."""
        self._context.means.deliver_evaluations(callback)

    def on_recovery(self, callback: Callable[[], None]) -> None:
        """Registers a callback that runs after this rank has diverged and been reset to the mean of the others."""
        self._recovery_callbacks.append(callback)

    def on_iteration(self, callback: Callable[[], None]) -> None:
        """Registers a callback that runs after each iteration of `batches` with a step, or else after each step."""
        self._loop.step_callbacks.append(callback)

    def on_last_batch(self, callback: Callable[[], None]) -> None:
        """Registers a callback that runs when `batches` stops at the end of the run, before the epoch is counted."""
        self._loop.end_callbacks.append(callback)

    # Training loop

    def batches(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Yields batches, restarting the loader as needed, until the run finishes.

        Then applies the final average.

            for x, y in averaging.batches(loader):
                ...                                # an ordinary training step

        If the loader has an `ElasticSampler` or a DistributedSampler, the ranks divide each pass
        over the dataset according to their speeds, so that every sample is seen once. That sampler
        may be inside a batch sampler, and the loader inside a wrapper that holds it as an
        attribute. Train on each batch before requesting the next.

        Any other loader is this rank's own data. Before each pass, `set_epoch` is called on the
        loader, its samplers and its dataset if they define it. After a checkpoint has been loaded,
        it resumes where it stopped.

        Inside `epochs`, iteration stops at the end of the epoch and continues from there in the
        next one. Raises ConfigurationError if the loader is empty, cannot be restarted, or has
        shards that cannot be rebalanced, and DataError if the dataset does not match that of the
        other ranks or of the checkpoint.
        """
        return self.collective_guard.watch(self._hooks.iterate(self._loop.batches(loader)))

    @property
    def is_last_batch(self) -> bool:
        """Whether the latest batch of `batches` is known to be this rank's last one of the epoch."""
        return self._loop.is_last_batch

    def epochs(self, n: int) -> Iterator[int]:
        """Yields the epoch numbers 0 to n - 1 on every rank, for a budget of `n * len(dataset)` samples.

            for epoch in averaging.epochs(10):
                for x, y in averaging.batches(loader):
                    ...
                scheduler.step()

        An epoch ends when all ranks together have used another 1/n of the budget. A fast rank
        therefore takes more steps per epoch than a slow one, which may take none. A resumed run
        starts at the first unfinished epoch.
        """
        # a mean for evaluation has to be kept when a local step brings it
        if self.algorithm.communicate is None:
            self._context.means.keep()
        # A resumed run may repeat the end of an epoch before its first step, and must keep what
        # that writes. A joining rank repeats the ends of epochs that the others have completed.
        if not self.has_joined:
            self.runtime.write_monitor.undo_initial_writes()
        return self._loop.epochs(n, self.run_state.budget)

    def start(self) -> None:
        """Starts the clock and the background threads.

        The first batch, step or `with` block does so implicitly.
        """
        self.runtime.start()
        self._error_at_start = sys.exception()

    def wait_joined(self, timeout_s: float) -> None:
        """Waits until the model of this joining rank is the run's.

        Raises PeerError after `timeout_s` of silence.
        """
        if not self._context.is_follower:  # which gets the model from its leader afterwards
            self.replica.rejoin(self.replica.cycle_position, Health.JOINING)
        self.start()
        self.runtime.communicator.begin()
        idle_timer = NoProgressTimeout(timeout_s, self.run_state.round)
        # Only the merge makes the replica healthy. It is deferred while the communicator holds the
        # replica's lock.
        while not self.replica.is_healthy:
            has_ended = self.runtime.communicator.ended.wait(JOIN_POLL_INTERVAL_S)
            self._lifecycle.raise_failure()
            self.replica.merge()
            if self.replica.is_healthy:
                break
            if has_ended and not self.run_state.has_final_average:
                raise PeerError(
                    f"{self._lifecycle.where}: the run was stopped before this rank had received "
                    "its model"
                )
            if has_ended:
                self._mean.apply_final_average()
            elif idle_timer.has_expired(self.run_state.round):
                raise PeerError(
                    f"{self._lifecycle.where}: no fragment of the model has arrived for "
                    f"{timeout_s:g} s"
                )
        self.runtime.write_monitor.continue_run()
        self.has_joined = True
        self._skip_evaluations()
        self.counters.start_clock(time.monotonic())

    def step_boundary(self) -> None:
        """Marks the end of a training iteration, which counts as one batch.

        Call it after every iteration or never.

        It is needed if an optimizer steps several times on a batch that does not come from
        `batches`, and for steps that run no hooks, such as CUDA graph replays, which also need
        `adapt_steps=False`.
        """
        is_manual = self._lifecycle.phase is not LifecyclePhase.CLOSED and self._hooks.boundary()
        if is_manual and self.runtime.override is not None:
            self.runtime.override.count_manual_step()

    def stop(self, *, final_average: bool = False) -> None:
        """Asks all ranks to stop early, in the same round.

        `finished` becomes true when they have agreed.

        By default the replicas stay as they are and a checkpoint becomes due, as suits an
        interruption. With `final_average`, the run ends as if its budget were used, as suits early
        stopping.
        """
        if final_average:
            self.counters.wants_finish = True
        else:
            self.counters.wants_stop = True
        self.runtime.communicator.begin()

    def leave(self) -> None:
        """Makes this rank leave an elastic run, for example before a preemption.

        Safe to call in a signal handler.

        `finished` becomes true immediately. Finishing then waits until the whole model has been
        averaged, so that the other ranks receive this rank's progress. Raises ConfigurationError in
        a static run. A multi-GPU node leaves as a whole, within a few steps.
        """
        message = "only a rank of an elastic run can leave alone; stop() ends the run for all ranks"
        self.group.policy.require(MembershipPolicy.CONTINUE, message)
        self.runtime.leave()
        self.runtime.communicator.begin()

    def _ensure_started(self) -> None:
        if self._lifecycle.phase is LifecyclePhase.READY:
            self.start()

    def _shard(self) -> tuple[int, int]:
        members = self.runtime.loop_state.members
        node = self.node
        if node is not None and not self.config.lighthouse:
            return self.rank, sum(map(len, node.nodes))
        index = members.index(self.group.rank) if self.group.rank in members else 0
        local_rank, size = (0, 1) if node is None else (node.local_rank, len(node.ranks))
        return index * size + local_rank, len(members) * size

    def _on_idle(self) -> None:
        self._on_batch(None)
        self.runtime.communicator.begin()
        self._wait_node()
        for component in self.runtime.components:
            component.on_idle()

    def _wait_node(self) -> None:
        if self.runtime.node_sync is not None:
            self.runtime.node_sync.wait_synchronized()

    def _on_batch(self, batch: Any) -> None:
        if self._lifecycle.phase is LifecyclePhase.CLOSED:
            raise ConfigurationError(CLOSED_MESSAGE)
        # or a loop that catches errors of optimizer.step() would never end
        self._lifecycle.raise_failure()
        self.duplicate_check.observe(batch)
        if self.runtime.shard_detector is not None:
            self.runtime.shard_detector.observe(batch)
        self._ensure_started()

    def _before_step(self) -> None:
        if os.getpid() != self._pid:
            return  # a forked worker inherits the hooks, not the averaging
        self._ensure_started()
        if self.runtime.node_sync is not None:
            self.runtime.node_sync.wait_collected(is_first_step=True)
        self.runtime.write_monitor.before_step(self.runtime.communicator.has_begun)
        self.runtime.steps.gradient_done()

    def _after_step(self, skipped: int) -> None:
        if os.getpid() != self._pid:
            return
        self._lifecycle.raise_failure()
        self.replica.is_in_use = self._hooks.is_in_use
        self.runtime.step_done(skipped)
        if self._loop.shared is not None:
            self._loop.shared.step_done(skipped)
        self._mean.restore_final_average()
        self.schedule_check.step_done()
        self.duplicate_check.compare(self._context.peer_stats.latest)
        if (
            self._replica_callback is not None
            and self.run_state.evaluation > self._replicas_delivered
        ):
            self._replicas_delivered = self.run_state.evaluation
            snapshot = MeanSnapshot(
                self.replica.parameters(),
                self.run_state.samples,
                time.monotonic(),
                self.run_state.evaluation,
            )
            self._replica_callback(snapshot)
        for callback in () if self._loop.is_used else self._loop.step_callbacks:
            callback()
        if waited_s := self.runtime.min_ranks.wait(self._is_over):
            self.counters.waited_s += waited_s
            self.counters.start_clock(time.monotonic())

    def _is_over(self) -> bool:
        self._lifecycle.raise_failure()
        self._wait_node()
        return self.finished

    @torch.no_grad()
    def _reset_optimizers(self) -> None:
        # a rank that is new to the run loses nothing
        if self.counters.local_steps and not self._context.is_follower:
            health = self.replica.reset_reason
            logging.getLogger("lasgd").warning(
                f"{self._lifecycle.where}: this rank "
                f"{'missed rounds' if health.is_joining else health.description}. Its weights have "
                "been reset to the mean of the other ranks, and its optimizer state has been "
                "cleared"
            )
        for optimizer in self.runtime.optimizers:
            # the only one that does not create its state lazily
            if isinstance(optimizer, torch.optim.Adagrad):
                _restart_adagrad(optimizer)
            else:
                optimizer.state.clear()
        for callback in self._recovery_callbacks:
            callback()

    # Finishing

    def __enter__(self) -> Averaging:
        """Starts the averaging if necessary. Raises ConfigurationError if it is closed."""
        if self._lifecycle.phase is LifecyclePhase.CLOSED:
            raise ConfigurationError(CLOSED_MESSAGE)
        self._ensure_started()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        """Waits for the final average and closes. After an exception, closes without waiting."""
        try:
            if error is None and self._lifecycle.phase is not LifecyclePhase.CLOSED:
                self.wait_end()
        except BaseException as failure:
            self.close(f"{type(failure).__name__}: {failure}")
            raise
        self.close(None if error is None else f"{type(error).__name__}: {error}")

    def finish(self) -> None:
        """Waits until all ranks have finished, applies the final average and closes. Idempotent.

        After a failure, or while an exception propagates through a `finally` block, it closes
        without waiting.
        """
        if self._lifecycle.phase is LifecyclePhase.CLOSED:
            return
        self._ensure_started()
        error = sys.exception()
        if error is self._error_at_start:  # the whole run is inside an `except` block
            error = self._lifecycle.raised_failure
        self.__exit__(type(error) if error else None, error, None)

    def wait_end(self) -> None:
        """Waits until all ranks have finished and applies the final average, without closing.

        All replicas are then identical, unless the run was stopped early. Raises PeerError if a
        round times out, and warns if all loops ended before the budget was used.
        """
        self._hooks.end_step()
        self.runtime.wait_finished()
        self._mean.restore_final_average()
        restore_common_seed(self)
        self.collective_guard.wait_finalized()

    def _start_and_wait_end(self) -> None:
        self._ensure_started()
        self.wait_end()

    def wait_identical(self, timeout_s: float) -> bool:
        """Returns whether the averaged tensors have the same SHA-256 on all ranks.

        Collective, after `wait_end`.
        """
        digests = self.group.wait_gather(
            "digest", self.replica.layout.content_digest(), timeout_s, schema=str
        )
        is_equal = len(set(digests)) == 1
        if self.node is None:
            return is_equal
        is_whole = self.node.weights is not None and not self.node.weights.is_sharded
        own = (
            FlatLayout(self.node.module, None, self.config.broadcast_buffers).content_digest()
            if is_whole
            else ""
        )
        rows = self.node.wait_gathered("wait_identical", [is_equal, own])
        return all(row == [True, own] for row in rows)

    def close(self, reason: str | None = None) -> None:
        """Leaves the run immediately and removes all hooks.

        Errors on other ranks quote `reason`. Idempotent.
        """
        if self._lifecycle.phase is LifecyclePhase.CLOSED or os.getpid() != self._pid:
            return
        if (
            reason is None
            and self._lifecycle.phase is not LifecyclePhase.READY
            and not self.runtime.communicator.ended.is_set()
        ):
            reason = "its averaging was closed before the run finished"
        self.close_reason = reason
        atexit.unregister(self._at_exit)
        self._hooks.remove()
        self.duplicate_check.close()
        self.collective_guard.close()
        self._loop.close()
        restore_common_seed(self)
        self.runtime.close(reason)

    # Weights and state

    def mean_weights(self) -> dict[str, Tensor]:
        """Returns a state dict with the latest mean of all replicas.

        Tensors that are not averaged are this rank's.

        Unless `keep_mean` is set, the first call waits until the whole model has been averaged. The
        tensors are copies.
        """
        return self._mean.weights()

    def mean_model(self) -> nn.Module:
        """Returns a copy of the model, in eval mode, that holds the latest mean.

        Each call updates the same copy.
        """
        return self._mean.model()

    def register_state(self, **objects: Any) -> None:
        """Adds objects to the checkpoints of `attach(run=...)`, and restores them if the run has been resumed.

        Each is a dict or has `state_dict` and `load_state_dict`, like a scheduler or a GradScaler.
        Call it before the first step. Without `run`, it does nothing.
        """
        if self.checkpointer is not None:
            self.checkpointer.register(objects)

    def state_dict(self, *, buffers: bool = True) -> dict[str, Any]:
        """Returns a copy of this rank's averaging state, to be saved with the model and the optimizer.

        Every rank saves its own state, either after an epoch or when `checkpoint_due` changes.
        `buffers=False` omits two tensors of the model's size, which loses at most the correction of
        one round.
        """
        return self._state.state_dict(buffers)

    def reshard_checkpoint(self, saved: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
        """Converts the checkpoints of all ranks of an earlier run into this rank's, for any new world size.

        `saved` yields one dict per earlier rank, in rank order, with the state dicts `model` and
        `averaging` and any others. The result has the same keys.
        """
        return self._reshard(
            saved, self.group.members.index(self.group.rank), self.group.world_size
        )

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores the state that `state_dict` returned.

        Collective; call it before the first optimizer step.

        Load the model and the optimizer after `attach`, which broadcasts rank 0's weights. Raises
        ConfigurationError on all ranks if the states do not match this run or each other, and on a
        rank that has joined a run in progress.
        """
        if self.has_joined:
            raise ConfigurationError(
                f"rank {self.rank} has joined a run in progress and has its model already. Load "
                "the checkpoint, including the model, only `if not averaging.has_joined`"
            )
        if self.counters.local_steps or self._lifecycle.phase not in (
            LifecyclePhase.READY,
            LifecyclePhase.RUNNING,
        ):
            raise ConfigurationError("load_state_dict comes before the first local step")
        if self.runtime.node_sync is not None:
            self.runtime.node_sync.wait_collected()
        if self._context.is_follower:
            self.counters.resume(state["local_steps"], state["samples"], 0, state["elapsed_s"])
        else:
            self._state.wait_loaded(state)
        if self.node is not None:  # the leader has agreed on the epoch with the other nodes
            self._loop.load_state(
                state | self.node.wait_gathered("load_state_dict", self._loop.epoch_state())[0]
            )
        self.replica.renew_copies()
        self._wait_node()
        reseed_after_resume(self.run_state.samples, self._seeded_state)
        self._skip_evaluations()

    def loader_state(self) -> list[dict[str, Any]]:
        """Returns the position in the loaders with this rank's own data.

        `state_dict` includes it.
        """
        return self._loop.loader_states()

    def load_loop_state(self, state: Mapping[str, Any]) -> None:
        """Restores only the epoch and the position in this rank's own loaders from a `state_dict`, after joining."""
        self._loop.load_state(state)

    def _skip_evaluations(self) -> None:
        """Skips the evaluations that were due before this rank joined or resumed."""
        self._replicas_delivered = self.run_state.evaluation
        self._context.means.resume_from(self.run_state.evaluation)


def _close_at_exit(reference: weakref.ref[Averaging]) -> None:
    averaging = reference()
    if averaging is None:
        return
    # sys.last_value holds the uncaught exception. In an interactive session it may be an old one.
    error = None if hasattr(sys, "ps1") else getattr(sys, "last_value", None)
    reason = "its process ended without closing the averaging"
    if error is not None:
        averaging.close(f"{reason}, after {type(error).__name__}: {error}")
    else:
        averaging.runtime.warn_if_unfinished()
        averaging.close(None if averaging.end_agreed_s is not None else reason)


def _restart_adagrad(optimizer: torch.optim.Adagrad) -> None:
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            optimizer.state[parameter]["step"].zero_()
            optimizer.state[parameter]["sum"].fill_(group["initial_accumulator_value"])

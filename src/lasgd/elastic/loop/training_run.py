"""Connects one rank's training loop to its background workers, from the start to `close`.

`RankRuntime` implements `Averaging`. `Leadership` decides which rank acts for the whole run.
"""

from __future__ import annotations

import atexit
import functools
import os
import sys
import time
import weakref
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from torch.optim import Optimizer

from lasgd.averaging.interface.rank_counters import IntervalCallback
from lasgd.averaging.model.health import Health
from lasgd.averaging.state.lifecycle import LifecyclePhase
from lasgd.elastic.data.batch_iterator import Batch, BatchIterator, LoopPosition
from lasgd.elastic.data.seeding import RunSeeds, reseed_after_resume
from lasgd.elastic.loop.ending import RunEnding
from lasgd.elastic.loop.mean_model import MeanModelProvider
from lasgd.elastic.loop.usage_checks import UsageChecks
from lasgd.elastic.state.shared_state import SharedRunState
from lasgd.errors import ConfigurationError, PeerError
from lasgd.network.rendezvous.group import RankGroup
from lasgd.runtime.lifecycle.component import RuntimeComponent
from lasgd.runtime.workers import RankWorkers
from lasgd.system.timeouts import POLL_INTERVAL_S, NoProgressTimeout


class Leadership:
    """Decides which rank is the leader, which acts for the whole run. Any thread may use it.

    The leader is the lowest member. All members have the same list of members, so no election is
    needed. Only a rank that has lost contact or has left can have an outdated list, and the
    lighthouse decides for that rank. See docs/design/0039-leader-and-exit-codes.md.
    """

    def __init__(self, group: RankGroup, run_state: SharedRunState, is_member: bool = True):
        self.was_asked_at_end = False
        """Whether the script has read `Averaging.is_leader` after training, and so does not depend
        on rank 0."""
        self._group = group
        self._run_state = run_state
        self._is_member = is_member

    def is_leader(self) -> bool:
        """Returns whether this rank is the leader of the run."""
        group = self._group
        rendezvous = group.rendezvous
        if not self._is_member:
            return False
        is_first = not self.preceding_ranks()
        are_members_final = rendezvous.is_complete or not group.is_elastic
        if are_members_final or len(self._run_state.members) == 1:
            return is_first and not rendezvous.has_other_leader
        if not group.is_open:
            return rendezvous.was_last_to_leave
        return is_first and rendezvous.is_member(group.is_connected)

    def answer_script(self) -> bool:
        """Returns `is_leader()`, and remembers whether the script has asked after training."""
        if self._run_state.end is not None:
            self.was_asked_at_end = True
        self._group.rendezvous.wait_membership_known()
        return self.is_leader()

    def preceding_ranks(self) -> Sequence[int]:
        """Returns the live ranks that come before this rank in the order of leadership.

        Checkpoints, records and trackers follow this order alone, so that they continue on a rank
        that is cut off.
        """
        group = self._group
        if not self._is_member:  # the node's leader represents this process, as `group.rank`
            return [group.rank]
        if group.is_joining and not group.rendezvous.has_model:
            return range(group.rank)  # it does not know the members yet, so assumes all are alive
        return [rank for rank in self._run_state.members if rank < group.rank]


_attached = weakref.WeakKeyDictionary[Optimizer, weakref.ref["RankRuntime"]]()
"""The runtime to which each optimizer was attached most recently."""


class RankRuntime:
    """Takes one rank's workers through the phases of a run, and calls them at each step.

    Only the training thread calls its methods, unless they say so. A script uses `Averaging`
    instead, because this class is not stable.
    """

    def __init__(self, workers: RankWorkers):
        """Takes ownership of the `workers`, and hooks into the optimizers."""
        plan = workers.plan
        self.role = plan.role
        self.group = plan.group
        self.algorithm = plan.algorithm
        self.config = plan.config
        self.has_joined = False
        """Whether this rank has received its model from a run in progress."""
        self.close_reason: str | None = None
        """The reason why this rank left before the run finished, or None."""

        self.workers = workers
        self.context = context = workers.context
        self.replica = context.replica
        self.counters = context.counters
        self.run_state = context.run_state
        self.lifecycle = context.lifecycle
        self.loop_state = workers.sync.loop_state
        """The progress of the run as the training loop sees it, equal on all ranks of a node."""
        self.communicator = workers.communicator
        self.metrics_logger = workers.metrics_logger
        self._hooks = workers.hook_into_optimizers(self._before_step, self._after_step)

        self.leadership = Leadership(plan.group, self.run_state, plan.role.is_member)
        self.ending = RunEnding(workers)
        self.mean = MeanModelProvider(workers, self.ending)
        self.loop = BatchIterator(
            self.loop_state,
            self.counters,
            self._on_batch,
            self.wait_end,
            context.shared_data,
            shard=lambda: self.role.data_shard(self.group, self.loop_state.members),
            on_idle=self.on_idle,
        )
        self._checks = UsageChecks(plan, context, self.ensure_started)
        self._seeds = RunSeeds(self.rank)

        self.error_at_start: BaseException | None = None
        """The exception that the script was handling when the run started."""
        self._register_with_process()

    def _register_with_process(self) -> None:
        self._pid = os.getpid()
        for optimizer in self.workers.optimizers:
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
    def bytes_sent(self) -> int:
        """The payload bytes that this rank has sent in collectives and point-to-point messages."""
        if self.workers.p2p is None:
            return self.group.bytes_sent
        return self.group.bytes_sent + self.workers.p2p.bytes_sent

    # Extensions

    def add_component(self, component: RuntimeComponent, before: Any = None) -> None:
        """Adds a component that starts and ends with the run, last or ahead of `before`."""
        components = self.workers.components
        index = len(components) if before is None else components.index(before)
        components.insert(index, component)

    def on_record(self, callback: IntervalCallback) -> None:
        """Registers a callback that any thread calls for each timed step, wait or round."""
        self.context.interval_callbacks.append(callback)

    # Starting

    def start(self) -> None:
        """Starts the algorithm, the run's clock and the background threads."""
        self.workers.start()
        self.error_at_start = sys.exception()

    def ensure_started(self) -> None:
        """Calls `start` unless that has been done."""
        if not self.workers.has_started:
            self.start()

    def wait_attached(self) -> None:
        """Waits until this rank holds the model with which it begins. Raises PeerError."""
        if self.group.is_joining:
            self.wait_joined(self.config.start_timeout_s)
        self.workers.sync.wait_attached()

    def wait_joined(self, timeout_s: float) -> None:
        """Waits until this joining rank holds the run's model.

        Raises PeerError if no round completes for `timeout_s`.
        """
        if self.role.is_member:  # a follower gets the model from its leader afterwards
            self.replica.cycle.rejoin(self.replica.cycle.position, Health.JOINING)
        self.start()
        self.communicator.begin()
        self._wait_healthy(timeout_s)
        self.workers.write_monitor.continue_run()
        self.has_joined = True
        self.counters.start_clock(time.perf_counter())

    def wait_resumed(
        self, round_: int, samples: int, elapsed_s: float, position: LoopPosition
    ) -> None:
        """Continues with the progress of a checkpoint, whose model this rank has loaded."""
        self.run_state.resume(round_, samples, elapsed_s)
        self.counters.continue_clock(elapsed_s)
        self.loop.resume(position)
        self.workers.sync.wait_synchronized()
        self.workers.write_monitor.continue_run()
        reseed_after_resume(samples)

    def _wait_healthy(self, timeout_s: float) -> None:
        idle_timer = NoProgressTimeout(timeout_s, self.run_state.round)
        while not self.replica.is_healthy:
            has_ended = self.communicator.ended.wait(POLL_INTERVAL_S)
            self.workers.poll()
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

    def batches(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Implements `Averaging.batches`."""
        self._checks.begin_loop()
        return self._seeds.iterate(self._hooks.iterate(self.loop.batches(loader)))

    def epochs(self, n: int) -> Iterator[int]:
        """Implements `Averaging.epochs`."""
        # A resumed run may repeat the end of an epoch before its first step, and must keep what
        # that writes. A joining rank repeats the ends of epochs that the others have completed.
        if not self.has_joined:
            self.workers.write_monitor.undo_initial_writes()
        return self._seeds.iterate(self.loop.epochs(n, self.run_state.budget.samples))

    def step_boundary(self) -> None:
        """Implements `Averaging.step_boundary`."""
        if self.is_closed:
            return
        ran_no_hooks = self._hooks.boundary()
        if ran_no_hooks and self.workers.override is not None:
            self.workers.override.count_manual_step()

    def _on_batch(self, batch: Any) -> None:
        self.lifecycle.check_open()
        # Otherwise a loop that catches the errors of optimizer.step() would never end.
        self.workers.poll()
        self._checks.observe(batch)
        self.ensure_started()

    def on_idle(self) -> None:
        """Checks for errors and keeps the workers running while this rank has no samples."""
        self._on_batch(None)
        self.communicator.begin()
        self.workers.sync.wait_synchronized()
        for component in self.workers.components:
            component.on_idle()

    def _before_step(self) -> None:
        if os.getpid() != self._pid:  # a forked worker inherits the hooks, but not the threads
            return
        if not self.workers.has_started:
            self.start()
            self.counters.skip_step_duration()  # its forward and backward passes are over
        self.workers.before_step()

    def _after_step(self, skipped: int) -> None:
        """Runs the step boundary. `skipped` is the number of local steps that count no batch."""
        if os.getpid() != self._pid:
            return
        self.lifecycle.raise_failure()

        self.workers.after_step(skipped)
        if self.context.shared_data is not None:
            self.context.shared_data.step_done(skipped)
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
        self.workers.sync.request_leave()
        self.communicator.begin()

    def wait_end(self) -> None:
        """Waits until all ranks have finished and applies the final average, without closing.

        All replicas are then identical, unless the run was stopped early.
        Raises PeerError if a round times out, and warns if all loops ended before the budget was
        used.
        """
        self._hooks.end_step()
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
        if reason is None and self.workers.has_started and not self.communicator.ended.is_set():
            reason = "its averaging was closed before the run finished"
        self.close_reason = reason

        atexit.unregister(self._at_exit)
        self._checks.close()
        self.loop.close()
        self._seeds.close()
        self.workers.close(reason)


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


def _close_at_exit(reference: weakref.ref[RankRuntime]) -> None:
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

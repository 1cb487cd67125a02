"""What `lasgd.attach` returns: the averaging of one rank, as its training loop sees it."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.algorithms.registry import Algorithm
from lasgd.core.counters import IntervalCallback
from lasgd.core.health import Health
from lasgd.core.mean_collector import MeanSnapshot
from lasgd.core.replica import Replica
from lasgd.core.run_state import RunState
from lasgd.core.timeouts import IdleTimer
from lasgd.errors import ConfigurationError, PeerError
from lasgd.rendezvous.policy import MembershipPolicy
from lasgd.runtime.data_iterator import Batch, BatchIterator
from lasgd.runtime.finalizer import Finalizer
from lasgd.runtime.lifecycle.optimizer_hooks import OptimizerHooks
from lasgd.runtime.lifecycle.phase import Phase
from lasgd.runtime.mean_model import MeanModelProvider
from lasgd.runtime.membership.intra_node_sync import NodeRunState
from lasgd.runtime.membership.min_ranks import MinRanksGuard
from lasgd.runtime.monitoring.stats import Stats
from lasgd.runtime.monitoring.usage_checks import DuplicateBatchDetector
from lasgd.runtime.rank_runtime import Components, Connections
from lasgd.runtime.resharding import reshard
from lasgd.runtime.seeding import restore_common_seed
from lasgd.runtime.state_dict import AveragingState

CLOSE_S = 2.0
"""Longest wait of `close` for each background thread, which has been told to leave."""

CLOSED = "this averaging is closed; call lasgd.attach again for another run"

_latest: weakref.WeakKeyDictionary[Optimizer, weakref.ref[Averaging]] = weakref.WeakKeyDictionary()
"""The averaging that an optimizer was attached to last."""


def close_previous_runs(optimizers: Iterable[Optimizer]) -> None:
    """Closes what these optimizers belong to from an earlier run, whose hooks would change their steps.

    Raises ConfigurationError if that run still goes on.
    """
    for optimizer in optimizers:
        earlier = found() if (found := _latest.get(optimizer)) is not None else None
        if earlier is None:
            continue
        if earlier.is_running:
            raise ConfigurationError(
                "this optimizer belongs to a run that goes on. End that one first, with finish(), or close() to leave "
                "it; or attach another optimizer"
            )
        earlier.close()


class Averaging:
    """The averaging of one rank. Made by `lasgd.attach`; used by one thread, the one that trains.

    Errors of the background (a lost rank, divergence) are raised by the optimizer's step, at the next step boundary,
    by the next batch of `batches`, or when the `with` block ends.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        algorithm: Algorithm,
        replica: Replica,
        run_state: RunState,
        connections: Connections,
        parts: Components,
    ):
        self.run_state = run_state
        """What the ranks agree on. Read only."""
        self.counters = replica.counters
        """What this rank counts about itself. Read only."""
        self.replica = replica
        self.group = connections.group
        self.metrics_logger = parts.metrics_logger
        """Where the run's figures go while it lasts."""
        self.first_step_s: float | None = None
        """time.monotonic() when the loop began: entering the `with` block."""
        self.close_reason: str | None = None
        """Why it was closed before the agreed end, if it was."""
        self._optimizers, self._algorithm, self._connections = optimizers, algorithm, connections
        self._parts, self._lifecycle, self._steps = parts, parts.lifecycle, parts.steps
        self.model: nn.Module = parts.passes.module
        """What the loop calls: the model itself, or DistributedDataParallel around it where `ddp=True` asks for it."""
        self.has_joined = False
        """This rank has joined a run that goes on, and has the others' model: it loads no checkpoint."""
        self.min_ranks_guard: MinRanksGuard | None = None
        """Where a run waits if it has too few."""
        self._pid = os.getpid()
        self._error_at_start: BaseException | None = None
        self._digests = 0
        self._replicas_delivered = 0
        self._deliver_replica: Callable[[MeanSnapshot], None] | None = None
        self._hooks = OptimizerHooks(
            optimizers, self._gradient_is_there, self._step_is_done, takes_closures=not algorithm.averages_gradients
        )
        self._first_batch = DuplicateBatchDetector(model, self.counters, self._begin)
        self._end = Finalizer(algorithm, replica, run_state, parts, connections)
        place = self.group.members.index(self.rank)
        self._reshard = functools.partial(
            reshard, rank=place, world_size=self.world_size, model=model, layout=replica.layout
        )
        self._loop = BatchIterator(parts.agreed, self.counters, self._batch_is_there, self.wait_end)
        self._mean = MeanModelProvider(model, replica, algorithm, run_state, parts, self._end, connections.timeout_s)
        self._saved = AveragingState(replica, run_state, self._loop, parts.averager, connections)
        self._forgetters: list[Callable[[], None]] = []
        for optimizer in optimizers:
            _latest[optimizer] = weakref.ref(self)
        replica.on_recovery = self._forget_optimizer_state
        # Whoever never closes is closed at exit: before the interpreter is torn down, for a thread that comes back
        # from native code into one that is may end the process by SIGABRT; and so that the others hear of it.
        self._at_exit = functools.partial(_close_at_exit, weakref.ref(self))
        atexit.register(self._at_exit)

    # How far the run is

    @property
    def finished(self) -> bool:
        """The end is agreed, or this rank is to leave: leave the loop.

        The last exact average is taken when the `with` block ends.
        """
        return self._parts.agreed.end is not None or self.counters.is_leaving

    @property
    def is_running(self) -> bool:
        """Training has begun, and this rank has not come to the end yet."""
        return self._lifecycle.phase in (Phase.RUNNING, Phase.ENDING, Phase.AVERAGED) and not self._end.is_over

    @property
    def progress(self) -> float:
        """Share of the budget that all ranks together have processed, 0 to 1, as of the latest round."""
        return self._parts.agreed.progress

    @property
    def checkpoint_due(self) -> int:
        """Number of the newest checkpoint that all ranks have agreed to save; 0: none yet."""
        return self._parts.agreed.checkpoint

    @property
    def durable_checkpoint(self) -> int:
        """Number of the newest checkpoint of which every rank has saved its part."""
        return self._parts.agreed.durable_checkpoint

    @property
    def evaluation_due(self) -> int:
        """Number of the newest evaluation that all ranks have agreed on; 0: none yet."""
        return self._parts.agreed.evaluation

    @property
    def end_agreed_s(self) -> float | None:
        """time.monotonic() of the round in which the end was agreed."""
        return self._parts.communicator.end_agreed_s

    @property
    def arrived_s(self) -> float | None:
        """time.monotonic() when the latest mean arrived; after the end, the last exact average."""
        return self._parts.communicator.arrived_s

    @property
    def rank(self) -> int:
        """This rank."""
        return self.group.rank

    @property
    def world_size(self) -> int:
        """How many ranks there are."""
        return self.group.world_size

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has put on the wire, in all-reduces and messages."""
        return self._connections.bytes_sent

    @property
    def uses_p2p(self) -> bool:
        """The ranks write to each other, and no round brings the mean of the replicas before the end."""
        return self._algorithm.uses_p2p

    @property
    def stall_timeout_s(self) -> float:
        """Every rank takes a local step within so many seconds, unless it is standing still."""
        return self._parts.peer_stats.stall_detector.limit_s

    @property
    def ddp_waited_s(self) -> float:
        """Seconds in which forward and backward passes have stood still for the network; only with DDP above 0."""
        return self._parts.passes.waited_s

    # What goes on

    def stats(self) -> Stats:
        """Numbers of the run, of this rank and of all others, at any moment; nobody waits for them."""
        return self._parts.stats()

    def log(self, **numbers: Any) -> None:
        """Logs numbers, or tensors that hold one, under names of your own; never waits, not even for a GPU.

        Rank 0's numbers go to the run folder and to trackers, as means over a second. `loss` is known to all ranks.
        `top1` and `val_loss` are taken as an evaluation, of which each counts by itself.
        """
        self.metrics_logger.log(numbers)

    # Who wants to hear of it

    def on_record(self, record: IntervalCallback) -> None:
        """Calls record(kind, begin_s, end_s) for each `round` (communicator's thread) and `compute` step (this one)."""
        self._parts.recorders.append(record)

    def on_bucket(self, wait: Callable[[], None]) -> None:
        """With DDP: calls `wait()` when a bucket of gradients is full, before its all-reduce begins; else nothing."""
        self._parts.passes.before_bucket = wait

    def on_replica(self, deliver: Callable[[MeanSnapshot], None]) -> None:
        """Calls deliver(own) at the step boundary after each of `evaluations` parts of the budget, on the training
        thread: this rank's own replica then, a copy."""
        self._deliver_replica = deliver

    def on_evaluation(self, deliver: Callable[..., None]) -> None:
        """Calls deliver(MeanSnapshot) on the communicator's thread after each of `evaluations` parts of the budget."""
        self._parts.means.deliver_evaluations(deliver)

    def on_recovery(self, forget: Callable[[], None]) -> None:
        """Calls forget() at the step boundary at which this rank has taken the others' mean, because its own model held
        NaN or Inf or had run away."""
        self._forgetters.append(forget)

    # The loop

    def batches(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Goes over the loader again and again until the agreed end; then this rank's model is the last exact average.

            for x, y in averaging.batches(loader):
                ...                                # an ordinary training step

        `loader` is whatever can be gone over many times. Before each pass, `set_epoch` of the loader, its samplers and
        its data set is called with a new number, where they have it. Within `epochs` the batches end with the epoch,
        and the next epoch goes on in the same pass.

        Raises ConfigurationError for a loader without batches, or one that has ended and cannot be begun again.
        """
        return self._loop.batches(loader)

    def epochs(self, n: int) -> Iterator[int]:
        """The numbers from 0 to n - 1, one for each of `n` equal parts of the budget; each comes once on every rank.

            for epoch in averaging.epochs(10):
                for x, y in averaging.batches(loader):
                    ...
                scheduler.step()

        Parts are counted by what all ranks have done together, so a fast rank takes more steps in an epoch than a slow
        one, which may find an epoch without batches. After `load_state_dict` the first number is that of the first
        epoch that was not finished.
        """
        if self._algorithm.communicate is None:  # a mean for evaluation has to be kept when a local step brings it
            self._parts.means.keep()
        return self._loop.epochs(n)

    def start(self) -> None:
        """Begins. The first batch or step does it too, and entering the `with` block.

        Rounds begin with the first complete gradient.
        """
        self._lifecycle.move("start")
        self._error_at_start = sys.exception()
        self._steps.start()
        self.first_step_s = time.monotonic()
        self.counters.start_clock(self.first_step_s)
        for part in self._parts.all:
            part.start()
        if self.min_ranks_guard is not None and not self.group.is_joining:
            self.min_ranks_guard.set_members(self.group.members)

    def wait_joined(self, timeout_s: float) -> None:
        """Joins a run that goes on: returns when the model is the others' mean. `lasgd.attach` calls it on newcomers.

        Raises PeerError if no round ends for `timeout_s`.
        """
        self.replica.rejoin(self.replica.cycle_position, Health.JOINING)
        self.start()
        self._parts.communicator.begin()
        silence = IdleTimer(timeout_s, self.run_state.round)
        while self.replica.is_recovering:
            self._lifecycle.raise_failure()
            if silence.has_expired(self.run_state.round):
                raise PeerError(
                    f"{self._lifecycle.where}: no part of the others' model has arrived for {timeout_s:g} s"
                )
            time.sleep(0.01)
        self.replica.merge()
        self.has_joined = True
        self._skip_evaluations()
        self.counters.start_clock(time.monotonic())

    def step_boundary(self) -> None:
        """Marks a step boundary by hand, where no hook does: a CUDA-graphed step, a hand-written update.

        Like the hooks, does nothing once closed.
        """
        if self._lifecycle.phase is not Phase.CLOSED:
            self._hooks.boundary()

    def stop(self) -> None:
        """Asks all ranks to end early, in the same round. `finished` becomes true when they have agreed."""
        self.counters.wants_stop = True
        self._parts.communicator.begin()

    def leave(self) -> None:
        """Asks this rank alone to go, in an elastic run: say, when its machine is about to be taken away.

        `finished` becomes true at once. `finish()`, and the end of `batches` and of the `with` block, then wait until
        the others have what this rank has learnt, which takes one quick cycle of fragments. A signal handler may call
        this. Raises ConfigurationError in a run whose ranks cannot change.
        """
        message = "only a rank of an elastic run can leave alone; stop() ends the run for all ranks"
        self.group.policy.require(MembershipPolicy.CONTINUE, message)
        self.counters.is_leaving = True
        self._parts.communicator.begin()

    def _begin(self) -> None:
        if self._lifecycle.phase is Phase.READY:
            self.start()

    def _batch_is_there(self, batch: Any) -> None:
        if self._lifecycle.phase is Phase.CLOSED:
            raise ConfigurationError(CLOSED)
        self._lifecycle.raise_failure()  # loops that pass over errors of single steps would go on alone for ever
        self._first_batch.observe(batch)
        self._begin()

    def _gradient_is_there(self) -> None:
        if os.getpid() != self._pid:
            return  # a forked worker inherits the hooks, not the averaging
        self._begin()
        self._steps.gradient_done()

    def _step_is_done(self, skipped: int) -> None:
        if os.getpid() != self._pid:
            return
        self._lifecycle.raise_failure()
        self._steps.step_done(time.monotonic(), skipped)
        self._mean.undo_late_step()
        self._first_batch.compare(self._parts.peer_stats.latest)
        if self._deliver_replica is not None and self.run_state.evaluation > self._replicas_delivered:
            self._replicas_delivered = self.run_state.evaluation
            own = MeanSnapshot(
                self.replica.parameters(), self.run_state.samples, time.monotonic(), self.run_state.evaluation
            )
            self._deliver_replica(own)
        if self.min_ranks_guard is not None and (waited_s := self.min_ranks_guard.wait(self._is_over)):
            self.counters.waited_s += waited_s
            self.counters.start_clock(time.monotonic())

    def _is_over(self) -> bool:
        self._lifecycle.raise_failure()
        return self.finished

    @torch.no_grad()
    def _forget_optimizer_state(self) -> None:
        for optimizer in self._optimizers:
            if isinstance(optimizer, torch.optim.Adagrad):  # makes its state once, at birth; the others when they step
                _restart_adagrad(optimizer)
            else:
                optimizer.state.clear()
        for forget in self._forgetters:
            forget()

    # The end

    def __enter__(self) -> Averaging:
        """Starts, unless `start` has been called. Raises ConfigurationError once closed."""
        if self._lifecycle.phase is Phase.CLOSED:
            raise ConfigurationError(CLOSED)
        self._begin()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        """Waits for the agreed end and shows the last exact average; after an error, or `close`, leaves at once."""
        try:
            if error is None and self._lifecycle.phase is not Phase.CLOSED:
                self.wait_end()
        except BaseException as failure:
            self.close(f"{type(failure).__name__}: {failure}")
            raise
        self.close(None if error is None else f"{type(error).__name__}: {error}")

    def finish(self) -> None:
        """Waits for the agreed end, shows the last exact average and closes, as the end of a `with` block does.

        May be called twice. After an error, or while one is on its way (in a `finally`), it leaves at once.
        """
        if self._lifecycle.phase is Phase.CLOSED:
            return
        self._begin()
        error = sys.exception()
        if error is self._error_at_start:  # the whole run is within an `except`
            error = self._lifecycle.raised_failure
        self.__exit__(type(error) if error else None, error, None)

    def wait_end(self) -> None:
        """Takes no more local steps, answers the others until the agreed end, and shows the last exact average.

        Ends because rounds do: a round that is not finished within timeout_s becomes the PeerError raised here.
        Afterwards every replica is identical, if the end was not an early one (`stop`) and the algorithm averages.
        Warns if the loops have ended before the budget was used.
        """
        self._end.wait()
        restore_common_seed(self)

    def wait_identical(self, timeout_s: float) -> bool:
        """Compares the SHA-256 of what is averaged over all ranks; after `wait_end`, on all ranks."""
        digest = self.replica.layout.content_digest().encode()
        self._digests += 1
        return len(set(self.group.wait_exchange(f"digest/{self._digests}", digest, timeout_s))) == 1

    def close(self, reason: str | None = None) -> None:
        """Leaves at once and gives everything back; may be called twice. The others are told the `reason`."""
        if self._lifecycle.phase is Phase.CLOSED or os.getpid() != self._pid:
            return
        if reason is None and self._lifecycle.phase is not Phase.READY and not self._parts.communicator.ended.is_set():
            reason = "its averaging was closed before the agreed end"
        self.close_reason = reason
        atexit.unregister(self._at_exit)
        self._hooks.remove()
        self._first_batch.close()
        restore_common_seed(self)
        for part in self._parts.all:
            part.close()
        self._lifecycle.move("close")
        self._steps.close()
        self.group.leave(reason)  # a collective on its way fails by it, so that the communicator ends soon
        for part in self._parts.all:
            part.wait_closed(CLOSE_S)

    # Weights and state

    def mean_weights(self) -> dict[str, Tensor]:
        """A state dict of the mean of the replicas, a copy, for evaluation; what is not averaged is this rank's.

        The mean is that of the latest cycle of rounds, and after the agreed end the last exact average. The first call,
        unless `keep_mean=True`, waits for one cycle and counts as waiting; none after it does. It gives up if no round
        ends for timeout_s.
        """
        return self._mean.weights(copies_frozen=True)

    def lent_mean_weights(self) -> dict[str, Tensor]:
        """The same, but frozen parameters are the model's own: read them at once, and change nothing in them."""
        return self._mean.weights(copies_frozen=False)

    def mean_model(self) -> nn.Module:
        """The same mean in a copy of the model, in eval mode and without gradients.

        Every call returns the same copy, with the latest mean in it.
        """
        return self._mean.model()

    def other_weights(self) -> contextlib.AbstractContextManager[None]:
        """Within this `with` block the model may hold other weights, such as their moving average, to evaluate them.

        Put its own weights back before the block ends, and take no local step in it. The others get a copy of the own
        weights meanwhile. Without the block they would take the other weights for something that this rank has learnt.
        """
        return self.replica.swapped_weights()

    def state_dict(self) -> dict[str, Any]:
        """This rank's averaging, to be stored beside its model's and optimizers' state, at a step boundary.

        Every rank stores its own, because replicas differ: after each of `epochs`, or when `checkpoint_due` has
        changed, so that the parts belong together. The tensors are copies.
        """
        return self._saved.taken()

    def reshard_checkpoint(self, saved: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
        """What this rank loads where more or fewer ranks go on than there were: a dict of state dicts, like theirs.

        `saved` has the dicts of all old ranks in their order, with `model`, `averaging` and whatever else they stored.
        lasgd.runtime.resharding says what becomes of them. With as many ranks as before it is this rank's own dict.
        """
        return self._reshard(saved)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Goes on where `state_dict` was taken; on all ranks, each with its own, before the first local step.

        Load the model's and the optimizers' state yourself, after `attach`, which has broadcast rank 0's values.
        Raises the same ConfigurationError on all ranks if a state is of another world size, rank, model or version, or
        if the ranks' states were saved at different moments; and on a rank that has joined a run that goes on.
        """
        if self.has_joined:
            raise ConfigurationError(
                f"rank {self.rank} has joined a run that goes on, and has the others' model already. Load the "
                "checkpoint, the model's part too, only `if not averaging.has_joined`"
            )
        if self.counters.local_steps or self._lifecycle.phase not in (Phase.READY, Phase.RUNNING):
            raise ConfigurationError("load_state_dict comes before the first local step")
        self._saved.wait_loaded(state)
        if isinstance(self._parts.agreed, NodeRunState):
            self._parts.agreed.resume_from(self.run_state)
        self._skip_evaluations()

    def _skip_evaluations(self) -> None:
        """Those that were due before this rank came, or before the run was interrupted."""
        self._replicas_delivered = self.run_state.evaluation
        self._parts.means.resume_from(self.run_state.evaluation)


def _close_at_exit(reference: weakref.ref[Averaging]) -> None:
    averaging = reference()
    if averaging is None:
        return
    # Set where an error that nobody caught is printed, so in an interactive session too, which then goes on.
    error = None if hasattr(sys, "ps1") else getattr(sys, "last_value", None)
    reason = "its process ended without closing the averaging"
    if error is not None:
        averaging.close(f"{reason}, after {type(error).__name__}: {error}")
    else:
        averaging._end.warn_if_missed()
        averaging.close(None if averaging.end_agreed_s is not None else reason)


def _restart_adagrad(optimizer: torch.optim.Adagrad) -> None:
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            optimizer.state[parameter]["step"].zero_()
            optimizer.state[parameter]["sum"].fill_(group["initial_accumulator_value"])

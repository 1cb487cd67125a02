"""The object that `lasgd.attach` returns, through which a training loop controls the averaging."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from types import TracebackType
from typing import Any, Protocol

from torch import Tensor, nn

from lasgd.averaging.interface.status import RankRequestFlags
from lasgd.elastic.loop.training_run import TrainingRun
from lasgd.elastic.monitoring.stats import TrainingStats


class StateRegistry(Protocol):
    """The part of `ScriptState` that `Averaging.register_state` needs."""

    def register(self, objects: Mapping[str, Any]) -> None:
        """Adds objects to all later checkpoints."""


class Averaging:
    """The handle for one rank's background averaging.

    `lasgd.attach` creates it, and the training thread uses it. Background errors, such as a lost
    rank or divergence, are raised by the next `optimizer.step()`, by `batches`, or at the end of
    the `with` block.
    """

    def __init__(self, runtime: TrainingRun, state: StateRegistry | None = None):
        self.runtime = runtime
        """The implementation, which lasgd's own tools use. It is not part of the stable API."""
        self._state = state

    # Status

    @property
    def model(self) -> nn.Module:
        """The module to call: the attached model, or with `ddp=True` a wrapper like DDP's."""
        return self.runtime.model

    @property
    def rank(self) -> int:
        """The rank of this process, which is unique in the run.

        A multi-GPU node is identified by its first rank. An elastic run can lose rank 0, and never
        reuses that number, so test `is_leader` instead of `rank == 0`.
        """
        return self.runtime.rank

    @property
    def world_size(self) -> int:
        """The current number of ranks that average together. A multi-GPU node counts once."""
        return self.runtime.group.world_size

    @property
    def is_leader(self) -> bool:
        """Whether this rank should do the tasks that only one rank does, such as saving the model.

            if averaging.is_leader:
                torch.save(model.state_dict(), "model.pt")

        The leader is the lowest live rank, on whichever machine that runs. In an elastic run it can
        change at any step, so read this property each time. No rank is the leader during the
        seconds that it takes to detect a lost leader.

        The leader no longer changes once the run has finished, not even after `close`. If all ranks
        leave or close before the end, the last rank to do so is the leader. Reading the property
        waits only after a pause of this process, and then for one heartbeat. If the network is
        partitioned just as the run finishes, there may be a second leader, which logs a warning.
        """
        return self.runtime.leadership.answer_script()

    @property
    def has_joined(self) -> bool:
        """Whether this rank got its model from a run in progress."""
        return self.runtime.has_joined

    @property
    def progress(self) -> float:
        """The fraction of the budget that all ranks had used at the latest round, from 0 to 1."""
        return self.runtime.loop_state.progress

    @property
    def finished(self) -> bool:
        """Whether the training loop should exit, because the run is over or this rank leaves it."""
        return self.runtime.finished

    # The training loop

    def start(self) -> None:
        """Starts the clock and the background threads.

        The first batch, step or `with` block calls this method implicitly.
        """
        self.runtime.start()

    def batches[Batch](self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Yields batches until the run finishes, and then applies the final average.

            for x, y in averaging.batches(loader):
                ...                                # an ordinary training step

        If `loader` is a DataLoader whose sampler is an `ElasticSampler`, the ranks divide each pass
        over the dataset according to their speeds, so that every sample is seen once. Train on each
        batch before requesting the next.

        Any other loader is this rank's own data, which you shard as with DDP. It is restarted as
        needed, and before each pass, `set_epoch` is called on the loader, its samplers and its
        dataset if they define it. Checkpoints do not record its position, so a resumed run begins a
        new pass.

        Inside `epochs`, iteration stops at the end of the epoch and continues from there in the
        next epoch.

        Raises:
            ConfigurationError: If the loader is empty, cannot be restarted, or hides an
                ElasticSampler in a wrapper or a batch sampler.
            DataError: If the dataset differs from the other ranks' or the checkpoint's dataset.
        """
        return self.runtime.batches(loader)

    @property
    def is_last_batch(self) -> bool:
        """Whether the latest batch from `batches` is known to end this rank's epoch."""
        return self.runtime.loop.is_last_batch

    def epochs(self, n: int) -> Iterator[int]:
        """Yields the epoch numbers 0 to n - 1 on every rank, for a budget of `n * len(dataset)`.

            for epoch in averaging.epochs(10):
                for x, y in averaging.batches(loader):
                    ...
                scheduler.step()

        An epoch ends when all ranks together have used another 1/n of the budget. A fast rank
        therefore takes more steps per epoch than a slow rank, which may take no step at all. A
        resumed run starts at the first unfinished epoch.
        """
        return self.runtime.epochs(n)

    def step_boundary(self) -> None:
        """Marks the end of a training iteration, which counts as one batch.

        Call it after every iteration or never. It is needed if an optimizer steps several times on
        a batch that does not come from `batches`, and for steps that run no hooks, such as CUDA
        graph replays, which also need `adapt_steps=False`.
        """
        self.runtime.step_boundary()

    # Metrics and evaluation

    def stats(self) -> TrainingStats:
        """Returns the current statistics of the run and of every rank, without communicating."""
        return self.runtime.stats()

    def log(self, **numbers: Any) -> None:
        """Logs scalars or one-element tensors by name, without blocking or synchronizing the GPU.

        The leader's values go to the run folder and the trackers, averaged over one second. `loss`
        is shared with all ranks. `top1` and `val_loss` are recorded individually, as evaluation
        results.
        """
        self.runtime.log(numbers)

    def mean_weights(self) -> dict[str, Tensor]:
        """Returns a state dict with a copy of the latest mean of all replicas.

        Tensors that are not averaged have this rank's values. The first call may wait until the
        whole model has been averaged. The baselines keep no mean, and return this rank's own
        weights.
        """
        return self.runtime.mean.weights()

    def mean_model(self) -> nn.Module:
        """Returns a copy of the model, in eval mode, that holds the latest mean.

        Each call updates the same copy.
        """
        return self.runtime.mean.model()

    # Checkpoints

    def register_state(self, **objects: Any) -> None:
        """Adds objects to the checkpoints of `attach(run=...)`, and restores them after resuming.

        Each object is a dict or has `state_dict` and `load_state_dict`, like a scheduler or a
        GradScaler. Call this method before the first step. All ranks resume with the leader's
        state. Without `run`, the method does nothing.

        Raises:
            ConfigurationError: If a state holds anything but tensors, numbers, strings, None,
                lists, tuples and dicts, or if the checkpoint does not fit the object.
        """
        if self._state is not None:
            self._state.register(objects)

    # Ending

    def stop(self, *, final_average: bool = False) -> None:
        """Asks all ranks to stop early. `finished` becomes true when they have agreed.

        By default the replicas stay as they are and a checkpoint becomes due, which suits an
        interruption. With `final_average`, the run ends as if its budget were used up, which suits
        early stopping.
        """
        flag = RankRequestFlags.FINISH if final_average else RankRequestFlags.END
        self.runtime.counters.request(flag)
        self.runtime.communicator.begin()  # the request travels in a round

    def leave(self) -> None:
        """Makes this rank leave an elastic run, for example before a preemption. Signal-safe.

        `finished` becomes true immediately. Finishing then waits until the whole model has been
        averaged, so that the other ranks receive this rank's progress. A multi-GPU node leaves as a
        whole, within a few steps. Raises ConfigurationError in a static run.
        """
        self.runtime.leave()

    def finish(self) -> None:
        """Waits until all ranks have finished, applies the final average and closes. Idempotent.

        After a failure, or while an exception propagates through a `finally` block, it closes
        without waiting.
        """
        runtime = self.runtime
        if runtime.is_closed:
            return
        runtime.ensure_started()
        error = sys.exception()
        if error is runtime.error_at_start:  # the whole run is inside an `except` block
            error = runtime.lifecycle.raised_failure
        self._finish_unless(error)

    def close(self, reason: str | None = None) -> None:
        """Leaves the run immediately and removes all hooks. Idempotent.

        Errors on other ranks quote `reason`. There is no final average, so call `finish` after
        training, and `leave` to let the other ranks continue. Otherwise `lasgd run` fails.
        """
        self.runtime.close(reason)

    def __enter__(self) -> Averaging:
        """Starts the averaging if necessary. Raises ConfigurationError if it is closed."""
        self.runtime.lifecycle.check_open()
        self.runtime.ensure_started()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        """Waits for the final average and closes. After an exception, closes without waiting."""
        self._finish_unless(error)

    def _finish_unless(self, error: BaseException | None) -> None:
        try:
            if error is None and not self.runtime.is_closed:
                self.runtime.wait_end()
        except BaseException as failure:
            error = failure
            raise
        finally:
            self.close(None if error is None else f"{type(error).__name__}: {error}")

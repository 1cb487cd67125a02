"""Takes a rank's state when a checkpoint is due, and writes it in a background thread.

An old checkpoint is deleted only when a newer one is complete, without any collective:
 1. The ranks agree on the number of the checkpoint that is due, in the header of a round.
 2. Each rank takes its state after its next step, and queues it for the writer thread. Copies from
    a GPU are only enqueued, and that thread waits for them.
 3. That thread writes the shard, and remembers its number if it is free of NaN and Inf.
 4. Each rank sends that number in later rounds. The minimum is the `durable_checkpoint`.
 5. After its next write, each rank deletes its shards of older checkpoints than that.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lasgd.library.checkpoint.node_state import StateExchange
from lasgd.library.checkpoint.stateful import dense_tensors, plain_state
from lasgd.library.checkpoint.storage import Shard, ShardStorage
from lasgd.library.common.devices import HostCopies
from lasgd.library.common.errors import LasgdError
from lasgd.library.core.run_state import EndReason
from lasgd.library.run_folder.file_utils import BackgroundWriter
from lasgd.library.runtime.checkpoint_resharding import is_healthy
from lasgd.library.runtime.rank_runtime import RankRuntime

FINAL_QUEUE_TIMEOUT_S = 60.0
"""How long the last checkpoint of a run waits for a free slot in the write queue."""

CLOSE_TIMEOUT_S = 600.0
"""How long `close` waits for queued checkpoints to reach the disk."""

MAX_COPIED_BYTES = 128 * 2**20
"""A larger state is saved without the averaging buffers. If it is in CPU memory, it is also written
to the page cache instead of being copied first."""


@dataclass
class RunOrigin:
    """How this rank's run has begun. The restorer fills it in, and the saver reads it."""

    initial_lrs: list[str]
    """The learning rates with which the run began, before it was first resumed."""
    attempt: str = "new"
    """Distinguishes the shards of this launch from those of another one with the same numbers."""
    samples_on_disk: int = 0
    """The samples of this rank's checkpoint, if it is ahead of the run that the rank has joined."""

    def begin_attempt(self, attempt: str) -> None:
        """Sets the random ID of this launch."""
        self.attempt = attempt

    def record_resumed(self, initial_lrs: list[str]) -> None:
        """Records that the run continues one that began with these learning rates."""
        self.initial_lrs = initial_lrs

    def protect_checkpoint(self, samples: int) -> None:
        """Keeps this rank's checkpoint of `samples` until the run has caught up with it."""
        self.samples_on_disk = samples


def run_budget(runtime: RankRuntime) -> list[float | None]:
    """Returns the run's budget in samples and in seconds, as a checkpoint stores it."""
    return [runtime.run_state.budget.samples, runtime.run_state.budget.seconds]


class CheckpointSaver:
    """Saves the shards of one rank. Only the training thread calls its methods."""

    def __init__(
        self,
        folder: Path,
        runtime: RankRuntime,
        objects: Mapping[str, Any],
        exchange: StateExchange,
        origin: RunOrigin,
        is_leader: Callable[[], bool],
        warn: Callable[[str], None],
    ):
        """Starts the writer thread. Objects that are added to `objects` later are saved too."""
        self._folder = folder
        self._runtime = runtime
        self._group = runtime.group
        self._objects = objects
        self._exchange = exchange
        self._origin = origin
        self._is_leader = is_leader
        self._warn = warn
        self._writer = BackgroundWriter(warn)
        self._averaged = runtime.replica.layout.names(objects["model"])
        self._last_trigger = self._trigger()
        # The writer thread sets this, and the training thread copies it to the rank's counters.
        self._last_saved = runtime.counters.saved_checkpoint

    def resume_from(self, number: int) -> None:
        """Continues after all ranks have loaded checkpoint `number`."""
        runtime = self._runtime
        self._last_saved = number
        # The run continues with the highest number on any disk, but that checkpoint may be
        # unusable. The loaded one must be kept until all ranks have saved a newer one.
        runtime.run_state.milestones.set_durable_checkpoint(self._last_saved)
        runtime.counters.record_checkpoint(self._last_saved)
        self._last_trigger = self._trigger()

    def save_if_due(self) -> None:
        """Implements `Checkpointer.save_if_due`."""
        runtime = self._runtime
        runtime.counters.record_checkpoint(self._last_saved)  # for the header of the next round
        has_departed = runtime.run_state.end is EndReason.DEPARTED
        trigger = self._trigger()
        if trigger == self._last_trigger:
            return
        if has_departed and not runtime.role.is_alone:
            return  # a node has saved when its ranks agreed to leave
        is_only_shard = self._group.is_elastic and runtime.role.is_alone
        if is_only_shard and not runtime.replica.is_healthy:
            # No run could resume from it, and it might replace a usable file of the same number.
            # The checkpoint remains due until the rank has recovered.
            return
        self._last_trigger = trigger
        number, _ = trigger
        self._save(number, is_final=False)

    def save_final(self) -> None:
        """Implements `Checkpointer.save_final`."""
        run_state = self._runtime.run_state
        if run_state.has_final_average:
            self._save(self._runtime.loop_state.checkpoint + 1, is_final=True)

    def close(self) -> None:
        """Waits until all queued checkpoints are on disk, and stops the writer thread."""
        if not self._writer.wait_written(CLOSE_TIMEOUT_S):
            self._warn(f"a checkpoint was not written within {CLOSE_TIMEOUT_S:g} s")

    def _trigger(self) -> tuple[int, bool]:
        """Returns a value that changes when a checkpoint is due."""
        # A leaving rank saves too, because it may be the last one of the run.
        return self._runtime.loop_state.checkpoint, self._runtime.counters.is_leaving

    def _save(self, number: int, is_final: bool) -> None:
        runtime = self._runtime
        # This is collective on a node, so it precedes everything that only the leader knows.
        collected = self._exchange.wait_collected(self._objects)
        if not runtime.role.is_member:
            return
        storage = self._storage()
        if storage is None:
            # Otherwise this rank would keep the one that writes from deleting old checkpoints.
            self._last_saved = number
            return

        # Training never waits for the queue, but the last checkpoint has no successor.
        timeout_s = FINAL_QUEUE_TIMEOUT_S if runtime.finished else 0.0
        try:
            # Taking the state is expensive, so a full queue is detected before that.
            if timeout_s or not self._writer.is_full:
                write = self._prepare_write(storage, number, collected, is_final)
                if self._writer.wait_submit(write, timeout_s):
                    return
            self._warn(f"checkpoint {number} was skipped: the disk is still busy with earlier ones")
        except LasgdError as error:
            self._warn(str(error))

    def _storage(self) -> ShardStorage | None:
        """Returns where this rank writes its shard, or None if it writes none."""
        group = self._group
        if not group.is_elastic:
            return ShardStorage(self._folder, group.members.index(group.rank), group.world_size)
        # A checkpoint with more training in it is kept until the run has caught up.
        if self._is_leader() and self._runtime.run_state.samples >= self._origin.samples_on_disk:
            return ShardStorage(self._folder, index=0, num_shards=1)
        return None

    def _prepare_write(
        self, storage: ShardStorage, number: int, collected: Mapping[str, Any], is_final: bool
    ) -> Callable[[], None]:
        """Takes the state, after which training may change it, and returns the writer's job."""
        runtime = self._runtime
        begin_s = time.perf_counter()
        states = {name: stateful.state_dict() for name, stateful in self._objects.items()}
        states.update(collected)
        tensors = list(dense_tensors(states))
        is_small = sum(tensor.nbytes for tensor in tensors) <= MAX_COPIED_BYTES
        is_copied = sum(tensor.nbytes for tensor in tensors if tensor.is_cpu) <= MAX_COPIED_BYTES
        durable = runtime.loop_state.milestones.durable_checkpoint
        # The buffers are copies of the model's size, for which a large state leaves no room.
        has_buffers = is_small and not is_final
        wait_shard = self._start_shard(states, number, is_copied, has_buffers, is_final)

        def record_saved(is_usable: bool) -> None:
            # Without this number, all ranks keep their older checkpoints.
            if is_usable:
                self._last_saved = number
            storage.prune(keep=range(durable, sys.maxsize))

        def write_copy() -> None:
            shard = wait_shard()
            storage.save(number, shard)
            record_saved(is_healthy(shard, self._averaged))

        if is_copied:
            return write_copy

        # The shard refers to the live tensors, so they must be written and checked before the next
        # step. Only the wait for the disk is left to the writer thread.
        shard = wait_shard()
        complete_file = storage.start_save(number, shard)
        was_healthy = is_healthy(shard, self._averaged)
        runtime.counters.add_wait(time.perf_counter() - begin_s)

        def complete_write() -> None:
            complete_file()
            record_saved(was_healthy)

        return complete_write

    def _start_shard(
        self,
        states: Mapping[str, Any],
        number: int,
        is_copied: bool,
        has_buffers: bool,
        is_final: bool,
    ) -> Callable[[], Shard]:
        """Takes the state. Any thread may call the result, which waits for a GPU's copies."""
        runtime = self._runtime
        copies = HostCopies()
        shard = plain_state(states, copies if is_copied else None)
        shard["attempt"] = self._origin.attempt
        shard["writer"] = runtime.rank
        shard["initial_lrs"] = self._origin.initial_lrs
        shard["run_budget"] = run_budget(runtime)
        wait_averaging = runtime.start_state_dict(has_buffers)
        is_only_shard = self._group.is_elastic

        def wait_shard() -> Shard:
            copies.wait()
            averaging = wait_averaging()
            averaging["checkpoint"] = number
            if is_only_shard:
                # It is saved as that of a run with one rank, which has the samples of all. Loading
                # it is then ordinary resharding.
                averaging["rank"] = 0
                averaging["world_size"] = 1
                averaging["samples"] = averaging["agreed_samples"]
            if is_final:
                # The model is the newest mean. Its distance from an older one would count as an
                # update.
                averaging.pop("latest_mean", None)
            return {**shard, "averaging": averaging}

        return wait_shard

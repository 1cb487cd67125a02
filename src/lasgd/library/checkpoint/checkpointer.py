"""`lasgd.Checkpointer`, which saves the training state in the background and restores it when a run is resumed."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from lasgd.library.checkpoint.node_state import create_exchange
from lasgd.library.checkpoint.selection import CheckpointSelector
from lasgd.library.checkpoint.stateful import (
    RngState,
    as_stateful,
    cpu_bytes,
    follows_steps,
    plain_state,
    replay_scheduler,
)
from lasgd.library.checkpoint.storage import ShardStorage, list_shards, load_shard
from lasgd.library.common.errors import ConfigurationError, LasgdError
from lasgd.library.common.protocol import RandomId
from lasgd.library.core.run_state import EndReason
from lasgd.library.run_folder.file_utils import BackgroundWriter, find_paths
from lasgd.library.runtime.averaging import Averaging
from lasgd.library.runtime.checkpoint_resharding import is_healthy
from lasgd.library.runtime.data.local_loader import estimate_states
from lasgd.library.runtime.lifecycle.component import RuntimeComponent
from lasgd.library.runtime.rank_runtime import RankRuntime

FINAL_QUEUE_TIMEOUT_S = 60.0
"""How long the last checkpoint of a run waits for a free slot in the write queue."""

CLOSE_TIMEOUT_S = 600.0
"""How long `Checkpointer.close` waits for queued checkpoints to reach the disk."""

MAX_COPIED_BYTES = 128 * 2**20
"""A larger state in CPU memory is written to the page cache instead of being copied first."""

RESERVED_NAMES = (
    "averaging",
    "rng",
    "version",
    "attempt",
    "writer",
    "initial_lrs",
    "run_budget",
    "followers",
)
"""The entries of a checkpoint that are not the states of the user's objects."""


class Checkpointer:
    """Saves checkpoints in a background thread, and resumes training from the newest usable one.

    `lasgd.attach(run=...)` creates and calls one. To choose the folder or the moment of saving
    yourself, create it on every rank after `attach`. The `checkpoints` and `checkpoint_every_s`
    fields of `AveragingConfig` set the schedule. Without them, a checkpoint is saved only if the
    run is stopped early.

        with lasgd.Checkpointer("checkpoints", averaging, {"model": model, "optimizer": optimizer}) as checkpointer:
            checkpointer.resume()
            for x, y in averaging.batches(loader):
                ...  # an ordinary training step
                checkpointer.save_if_due()

    Each rank writes its own shard, because replicas differ. In an elastic run, where any rank may
    be lost, the leader writes a single shard instead. Any shard is enough to resume from. An old
    checkpoint is deleted once all ranks have saved a newer one without NaN or Inf. A failed write
    causes a warning and does not stop training. The leader of a multi-GPU node writes one shard for
    all its ranks.

    Args:
        folder: The directory for the checkpoints. Hosts need not share it.
        averaging: The object that `lasgd.attach` returned. Its state, which includes the position
            in the data, and the state of the random number generators are always saved.
        objects: Dicts, and objects with `state_dict` and `load_state_dict`, by name. "model" is
            required, without a DDP wrapper. If the number of ranks changes, the model becomes the
            mean of the saved replicas, and each other object gets the state of one saved rank. To
            choose that state itself, an object can define `reshard_state_dict(states, index)`,
            which receives the states of all saved ranks and this rank's index.
        is_leader: Returns whether this rank writes the single shard of an elastic run. Defaults to
            the leader.
        warn: Called with a message, from any thread, when a checkpoint is skipped. Defaults to the
            "lasgd" logger.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        averaging: Averaging,
        objects: Mapping[str, Any],
        *,
        is_leader: Callable[[], bool] | None = None,
        warn: Callable[[str], None] | None = None,
    ):
        if not isinstance(objects, Mapping) or not isinstance(
            objects.get("model"), torch.nn.Module
        ):
            raise ConfigurationError(
                "Checkpointer needs a dict of objects, with a torch.nn.Module named 'model'"
            )
        runtime = averaging.runtime
        self._exchange = create_exchange(runtime)
        objects = {**objects, "model": self._exchange.saved_model(objects["model"])}
        self._folder = Path(folder)
        self._runtime = runtime
        self._group = runtime.group
        self._objects: dict[str, Any] = {}
        # after resuming: what objects that are registered later need
        self._loaded: dict[str, Any] | None = None
        self.register(objects)
        self._objects["rng"] = RngState(next(runtime.role.model.parameters()).device, runtime)
        self._is_leader = is_leader or (lambda: not runtime.leadership.lower_ranks())
        self._warn = warn or logging.getLogger("lasgd").warning
        self._writer = BackgroundWriter(self._warn)
        self._last_trigger = self._trigger()
        self._last_saved = runtime.counters.saved_checkpoint
        self._averaged = runtime.replica.layout.names(objects["model"])
        self._initial_lrs = [
            str(group.get("lr")) for _, each in self._optimizers() for group in each.param_groups
        ]
        # tells the shards of this launch from those of another one with the same numbers
        self._attempt = "new"
        # of a checkpoint that is ahead of the run that this rank has joined
        self._samples_on_disk = 0
        self._must_resume = not runtime.has_joined and any(
            find_paths(self._folder, "*/rank-*-of-*.pt")
        )
        # so that a stopped run resumes within the interrupted epoch
        runtime.loop.on_last_batch(self.save_if_due)

    def __enter__(self) -> Checkpointer:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        # an exception may have interrupted a step, which leaves an inconsistent state
        if error_type is None:
            self.save_if_due()
        self.close()

    def close(self) -> None:
        """Waits until all queued checkpoints are on disk, and stops the writer thread.

        May be called twice.
        """
        if not self._writer.wait_written(CLOSE_TIMEOUT_S):
            self._warn(f"a checkpoint was not written within {CLOSE_TIMEOUT_S:g} s")

    def register(self, objects: Mapping[str, Any]) -> None:
        """Adds objects to all later checkpoints.

        After `resume`, it restores them. Call it before the first step.
        """
        for name, value in objects.items():
            if name in RESERVED_NAMES or name in self._objects:
                raise ConfigurationError(
                    f"the name {name!r} is already used in checkpoints; choose another one"
                )
            self._objects[name] = as_stateful(name, value)
        if self._loaded is None:
            return
        self._restore(self._loaded, list(objects))
        if not self._has_other_budget(self._loaded):
            # creating a scheduler has changed the learning rates
            for name, optimizer in self._optimizers():
                for group, saved in zip(
                    optimizer.param_groups, self._loaded[name]["param_groups"], strict=False
                ):
                    group.update({key: value for key, value in saved.items() if key != "params"})

    def _optimizers(self) -> list[tuple[str, Optimizer]]:
        return [(name, each) for name, each in self._objects.items() if isinstance(each, Optimizer)]

    @property
    def lacks_scheduler(self) -> bool:
        """Whether a learning rate scheduler has been created for an optimizer, but none is saved."""
        is_scheduled = any(
            "initial_lr" in group for _, each in self._optimizers() for group in each.param_groups
        )
        return is_scheduled and not any(
            isinstance(each, LRScheduler) for each in self._objects.values()
        )

    # Saving

    def save_if_due(self) -> None:
        """Takes the state and queues it for writing if a checkpoint is due.

        Call it after every step.

        If the write queue is full, the checkpoint is skipped with a warning. Only the last one of a
        run waits.
        """
        runtime = self._runtime
        if self._must_resume:
            raise ConfigurationError(
                f"{self._folder} has checkpoints of an earlier run. Call resume() or use another "
                "folder"
            )
        # the next round sends it to the other ranks
        runtime.counters.saved_checkpoint = self._last_saved
        if runtime.counters.local_steps and self._loaded:
            self._loaded = {}
        # a node has saved when it agreed to leave
        has_departed = runtime.run_state.end is EndReason.DEPARTED
        if (trigger := self._trigger()) == self._last_trigger or (
            has_departed and not runtime.role.is_alone
        ):
            return
        is_only_shard = not self._group.policy.shards_checkpoints and runtime.role.is_alone
        if is_only_shard and not runtime.replica.is_healthy:
            # no run could resume from it, and it might replace a usable file of the same number
            return
        self._last_trigger = trigger
        self._save(trigger[0])

    def save_final(self) -> None:
        """Saves the state after the final average, from which a run with a larger budget can continue.

        Call it once on all ranks, after the training loop. It does nothing unless the run has
        finished.
        """
        run_state = self._runtime.run_state
        # an aborted run has saved when it stopped
        if run_state.has_final_average and not run_state.is_aborted:
            self._save(self._runtime.loop_state.checkpoint + 1, is_final=True)

    def _save(self, number: int, is_final: bool = False) -> None:
        runtime = self._runtime
        overrides = {"checkpoint": number}
        collected = self._exchange.wait_collected(self._objects)
        if not runtime.role.is_member:
            return
        if self._group.policy.shards_checkpoints:
            storage = ShardStorage(
                self._folder, self._group.members.index(self._group.rank), self._group.world_size
            )
        elif self._is_leader() and runtime.run_state.samples >= self._samples_on_disk:
            storage = ShardStorage(self._folder, index=0, num_shards=1)
            overrides |= {"rank": 0, "world_size": 1}
        else:
            self._last_saved = number
            return
        timeout_s = FINAL_QUEUE_TIMEOUT_S if runtime.finished else 0.0
        try:
            if (timeout_s or not self._writer.is_full) and self._writer.wait_submit(
                self._prepare_write(storage, number, overrides, collected, is_final), timeout_s
            ):
                return
            self._warn(f"checkpoint {number} was skipped: the disk is still busy with earlier ones")
        except LasgdError as error:
            self._warn(str(error))

    def _trigger(self) -> tuple[int, bool]:
        """Returns a value that changes when a checkpoint is due.

        A leaving rank saves too, as it may be the last.
        """
        return self._runtime.loop_state.checkpoint, self._runtime.counters.is_leaving

    def _prepare_write(
        self,
        storage: ShardStorage,
        number: int,
        overrides: dict[str, Any],
        collected: dict[str, Any],
        is_final: bool,
    ) -> Callable[[], None]:
        """Copies the state or writes it to the page cache, and returns the job that completes the checkpoint."""
        runtime = self._runtime
        begin_s = time.monotonic()
        states = {
            name: stateful.state_dict() for name, stateful in self._objects.items()
        } | collected
        copies = cpu_bytes(states) <= MAX_COPIED_BYTES
        durable = runtime.loop_state.durable_checkpoint
        shard = plain_state(states, copies) | {"attempt": self._attempt, "writer": runtime.rank}
        shard["initial_lrs"], shard["run_budget"] = self._initial_lrs, self._budget
        shard["averaging"] = runtime.state_dict(buffers=copies and not is_final) | overrides
        # the only shard counts for all ranks, as of the same round
        if not self._group.policy.shards_checkpoints:
            shard["averaging"]["samples"] = shard["averaging"]["agreed_samples"]
        # the model is the newest mean, and its distance from an older one would count as an update
        if is_final:
            shard["averaging"].pop("latest_mean", None)
        complete = None
        healthy = True
        if not copies:
            complete = storage.start_save(number, shard)
            healthy = is_healthy(shard, self._averaged)
            shard = {}
            runtime.counters.waited_s += time.monotonic() - begin_s

        def write() -> None:
            (complete or storage.start_save(number, shard))()
            # otherwise all ranks keep their older checkpoints
            if healthy and is_healthy(shard, self._averaged):
                self._last_saved = number
            storage.prune(keep=range(durable, sys.maxsize))

        return write

    # Resuming

    def resume(self, folder: str | os.PathLike[str] | None = None) -> bool:
        """Restores all objects from the newest usable checkpoint.

        Call it once on all ranks, before the first step.

        Ranks that lack that checkpoint receive it. Checkpoints that are damaged or unhealthy are
        skipped with a warning, and new ones get higher numbers. If `folder` is given, the
        checkpoint is read from there.

        A rank that has joined a running job has its model already, and restores only the other
        objects and the position in its own loaders. Returns False for such a rank, and if no rank
        has a checkpoint in the default folder. Raises ConfigurationError if no checkpoint is usable
        otherwise, or if a state does not fit its object.
        """
        runtime = self._runtime
        source = self._folder if folder is None else Path(folder)
        if runtime.has_joined:
            self._attempt = os.urandom(8).hex()
            if shard := self._exchange.wait_distributed(
                lambda: self._read_after_joining(source), self._objects
            ):
                self._restore(
                    shard, [name for name in self._objects if name not in ("model", "rng")]
                )
                runtime.loop.load_state(shard.pop("averaging"))
                self._loaded = shard
            return False
        warnings: list[str] = []
        if not (
            shard := self._exchange.wait_distributed(
                lambda: self._wait_selected(source, warnings), self._objects
            )
        ):
            if folder is not None:
                raise ConfigurationError(f"{folder} has no checkpoint to resume from")
            return False
        self._restore(
            shard, [name for name in self._objects if name != "model" or runtime.role.is_member]
        )
        self._exchange.wait_model_distributed()
        shard.pop("model", None)
        if (saved_lrs := shard.get("initial_lrs", self._initial_lrs)) != self._initial_lrs:
            warnings.append(
                f"the script sets the learning rates {', '.join(self._initial_lrs)}, but the "
                f"resumed run began with {', '.join(saved_lrs)} and keeps its own. To train with "
                "other values, use another folder"
            )
            self._initial_lrs = saved_lrs
        runtime.load_state_dict(shard.pop("averaging"))
        runtime.run_state.set_durable_checkpoint(self._last_saved)
        runtime.counters.saved_checkpoint = self._last_saved
        self._last_trigger = self._trigger()
        self._loaded = shard
        self._must_resume &= source.resolve() != self._folder.resolve()
        for warning in warnings if runtime.rank == self._group.members[0] else ():
            self._warn(warning)
        return True

    def _wait_selected(self, folder: Path, warnings: list[str]) -> dict[str, Any]:
        """Returns this rank's shard of the checkpoint that all ranks agree on, or an empty dict.

        Adds to `warnings`.
        """
        timeout_s = self._runtime.config.start_timeout_s
        self._attempt = self._group.wait_gather(
            "attempt", os.urandom(8).hex(), timeout_s, schema=RandomId
        )[0]
        selector = CheckpointSelector(
            folder, self._folder, self._group, self._runtime, self._objects
        )
        if (selected := selector.wait_selected()) is None:
            return {}
        self._last_saved, shard = selected
        warnings += selector.warnings
        return shard | {"averaging": shard["averaging"] | {"checkpoint": selector.max_number}}

    def _read_after_joining(self, folder: Path) -> dict[str, Any]:
        """Returns the newest shard on this rank's disk without its model, or an empty dict if it is unusable."""
        runtime = self._runtime
        run_state = self._runtime.run_state
        if not (files := [file for file in list_shards(folder) if not file.problem]):
            return {}
        newest = max(files, key=lambda file: file.samples)
        try:
            shard = load_shard(newest.path(folder))
        except ConfigurationError as error:
            self._warn(f"the optimizer and the other objects of this rank start anew: {error}")
            return {}
        state = shard.pop("averaging")
        if state["layout"] != runtime.replica.initial_layout.digest():
            raise ConfigurationError(
                f"the checkpoint in {folder} belongs to another model. Use another folder"
            )
        if newest.samples > run_state.samples:
            self._samples_on_disk = newest.samples
            self._warn(
                f"this rank has joined a run at {run_state.samples:,} samples, although its "
                f"checkpoint in {folder} has {newest.samples:,}. It is kept until the run has "
                "caught up. To resume from it, stop all ranks and start them together: give `lasgd "
                "run` on the first machine the option --machines"
            )
            return {}
        del shard["model"]
        is_own = shard["writer"] not in run_state.members or shard["writer"] == runtime.rank
        loaders = state["loaders"] if is_own else estimate_states([state["loaders"]], 1)
        return shard | {"averaging": state | {"loaders": loaders}} if is_healthy(shard) else {}

    @property
    def _budget(self) -> list[float | None]:
        return [self._runtime.run_state.budget, self._runtime.run_state.budget_s]

    def _has_other_budget(self, shard: Mapping[str, Any]) -> bool:
        return shard.get("run_budget", self._budget) != self._budget

    def _restore(self, shard: Mapping[str, Any], names: Sequence[str]) -> None:
        """Loads the states of the objects with these `names`.

        With another budget, schedulers keep their new length.
        """
        has_other_budget = self._has_other_budget(shard)
        # after their optimizers
        for name in sorted(names, key=lambda name: follows_steps(self._objects[name])):
            if name not in shard:
                raise ConfigurationError(
                    f"the checkpoint has no state for {name!r}. Register the same objects as when "
                    "it was saved, and do so before the first step"
                )
            try:
                if has_other_budget and follows_steps(self._objects[name]):
                    replay_scheduler(self._objects[name], shard[name])
                else:
                    self._objects[name].load_state_dict(
                        self._without_later_groups(name, shard[name])
                    )
            except (KeyError, RuntimeError, ValueError) as error:
                detail = f"{type(error).__name__}: {error}".splitlines()[-1].strip("\t .")
                raise ConfigurationError(
                    f"the checkpoint in {self._folder} does not fit {name}: {detail}. Resume with "
                    "the original script, or start a new run in another folder"
                ) from error
            if not isinstance(optimizer := self._objects[name], Optimizer):
                continue
            # A run that has stopped at the very end of an epoch resumes with `scheduler.step()`.
            # PyTorch would warn that the optimizer has never stepped, because its state dict does
            # not record that.
            optimizer._opt_called = True  # type: ignore[attr-defined]
            if has_other_budget:
                # a scheduler that is created later starts from this value
                for group in optimizer.param_groups:
                    group["lr"] = group.get("initial_lr", group["lr"])

    def _without_later_groups(self, name: str, state: Any) -> Any:
        """Returns an optimizer's `state` without the parameter groups that the script adds only during the run."""
        target = self._objects[name]
        if not isinstance(target, Optimizer) or len(state["param_groups"]) <= len(
            target.param_groups
        ):
            return state
        groups = state["param_groups"][: len(target.param_groups)]
        self._warn(
            f"{name} had more parameter groups in the checkpoint. The script must add them again, "
            "with new state"
        )
        ids = {index for group in groups for index in group["params"]}
        return {
            "param_groups": groups,
            "state": {index: each for index, each in state["state"].items() if index in ids},
        }


class AutomaticCheckpoints(RuntimeComponent):
    """Calls a Checkpointer between the iterations of the training loop and at its end, for `attach(run=...)`."""

    def __init__(self, checkpointer: Checkpointer, runtime: RankRuntime):
        self._checkpointer = checkpointer
        self._runtime = runtime
        self._is_checked = False
        runtime.loop.on_iteration(self._save_if_due)

    def _save_if_due(self) -> None:
        if not self._is_checked and self._checkpointer.lacks_scheduler:
            self._runtime.metrics_logger.warn(
                "the optimizer has a learning rate scheduler that checkpoints do not include, so a "
                "resumed run would restart its schedule. Call "
                "averaging.register_state(scheduler=scheduler) before the first step"
            )
        self._is_checked = True
        self._checkpointer.save_if_due()

    def wait_finalized(self) -> None:
        """Saves the checkpoint of a run that has finished or was stopped early, and waits for the disk."""
        self._checkpointer.save_if_due()
        self._checkpointer.save_final()
        self._checkpointer.close()

    def wait_closed(self, timeout_s: float) -> None:
        """Saves the checkpoint of a rank that has left the run, and waits for the disk."""
        if self._runtime.run_state.end is EndReason.DEPARTED:
            self._checkpointer.save_if_due()
        self._checkpointer.close()

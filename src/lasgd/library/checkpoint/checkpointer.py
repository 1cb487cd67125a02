"""`lasgd.Checkpointer`, which saves the training state and restores it when a run is resumed."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from lasgd.library.checkpoint.node_state import create_exchange
from lasgd.library.checkpoint.restoring import CheckpointRestorer
from lasgd.library.checkpoint.saving import CheckpointSaver, RunOrigin
from lasgd.library.checkpoint.stateful import RngState, as_stateful, optimizers_in
from lasgd.library.checkpoint.storage import SHARD_PATTERN
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.run_folder.file_utils import find_paths
from lasgd.library.runtime.averaging import Averaging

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

        objects = {"model": model, "optimizer": optimizer}
        with lasgd.Checkpointer("checkpoints", averaging, objects) as checkpointer:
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
        model = objects.get("model") if isinstance(objects, Mapping) else None
        if not isinstance(model, torch.nn.Module):
            raise ConfigurationError(
                "Checkpointer needs a dict of objects, with a torch.nn.Module named 'model'"
            )
        self._folder = Path(folder)
        self._runtime = runtime = averaging.runtime
        exchange = create_exchange(runtime)

        self._objects: dict[str, Any] = {}
        self._add({**objects, "model": exchange.saved_model(model)})
        self._objects["rng"] = RngState(next(runtime.role.model.parameters()).device, runtime)

        is_leader = is_leader or (lambda: not runtime.leadership.preceding_ranks())
        warn = warn or logging.getLogger("lasgd").warning
        origin = RunOrigin(initial_lrs=[str(group.get("lr")) for group in self._param_groups()])
        self._saver = CheckpointSaver(
            self._folder, runtime, self._objects, exchange, origin, is_leader, warn
        )
        self._restorer = CheckpointRestorer(
            self._folder, runtime, self._objects, exchange, origin, warn
        )
        # A new run would overwrite and delete the checkpoints of an earlier one.
        self._must_resume = not runtime.has_joined and any(find_paths(self._folder, SHARD_PATTERN))
        # A stopped run saves before the interrupted epoch counts as complete, and resumes in it.
        runtime.loop.on_last_batch(self.save_if_due)

    def __enter__(self) -> Checkpointer:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        # An exception may have interrupted a step, which leaves an inconsistent state.
        if error_type is None:
            self.save_if_due()
        self.close()

    def register(self, objects: Mapping[str, Any]) -> None:
        """Adds objects to all later checkpoints. Call it before the first step.

        If a checkpoint has been resumed, it also restores them.
        """
        self._add(objects)
        self._restorer.restore_added(list(objects))

    def resume(self, folder: str | os.PathLike[str] | None = None) -> bool:
        """Restores all objects from the newest usable checkpoint.

        Call it once on all ranks, before the first step. Ranks that lack that checkpoint receive
        it. Checkpoints that are damaged or unhealthy are skipped with a warning, and new ones get
        higher numbers. If `folder` is given, the checkpoint is read from there.

        A rank that has joined a running job has its model already, and restores only the other
        objects. Returns False for such a rank, and if no rank
        has a checkpoint in the default folder. Raises ConfigurationError if no checkpoint is usable
        otherwise, or if a state does not fit its object.
        """
        source = self._folder if folder is None else Path(folder)
        if self._runtime.has_joined:
            self._restorer.wait_restored_after_joining(source)
            return False

        number = self._restorer.wait_restored(source)
        if number is None:
            if folder is not None:
                raise ConfigurationError(f"{folder} has no checkpoint to resume from")
            return False
        self._saver.resume_from(number)
        if source.resolve() == self._folder.resolve():
            self._must_resume = False
        return True

    def start_new_run(self) -> None:
        """Replaces `resume` if all ranks know that none had a checkpoint when they attached.

        Call it once on all ranks, before the first step. Raises PeerError if a static run loses a
        rank.
        """
        self._restorer.wait_new_run()
        # If this rank was delayed, the others may have saved a checkpoint of this run already.
        self._must_resume = False

    def save_if_due(self) -> None:
        """Takes the state and queues it for writing if a checkpoint is due.

        Call it after every step. If the write queue is full, the checkpoint is skipped with a
        warning. Only the last one of a run waits.
        """
        if self._must_resume:
            raise ConfigurationError(
                f"{self._folder} has checkpoints of an earlier run. Call resume() or use another "
                "folder"
            )
        if self._runtime.counters.local_steps:
            self._restorer.release_loaded()
        self._saver.save_if_due()

    def save_final(self) -> None:
        """Saves the state after the final average, so that a larger budget can extend the run.

        Call it once on all ranks, after the training loop. It does nothing unless the run has
        finished.
        """
        self._saver.save_final()

    def close(self) -> None:
        """Waits until all queued checkpoints are on disk, and stops the writer thread.

        Calling it twice is harmless.
        """
        self._saver.close()

    @property
    def lacks_scheduler(self) -> bool:
        """Whether an optimizer has a learning rate scheduler, but no scheduler is registered."""
        if any(isinstance(stateful, LRScheduler) for stateful in self._objects.values()):
            return False
        # A scheduler adds this key to the parameter groups of its optimizer.
        return any("initial_lr" in group for group in self._param_groups())

    def _add(self, objects: Mapping[str, Any]) -> None:
        for name, value in objects.items():
            if name in RESERVED_NAMES or name in self._objects:
                raise ConfigurationError(
                    f"the name {name!r} is already used in checkpoints; choose another one"
                )
            self._objects[name] = as_stateful(name, value)

    def _param_groups(self) -> list[dict[str, Any]]:
        optimizers = optimizers_in(self._objects).values()
        return [group for optimizer in optimizers for group in optimizer.param_groups]

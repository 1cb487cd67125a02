"""Loads a checkpoint into the script's objects, when a run resumes or a rank joins one."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.optim import Optimizer

from lasgd.library.checkpoint.node_state import StateExchange
from lasgd.library.checkpoint.saving import RunOrigin, run_budget
from lasgd.library.checkpoint.selection import CheckpointSelector
from lasgd.library.checkpoint.stateful import follows_steps, optimizers_in, replay_scheduler
from lasgd.library.checkpoint.storage import Shard, list_shards, load_shard
from lasgd.library.common.errors import ConfigurationError, PeerError, escape_controls, format_ranks
from lasgd.library.common.protocol import RandomId
from lasgd.library.runtime.checkpoint_resharding import is_healthy
from lasgd.library.runtime.membership.manager import wait_resuming_together
from lasgd.library.runtime.rank_runtime import RankRuntime

_IMPLEMENTATION_OPTIONS = ("foreach", "fused", "capturable")


class CheckpointRestorer:
    """Restores the objects of one rank. Only the training thread calls its methods."""

    def __init__(
        self,
        folder: Path,
        runtime: RankRuntime,
        objects: Mapping[str, Any],
        exchange: StateExchange,
        origin: RunOrigin,
        warn: Callable[[str], None],
    ):
        """`folder` is that of the run's own checkpoints, and also holds files being received."""
        self._folder = folder
        self._runtime = runtime
        self._group = runtime.group
        self._objects = objects
        self._exchange = exchange
        self._origin = origin
        self._warn = warn
        # The followers of a node select no checkpoint, and keep this value.
        self._selected_number = runtime.counters.saved_checkpoint
        # The states for objects that are registered after resuming. It is None if nothing was
        # loaded, and empty after the first step, when registering an object is an error.
        self._loaded: Shard | None = None

    # Starting without a checkpoint

    def wait_new_run(self) -> None:
        """Replaces `wait_restored` if all ranks know that none has a checkpoint. Collective."""
        if not self._runtime.role.is_member:
            return
        try:
            self._wait_attempt_agreed()
        except PeerError as error:
            # The ranks have equal weights already, so they can train, and reconnect in the
            # background. An elastic run saves a single shard, which needs no common ID.
            self._group.handle_failure(error)
            self._origin.begin_attempt(_new_attempt())

    def _wait_attempt_agreed(self) -> None:
        timeout_s = self._runtime.config.start_timeout_s
        attempts = self._group.wait_gather("attempt", _new_attempt(), timeout_s, schema=RandomId)
        self._origin.begin_attempt(attempts[0])

    # Resuming with all ranks

    def wait_restored(self, source: Path) -> int | None:
        """Restores the newest usable checkpoint in the ranks' `source` folders. Collective.

        Returns its number, or None if no rank has a checkpoint.
        """
        group = self._group
        first = group.rendezvous.generation, set(group.members)
        while True:
            warnings: list[str] = []
            select = partial(self._wait_selected, source, warnings, *first)
            shard = self._exchange.wait_distributed(select, self._objects)
            if not shard:
                return None
            try:
                self._wait_loaded(shard, warnings)
                return self._selected_number
            except PeerError as error:
                if not self._runtime.role.is_alone:  # a node fails and is replaced as a whole
                    raise
                group.handle_failure(error)
                group.wait_next_generation()  # the remaining ranks select their shards anew

    def _wait_loaded(self, shard: Shard, warnings: list[str]) -> None:
        runtime = self._runtime
        names = list(self._objects)
        if not runtime.role.is_member:  # a follower gets the model from its leader
            names.remove("model")
        self._restore(shard, names)
        self._exchange.wait_model_distributed()
        shard.pop("model", None)  # the rest of the shard stays in memory until the first step

        saved_lrs = shard["initial_lrs"]
        runtime.load_state_dict(shard.pop("averaging"))
        if saved_lrs != self._origin.initial_lrs:
            warnings.append(
                f"the script sets the learning rates {', '.join(self._origin.initial_lrs)}, but "
                f"the resumed run began with {', '.join(saved_lrs)} and keeps its own. To train "
                "with other values, use another folder"
            )
            self._origin.record_resumed(saved_lrs)
        self._loaded = shard

        if runtime.rank == self._group.members[0]:  # all ranks have the same warnings
            for warning in warnings:
                # It may quote the checkpoint, which another machine may have sent.
                self._warn(escape_controls(warning))

    def _wait_selected(
        self, source: Path, warnings: list[str], first_generation: str, first_members: set[int]
    ) -> Shard:
        """Returns this rank's shard of the checkpoint that all agree on, and adds to `warnings`."""
        group = self._group

        def select() -> Shard:
            if group.rendezvous.generation != first_generation:  # a rank was lost
                wait_resuming_together(group)
                self._runtime.run_state.membership.require_change()
            return self._wait_selected_once(source, warnings)

        shard = group.wait_retrying(select, self._runtime.config.start_timeout_s)
        lost = sorted(first_members - set(group.members))
        if lost and not shard:  # starting anew could silently lose the run
            raise PeerError(
                f"rank {group.rank} has lost {format_ranks(lost)}, which may have had the only "
                "checkpoint. Start all ranks again"
            )
        return shard

    def _wait_selected_once(self, source: Path, warnings: list[str]) -> Shard:
        self._wait_attempt_agreed()
        selector = CheckpointSelector(
            source, self._folder, self._group, self._runtime, self._objects
        )
        selected = selector.wait_selected()
        if selected is None:
            return {}
        self._selected_number, shard = selected
        warnings += selector.warnings
        # New checkpoints are numbered above all existing ones, so that none is overwritten.
        averaging = shard["averaging"] | {"checkpoint": selector.max_number}
        return shard | {"averaging": averaging}

    # Joining a run in progress

    def wait_restored_after_joining(self, source: Path) -> None:
        """Restores what the run could not give this rank, from the rank's own disk."""
        self._origin.begin_attempt(_new_attempt())
        shard = self._exchange.wait_distributed(lambda: self._read_newest(source), self._objects)
        if not shard:
            return
        # The run's model is newer, and the saved generators may be those of a rank that is alive.
        names = [name for name in self._objects if name not in ("model", "rng")]
        self._restore(shard, names)
        self._runtime.loop.load_state(shard.pop("averaging"))
        self._loaded = shard

    def _read_newest(self, source: Path) -> Shard:
        """Returns the newest shard in `source` without its model. It is empty if unusable."""
        runtime = self._runtime
        run_state = runtime.run_state
        files = [file for file in list_shards(source) if not file.problem]
        if not files:
            return {}
        newest = max(files, key=lambda file: file.samples)
        try:
            shard = load_shard(newest.path(source))
        except ConfigurationError as error:
            self._warn(f"the optimizer and the other objects of this rank start anew: {error}")
            return {}

        averaging = shard.pop("averaging")
        if averaging["layout"] != runtime.replica.initial_layout.digest():
            raise ConfigurationError(
                f"the checkpoint in {source} belongs to another model. Use another folder"
            )
        if newest.samples > run_state.samples:
            self._origin.protect_checkpoint(newest.samples)
            self._warn(
                f"this rank has joined a run at {run_state.samples:,} samples, although its "
                f"checkpoint in {source} has {newest.samples:,}. It is kept until the run has "
                "caught up. To resume from it, stop all ranks and start them together: give `lasgd "
                "run` on the first machine the option --machines"
            )
            return {}

        del shard["model"]
        if not is_healthy(shard):
            return {}
        return shard | {"averaging": averaging}

    # Objects that are registered after resuming

    def restore_added(self, names: Sequence[str]) -> None:
        """Restores the objects with these `names`, if a checkpoint has been loaded."""
        if self._loaded is None:
            return
        self._restore(self._loaded, names)
        if self._has_other_budget(self._loaded):
            return  # replaying the scheduler has set the learning rates of the new schedule
        # Creating a scheduler has overwritten the restored learning rates.
        for name, optimizer in optimizers_in(self._objects).items():
            saved_groups = self._loaded[name]["param_groups"]
            for group, saved in zip(optimizer.param_groups, saved_groups, strict=False):
                values = _with_own_implementation(saved, group)
                group.update({key: value for key, value in values.items() if key != "params"})

    def release_loaded(self) -> None:
        """Frees the loaded states, which are out of date after a step."""
        if self._loaded:
            self._loaded = {}

    # Loading states into objects

    def _has_other_budget(self, shard: Shard) -> bool:
        return bool(shard) and shard["run_budget"] != run_budget(self._runtime)

    def _restore(self, shard: Shard, names: Sequence[str]) -> None:
        """Loads the states of the objects with these `names`. Raises ConfigurationError."""
        has_other_budget = self._has_other_budget(shard)
        # Schedulers come last, because replaying one writes the learning rates of its optimizer.
        for name in sorted(names, key=lambda name: follows_steps(self._objects[name])):
            if name not in shard:
                raise ConfigurationError(
                    f"the checkpoint has no state for {name!r}. Register the same objects as when "
                    "it was saved, and do so before the first step"
                )
            try:
                self._load(name, shard[name], has_other_budget)
            except (KeyError, RuntimeError, ValueError) as error:
                detail = f"{type(error).__name__}: {error}".splitlines()[-1].strip("\t .")
                raise ConfigurationError(
                    f"the checkpoint in {self._folder} does not fit {name}: {detail}. Resume with "
                    "the original script, or start a new run in another folder"
                ) from error

    def _load(self, name: str, state: Any, has_other_budget: bool) -> None:
        stateful = self._objects[name]
        if isinstance(stateful, Optimizer):
            self._load_optimizer(name, stateful, state, has_other_budget)
        elif has_other_budget and follows_steps(stateful):
            # Its state dict would bring back the length of the old schedule.
            replay_scheduler(stateful, state)
        elif isinstance(stateful, torch.GradScaler) and not state:
            pass  # it was disabled on the machine that saved it, so this one starts anew
        else:
            stateful.load_state_dict(state)

    def _load_optimizer(
        self, name: str, optimizer: Optimizer, state: dict[str, Any], has_other_budget: bool
    ) -> None:
        # PyTorch rejects a state with parameter groups that the script adds only during the run.
        num_groups = len(optimizer.param_groups)
        if len(state["param_groups"]) > num_groups:
            self._warn(
                f"{name} had more parameter groups in the checkpoint. The script must add them "
                "again, with new state"
            )
            state = _first_groups(state, num_groups)
        # `load_state_dict` places the step counts according to the implementation in `state`.
        pairs = zip(optimizer.param_groups, state["param_groups"], strict=False)
        groups = [_with_own_implementation(saved, own) for own, saved in pairs]
        optimizer.load_state_dict(state | {"param_groups": groups})

        # A run that has stopped at the very end of an epoch resumes with `scheduler.step()`.
        # PyTorch would warn that the optimizer has never stepped, because its state dict does not
        # record that.
        optimizer._opt_called = True  # type: ignore[attr-defined]
        if has_other_budget:
            # A scheduler that is created later starts from this value.
            for group in optimizer.param_groups:
                group["lr"] = group.get("initial_lr", group["lr"])


def _with_own_implementation(saved: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a `saved` parameter group with the options of `own` that depend on the machine.

    Those are the choice of the kernels, and the options that the saving PyTorch did not have.
    """
    kept = {key: own[key] for key in own if key in _IMPLEMENTATION_OPTIONS or key not in saved}
    return {**saved, **kept}


def _first_groups(state: Mapping[str, Any], num_groups: int) -> dict[str, Any]:
    """Returns the part of an optimizer's state dict that belongs to its first parameter groups."""
    groups = state["param_groups"][:num_groups]
    indices = {index for group in groups for index in group["params"]}
    kept = {index: values for index, values in state["state"].items() if index in indices}
    return {"param_groups": groups, "state": kept}


def _new_attempt() -> str:
    # The generators of torch and `random` are seeded, and would repeat it in every launch.
    return os.urandom(8).hex()

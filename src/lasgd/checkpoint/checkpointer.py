"""`lasgd.Checkpointer`, which saves the training state in the background and restores it when a run is resumed."""

from __future__ import annotations

import copy
import json
import logging
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch

from lasgd.checkpoint.storage import ShardStorage
from lasgd.errors import ConfigurationError, format_count
from lasgd.rendezvous.group import RankGroup
from lasgd.run_folder.file_utils import BackgroundWriter, complete_checkpoints
from lasgd.runtime.averaging import Averaging
from lasgd.runtime.checkpoint_resharding import is_healthy

FINAL_QUEUE_TIMEOUT_S = 60.0
"""How long the last checkpoint of a run waits for a free slot in the write queue."""

CLOSE_TIMEOUT_S = 600.0
"""How long `Checkpointer.close` waits for queued checkpoints to reach the disk."""


class Checkpointer:
    """Saves checkpoints in a background thread, and resumes training from the newest usable one.

    Create it on every rank, after `lasgd.attach`. The `checkpoints` and `checkpoint_every_s` fields of
    `AveragingConfig` set the schedule. Without them, a checkpoint is saved only if the run is stopped early.

        with lasgd.Checkpointer("checkpoints", averaging, {"model": model, "optimizer": optimizer}) as checkpointer:
            checkpointer.resume()
            for x, y in averaging.batches(loader):
                ...  # an ordinary training step
                checkpointer.save_if_due()

    Each rank writes its own shard, because replicas differ. In an elastic run, where any rank may be lost, the leader
    writes a single shard instead. An old checkpoint is deleted once all ranks have saved a newer one without NaN or
    Inf. A failed write causes a warning and does not stop training.

    Args:
        folder: The directory for the checkpoints. Hosts need not share it unless the number of shards changes.
        averaging: The object that `lasgd.attach` returned. Its state and torch's random state are always saved.
        objects: Objects with `state_dict` and `load_state_dict`, by name. "model" is required, without a DDP wrapper.
            If the number of ranks changes, the model becomes the mean of the saved replicas, and each other object gets
            the state of one saved rank. To choose that state itself, an object can define
            `reshard_state_dict(states, index)`, which receives the states of all saved ranks and this rank's index.
        group: All ranks of the run, from `lasgd.connect`. Required only if a node has several synchronous ranks.
        is_leader: Returns whether this rank writes the single shard of an elastic run. Defaults to the lowest rank.
        warn: Called with a message, from any thread, when a checkpoint is skipped. Defaults to the "lasgd" logger.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        averaging: Averaging,
        objects: Mapping[str, Any],
        *,
        group: RankGroup | None = None,
        is_leader: Callable[[], bool] | None = None,
        warn: Callable[[str], None] | None = None,
    ):
        if not isinstance(objects, Mapping) or not isinstance(objects.get("model"), torch.nn.Module):
            raise ConfigurationError("Checkpointer needs a dict of objects, with a torch.nn.Module named 'model'")
        for name, stateful in objects.items():
            if name in ("averaging", "rng", "version"):
                raise ConfigurationError(f"Checkpointer: the name {name!r} is reserved; choose another one")
            if not (hasattr(stateful, "state_dict") and hasattr(stateful, "load_state_dict")):
                raise ConfigurationError(f"Checkpointer: {name!r} needs the methods state_dict and load_state_dict")
        if any(hasattr(parameter, "device_mesh") for parameter in objects["model"].parameters()):
            raise ConfigurationError("save a fully_shard model with torch.distributed.checkpoint: examples/sharded.py")
        if averaging.node is not None and group is None:
            raise ConfigurationError("with several ranks per node, Checkpointer needs group=lasgd.connect()")
        self._folder, self._averaging, self._group = Path(folder), averaging, group or averaging.group
        self._objects = {**objects, "rng": RngState(next(objects["model"].parameters()).device, averaging)}
        self._is_leader = is_leader or (lambda: averaging.rank == averaging.run_state.members[0])
        self._warn = warn or logging.getLogger("lasgd").warning
        self._writer = BackgroundWriter(self._warn)
        self._last_trigger = self._trigger()
        self._last_saved = averaging.counters.saved_checkpoint
        self._averaged = averaging.replica.layout.names(objects["model"])
        self._must_resume = not averaging.has_joined and bool(complete_checkpoints(self._folder))
        averaging.on_last_batch(self.save_if_due)  # so that a stopped run resumes within the interrupted epoch

    def __enter__(self) -> Checkpointer:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:  # an exception may have interrupted a step, which leaves an inconsistent state
            self.save_if_due()
        self.close()

    def close(self) -> None:
        """Waits until all queued checkpoints are on disk, and stops the writer thread. May be called twice."""
        if not self._writer.wait_written(CLOSE_TIMEOUT_S):
            self._warn(f"a checkpoint was not written within {CLOSE_TIMEOUT_S:g} s")

    def save_if_due(self) -> None:
        """Copies the state to the CPU and queues it for writing if a checkpoint is due. Call it after every step.

        If the write queue is full, the checkpoint is skipped with a warning. Only the last one of a run waits.
        """
        averaging = self._averaging
        if self._must_resume:
            raise ConfigurationError(
                f"{self._folder} has checkpoints of an earlier run. Call resume() or use another folder"
            )
        averaging.counters.saved_checkpoint = self._last_saved  # the next round sends it to the other ranks
        if (trigger := self._trigger()) == self._last_trigger:
            return
        self._last_trigger, number = trigger, trigger[0]
        overrides = {"checkpoint": number}
        if self._group.policy.shards_checkpoints:
            storage = self._storage(self._folder)
        elif self._is_leader():
            storage = ShardStorage(self._folder, index=0, num_shards=1)
            overrides |= {"rank": 0, "world_size": 1, "samples": averaging.run_state.samples}
        else:
            self._last_saved = number
            return
        timeout_s = FINAL_QUEUE_TIMEOUT_S if averaging.finished else 0.0
        if timeout_s or not self._writer.is_full:
            shard = {name: _copy_to_cpu(stateful.state_dict()) for name, stateful in self._objects.items()}
            shard["averaging"], durable = averaging.state_dict() | overrides, averaging.durable_checkpoint
            if self._writer.wait_submit(lambda: self._write(storage, number, shard, durable), timeout_s):
                return
        self._warn(f"checkpoint {number} was skipped: the disk is still busy with earlier ones")

    def _trigger(self) -> tuple[int, bool]:
        """Returns a value that changes when a checkpoint is due. A leaving rank saves too, as it may be the last."""
        return self._averaging.checkpoint_due, self._averaging.counters.is_leaving

    def _storage(self, folder: Path) -> ShardStorage:
        return ShardStorage(folder, self._group.members.index(self._group.rank), self._group.world_size)

    def _write(self, storage: ShardStorage, number: int, shard: dict[str, Any], durable: int) -> None:
        storage.save(number, shard)
        if is_healthy(shard, self._averaged):  # otherwise all ranks keep their older checkpoints
            self._last_saved = number
        storage.prune(keep=range(durable, sys.maxsize))

    def resume(self, folder: str | os.PathLike[str] | None = None) -> bool:
        """Restores all objects from the newest usable checkpoint. Call it once on all ranks, before the first step.

        Checkpoints that are incomplete, damaged or unhealthy are skipped and deleted. If `folder` names another
        directory than this checkpointer's own, the checkpoint is read from there and nothing is deleted.

        Returns False if the default folder has no checkpoints, or if this rank has joined a running job.
        Raises ConfigurationError if no checkpoint is usable otherwise, or if a state does not fit its object.
        """
        if self._averaging.has_joined:
            return False
        storage = self._storage(self._folder if folder is None else Path(folder))
        if not (candidates := self._wait_candidates(storage)):
            if folder is not None:
                raise ConfigurationError(f"{folder} has no checkpoint to resume from")
            return False
        number, shard, warnings = self._wait_select(storage, candidates)
        for name, stateful in self._objects.items():
            try:
                stateful.load_state_dict(shard[name])
            except (KeyError, RuntimeError, ValueError) as error:
                detail = f"{type(error).__name__}: {error}".splitlines()[-1].strip("\t .")
                raise ConfigurationError(f"the checkpoint in {storage.folder} does not fit {name}: {detail}") from error
        self._averaging.load_state_dict(shard["averaging"])
        self._last_trigger, self._last_saved = self._trigger(), number
        if self._folder.exists() and self._folder.samefile(storage.folder):
            storage.prune(keep=range(number + 1))
            self._must_resume = False
        if storage.index == 0:
            for warning in warnings:
                self._warn(warning)
        return True

    def _wait_all_gather(self, topic: str, value: Any) -> list[Any]:
        payloads = self._group.wait_exchange(topic, json.dumps(value).encode(), self._averaging.config.start_timeout_s)
        return [json.loads(payload) for payload in payloads]

    def _wait_candidates(self, storage: ShardStorage) -> list[tuple[int, int]]:
        """Returns (number, shard count) of the checkpoints that are available to every rank, newest first."""
        has_files = any(storage.folder.glob("*/rank-*-of-*.pt"))
        flags, available = zip(*self._wait_all_gather("checkpoints", [has_files, storage.available()]), strict=True)
        common = set.intersection(*(set(map(tuple, entries)) for entries in available))
        if any(flags) and not common:
            listing = (f"rank {rank}: {[n for n, _ in entries] or 'none'}" for rank, entries in enumerate(available))
            raise ConfigurationError(
                f"no checkpoint in {storage.folder} is complete ({'; '.join(listing)}). If the ranks are on several "
                "hosts, copy all shards into this folder on each host. To start over, delete the folder"
            )
        if common and (self._averaging.node is not None or not self._averaging.algorithm.shares_run_state):
            common = {(number, num_shards) for number, num_shards in common if num_shards == storage.num_shards}
            if not common:
                kind = self._averaging.algorithm.name if self._averaging.node is None else "multi-rank nodes"
                raise ConfigurationError(f"checkpoints of {kind} cannot be resharded. Keep the number of ranks")
        return sorted(common, reverse=True)

    def _wait_select(
        self, storage: ShardStorage, candidates: list[tuple[int, int]]
    ) -> tuple[int, dict[str, Any], list[str]]:
        """Agrees with all ranks on the checkpoint to resume from. Returns its number, this rank's shard and warnings.

        Takes the newest readable checkpoint in which all ranks were healthy. Failing that, takes the newest readable
        one with at least one healthy rank, from which the other ranks will recover.
        """
        warnings, fallback = [], None
        for number, num_shards in candidates:
            shard, local_problems = self._load(storage, number, num_shards)
            report = [bool(shard), not local_problems or num_shards != storage.num_shards, local_problems]
            reports = self._wait_all_gather(f"checkpoint/{number}/{num_shards}", report)
            readable, healthy, problems_by_rank = zip(*reports, strict=True)
            problems = "; ".join(dict.fromkeys(problem for entries in problems_by_rank for problem in entries))
            resharded = []
            if num_shards != storage.num_shards:
                resharded = [f"checkpoint {number} was saved by {format_count(num_shards, 'rank')}"]
            if not problems:
                return number, shard, warnings + resharded
            if fallback is None and all(readable) and any(healthy):
                compromise = f"checkpoint {number} was the best to resume from, although {problems}"
                fallback = number, shard, [*warnings, compromise, *resharded]
            warnings.append(f"checkpoint {number} was skipped: {problems}")
        if fallback is None:
            raise ConfigurationError(
                f"no checkpoint in {storage.folder} can be used by every rank: {'. '.join(warnings)}. Start a new run"
            )
        return fallback

    def _load(self, storage: ShardStorage, number: int, num_shards: int) -> tuple[dict[str, Any], list[str]]:
        """Returns this rank's shard of a checkpoint, resharded if necessary or empty if unusable, and any problems."""
        problems = []
        custom = {name: [] for name, stateful in self._objects.items() if hasattr(stateful, "reshard_state_dict")}

        def read_shards(*indices: int) -> Iterator[dict[str, Any]]:
            for index in indices:
                shard = ShardStorage(storage.folder, index, num_shards).load(number)
                if not is_healthy(shard, self._averaged):
                    condition = "was recovering" if shard["averaging"].get("is_recovering") else "held NaN or Inf"
                    problems.append(f"rank {index} {condition}")
                for name in custom.keys() & shard.keys():
                    custom[name].append(shard[name])
                yield shard

        try:
            if num_shards == storage.num_shards:
                return next(read_shards(storage.index)), problems
            shard = self._averaging.reshard_checkpoint(read_shards(*range(num_shards)))
        except ConfigurationError as error:
            return {}, [f"rank {storage.index}: {error}"]
        for name in custom.keys() & shard.keys():
            shard[name] = self._objects[name].reshard_state_dict(custom[name], storage.index)
        return shard, problems


class RngState:
    """Saves and restores the state of torch's random number generators, which determine dropout masks, for example."""

    def __init__(self, device: torch.device, averaging: Averaging):
        self._device, self._averaging = device, averaging

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Returns the generator states. Returns none after the end of the run, when all ranks share one seed again."""
        if not self._averaging.is_running:
            return {}
        state = {"cpu": torch.get_rng_state()}
        if self._device.type == "cuda":
            state["cuda"] = torch.cuda.get_rng_state(self._device)
        return state

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """Restores the random number generators that `state` contains. The others keep their per-rank seed."""
        if "cpu" in state:
            torch.set_rng_state(state["cpu"])
        if "cuda" in state and self._device.type == "cuda":
            torch.cuda.set_rng_state(state["cuda"], self._device)

    def reshard_state_dict(self, states: list[dict[str, torch.Tensor]], index: int) -> dict[str, torch.Tensor]:
        """Returns the saved generator states of rank `index`. An added rank gets none, so that no two ranks match."""
        return states[index] if index < len(states) else {}


def _copy_to_cpu(state: Any) -> Any:
    """Returns a deep copy of a state dict with all tensors on the CPU, which can be saved while training continues."""
    if isinstance(state, torch.Tensor):
        return state.detach().to("cpu", copy=True)
    if isinstance(state, Counter):  # MultiStepLR keeps its milestones in one
        return state.copy()
    if isinstance(state, Mapping):
        return {key: _copy_to_cpu(value) for key, value in state.items()}
    if isinstance(state, list | tuple):
        return (list if isinstance(state, list) else tuple)(map(_copy_to_cpu, state))
    return state.item() if isinstance(state, np.generic) else copy.deepcopy(state)  # weights_only rejects NumPy types

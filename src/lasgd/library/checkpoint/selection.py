"""Agrees with all ranks on the checkpoint to resume from, whichever files each of their disks holds."""

from __future__ import annotations

import math
import shutil
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta

from lasgd.library.checkpoint.storage import ShardFile, list_shards, load_shard
from lasgd.library.checkpoint.transfer import wait_newest
from lasgd.library.common.errors import ConfigurationError, format_count
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.runtime.checkpoint_resharding import is_healthy
from lasgd.library.runtime.data.local_loader import estimate_states
from lasgd.library.runtime.rank_runtime import RankRuntime

_ShardFiles = Annotated[list[ShardFile], Meta(max_length=2**16)]


@dataclass
class _Candidate:
    """The shards that the ranks of one attempt have saved under one number."""

    attempt: str
    number: int
    num_shards: int
    samples: float = -1
    holders: dict[int, list[int]] = field(default_factory=lambda: defaultdict(list))
    """For each shard that exists anywhere, the indices of the ranks that can read it."""


class CheckpointSelector:
    """Finds the newest usable checkpoint in the ranks' folders, and returns this rank's shard of it.

    If every shard exists and the number of ranks is unchanged, each rank gets its own. Otherwise
    all ranks reshard the shards of the host that has the most. Missing shards cost only the local
    steps that had not been averaged yet.
    """

    def __init__(
        self,
        folder: Path,
        scratch: Path,
        group: RankGroup,
        runtime: RankRuntime,
        objects: Mapping[str, Any],
    ):
        """Received files are stored in `scratch` until they are loaded.

        Nothing in `folder` is changed.
        """
        self._folder = folder
        self._scratch = scratch
        self._group = group
        self._runtime = runtime
        self._objects = objects
        self._timeout_s = runtime.config.start_timeout_s
        self._averaged = runtime.replica.layout.names(objects["model"])
        self.warnings: list[str] = []
        """What was skipped or converted. The list is equal on all ranks."""
        self.max_number = 0
        """The highest number of any checkpoint on any rank's disk."""

    def wait_selected(self) -> tuple[int, dict[str, Any]] | None:
        """Returns the number of the checkpoint and this rank's shard, or None if no rank has any file.

        Collective.

        Takes the newest readable checkpoint in which all ranks were healthy. Failing that, takes
        the newest readable one with a healthy rank, from which the others will recover. Raises
        ConfigurationError if none is usable.
        """
        if not self._wait_listed():
            return None
        generation = self._group.rendezvous.generation

        def select() -> tuple[int, dict[str, Any]] | None:
            # a rank was lost, and its files with it
            if generation != self._group.rendezvous.generation:
                self._runtime.run_state.require_membership_change()
                if not self._wait_listed():
                    return None
            return self._wait_usable()

        return self._group.wait_retrying(select, self._timeout_s)

    def _wait_listed(self) -> bool:
        self._files = self._group.wait_gather(
            "shards", list_shards(self._folder), self._timeout_s, schema=_ShardFiles
        )
        self._index = self._group.members.index(self._group.rank)
        self.warnings = []
        return any(self._files)

    def _wait_usable(self) -> tuple[int, dict[str, Any]]:
        self.max_number = max(file.number for files in self._files for file in files)
        fallback = None
        for candidate in self._candidates():
            number, (shard, local_problems) = candidate.number, self._wait_loaded(candidate)
            report = [
                bool(shard),
                not local_problems or not self._is_exact(candidate),
                local_problems,
            ]
            reports = self._group.wait_gather(
                "shards", report, self._timeout_s, schema=tuple[bool, bool, list[str]]
            )
            readable, healthy, by_rank = zip(*reports, strict=True)
            problems = "; ".join(
                dict.fromkeys(problem for entries in by_rank for problem in entries)
            )
            if not problems:
                self.warnings += self._describe_conversion(candidate)
                return number, shard
            if fallback is None and all(readable) and any(healthy):
                compromise = f"checkpoint {number} was the best to resume from, although {problems}"
                fallback = (
                    number,
                    shard,
                    [*self.warnings, compromise, *self._describe_conversion(candidate)],
                )
            if (warning := f"checkpoint {number} was skipped: {problems}") not in self.warnings:
                self.warnings.append(warning)
        if fallback is None:
            raise ConfigurationError(
                f"no checkpoint in {self._folder} can be used by every rank: "
                f"{'. '.join(self.warnings)}. Start a new run in another folder, or restore the "
                "files"
            )
        number, shard, self.warnings = fallback
        return number, shard

    def _candidates(self) -> list[_Candidate]:
        """Returns the checkpoints, newest first.

        Hosts that trained separately may have reused each other's numbers.
        """
        candidates: dict[tuple[str, int, int], _Candidate] = {}
        for rank, files in enumerate(self._files):
            for file in files:
                key = file.attempt, file.number, file.num_shards
                candidate = candidates.setdefault(key, _Candidate(*key))
                candidate.samples = max(candidate.samples, file.samples)
                candidate.holders[file.index].append(rank)
        readable = {each.number: each.samples for each in candidates.values() if each.attempt}
        # an unreadable file is reported unless a newer checkpoint is usable
        for each in candidates.values():
            each.samples = each.samples if each.attempt else readable.get(each.number, math.inf)
        return sorted(
            candidates.values(), key=lambda each: (each.samples, each.number), reverse=True
        )

    def _is_exact(self, candidate: _Candidate) -> bool:
        return len(candidate.holders) == candidate.num_shards == self._group.world_size

    def _describe_conversion(self, candidate: _Candidate) -> list[str]:
        missing = candidate.num_shards - len(candidate.holders)
        saved_by = (
            f"checkpoint {candidate.number} was saved by "
            f"{format_count(candidate.num_shards, 'rank')}"
        )
        if missing:
            return [
                f"{saved_by}, and {missing} of their shards are missing; the run resumes from the "
                "others"
            ]
        return (
            [] if self._is_exact(candidate) or self._group.policy.survives_lost_rank else [saved_by]
        )

    def _wait_loaded(self, candidate: _Candidate) -> tuple[dict[str, Any], list[str]]:
        """Returns this rank's shard of a checkpoint, which is empty if it is unusable, and any problems."""
        runtime = self._runtime
        is_exact = self._is_exact(candidate)
        unreadable = [
            f"rank {file.index if file.num_shards > 1 else rank}: {file.problem}"
            for rank, files in enumerate(self._files)
            for file in files
            if file.problem
            and (file.number, file.num_shards) == (candidate.number, candidate.num_shards)
        ]
        if unreadable and (candidate.num_shards > len(candidate.holders) or not candidate.attempt):
            return {}, unreadable
        if not is_exact and not runtime.algorithm.shares_run_state:
            kind = runtime.algorithm.name
            return {}, [
                f"checkpoints of {kind} cannot be resharded, so they need all shards and as many "
                "ranks"
            ]
        problems: list[str] = []
        paths = self._wait_paths(candidate)
        if not paths:
            return {}, [f"rank {self._index}: no rank has sent the shard that it needs"]
        try:
            if is_exact:
                return next(self._read(paths, problems)), problems
            return self._reshard(candidate, paths, problems), problems
        except ConfigurationError as error:
            return {}, [f"rank {self._index}: {error}"]
        finally:
            for path in paths.values():
                if path.parent.name.startswith(".received-"):
                    shutil.rmtree(path.parent, ignore_errors=True)

    def _wait_paths(self, candidate: _Candidate) -> dict[int, Path]:
        """Returns a local file for each shard that this rank needs, and receives those that it lacks."""
        holders = candidate.holders
        is_exact = self._is_exact(candidate)
        best = max(
            range(self._group.world_size),
            key=lambda rank: sum(rank in ranks for ranks in holders.values()),
        )
        paths = {}
        for index in sorted(index for index in holders if is_exact or best in holders[index]):
            own = self._own_file(candidate, index)
            offer = own and (own.samples, own.path(self._folder))
            is_wanted = index == self._index or not is_exact
            if is_exact and index in holders[index]:
                path = offer[1] if offer and is_wanted else None
            else:
                models = [self._objects["model"]]
                path = wait_newest(
                    self._group, offer, self._scratch, self._timeout_s, models, is_wanted
                )
            if path is not None:
                paths[index] = path
        return paths

    def _own_file(self, candidate: _Candidate, index: int) -> ShardFile | None:
        key = candidate.attempt, candidate.number, candidate.num_shards, index
        return next(
            (
                f
                for f in self._files[self._index]
                if (f.attempt, f.number, f.num_shards, f.index) == key
            ),
            None,
        )

    def _read(self, paths: Mapping[int, Path], problems: list[str]) -> Iterator[dict[str, Any]]:
        for index, path in paths.items():
            shard = load_shard(path)
            if not is_healthy(shard, self._averaged):
                condition = (
                    "was recovering"
                    if shard["averaging"].get("is_recovering")
                    else "held NaN or Inf"
                )
                problems.append(f"rank {index} {condition}")
            yield shard

    def _reshard(
        self, candidate: _Candidate, paths: Mapping[int, Path], problems: list[str]
    ) -> dict[str, Any]:
        custom = {
            name: []
            for name, stateful in self._objects.items()
            if hasattr(stateful, "reshard_state_dict")
        }
        states: list[dict[str, Any]] = []

        def renumbered() -> Iterator[dict[str, Any]]:
            for rank, shard in enumerate(self._read(paths, problems)):
                shard["averaging"] |= {"rank": rank, "world_size": len(paths)}
                states.append(
                    {
                        name: shard["averaging"][name]
                        for name in ("samples", "loaders", "loader_ranks")
                    }
                )
                for name in custom.keys() & shard.keys():
                    custom[name].append(shard[name])
                yield shard

        shards = renumbered()
        shard = self._runtime.reshard_checkpoint(shards)
        for _ in shards:  # all ranks must see the same states, also if one shard was enough
            pass
        for name in custom.keys() & shard.keys():
            shard[name] = self._objects[name].reshard_state_dict(custom[name], self._index)
        if len(paths) < candidate.num_shards and self._index == 0:
            shard["averaging"]["samples"] += max(
                0, int(candidate.samples) - sum(state["samples"] for state in states)
            )
        # the states of one node's ranks must not be copied to another node
        shard.pop("followers", None)
        shard["averaging"]["loaders"] = self._loader_states(candidate, states)
        return shard

    def _loader_states(
        self, candidate: _Candidate, states: Sequence[Mapping[str, Any]]
    ) -> list[dict[str, Any]]:
        """Returns the position in this rank's own loaders: the saved one if its disk has it, or else an estimate."""
        files = self._files[self._index]
        ranks = self._group.world_size
        if self._group.policy.shards_checkpoints:
            own = [file for file in files if (file.index, file.num_shards) == (self._index, ranks)]
        else:  # the lowest of the ranks that share a folder has written to it
            own = (
                [file for file in files if file.num_shards == 1]
                if self._files.index(files) == self._index
                else []
            )
        own = [file for file in own if not file.problem and file.samples <= candidate.samples]
        if own and any(state["loaders"] for state in states):
            newest = max(own, key=lambda file: file.samples)
            return load_shard(newest.path(self._folder))["averaging"]["loaders"]
        return estimate_states(
            [state["loaders"] for state in states], states[0]["loader_ranks"] / ranks
        )

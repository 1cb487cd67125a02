"""Agrees with all ranks on the checkpoint to resume from, whichever files their disks hold."""

from __future__ import annotations

import itertools
import math
import shutil
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta

from lasgd.library.checkpoint.received import load_received
from lasgd.library.checkpoint.storage import Shard, ShardFile, list_shards, load_shard
from lasgd.library.checkpoint.transfer import RECEIVED_PREFIX, wait_newest
from lasgd.library.common.errors import ConfigurationError, format_count
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.runtime.checkpoint_resharding import is_healthy
from lasgd.library.runtime.rank_runtime import RankRuntime

_ShardFiles = Annotated[list[ShardFile], Meta(max_length=2**16)]

_PROGRESS_KEYS = ("samples",)


@dataclass
class _Candidate:
    """The shards that the ranks of one attempt have saved under one number."""

    attempt: str
    number: int
    num_shards: int
    samples: float = -1
    holders: dict[int, list[int]] = field(default_factory=lambda: defaultdict(list))
    """For each shard that exists anywhere, the indices of the ranks that can read it."""

    def contains(self, file: ShardFile) -> bool:
        """Returns whether `file` is a shard of this checkpoint."""
        is_same_attempt = file.attempt == self.attempt
        return is_same_attempt and (file.number, file.num_shards) == (self.number, self.num_shards)


class CheckpointSelector:
    """Finds the newest usable checkpoint in the ranks' folders, and loads this rank's shard.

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
        """Changes nothing in `folder`. Received files stay in `scratch` until they are loaded."""
        self._folder = folder
        self._scratch = scratch
        self._group = group
        self._runtime = runtime
        self._objects = objects
        self._timeout_s = runtime.config.start_timeout_s
        self._averaged = runtime.replica.layout.names(objects["model"])
        self._files: list[list[ShardFile]] = []  # of every rank, in the order of the members
        self._index = group.members.index(group.rank)
        self.warnings: list[str] = []
        """What was skipped or converted. The list is equal on all ranks."""
        self.max_number = 0
        """The highest number of any checkpoint on any rank's disk."""

    def wait_selected(self) -> tuple[int, dict[str, Any]] | None:
        """Returns the checkpoint's number and this rank's shard, or None if no rank has a file.

        Collective.

        Takes the newest readable checkpoint in which all ranks were healthy. Failing that, takes
        the newest readable one with a healthy rank, from which the others will recover. Raises
        ConfigurationError if none is usable, and PeerError if a rank is lost.
        """
        self._files = self._group.wait_gather(
            "shards", list_shards(self._folder), self._timeout_s, schema=_ShardFiles
        )
        if not any(self._files):
            return None
        return self._wait_usable()

    def _wait_usable(self) -> tuple[int, Shard]:
        # Every decision depends only on what all ranks have received, so they take the same path
        # through this loop and its collectives.
        self.max_number = max(file.number for files in self._files for file in files)
        fallback = None
        for candidate in self._candidates():
            number = candidate.number
            shard, own_problems = self._wait_loaded(candidate)
            problems, can_recover = self._wait_problems(candidate, shard, own_problems)
            conversion = self._describe_conversion(candidate)
            if not problems:
                self.warnings += conversion
                return number, shard
            if fallback is None and can_recover:
                compromise = f"checkpoint {number} was the best to resume from, although {problems}"
                fallback = number, shard, [*self.warnings, compromise, *conversion]
            warning = f"checkpoint {number} was skipped: {problems}"
            if warning not in self.warnings:
                self.warnings.append(warning)

        # Starting anew would silently lose the run, so this is an error.
        if fallback is None:
            raise ConfigurationError(
                f"no checkpoint in {self._folder} can be used by every rank: "
                f"{'. '.join(self.warnings)}. Start a new run in another folder, or restore the "
                "files"
            )
        number, shard, self.warnings = fallback
        return number, shard

    def _wait_problems(
        self, candidate: _Candidate, shard: Shard, own_problems: list[str]
    ) -> tuple[str, bool]:
        """Returns the problems of all ranks, and whether the run could recover from them."""
        # Resharding leaves out the unhealthy shards, so its result is always healthy.
        is_own_healthy = not own_problems or not self._is_exact(candidate)
        report = [bool(shard), is_own_healthy, own_problems]
        reports = self._group.wait_gather(
            "shards", report, self._timeout_s, schema=tuple[bool, bool, list[str]]
        )
        readable, healthy, problems_by_rank = zip(*reports, strict=True)
        # Ranks that reshard read the same files, and report the same problems.
        problems = dict.fromkeys(itertools.chain.from_iterable(problems_by_rank))
        return "; ".join(problems), all(readable) and any(healthy)

    def _candidates(self) -> list[_Candidate]:
        """Returns the checkpoints, newest first."""
        by_key: dict[tuple[str, int, int], _Candidate] = {}
        for rank, files in enumerate(self._files):
            for file in files:
                key = file.attempt, file.number, file.num_shards
                candidate = by_key.setdefault(key, _Candidate(*key))
                candidate.samples = max(candidate.samples, file.samples)
                candidate.holders[file.index].append(rank)
        candidates = list(by_key.values())

        # An unreadable file has no attempt and no samples. It is sorted with the readable shards of
        # its number, or else first, so that it is reported unless a newer checkpoint is usable.
        samples_by_number = {}
        for candidate in candidates:
            if candidate.attempt:
                samples_by_number[candidate.number] = candidate.samples
        for candidate in candidates:
            if not candidate.attempt:
                candidate.samples = samples_by_number.get(candidate.number, math.inf)

        # Samples come first, because hosts that trained separately have unrelated numbers.
        candidates.sort(key=lambda candidate: (candidate.samples, candidate.number), reverse=True)
        return candidates

    def _is_exact(self, candidate: _Candidate) -> bool:
        """Returns whether every rank can resume from its own shard, without resharding."""
        return len(candidate.holders) == candidate.num_shards == self._group.world_size

    def _describe_conversion(self, candidate: _Candidate) -> list[str]:
        missing = candidate.num_shards - len(candidate.holders)
        ranks = format_count(candidate.num_shards, "rank")
        saved_by = f"checkpoint {candidate.number} was saved by {ranks}"
        if missing:
            return [
                f"{saved_by}, and {missing} of their shards are missing; the run resumes from the "
                "others"
            ]
        # An elastic run saves a single shard, so resharding is its normal case.
        if self._is_exact(candidate) or self._group.is_elastic:
            return []
        return [saved_by]

    def _describe_unreadable(self, candidate: _Candidate) -> list[str]:
        """Returns the problems of the files that may belong to `candidate`, but cannot be read."""
        problems = []
        for rank, files in enumerate(self._files):
            for file in files:
                if not file.problem:
                    continue
                if (file.number, file.num_shards) == (candidate.number, candidate.num_shards):
                    # The index of a single shard does not tell which rank has the file.
                    owner = file.index if file.num_shards > 1 else rank
                    problems.append(f"rank {owner}: {file.problem}")
        return problems

    def _wait_loaded(self, candidate: _Candidate) -> tuple[Shard, list[str]]:
        """Returns this rank's shard of a checkpoint, empty if it is unusable, and any problems."""
        algorithm = self._runtime.algorithm
        is_exact = self._is_exact(candidate)
        unreadable = self._describe_unreadable(candidate)
        # An unreadable file does no harm if another rank has an intact copy.
        is_complete = bool(candidate.attempt) and len(candidate.holders) >= candidate.num_shards
        if unreadable and not is_complete:
            return {}, unreadable
        if not is_exact and not algorithm.shares_run_state:
            problem = (
                f"checkpoints of {algorithm.name} cannot be resharded, so they need all shards and "
                "as many ranks"
            )
            return {}, [problem]

        paths = self._wait_paths(candidate)
        if not paths:
            return {}, [f"rank {self._index}: no rank has sent the shard that it needs"]
        problems: list[str] = []
        try:
            if is_exact:
                shard = next(self._read(paths, problems))
            else:
                shard = self._reshard(candidate, paths, problems)
            return shard, problems
        except ConfigurationError as error:
            # It is not raised, because the other ranks must learn of it and try an older one.
            return {}, [f"rank {self._index}: {error}"]
        finally:
            for path in paths.values():
                if path.parent.name.startswith(RECEIVED_PREFIX):
                    shutil.rmtree(path.parent, ignore_errors=True)

    def _wait_paths(self, candidate: _Candidate) -> dict[int, Path]:
        """Returns a local file for each shard that this rank needs. Receives those it lacks."""
        is_exact = self._is_exact(candidate)
        models = [self._objects["model"]]
        paths = {}
        # `wait_newest` is collective, so all ranks go through all shards that any of them needs.
        for index in self._shards_to_load(candidate):
            offer = self._offer(candidate, index)
            is_wanted = index == self._index or not is_exact
            path = None
            if not is_exact or index not in candidate.holders[index]:
                path = wait_newest(
                    self._group, offer, self._scratch, self._timeout_s, models, is_wanted
                )
            elif is_wanted and offer is not None:  # the only rank that needs the shard has it
                _, path = offer
            if path is not None:
                paths[index] = path
        return paths

    def _shards_to_load(self, candidate: _Candidate) -> list[int]:
        """Returns the indices of all shards, or for resharding, of those on the fullest disk."""
        holders = candidate.holders
        if self._is_exact(candidate):
            return sorted(holders)

        def count_shards(rank: int) -> int:
            return sum(rank in ranks for ranks in holders.values())

        best = max(range(self._group.world_size), key=count_shards)
        return sorted(index for index in holders if best in holders[index])

    def _offer(self, candidate: _Candidate, index: int) -> tuple[int, Path] | None:
        """Returns the samples and the path of shard `index`, if it is on this rank's disk."""
        for file in self._files[self._index]:
            if candidate.contains(file) and file.index == index:
                return file.samples, file.path(self._folder)
        return None

    def _read(self, paths: Mapping[int, Path], problems: list[str]) -> Iterator[Shard]:
        """Loads the shards one at a time, and adds the unhealthy ones to `problems`."""
        for index, path in paths.items():
            if path.parent.name.startswith(RECEIVED_PREFIX):
                shard = load_received(path)
            else:
                shard = load_shard(path)
            if shard["averaging"].get("is_recovering"):
                problems.append(f"rank {index} was recovering")
            elif not is_healthy(shard, self._averaged):
                problems.append(f"rank {index} held NaN or Inf")
            yield shard

    def _reshard(
        self, candidate: _Candidate, paths: Mapping[int, Path], problems: list[str]
    ) -> Shard:
        # All shards together may not fit into memory. They are streamed, and only these small parts
        # of each are kept.
        progress: list[dict[str, Any]] = []
        custom_states: dict[str, list[Any]] = {}
        for name, stateful in self._objects.items():
            if hasattr(stateful, "reshard_state_dict"):
                custom_states[name] = []

        def renumbered() -> Iterator[Shard]:
            for rank, saved in enumerate(self._read(paths, problems)):
                # Resharding needs a complete set, so the shards that exist are presented as one.
                averaging = saved["averaging"]
                averaging["rank"] = rank
                averaging["world_size"] = len(paths)
                progress.append({key: averaging[key] for key in _PROGRESS_KEYS})
                for name in custom_states.keys() & saved.keys():
                    custom_states[name].append(saved[name])
                yield saved

        shards = renumbered()
        shard = self._runtime.reshard_checkpoint(shards)
        for _ in shards:  # all ranks must see the same states, also if one shard was enough
            pass

        for name in custom_states.keys() & shard.keys():
            shard[name] = self._objects[name].reshard_state_dict(custom_states[name], self._index)
        if len(paths) < candidate.num_shards and self._index == 0:
            # The training of the missing ranks is in the mean, so one rank counts their samples.
            loaded_samples = sum(state["samples"] for state in progress)
            shard["averaging"]["samples"] += max(0, int(candidate.samples) - loaded_samples)
        # The states of one node's ranks must not be copied to another node.
        shard.pop("followers", None)
        return shard

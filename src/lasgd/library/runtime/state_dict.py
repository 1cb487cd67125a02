"""Implements `Averaging.state_dict` and `Averaging.load_state_dict`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NotRequired, TypedDict

import torch
from torch import Tensor

from lasgd.library.common.devices import HostCopies
from lasgd.library.common.errors import ConfigurationError
from lasgd.library.common.protocol import Count, Label, PositiveCount, Seconds, require
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core.ranges import count
from lasgd.library.runtime.checkpoint_resharding import (
    check_saved_together,
    is_outlier,
    merge_positions,
)
from lasgd.library.runtime.data.batch_iterator import BatchIterator
from lasgd.library.runtime.engine.averager import Averager
from lasgd.library.runtime.engine.rank_context import RankContext
from lasgd.library.runtime.membership.broadcast import wait_broadcast

VERSION = 2


class _Scalars(TypedDict, total=False):
    """The numbers in a rank's checkpoint that the other ranks need.

    They are left out after a mismatch.
    """

    rank: Count
    local_steps: Count
    samples: Count
    agreed_samples: Count
    elapsed_s: Seconds
    round: Count
    checkpoint: Count
    evaluation: Count
    epochs_done: Count
    is_within_epoch: bool


class _Position(TypedDict, total=False):
    """A result of `SharedData.state`."""

    size: Count
    seed: int
    trained: list[tuple[Count, Count]]


class AveragingState(TypedDict):
    """The result of `AveragingStateSaver.state_dict`."""

    version: Count
    rank: Count
    world_size: PositiveCount
    local_steps: Count
    samples: Count
    agreed_samples: Count
    elapsed_s: Seconds
    round: Count
    checkpoint: Count
    evaluation: Count
    epochs_done: Count
    is_within_epoch: bool
    position: _Position
    layout: Label
    added: list[str]
    is_recovering: bool
    written: list[str]
    residual: NotRequired[Tensor]
    latest_mean: NotRequired[Tensor]


class AveragingStateSaver:
    """Saves and restores one rank's averaging state for checkpoints.

    Only the training thread may use it.
    """

    def __init__(self, context: RankContext, loop: BatchIterator, averager: Averager):
        self._context = context
        self._replica = context.replica
        self._run_state = context.run_state
        self._loop = loop
        self._averager = averager

    def start_state_dict(self, buffers: bool) -> Callable[[], dict[str, Any]]:
        """Takes this rank's counters, the run's progress, and copies of the averaging tensors.

        These `buffers` are the residual, which has the corrections that are not applied yet, and
        the latest mean of all ranks. The result waits for the copies from a GPU, and returns the
        state. Any thread may call it.
        """
        copies = HostCopies()
        tensors = self._copy_buffers(copies) if buffers else self._sparse_reference(copies)
        initial_layout = self._replica.initial_layout
        layout = self._replica.layout
        state = self._progress_state()
        # These are the script's writes to the weights that no round has handled yet.
        writes = self._replica.writes
        written = sorted(writes.pending.copy()) if writes.is_holding else []

        def wait_state() -> dict[str, Any]:
            copies.wait()
            # The layout grows when parameters are unfrozen, but a resumed run has the initial one.
            for name, value in tensors.items():
                if isinstance(value, Tensor) and value.numel() != initial_layout.size:
                    converted = value.new_empty(initial_layout.size)
                    tensors[name] = initial_layout.convert(value, layout.of(value), converted)
            return {**state, "written": written, **tensors}

        return wait_state

    def _progress_state(self) -> dict[str, Any]:
        counters = self._replica.counters
        run_state = self._run_state
        rank = self._context.group.rank
        members = run_state.members
        # Ranks have gaps after membership changes, so the index is saved in place of the rank.
        index = members.index(rank) if rank in members else rank
        samples = counters.samples
        if index == 0:  # the samples of all shards must add up to those of the run
            samples += run_state.membership.departed_samples
        return {
            "version": VERSION,
            "rank": index,
            "world_size": len(members),
            "local_steps": counters.local_steps,
            "samples": samples,
            "agreed_samples": run_state.samples,
            "elapsed_s": run_state.elapsed_s,
            "round": run_state.round,
            "checkpoint": run_state.checkpoint,
            "evaluation": run_state.evaluation,
            **self._loop.state(),
            "layout": self._replica.initial_layout.digest(),
            "added": self._replica.layout.added,
            "is_recovering": not self._replica.is_healthy,
        }

    def _copy_buffers(self, copies: HostCopies) -> dict[str, Any]:
        """Returns copies of the averaging tensors."""
        # Unlike the replica's view of the latest mean, the reference exists from the start.
        reference = self._averager.reference
        timeout_s = self._context.timeout_s
        state = self._replica.wait_state(timeout_s, copies, has_mean=reference is None)
        if reference is not None:
            state["latest_mean"] = self._replica.store.copy_mean(reference, copies)
        return state

    def _sparse_reference(self, copies: HostCopies) -> dict[str, Any]:
        """Returns the latest mean if rounds are sparse, because sending it again would be slow."""
        replica = self._replica
        reference = self._averager.reference
        has_initial_layout = replica.layout is replica.initial_layout
        if reference is None or self._run_state.wire != "sparse" or not has_initial_layout:
            return {}
        # Even a large one is copied, because rounds change it while the checkpoint is written.
        return {"latest_mean": replica.store.copy_mean(reference, copies)}

    def wait_loaded(self, state: dict[str, Any]) -> None:
        """Restores this rank's state, and agrees on the run's progress. Collective."""
        all_scalars, position = self._wait_gather_scalars(state)
        # Shards differ because a slow rank saves a few rounds later, so all ranks take the maximum.
        agreed = {}
        for key in all_scalars[0]:
            agreed[key] = max(scalars[key] for scalars in all_scalars)

        state = self._wait_common_mean(state)
        self._replica.load_state(state)
        writes = self._replica.writes
        if writes.detector is not None:
            writes.detector.accept()  # loading the model is not an external write
            writes.pending.update(state.get("written", ()))

        self._loop.load_state(state | agreed)
        elapsed_s = agreed["elapsed_s"]
        checkpoint = agreed["checkpoint"]
        self._replica.counters.resume(state["local_steps"], state["samples"], checkpoint, elapsed_s)
        samples = sum(scalars["samples"] for scalars in all_scalars)
        samples = self._load_position(position, samples)
        self._run_state.resume(
            agreed["round"], samples, checkpoint, agreed["evaluation"], elapsed_s
        )

    def _wait_common_mean(self, state: dict[str, Any]) -> dict[str, Any]:
        """Returns `state` with the first rank's latest mean, if the run keeps one. Collective.

        The latest mean must be identical on all ranks, but they have saved it in different rounds.
        """
        replica = self._replica
        is_complete = "residual" in state
        if not is_complete:  # it was saved without buffers
            residual = torch.zeros((), dtype=replica.layout.dtype)
            state = state | {"residual": residual.expand(replica.initial_layout.size)}
        # Ranks may have saved different parts, so only the run decides on the collective.
        if replica.latest_mean is None:
            return state

        saved_mean = state.get("latest_mean")
        has_mean = saved_mean is not None and not bool(saved_mean.isnan().all())
        if saved_mean is not None and has_mean:
            latest_mean = saved_mean.to("cpu", copy=True)  # the caller's state must not change
        else:  # the first rank's weights stand in for it
            latest_mean = replica.parameters()
        self._wait_broadcast(latest_mean)
        state = state | {"latest_mean": latest_mean}
        can_compare = is_complete and has_mean
        if can_compare and is_outlier(replica.parameters(), latest_mean, replica.layout):
            state["is_recovering"] = True  # the rank adopts the mean of the others
        return state

    def _wait_broadcast(self, vector: Tensor) -> None:
        wait_broadcast(self._context.group, [vector], self._context.config.start_timeout_s)

    def _load_position(self, position: Mapping[str, Any], samples: int) -> int:
        """Restores the position in a shared dataset.

        Returns the samples that it has, or else `samples`.
        """
        if self._loop.shared is None or "trained" not in position:
            return samples
        self._loop.shared.load_state(position)
        return count(position["trained"])

    def _wait_gather_scalars(
        self, state: dict[str, Any]
    ) -> tuple[list[dict[str, Any]], dict[str, Any]]:
        """Returns the scalars of every rank's state, and their merged position in the dataset.

        Raises ConfigurationError on all ranks on a mismatch.
        """
        mismatch = self._describe_mismatch(state)
        # A rank with a mismatch takes part too, so that all ranks raise the same error.
        scalars = {}
        if not mismatch:
            scalars = {key: state[key] for key in _Scalars.__annotations__}
        timeout_s = self._context.config.start_timeout_s
        return wait_loaded_states(
            self._context.group, mismatch, scalars, state.get("position", {}), timeout_s
        )

    def _describe_mismatch(self, state: dict[str, Any]) -> str:
        """Returns why `state` does not fit this run, or an empty string."""
        group = self._context.group
        expected_values = {
            "version": VERSION,
            "world_size": group.world_size,
            "rank": group.members.index(group.rank),
            "layout": self._replica.layout.digest(),
        }
        for key, expected in expected_values.items():
            if state.get(key) == expected:
                continue
            message = (
                f"rank {group.rank}: this state cannot be resumed: its {key} is "
                f"{state.get(key)!r}, here it is {expected!r}"
            )
            if key in ("world_size", "rank"):
                message += ". Use averaging.reshard_checkpoint(...)"
            return message
        return ""


def wait_loaded_states(
    group: RankGroup,
    mismatch: str,
    scalars: Mapping[str, Any],
    position: Mapping[str, Any],
    timeout_s: float,
) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Returns the `scalars` of all ranks and their merged `position`.

    Raises ConfigurationError for any `mismatch`.
    """
    report = [mismatch, scalars, position]
    reports = group.wait_gather(
        "loaded state", report, timeout_s, schema=tuple[str, _Scalars, _Position]
    )
    mismatches, all_scalars, positions = zip(*reports, strict=True)
    if any(mismatches):
        raise ConfigurationError("; ".join(filter(None, mismatches)))
    # The schema allows missing fields for the sake of mismatches and of runs without a position.
    for rank, (_, rank_scalars, rank_position) in zip(group.members, reports, strict=True):
        is_complete = rank_scalars.keys() == _Scalars.__annotations__.keys()
        if "size" in rank_position:
            is_complete &= rank_position.keys() == _Position.__annotations__.keys()
        require(is_complete, f"rank {rank}", "loaded state", "a field is missing")
    check_saved_together(all_scalars)
    return list(all_scalars), merge_positions(positions)

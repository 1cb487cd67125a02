"""Implements `Averaging.state_dict` and `Averaging.load_state_dict`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypedDict

from torch import Tensor

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.common.protocol import Count, Seconds, require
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
    order: int
    summaries: list[list[float]]
    trained: list[tuple[Count, Count]]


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

    def state_dict(self, buffers: bool) -> dict[str, Any]:
        """Returns this rank's step and sample counts, the run's progress, and copies of the averaging tensors.

        These `buffers` are the residual (averaging corrections not yet applied) and the latest mean
        of all ranks.
        """
        counters = self._replica.counters
        run_state = self._run_state
        rank = self._context.group.rank
        # Ranks have gaps after membership changes, so save the index. The leader adds the samples
        # of departed ranks.
        members = run_state.members
        index = members.index(rank) if rank in members else rank
        tensors = self._tensor_state() if buffers else self._averager.state(copies=False)
        return {
            "version": VERSION,
            "rank": index,
            "world_size": len(members),
            "local_steps": counters.local_steps,
            "samples": counters.samples + (0 if index else run_state.departed_samples),
            "agreed_samples": run_state.samples,
            "elapsed_s": run_state.elapsed_s,
            "round": run_state.round,
            "checkpoint": run_state.checkpoint,
            "evaluation": run_state.evaluation,
            **self._loop.state(),
            "layout": self._replica.initial_layout.digest(),
            "added": self._replica.layout.added,
            "loader_ranks": len(members),
            "is_recovering": not self._replica.is_healthy,
            "written": [] if self._replica.writes is None else self._replica.writes.wait_pending(),
            **tensors,
        }

    def _tensor_state(self) -> dict[str, Any]:
        """Returns the averaging tensors in the initial layout, which a resumed run and all other ranks have too."""
        state = self._replica.wait_state(self._context.timeout_s) | self._averager.state()
        initial = self._replica.initial_layout
        layout = self._replica.layout
        for name, value in state.items():
            if isinstance(value, Tensor) and value.numel() != initial.size:
                state[name] = initial.convert(
                    value, layout.of(value), value.new_empty(initial.size)
                )
        return state

    def wait_loaded(self, state: dict[str, Any]) -> None:
        """Restores this rank's averaging state and agrees with the other ranks on the run's progress.

        Collective.
        """
        all_scalars, position = self._wait_gather_scalars(state)
        # Shards differ because a slow rank saves a few rounds later, so all ranks take the maximum.
        agreed = {key: max(scalars[key] for scalars in all_scalars) for key in all_scalars[0]}
        timeout_s = self._context.config.start_timeout_s
        # saved without buffers: the first rank's weights may stand in for the latest mean
        if "residual" not in state:
            initial = self._replica.initial_layout
            latest = (
                state["latest_mean"].to("cpu", copy=True)
                if "latest_mean" in state
                else self._replica.parameters()
            )
            wait_broadcast(self._context.group, [latest], timeout_s)
            state = state | {
                "residual": latest.new_zeros(()).expand(initial.size),
                "latest_mean": latest,
            }
        elif "latest_mean" in state:
            state = state | {"latest_mean": state["latest_mean"].clone()}
            wait_broadcast(self._context.group, [state["latest_mean"]], timeout_s)
            if is_outlier(self._replica.parameters(), state["latest_mean"], self._replica.layout):
                state = state | {"is_recovering": True}  # the rank adopts the mean of the others
        elif stand_in := self._averager.state():  # saved in fp32, and resumed with compression
            wait_broadcast(
                self._context.group, [self._replica.parameters(stand_in["latest_mean"])], timeout_s
            )
            self._averager.load_state(stand_in)
        self._averager.load_state(state)
        self._replica.load_state(state)
        if (writes := self._replica.writes) is not None:
            writes.accept()
            writes.mark(state.get("written", ()))
        self._loop.load_state(state | agreed)
        elapsed_s = agreed["elapsed_s"]
        checkpoint = agreed["checkpoint"]
        self._replica.counters.resume(state["local_steps"], state["samples"], checkpoint, elapsed_s)
        samples = sum(scalars["samples"] for scalars in all_scalars)
        samples = self._load_position(position, samples)
        self._run_state.resume(
            agreed["round"], samples, checkpoint, agreed["evaluation"], elapsed_s
        )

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
        """Returns the scalars in every rank's checkpoint, and the position in the shared dataset of all together.

        Raises ConfigurationError on all ranks on a mismatch.
        """
        mismatch = self._describe_mismatch(state)
        scalars = {} if mismatch else {key: state[key] for key in _Scalars.__annotations__}
        timeout_s = self._context.config.start_timeout_s
        return wait_loaded_states(
            self._context.group, mismatch, scalars, state.get("position", {}), timeout_s
        )

    def _describe_mismatch(self, state: dict[str, Any]) -> str:
        group = self._context.group
        for key, expected in (
            ("version", VERSION),
            ("world_size", group.world_size),
            ("rank", group.members.index(group.rank)),
            ("layout", self._replica.layout.digest()),
        ):
            if state.get(key) != expected:
                remedy = (
                    ". Use averaging.reshard_checkpoint(...)"
                    if key in ("world_size", "rank")
                    else ""
                )
                return (
                    f"rank {group.rank}: this state cannot be resumed: its {key} is "
                    f"{state.get(key)!r}, here it is {expected!r}{remedy}"
                )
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
    for rank, (_, numbers, place) in zip(group.members, reports, strict=True):
        is_complete = numbers.keys() == _Scalars.__annotations__.keys()
        is_complete &= "size" not in place or place.keys() == _Position.__annotations__.keys()
        require(is_complete, f"rank {rank}", "loaded state", "a field is missing")
    check_saved_together(all_scalars)
    return list(all_scalars), merge_positions(positions)

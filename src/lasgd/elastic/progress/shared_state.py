"""The state of a run of `attach`, which all ranks derive from the same status table.

It adds to `RunState`, the schedule of the rounds, what is needed when ranks have their own speeds,
come and go, and share a budget:

    budget            when the run ends, and its final average        end_plan.py
    membership        who has joined, is leaving or was lost          members.py
    speeds            how much each rank counts                       weighting.py
    sample_schedule   which rank trains on which samples              schedule.py

Between rounds, all members make the same calls, such as `set_members`. A joining rank loads a
member's `state_dict` instead of the tables that it has missed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, TypedDict

import numpy as np
from msgspec import Meta

from lasgd.averaging.agreement.run_state import EndReason, RunState
from lasgd.averaging.compression.controller import ControllerState
from lasgd.averaging.interface.status import (
    RankCounters,
    RankRequestFlags,
    RankStatusField,
    is_requested,
    samples_per_s,
)
from lasgd.averaging.update_rule.hyperparameters import Conditions
from lasgd.averaging.update_rule.scales import MAX_EXPONENT
from lasgd.elastic.progress.end_plan import RunBudget, decide_end, is_too_slow
from lasgd.elastic.progress.members import RunMembership
from lasgd.elastic.progress.ranges import count
from lasgd.elastic.progress.schedule import (
    SampleSchedule,
    ScheduleState,
    check_datasets,
    sampler_reports,
    shared_datasets,
)
from lasgd.elastic.progress.weighting import ShardWeighting, SpeedWeighting
from lasgd.network.messaging.protocol import Amount, Count, Rank, Seconds, require

# A sample count may be negative, like the SAMPLES column of the status header.
_SampleCount = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]


class RunStateDict(TypedDict):
    """The result of `SharedRunState.state_dict`, to which each of its parts adds entries.

    A member sends it to a rank that has missed rounds, which validates it with `check_run_state`.
    The keys belong to the wire format, so changing a key requires a new PROTOCOL_VERSION.
    """

    round: Count
    elapsed_s: Seconds
    step_s: Amount
    samples: _SampleCount
    resumed_samples: Count
    is_local: bool
    members: list[Rank]
    counted: list[tuple[Rank, _SampleCount]]
    changes: list[tuple[Count, list[Rank], list[Rank]]]
    controller: ControllerState
    recent_steps: list[tuple[Rank, Amount, Amount]]
    speeds: list[tuple[Rank, Annotated[float, Meta(ge=1e-9, le=1)]]]
    unhealthy: list[Rank]
    leaving: list[Rank]
    exponents: dict[str, Annotated[int, Meta(ge=-MAX_EXPONENT, le=MAX_EXPONENT)]]
    has_recurring_writes: bool
    sample_schedule: ScheduleState | None
    end: str | None


def check_run_state(state: RunStateDict, sender: str) -> None:
    """Raises MalformedMessageError unless the fields of a `state` from `sender` are consistent."""
    has_valid_end = state["end"] is None or state["end"] in EndReason.__members__
    require(has_valid_end, sender, "the run state", "an unknown end")

    if state["sample_schedule"] is not None:
        defect = SampleSchedule.from_state_dict(state["sample_schedule"]).find_defect()
        require(defect is None, sender, "the run state", str(defect))


class SharedRunState(RunState):
    """The progress, schedule and membership of a run, of which every rank has an equal copy."""

    PARTS = (*RunState.PARTS, "membership", "speeds")
    MEMBERSHIP = RunMembership
    membership: RunMembership

    __slots__ = (
        *("budget", "samples", "resumed_samples", "elapsed_s"),
        *("speeds", "sample_schedule", "shard_weighting"),
    )

    def __init__(
        self,
        world_size: int,
        samples: int | None,
        *schedule: Any,
        seconds: float | None = None,
        weights_by_speed: bool = False,
        weights_by_shard: bool = False,
        **options: Any,
    ):
        """Creates the state of a run that has not started yet. See also `RunState`.

        Args:
            world_size: The initial number of ranks.
            samples: The budget in samples, summed over all ranks. Give either this or `seconds`.
            seconds: The budget in seconds.
            weights_by_speed: Whether slower ranks count less in the mean. All ranks must then apply
                their `conditions`.
            weights_by_shard: Whether `conditions` instead makes all ranks' data count equally. Any
                rank can also request that during the run.
        """
        super().__init__(world_size, *schedule, **options)
        self.budget = RunBudget(samples, seconds)
        self.samples = 0
        """The samples that all ranks together have trained on, as of the latest round."""
        self.resumed_samples = 0
        """The sample count of the checkpoint that the run resumed from; 0 for a new run."""
        self.elapsed_s = 0.0
        """Seconds from the start of the run to the latest step boundary of any rank."""
        self.sample_schedule: SampleSchedule | None = None
        """Which rank trains on which samples, if the ranks share a dataset."""
        self.shard_weighting = ShardWeighting(weights_by_shard)
        """The ranks' learning rate factors, if they are weighted by shard."""
        self.speeds = SpeedWeighting(weights_by_speed)

    # One round

    def _update(self, table: np.ndarray) -> None:
        self.shard_weighting.update(self.members, table)
        if self.shard_weighting.is_enabled:
            self.speeds.disable()
        self.speeds.update(self.members, table)
        self._update_progress(table)
        super()._update(table)
        self.membership.plan_changes(table, has_ended=self.end is not None)

    def _update_progress(self, table: np.ndarray) -> None:
        processed_samples = self.resumed_samples + self.membership.count_samples(table)
        self._update_sample_schedule(table)
        if self.sample_schedule is None:
            self.samples = processed_samples
        else:
            # A repeated sample counts once, so the run ends when all samples have been trained on.
            self.samples = count(self.sample_schedule.trained)
        self.elapsed_s = max(self.elapsed_s, float(table[:, RankStatusField.ELAPSED_S].max()))

    def _update_sample_schedule(self, table: np.ndarray) -> None:
        datasets = shared_datasets(table, self.members)
        if not datasets:
            return
        if len(set(datasets.values())) > 1 and is_requested(table, RankRequestFlags.END):
            # A rank has stopped the run before its first batch, so it has not reported a dataset.
            return
        check_datasets(datasets)
        assert self.sample_schedule is not None
        reports = sampler_reports(table, self.members)
        self.sample_schedule = self.sample_schedule.updated(reports)

    def _step_s(self, table: np.ndarray) -> float:
        return self.speeds.step_s(self.members, table)

    def _remaining_s(self, table: np.ndarray) -> float:
        return self.budget.remaining_s(self.samples, self.elapsed_s, samples_per_s(table))

    def _is_urgent(self, table: np.ndarray) -> bool:
        # A leaving rank has little time to send its progress. But if a rank had no new weights, the
        # round may have to be repeated, and a pause gives that rank time for a step.
        is_leaving = is_requested(table, RankRequestFlags.LEAVING)
        return is_leaving and not is_requested(table, RankRequestFlags.NO_UPDATE)

    def _plan_end(self, table: np.ndarray) -> None:
        # A decided end is final. Unfrozen parameters delay the end, because the final average must
        # include them.
        if self.end is not None or is_requested(table, RankRequestFlags.EXTEND):
            return
        super()._plan_end(table)
        self.end = self.end or decide_end(table, self.progress >= 1)
        if self.has_final_average:
            self.uses_latest_mean = is_too_slow(self.round_format.exact_average_s, self.elapsed_s)

    # Weighting

    @property
    def effective_ranks(self) -> float:
        """The combined speed of the members, in units of the fastest rank's speed."""
        return self.speeds.effective_ranks(self.members)

    def weight(self, rank: int, has_update: bool) -> float:
        """Returns the weight of a rank in the mean, which is 1 for the fastest ranks."""
        return self.speeds.weight(rank, has_update)

    def conditions(self, counters: RankCounters, fragments: int) -> Conditions:
        """Adds the factor by which weighting scales a rank's learning rate. Thread-safe."""
        conditions = super().conditions(counters, fragments)
        if not self.shard_weighting.is_enabled:
            return conditions._replace(lr_scale=self.speeds.lr_scale(counters.rank))
        lr_scale = self.shard_weighting.scale(counters.rank)
        return conditions._replace(lr_scale=lr_scale, is_by_shard=True)

    # Progress

    @property
    def progress(self) -> float:
        """The fraction of the budget that all ranks have used as of the latest round, in [0, 1]."""
        return min(1.0, self.budget.used(self.samples, self.elapsed_s))

    @property
    def expected_samples(self) -> int:
        """The total samples of the run, extrapolated for a time budget; 0 while it is unknown."""
        if self.budget.samples is not None:
            return self.budget.samples
        if not self.progress:
            return 0
        return round(self.samples / self.progress)

    # Training data

    def share_dataset(self, schedule: SampleSchedule) -> None:
        """Lets the rounds divide a dataset among the ranks, starting from `schedule`."""
        self.sample_schedule = schedule

    # Resuming, joining and membership changes

    def resume(self, round_: int, samples: int, elapsed_s: float) -> None:
        """Restores the run's progress from a checkpoint. All ranks must pass the same values."""
        self.round = round_
        self.samples = samples
        self.elapsed_s = elapsed_s
        self.resumed_samples = samples

    def set_members(
        self, members: Sequence[int], some_lack_mean: bool, is_local: bool = False
    ) -> None:
        """Sets the ranks that participate from the next round on.

        All members must call it after the same round. `some_lack_mean` means that some members must
        first receive the whole model, because they have missed rounds or added parameters.
        """
        self.round_format.set_members(is_local=is_local or len(members) == 1)
        self.membership.set_members(members, some_lack_mean, self.round)
        self.scales.are_outdated = False
        # After a loss, ranks may have different parts of the final model, so only an exact final
        # average makes them equal.
        self.uses_latest_mean = False

    def state_dict(self) -> dict[str, Any]:
        """Returns a JSON-serializable `RunStateDict`, for a rank that has missed rounds."""
        state: dict[str, Any] = dict.fromkeys(RunStateDict.__annotations__)  # in the schema's order
        state.update(super().state_dict(), samples=self.samples, elapsed_s=self.elapsed_s)
        state["resumed_samples"] = self.resumed_samples
        if self.sample_schedule is not None:
            state["sample_schedule"] = self.sample_schedule.state_dict()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads another member's `state_dict` on a joining rank. Call it before `set_members`."""
        self.samples = state["samples"]
        self.resumed_samples = state["resumed_samples"]
        self.elapsed_s = state["elapsed_s"]
        if state["sample_schedule"] is None:
            self.sample_schedule = None
        else:
            self.sample_schedule = SampleSchedule.from_state_dict(state["sample_schedule"])
        super().load_state_dict(state)

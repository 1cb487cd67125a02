"""The progress and schedule of a run, which all ranks derive from the same status table.

Besides a fragment of the model, every round all-reduces a status header with one row per member.
Each rank fills its own row and leaves the others zero. The sum is the status table, which gives
every rank every row:

    header = own_header(members, rank, ...)   # this rank's samples, step time, health and requests
    outcome = ...                             # the all-reduce
    run_state.agree(outcome)                  # the same update on every rank

`agree` reads nothing but the table and the state, so all ranks decide the same without a
coordinator. A decision takes effect after the round that has led to it. `SharedRunState` counts
the progress, and leaves each decision to one of its parts:

    membership     who takes part, recovers or leaves                  members.py
    speeds         how much each rank counts                           weighting.py
    pace           when the next round is due                          round_plan.py
    round_format   the round's codec, and which ranks reduce it        round_plan.py
    scales         which parameters are rescaled for compression       scales.py
    writes         what follows from writes to the weights             write_plan.py
    end_plan       when and why the run ends, and its final average    end_plan.py

Ranks may have different systems and versions of Python. Decisions therefore use only operations
that round alike everywhere: `math.fsum` and `math.sqrt`, but not `sum`, `**` or `math.exp`.

Between rounds, all members make the same calls, such as `set_members`. A joining rank loads a
member's `state_dict` instead of the tables that it has missed. Only `end_now` acts on what a
single rank knows.

averaging/interface/status.py defines the columns of the table, and has the functions that read them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal, TypedDict

import numpy as np
from msgspec import Meta

from lasgd.averaging.compression.codecs import Codec
from lasgd.averaging.compression.controller import CommunicationController, ControllerState
from lasgd.averaging.interface import status as header
from lasgd.averaging.interface.rank_counters import RankCounters, RankRequestFlags
from lasgd.averaging.interface.requests import AllReduceResult, FailedResponse
from lasgd.averaging.interface.status import RankStatusField, is_requested
from lasgd.averaging.state.round_plan import RoundFormat, RoundPace
from lasgd.averaging.state.write_plan import WritePlan
from lasgd.averaging.update_rule.hyperparameters import Conditions
from lasgd.averaging.update_rule.scales import MAX_EXPONENT, AgreedScales
from lasgd.elastic.state.end_plan import EndPlan, EndReason, RunBudget
from lasgd.elastic.state.members import RunMembership
from lasgd.elastic.state.ranges import count
from lasgd.elastic.state.schedule import SampleSchedule, ScheduleState, check_datasets
from lasgd.elastic.state.weighting import ShardWeighting, SpeedWeighting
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


__all__ = ["EndReason", "SharedRunState"]

PARTS = (
    "pace",
    "round_format",
    "membership",
    "speeds",
    "scales",
    "writes",
    "end_plan",
)
"""The attributes of `SharedRunState` that hold its parts. `load_state_dict` loads `end_plan` last,
because other threads act on it."""


class SharedRunState:
    """The progress, schedule and membership of a run, of which every rank has an equal copy.

    Any thread may read the attributes, also those of the parts, but only this class and its parts
    assign them. During training, they do so only on the thread that runs the algorithm's rounds.
    """

    # With slots, assigning a part's attribute to this object by mistake raises AttributeError.
    __slots__ = (
        *PARTS,
        *("budget", "round", "samples", "resumed_samples", "elapsed_s"),
        *("sample_schedule", "shard_weighting", "_last_outcome"),
    )

    def __init__(
        self,
        world_size: int,
        samples: int | None,
        steps_per_round: float | Literal["auto"] = 1.0,
        fragments: int = 1,
        seconds: float | None = None,
        wire: str = "fp32",
        model_size: tuple[int, int] = (0, 4),
        is_local: bool = False,
        members: Sequence[int] | None = None,
        weights_by_speed: bool = False,
        weights_by_shard: bool = False,
        speeds: SpeedWeighting | None = None,
    ):
        """Creates the state of a run that has not started yet.

        Args:
            world_size: The initial number of ranks.
            samples: The budget in samples, summed over all ranks. Give either this or `seconds`.
            steps_per_round: The target number of local steps between the starts of two rounds, or
                "auto" to weigh their CPU time against staleness.
            fragments: The number of fragments.
            seconds: The budget in seconds.
            wire: The name of the wire format, or "auto" to adapt it to the link.
            model_size: The number of averaged elements, and the bytes per element.
            is_local: Whether all ranks share a host, in which case the link is not probed.
            members: The `world_size` initial ranks, unless they are numbered from 0 without gaps.
            weights_by_speed: Whether slower ranks count less in the mean. All ranks must then apply
                their `conditions`.
            weights_by_shard: Whether `conditions` instead makes all ranks' data count equally.
            speeds: A rule for the ranks' weights in the mean, which replaces weighting by speed.
        """
        self.budget = RunBudget(samples, seconds)
        self.round = 0
        """The number of completed averaging rounds."""
        self.samples = 0
        """The samples that all ranks together have trained on, as of the latest round."""
        self.resumed_samples = 0
        """The sample count of the checkpoint that the run resumed from; 0 for a new run."""
        self.elapsed_s = 0.0
        """Seconds from the start of the run to the latest step boundary of any rank."""
        self.sample_schedule: SampleSchedule | None = None
        """Which rank trains on which samples, if the ranks share a dataset."""
        self.shard_weighting = ShardWeighting() if weights_by_shard else None
        """The ranks' learning rate factors, if they are weighted by shard."""

        self.membership = RunMembership(members or range(world_size))
        self.speeds = speeds or SpeedWeighting(weights_by_speed)
        self.pace = RoundPace(steps_per_round)
        self.round_format = RoundFormat(
            CommunicationController(wire, fragments, *model_size),
            self.membership,
            self.pace,
            may_compress=wire != "fp32",
            is_local=is_local or world_size == 1,
        )
        self.scales = AgreedScales()
        self.writes = WritePlan()
        self.end_plan = EndPlan()
        self._last_outcome: AllReduceResult | None = None

    # One round

    def agree(self, outcome: AllReduceResult | FailedResponse) -> None:
        """Updates the state from the status that all ranks have sent. Call it after every round.

        A failed round changes nothing. Neither does a second call with the same result, so that
        simulated ranks can share one SharedRunState.
        """
        if isinstance(outcome, FailedResponse) or outcome is self._last_outcome:
            return
        self._last_outcome = outcome
        assert outcome.header is not None
        table = outcome.header.numpy()

        # First, record what the table says about the ranks and the link.
        self.speeds.update(self.members, table)
        self._update_progress(table)
        self._update_pace(table)
        self.round_format.update_senders(table)
        if self.shard_weighting is not None:
            self.shard_weighting.update(self.members, table)
        self.membership.update_health(table, self.round)

        # Then decide what follows from that.
        self._plan_writes_and_scales(table)
        self._plan_end(table)
        self.membership.plan_changes(table, has_ended=self.end is not None)

    def _update_progress(self, table: np.ndarray) -> None:
        self.round += 1
        processed_samples = self.resumed_samples + self.membership.count_samples(table)
        self._update_sample_schedule(table)
        if self.sample_schedule is None:
            self.samples = processed_samples
        else:
            # A repeated sample counts once, so the run ends when all samples have been trained on.
            self.samples = count(self.sample_schedule.trained)
        self.elapsed_s = max(self.elapsed_s, float(table[:, RankStatusField.ELAPSED_S].max()))

    def _update_sample_schedule(self, table: np.ndarray) -> None:
        datasets = header.shared_datasets(table, self.members)
        if not datasets:
            return
        if len(set(datasets.values())) > 1 and is_requested(table, RankRequestFlags.END):
            # A rank has stopped the run before its first batch, so it has not reported a dataset.
            return
        check_datasets(datasets)
        assert self.sample_schedule is not None
        reports = header.sampler_reports(table, self.members)
        self.sample_schedule = self.sample_schedule.updated(reports)

    def _update_pace(self, table: np.ndarray) -> None:
        """Adapts the format to the link, and decides when the next round is due."""
        step_s = self.speeds.step_s(self.members, table)
        local_steps = float(table[:, RankStatusField.LOCAL_STEPS].max())
        ranks = self.speeds.effective_ranks(self.members)
        self.pace.adapt_to_cost(ranks, header.round_cpu_steps(table), local_steps)
        self.round_format.adapt_to_link(table, step_s)

        # After a pause, routers that limit the rate pass a burst at full speed. That would make a
        # link that is being measured look faster than it is.
        is_measuring = bool(step_s) and self.round_format.is_measuring_link
        # A leaving rank has little time to send its progress, so rounds do not pause. But if a rank
        # had no new weights, the round may have to be repeated (elastic/membership/manager.py).
        # The pause then gives that rank time for a step.
        is_leaving = is_requested(table, RankRequestFlags.LEAVING)
        is_urgent = is_leaving and not is_requested(table, RankRequestFlags.NO_UPDATE)

        samples_per_s = header.samples_per_s(table)
        remaining_s = self.budget.remaining_s(self.samples, self.elapsed_s, samples_per_s)
        may_pause = not (is_measuring or is_urgent)
        self.pace.update(step_s, header.previous_round_s(table), remaining_s, may_pause)

    def _plan_writes_and_scales(self, table: np.ndarray) -> None:
        membership = self.membership
        self.writes.update(table, self.members)
        if self.writes.has_leader_written:
            # Rounds in fp32 carry the leader's weights to the other ranks.
            membership.some_lack_mean = True
        # Ranks that are recovering, lack the latest mean or have written need ordinary rounds.
        is_busy = membership.unhealthy or membership.some_lack_mean
        is_compressed = self.round_format.controller.codec is not None
        may_rescale = is_compressed and not is_busy and self.writes.leader is None
        self.scales.are_outdated = may_rescale and is_requested(table, RankRequestFlags.RESCALE)

    def _plan_end(self, table: np.ndarray) -> None:
        # A decided end is final. Unfrozen parameters delay the end, because the final average must
        # include them.
        if self.end is not None or is_requested(table, RankRequestFlags.EXTEND):
            return
        self.end_plan.decide(table, self.progress >= 1)
        if self.has_final_average:
            self.end_plan.limit_final_average(self.round_format.exact_average_s, self.elapsed_s)

    # The next round

    @property
    def members(self) -> Sequence[int]:
        """The participating ranks, in ascending order. Each has one row in the header."""
        return self.membership.members

    @property
    def world_size(self) -> int:
        """The current number of ranks."""
        return len(self.members)

    @property
    def pause_s(self) -> float:
        """The minimum pause in seconds between the end of the latest round and the next round."""
        return self.pace.pause_s

    @property
    def local_steps_between_rounds(self) -> int:
        """`steps_per_round` as a positive integer, for algorithms that count their local steps."""
        return max(1, round(self.pace.steps_per_round))

    @property
    def codec(self) -> Codec | None:
        """The codec of the next round, or None for fp32."""
        return self.round_format.codec

    @property
    def wire(self) -> str:
        """The name of the next round's wire format."""
        codec = self.codec
        return "fp32" if codec is None else codec.name

    # Progress and the end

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

    @property
    def end(self) -> EndReason | None:
        """Why the run has ended, or None while it continues."""
        return self.end_plan.reason

    @property
    def has_final_average(self) -> bool:
        """Whether the run has ended in a way after which all ranks compute the final average."""
        return self.end_plan.has_final_average

    def end_now(self, reason: EndReason) -> None:
        """Ends the run on this rank, for a reason that no status table shows."""
        self.end_plan.reason = reason

    # Training data

    def share_dataset(self, schedule: SampleSchedule) -> None:
        """Lets the rounds divide a dataset among the ranks, starting from `schedule`."""
        self.sample_schedule = schedule

    def conditions(self, counters: RankCounters, fragments: int) -> Conditions:
        """Returns what the update rule needs to know about the run and a rank. Thread-safe.

        `fragments` is their actual number, which in a tiny model is below the requested one.
        """
        lr_scale = self.speeds.lr_scale(counters.rank)
        if self.shard_weighting is not None:
            lr_scale = self.shard_weighting.scale(counters.rank)
        return Conditions(
            ranks=self.speeds.effective_ranks(self.members),
            members=self.world_size,
            cycle_steps=max(1.0, fragments * self.round_format.round_steps),
            is_sparse=self.round_format.is_sparse,
            lr_scale=lr_scale,
            is_by_shard=self.shard_weighting is not None,
            clipping=counters.clipping,
            outer_momentum=0.0 if self.writes.are_recurring else None,
            written=counters.written_parameters,
        )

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
        self.end_plan.require_exact_average()

    def state_dict(self) -> dict[str, Any]:
        """Returns a JSON-serializable `RunStateDict`, for a rank that has missed rounds."""
        state: dict[str, Any] = dict.fromkeys(RunStateDict.__annotations__)  # in the schema's order
        state.update(round=self.round, samples=self.samples, elapsed_s=self.elapsed_s)
        state["resumed_samples"] = self.resumed_samples
        if self.sample_schedule is not None:
            state["sample_schedule"] = self.sample_schedule.state_dict()
        for name in PARTS:
            state.update(getattr(self, name).state_dict())
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads another member's `state_dict` on a joining rank. Call it before `set_members`."""
        self.round = state["round"]
        self.samples = state["samples"]
        self.resumed_samples = state["resumed_samples"]
        self.elapsed_s = state["elapsed_s"]
        if state["sample_schedule"] is None:
            self.sample_schedule = None
        else:
            self.sample_schedule = SampleSchedule.from_state_dict(state["sample_schedule"])
        for name in PARTS:
            getattr(self, name).load_state_dict(state)

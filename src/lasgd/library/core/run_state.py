"""The progress and schedule of a run, which all ranks derive from the same status table.

Besides a fragment of the model, every round all-reduces a status header with one row per member.
Each rank fills its own row and leaves the others zero, so the sum gives every rank every row:

    header = run_state.header(rank, ...)   # this rank's samples, step time, health and requests
    outcome = ...                          # the all-reduce
    run_state.agree(outcome)               # the same update on every rank

All decisions are pure functions of these tables, and are therefore equal on all ranks without a
coordinator: when the next round is due, its wire format and fragment count, when to checkpoint or
evaluate, and when to finish. A decision takes effect after the round that has led to it.

A joining rank loads a member's `state_dict` instead of the tables that it has missed.

status_header.py defines the columns, and status_table.py has the functions that read them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass
from enum import Enum
from typing import Annotated, Any, Literal, TypedDict

import numpy as np
import torch
from msgspec import Meta
from torch import Tensor

from lasgd.library.common.errors import ConfigurationError
from lasgd.library.common.protocol import Amount, Count, Rank, Seconds, require
from lasgd.library.core import status_table
from lasgd.library.core.algorithm_requests import AllReduceResult, FailedResponse
from lasgd.library.core.codecs import Codec, find_codec
from lasgd.library.core.communication_controller import (
    QUANTIZE_STEPS,
    CommunicationController,
    ControllerState,
    find_controller_defect,
)
from lasgd.library.core.ranges import count
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica_health import Health
from lasgd.library.core.sample_schedule import SampleSchedule, ScheduleState, check_datasets
from lasgd.library.core.shard_weighting import ShardWeighting
from lasgd.library.core.status_header import (
    HEADER_COLUMNS,
    RankRequestFlags,
    RankStatusField,
    flags_by_rank,
    full_row,
)
from lasgd.library.core.status_table import has_health, has_mean, is_requested
from lasgd.library.core.tensor_survey import UNIFORM, SurveyResult, TensorTreatment, TreatmentState
from lasgd.library.core.upload_shares import MAX_PERIOD, UploadShares


class EndReason(Enum):
    """The reason why a training run ended."""

    SAMPLES = "the budget of samples or seconds is reached"
    LEFT = "every rank has left"
    STOP = "a rank requested an early stop"
    DIVERGED = "every rank holds NaN or Inf"
    DEPARTED = "this rank has left, and the others continue"
    EARLY = "a rank requested an early stop with a final average"


@dataclass(frozen=True)
class HealthIncident:
    """Records that `rank` became unhealthy in `round`, and began to recover from the mean."""

    rank: int
    round: int
    health: Health = Health.NOT_FINITE


@dataclass(frozen=True)
class MembershipChange:
    """Records which ranks joined the run and which were lost after `round`."""

    round: int
    joined: tuple[int, ...]
    lost: tuple[int, ...]


UNLIMITED_SAMPLES = 10**15
"""The budget of a run whose end only its program knows."""

INITIAL_ROUND_INTERVAL_S = 0.05
"""The seconds between rounds until some rank has measured its step time."""

MAX_ROUND_INTERVAL_S = 30.0
"""The maximum seconds between rounds, unless one local step takes longer. Lost ranks, stop requests
and the end of the run are only detected in rounds."""

FIRST_CHECKPOINT_S = 15.0
"""The seconds until the first time-based checkpoint. The interval then doubles up to
`checkpoint_every_s`."""

END_SHARE = 0.04
"""The end of a run with sparse rounds may take this share of the run's duration."""

MIN_END_S = 2.0
"""It may always take this many seconds, however short the run is."""

MAX_FLUSH_CYCLES = 16
"""If an exact final average would take longer, up to this many sparse cycles replace it."""

MAX_DEPARTURE_S = 20.0
"""The time in which a rank that leaves a run with sparse rounds sends the rest of its progress.
Most clouds announce a preemption at least 30 seconds ahead."""

BUFFER_SHARE = 0.2
"""Sparse rounds spend this share of their payload on the model's uncompressed buffers."""

MIN_BUFFER_COST_ROUNDS = 3
"""Buffers take two more collectives, so even small ones count as the payload of this many
rounds."""

FULL_SHARE = 0.999
"""A share of the ranks from which all of them count as included, despite rounding errors."""

# It may be negative, like the SAMPLES column of the status header.
_SampleCount = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]


class _SharedAttributes(TypedDict):
    """The attributes of SharedRunState that a joining rank copies unchanged from a member."""

    round: Count
    elapsed_s: Seconds
    due_s: Amount
    round_interval_s: Amount
    checkpoint: Count
    durable_checkpoint: Count
    evaluation: Count
    samples: _SampleCount
    is_aborted: bool
    allows_parts: bool
    _passed_checkpoints: Count
    _checkpoint_due_s: Annotated[float, Meta(ge=0)]  # infinite without time-based checkpoints
    buffer_debt_bytes: Amount
    sends_buffers: bool
    _is_local: bool
    _has_time_for_dense_cycle: bool


class RunStateDict(_SharedAttributes):
    """The result of `SharedRunState.state_dict`.

    One from another rank must also pass `check_run_state`.
    """

    members: list[Rank]
    counted: list[tuple[Rank, _SampleCount]]
    changes: list[tuple[Count, list[Rank], list[Rank]]]
    controller: ControllerState
    shares: list[tuple[Rank, Annotated[int, Meta(ge=1, le=MAX_PERIOD)], Seconds]]
    unhealthy: list[Rank]
    leaving: list[Rank]
    treatment: TreatmentState
    sample_schedule: ScheduleState | None
    end: str | None


def check_run_state(state: RunStateDict, sender: str) -> None:
    """Raises MalformedMessageError unless the fields of a `state` from `sender` are consistent."""
    has_valid_end = state["end"] is None or state["end"] in EndReason.__members__
    require(has_valid_end, sender, "the run state", "an unknown end")

    defect = find_controller_defect(state["controller"])
    if defect is None and state["sample_schedule"] is not None:
        defect = SampleSchedule.from_state_dict(state["sample_schedule"]).find_defect()
    require(defect is None, sender, "the run state", str(defect))


class SharedRunState:
    """The progress, schedule and membership of a run, identical on all ranks.

    Any thread may read the attributes, but only the methods change them. Every round calls `header`
    before its all-reduce, and `agree` after it.
    """

    def __init__(
        self,
        world_size: int,
        samples: int | None,
        steps_per_round: float = 1.0,
        fragments: int | Literal["auto"] = 1,
        evaluations: int = 0,
        checkpoints: int = 0,
        checkpoint_every_s: float = 0.0,
        seconds: float | None = None,
        min_fragments: int = 1,
        wire: str = "fp32",
        model_size: tuple[int, int] = (0, 4),
        is_local: bool = False,
        members: Sequence[int] | None = None,
        sample_schedule: SampleSchedule | None = None,
    ):
        """Creates the state of a run that has not started yet.

        Args:
            world_size: The initial number of ranks.
            samples: The budget in samples, summed over all ranks. Give either this or `seconds`.
            steps_per_round: The target number of local steps between the starts of two rounds.
            fragments: The number of fragments, or "auto" to adapt it to the link.
            evaluations: The number of equal intervals of the budget. An evaluation becomes due at
                the end of each but the last.
            checkpoints: The same for checkpoints.
            checkpoint_every_s: If not 0, a checkpoint also becomes due after this long without
                one, and sooner early in the run.
            seconds: The budget in seconds.
            min_fragments: The fewest fragments that "auto" chooses for dense rounds.
            wire: The name of the wire format, or "auto" to adapt it to the link.
            model_size: The number of averaged elements, and the bytes of one.
            is_local: Whether all ranks share a host, in which case the link is not probed.
            members: The `world_size` initial ranks, unless they are numbered from 0 without gaps.
            sample_schedule: The schedule of a shared dataset, if it is known already.
        """
        if (samples is None) == (seconds is None):
            raise ConfigurationError(
                "the budget is either a number of samples or one of seconds; give one of the two"
            )

        # Progress
        self.budget = samples
        self.budget_s = seconds
        self.round = 0
        """The number of completed averaging rounds."""
        self.samples = 0
        """The samples that all ranks together have trained on, as of the latest round."""
        self.resumed_samples = 0
        """The sample count of the checkpoint that the run resumed from; 0 for a new run."""
        self.elapsed_s = 0.0
        """Seconds from the start of the run to the latest step boundary of any rank."""
        self.end: EndReason | None = None
        """Why the run has ended, or None while it continues."""
        self.is_aborted = False
        """True if a rank has stopped the run because of an error in its script."""
        self.flush_cycles = 0
        """If not 0, this many sparse cycles and the latest mean replace the exact final average."""

        # Checkpoints and evaluations
        self.checkpoint = 0
        """The number of the newest checkpoint that is due; 0 before the first."""
        self.durable_checkpoint = 0
        """Every rank has this checkpoint or a newer one on disk, free of NaN and Inf."""
        self.evaluation = 0
        """The number of the newest evaluation that is due; 0 before the first."""
        self._checkpoints = checkpoints
        self._evaluations = evaluations
        self._passed_checkpoints = 0  # without those that a timer or a stop request has added
        self._checkpoint_every_s = checkpoint_every_s or math.inf
        self._checkpoint_due_s = self._next_checkpoint_s()

        # Membership and health
        self.members: Sequence[int] = members or range(world_size)
        """The participating ranks, in ascending order. Each has one row in the header."""
        self.changes: list[MembershipChange] = []
        """The history of ranks joining and leaving the run."""
        self.health_incidents: list[HealthIncident] = []
        self.departed_samples = 0
        """The total samples processed by ranks that are no longer members."""
        self.change_due = False
        """True if the group must be reconfigured before the next round, as ranks join or leave."""
        self.extension_due = False
        """True if unfrozen parameters must be added to the flat vector before the next round."""
        self.has_joining_ranks = False
        """True while some members lack the latest mean, after missed rounds or new parameters."""
        self.transfers_mean = False
        """True if those members receive it outside the rounds, which can then stay compressed."""
        self._member_samples: Any = ()  # the samples of each member, as of the latest round
        self._departed: dict[int, int] = {}  # the samples of former members, by rank
        self._unhealthy: frozenset[int] = frozenset()
        # These members have taken their last step, and send their progress before they leave.
        self._leaving: frozenset[int] = frozenset()
        self._has_time_for_dense_cycle = False

        # The pace of rounds
        self.steps_per_round = steps_per_round
        self.round_interval_s = INITIAL_ROUND_INTERVAL_S
        """The target time in seconds between the starts of two consecutive rounds."""
        self.due_s = 0.0
        """The minimum pause in seconds between the end of the latest round and the next round."""
        self._step_s = 0.0
        # The compression of the round whose duration the next header reports. It is 0 if that
        # duration says nothing about the current group.
        self._size_ratio = 0.0

        # What rounds send
        self.controller = CommunicationController(wire, fragments, min_fragments, *model_size)
        self.may_compress = wire != "fp32"
        self.shares = UploadShares()
        """The ranks with a thin uplink."""
        self.allows_parts = True
        """Whether they may send only parts of their update, which would bias weighting by shard."""
        self.buffer_debt_bytes = 0.0
        """By how much the model's buffers have exceeded their share of sparse rounds."""
        self.sends_buffers = True
        """Whether the current sparse cycle includes the buffers."""
        self.updating_share = 1.0
        """The fraction of the ranks that sent new weights in the latest round."""
        self._without_update: frozenset[int] = frozenset()  # they sent the latest mean instead

        # Training data
        self.sample_schedule = sample_schedule
        """Which rank trains on which samples, if the ranks share a dataset."""
        self.shard_weighting: ShardWeighting | None = None
        """The ranks' learning rate factors, if they may have different data."""

        # External writes and surveys
        self.treatment = UNIFORM
        """How individual tensors are averaged."""
        self.awaits_writes = False
        """True while averaging pauses until all ranks have made an external write."""
        self.survey_due = False
        """True if the next round is a survey."""
        self.partial_writes: list[str] = []
        """The tensors that only some of the ranks had written to, as of the latest survey."""

        # The header is allocated on first use, because some algorithms never communicate.
        self._header: Tensor | None = None
        self._last_outcome: AllReduceResult | None = None

        self._is_local = is_local or world_size == 1
        if not self._is_local:
            self.controller.probe()

    # Before the first round

    def share_dataset(self, schedule: SampleSchedule) -> None:
        """Lets the rounds divide a dataset among the ranks, starting from `schedule`."""
        self.sample_schedule = schedule

    def track_shards(self, is_active: bool) -> ShardWeighting:
        """Creates and returns the `shard_weighting`, which every round then updates.

        Unless it `is_active`, it has no effect until a rank requests weighting by shard.
        """
        self.shard_weighting = ShardWeighting(is_active=is_active)
        return self.shard_weighting

    # Progress

    @property
    def world_size(self) -> int:
        """The current number of ranks."""
        return len(self.members)

    @property
    def progress(self) -> float:
        """The fraction of the budget that all ranks have used as of the latest round, in [0, 1]."""
        return min(1.0, self._used_budget())

    @property
    def samples_by_rank(self) -> dict[int, int]:
        """The samples that each current or former member has processed, including repeated ones."""
        # There are no counts before the first round, so the lengths may differ.
        current = dict(zip(self.members, map(int, self._member_samples), strict=False))
        return self._departed | current

    @property
    def expected_samples(self) -> int:
        """The total samples of the run, extrapolated for a time budget; 0 while it is unknown."""
        if self.budget == UNLIMITED_SAMPLES:
            return 0
        if self.budget is not None:
            return self.budget
        if not self.progress:
            return 0
        return round(self.samples / self.progress)

    @property
    def expected_transfers(self) -> float:
        """How often the link could carry the uncompressed model during the whole run.

        It is infinite while that is unknown, and unless rounds are sparse.
        """
        transfer_s = self.controller.times.transfer * self._step_s
        if self.wire != "sparse" or self.controller.is_probing or not transfer_s:
            return math.inf
        if not self.progress or self.budget == UNLIMITED_SAMPLES:
            return math.inf
        run_s = self.elapsed_s / self.progress
        return run_s / transfer_s

    @property
    def has_final_average(self) -> bool:
        """Whether the run has ended in a way after which all ranks compute the final average."""
        return self.is_aborted or self.end in (EndReason.SAMPLES, EndReason.LEFT, EndReason.EARLY)

    @property
    def needs_leaving_ranks(self) -> bool:
        """Whether some ranks stay, and all of them still need the model from those that leave."""
        staying = set(self.members) - self._leaving
        return bool(staying) and staying <= self._unhealthy

    def lr_scale(self, rank: int) -> float | None:
        """Returns the factor of a rank's learning rate, or None without weighting by shard."""
        if self.shard_weighting is None:
            return None
        return self.shard_weighting.scale(rank)

    # What the next round sends

    @property
    def local_steps_between_rounds(self) -> int:
        """`steps_per_round` as a positive integer, for algorithms that count their local steps."""
        return max(1, round(self.steps_per_round))

    @property
    def fragments(self) -> int:
        """The number of fragments from the next cycle on."""
        return self.controller.fragments

    @property
    def codec(self) -> Codec | None:
        """The codec of the next round, or None for fp32."""
        if self.has_joining_ranks and not self.transfers_mean:
            # Compressed rounds send differences from the latest mean, which these ranks lack.
            return None
        if self._leaving and self._has_time_for_dense_cycle and self.controller.wire == "sparse":
            # Sparse rounds would leave most of the progress of the leaving ranks behind.
            return find_codec("int8")
        return self.controller.codec

    @property
    def wire(self) -> str:
        """The name of the next round's wire format."""
        codec = self.codec
        return "fp32" if codec is None else codec.name

    @property
    def periods(self) -> list[int]:
        """The `RoundShares.periods` of the next round: 0 for each member that reduces a chunk."""
        periods = [self.shares.periods.get(rank, 0) for rank in self.members]

        # The compression error of a chunk's mean stays with the chunk's owner. These ranks would
        # lose it or hold it back, so they own no chunk.
        without_chunk = set(self._leaving)
        if self.wire == "sparse":
            without_chunk |= self._unhealthy | self._without_update
        if without_chunk:
            adjusted = list(periods)
            for row, rank in enumerate(self.members):
                if rank in self._leaving:
                    adjusted[row] = 1  # it sends everything, even over a thin uplink
                elif rank in without_chunk:
                    adjusted[row] = max(1, periods[row])
            # At least one member has to reduce.
            if 0 in adjusted:
                periods = adjusted

        if not self.allows_parts:
            return [min(1, period) for period in periods]
        return periods

    # One round

    def header(
        self,
        rank: int,
        counters: RankCounters,
        weight: float,
        health: Health,
        round_s: float,
        num_fragments: int,
    ) -> Tensor:
        """Returns the status header for the next all-reduce, with only this rank's row filled.

        `round_s` and `num_fragments` are the duration and the fragment count of the previous round.
        The next call overwrites the returned tensor.
        """
        if self._header is None:
            self._header = torch.zeros(self.world_size, HEADER_COLUMNS, dtype=torch.float64)
        # NumPy holds the GIL. PyTorch releases it in every operation, and on a machine with more
        # busy threads than cores the communicator would wait milliseconds to get it back.
        table = self._header.numpy()
        table.fill(0.0)
        table[self.members.index(rank)] = full_row(counters, weight, health, round_s, num_fragments)
        return self._header

    def agree(self, outcome: AllReduceResult | FailedResponse) -> None:
        """Updates the state from the status that all ranks have sent in a round.

        A failed round changes nothing. Neither does a second call with the same result, so that
        simulated ranks can share one SharedRunState.
        """
        if isinstance(outcome, FailedResponse) or outcome is self._last_outcome:
            return
        self._last_outcome = outcome
        assert outcome.header is not None
        table = outcome.header.numpy()

        self._update_progress(table)
        # This needs the codec of the round that has just ended, so it precedes every update that
        # affects `codec`.
        self._update_pace(table)
        self._update_shares(table)
        # Leaving ranks affect `codec`, but the end of the run is planned without them.
        self._leaving = frozenset()
        self._update_senders(table)
        if self.shard_weighting is not None:
            self.shard_weighting.update(self.members, table)
        if is_requested(table, RankRequestFlags.NO_PAUSE) and not self._without_update:
            self.due_s = 0.0
        self._update_milestones()
        self._update_health(table)
        self._plan_survey(table)
        self._plan_end(table)
        if self.end is None:
            self._update_leaving(table)
        self.change_due = self.end is None and _needs_membership_change(table)

    def count_sparse_round(self, payload_bytes: int, buffer_bytes: int, ends_cycle: bool) -> None:
        """Counts a completed sparse round, and decides whether the next cycle includes buffers."""
        cost_bytes = 0
        if buffer_bytes:
            cost_bytes = max(buffer_bytes, MIN_BUFFER_COST_ROUNDS * payload_bytes)
        debt_bytes = self.buffer_debt_bytes + cost_bytes - BUFFER_SHARE * payload_bytes
        self.buffer_debt_bytes = max(0.0, debt_bytes)
        if ends_cycle:
            self.sends_buffers = not self.buffer_debt_bytes

    def update_locally(self, counters: RankCounters) -> None:
        """Updates the progress and the end of a run whose ranks never communicate."""
        if self.end is not None:
            return
        self.samples = counters.samples * self.world_size
        self.elapsed_s = counters.elapsed_s
        self._update_milestones()
        if counters.wants_stop:
            self.checkpoint += 1
            self.end = EndReason.STOP
        elif counters.has_left:
            self.end = EndReason.LEFT
        elif self._used_budget() >= 1:
            self.end = EndReason.SAMPLES
        elif counters.wants_finish:
            self.end = EndReason.EARLY

    def diverge(self) -> None:
        """Ends the run because no rank had finite values to contribute to the final average."""
        self.end = EndReason.DIVERGED

    def depart(self) -> None:
        """Ends the run on this rank only, while the other ranks continue."""
        self.end = EndReason.DEPARTED

    def finish_extension(self) -> None:
        """Records that all members have added the unfrozen parameters to the flat vector."""
        self.extension_due = False
        # No rank has a latest mean of the new parameters, so all have to catch up as after a join.
        self.has_joining_ranks = True

    # Surveys and external writes

    def record_survey(self, result: SurveyResult) -> None:
        """Adopts the treatment of tensors on which a survey has agreed."""
        self.treatment = result.treatment
        all_ranks = FULL_SHARE * self.updating_share
        self.partial_writes = [name for name, share in result.written.items() if share < all_ranks]

    def reset_factors(self, rank: int, survey: AllReduceResult) -> tuple[float, float]:
        """Returns the factors of a rank's parameters and buffers in the reset after a `survey`.

        They turn the weighted mean into the mean of the parameters over the ranks that have an
        update, and into the buffers of the first rank that has written.
        """
        assert survey.header is not None
        table = survey.header.numpy()
        row = self.members.index(rank)
        weights = table[:, RankStatusField.WEIGHT]
        updating_weights = weights * ~flags_by_rank(table, RankRequestFlags.NO_UPDATE)
        is_writer = flags_by_rank(table, RankRequestFlags.WRITES) & (weights > 0)
        if not (is_writer.any() and updating_weights.any()):
            return 1.0, 1.0

        total_weight = float(weights.sum())
        parameter_factor = 0.0
        if updating_weights[row]:
            parameter_factor = total_weight / float(updating_weights.sum())
        first_writer = is_writer.argmax().item()
        buffer_factor = total_weight if row == first_writer else 0.0
        return parameter_factor, buffer_factor

    def finish_reset(self) -> None:
        """Resumes ordinary rounds after the written tensors have been averaged."""
        self.awaits_writes = False
        self.survey_due = False

    # Resuming, joining and membership changes

    def resume(
        self, round_: int, samples: int, checkpoint: int, evaluation: int, elapsed_s: float = 0.0
    ) -> None:
        """Restores the run's progress from a checkpoint. All ranks must pass the same values."""
        self.round = round_
        self.samples = samples
        self.elapsed_s = elapsed_s
        self.resumed_samples = samples
        self.checkpoint = checkpoint
        self.evaluation = evaluation
        self.durable_checkpoint = checkpoint
        if self._evaluations:
            # The run may resume with a larger budget, of which fewer intervals have passed.
            self.evaluation = min(evaluation, self._completed_intervals(self._evaluations))
        self._passed_checkpoints = self._completed_intervals(self._checkpoints)
        self._checkpoint_due_s = self._next_checkpoint_s()

    def set_durable_checkpoint(self, number: int) -> None:
        """Records which checkpoint all ranks have on disk, after the run has resumed."""
        self.durable_checkpoint = number

    def require_membership_change(self) -> None:
        """Makes the members resynchronize before the next round, as a rank was lost outside one."""
        self.change_due = True

    def plan_mean_transfer(self, has_senders: bool) -> None:
        """Decides whether the ranks that lack the latest mean receive it outside the rounds.

        `has_senders` means that some members have that mean, and a connection to send it over.
        """
        # `wire` depends on `transfers_mean`, which must therefore be set before it is read.
        self.transfers_mean = has_senders and self.end is None
        if self.wire == "fp32":  # such rounds carry the whole mean themselves
            self.transfers_mean = False

    def state_dict(self) -> dict[str, Any]:
        """Returns the state in a JSON-serializable form, for a rank that has missed rounds."""
        sample_schedule = None
        if self.sample_schedule is not None:
            sample_schedule = self.sample_schedule.state_dict()
        attributes = {name: getattr(self, name) for name in _SharedAttributes.__annotations__}
        return attributes | {
            "members": list(self.members),
            "counted": list(self.samples_by_rank.items()),
            "changes": [astuple(change) for change in self.changes],
            "controller": self.controller.state_dict(),
            "shares": self.shares.state_dict(),
            "unhealthy": sorted(self._unhealthy),
            "leaving": sorted(self._leaving),
            "treatment": self.treatment.state_dict(),
            "sample_schedule": sample_schedule,
            "end": None if self.end is None else self.end.name,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads another member's `state_dict` on a joining rank. Call it before `set_members`."""
        for name in _SharedAttributes.__annotations__:
            setattr(self, name, state[name])

        # This includes the members until `set_members` separates them from the former ones.
        self._departed = dict(map(tuple, state["counted"]))
        self.members = tuple(state["members"])
        self._member_samples = [self._departed.get(rank, 0) for rank in self.members]
        self.changes = [
            MembershipChange(round_, tuple(joined), tuple(lost))
            for round_, joined, lost in state["changes"]
        ]
        self._unhealthy = frozenset(state["unhealthy"])
        self._leaving = frozenset(state["leaving"])
        self.shares = UploadShares(state["shares"])
        if state["sample_schedule"] is None:
            self.sample_schedule = None
        else:
            self.sample_schedule = SampleSchedule.from_state_dict(state["sample_schedule"])
        self.treatment = TensorTreatment.from_state_dict(state["treatment"])
        self.end = EndReason[state["end"]] if state["end"] else None
        self.controller.load_state_dict(state["controller"])

    def set_members(
        self, members: Sequence[int], has_joining_ranks: bool, is_local: bool = False
    ) -> None:
        """Sets the ranks that participate from the next round on.

        All of them must call it after the same round. `has_joining_ranks` means that some of them
        have missed rounds, and must first receive the whole model.
        """
        # The samples of lost ranks remain counted.
        counts = self.samples_by_rank
        self._departed = {rank: samples for rank, samples in counts.items() if rank not in members}
        self.departed_samples = sum(self._departed.values())

        joined = tuple(sorted(set(members) - set(self.members)))
        lost = tuple(sorted(set(self.members) - set(members)))
        if joined or lost:
            self.changes.append(MembershipChange(self.round, joined, lost))

        # Rounds within one host have not measured the link that the run uses from now on.
        was_local = self._is_local
        self._is_local = is_local or len(members) == 1
        if was_local and not self._is_local:
            self.controller.probe()

        # Other threads pair these two by position, so both are computed before either changes.
        new_members = tuple(members)
        member_samples = [counts.get(rank, 0) for rank in members]
        self.members = new_members
        self._member_samples = member_samples
        self._header = None  # it has one row per member
        self.has_joining_ranks = has_joining_ranks

        # Forget what the previous group has planned or measured.
        self.change_due = False
        self.extension_due = False
        self.awaits_writes = False
        self.survey_due = False
        self._without_update = frozenset()
        self.shares.set_members(members)
        self._leaving = self._leaving.intersection(members)
        self._size_ratio = 0.0
        # After a loss, ranks may have different parts of the final model, so only an exact final
        # average makes them equal.
        self.flush_cycles = 0

    # The steps of `agree`: progress and pace

    def _update_progress(self, table: np.ndarray) -> None:
        self.round += 1
        # A copy, because the table's memory is reused in the next round.
        self._member_samples = table[:, RankStatusField.SAMPLES].copy()
        self._update_sample_schedule(table)
        if self.sample_schedule is None:
            self.samples = self.departed_samples + int(self._member_samples.sum())
        else:
            # A repeated sample counts once, so the run ends when all samples have been trained on.
            self.samples = count(self.sample_schedule.trained)
        self.elapsed_s = max(self.elapsed_s, float(table[:, RankStatusField.ELAPSED_S].max()))
        self.durable_checkpoint = int(table[:, RankStatusField.SAVED].min())

    def _update_sample_schedule(self, table: np.ndarray) -> None:
        datasets = status_table.shared_datasets(table, self.members)
        if not datasets:
            return
        if len(set(datasets.values())) > 1 and is_requested(table, RankRequestFlags.END):
            # A rank has stopped the run before its first batch, so it has not reported a dataset.
            return
        check_datasets(datasets)
        assert self.sample_schedule is not None
        reports = status_table.sampler_reports(table, self.members)
        self.sample_schedule = self.sample_schedule.updated(reports)

    def _update_pace(self, table: np.ndarray) -> None:
        """Decides when the next round is due, and lets the controller adapt to the link."""
        # The header has the duration of the round before this one, so the compression that
        # belongs to a duration has to be remembered for one round.
        previous_size_ratio = self._size_ratio
        self._size_ratio = self.controller.size_ratio(self.codec)

        step_s = status_table.typical_step_s(table)
        if not step_s:
            self.round_interval_s = INITIAL_ROUND_INTERVAL_S
            self.due_s = INITIAL_ROUND_INTERVAL_S
            return
        self._step_s = step_s

        # Checkpoints, evaluations and the end are only noticed in a round, so one is due by then.
        round_s = status_table.previous_round_s(table)
        longest_s = max(step_s, min(MAX_ROUND_INTERVAL_S, self._next_milestone_s(table)))
        self.round_interval_s = min(self.steps_per_round * step_s, longest_s)
        self.due_s = max(0.0, self.round_interval_s - round_s)

        self._record_round(table, round_s, previous_size_ratio)
        # While the link is being measured, a pause would let a rate limiter pass another burst.
        if self.controller.is_probing or self.controller.burst_bytes:
            self.due_s = 0.0

    def _record_round(self, table: np.ndarray, round_s: float, size_ratio: float) -> None:
        """Gives the controller the duration of the previous round, if that describes the link."""
        # A rank that does not know the fragment count reports 0. All others report the same.
        fragments = int(table[:, RankStatusField.FRAGMENTS].max())
        if not size_ratio or not fragments:
            return
        if self.wire != "sparse":
            shares_link_with_transfer = self.has_joining_ranks and self.transfers_mean
            if not round_s or shares_link_with_transfer:
                return
        steps = max(round_s / self._step_s, 1e-9)  # a simulated round may take no time at all
        self.controller.record(size_ratio, fragments, steps, max(1.0, self.steps_per_round))

    # The steps of `agree`: what each rank sends

    def _update_shares(self, table: np.ndarray) -> None:
        """Finds the ranks with a thin uplink."""
        uploads_s = status_table.upload_times_s(table, self.members)
        if not uploads_s:
            return
        self.allows_parts = not is_requested(table, RankRequestFlags.WEIGHT_BY_SHARD)
        # An upload that is too short to be worth quantizing does not make a rank thin either.
        harmless_s = QUANTIZE_STEPS * self.round_interval_s
        self.shares.update(uploads_s, harmless_s, self.elapsed_s)
        self.controller.require_codec(bool(self.shares.periods))

    def _update_senders(self, table: np.ndarray) -> None:
        """Finds the ranks that had no new weights. The others carry their outer momentum."""
        lacks_update = flags_by_rank(table, RankRequestFlags.NO_UPDATE)
        rows = lacks_update.nonzero()[0].tolist()
        self._without_update = frozenset(self.members[row] for row in rows)
        self.updating_share = 1.0
        if not self._without_update:
            return

        # Ranks that send only parts never carry outer momentum, so they do not count.
        sends_parts = [self.allows_parts and rank in self.shares.periods for rank in self.members]
        weights = table[:, RankStatusField.WEIGHT] * ~np.array(sends_parts)
        updating_weight = float(weights[~lacks_update].sum())
        if updating_weight:
            self.updating_share = updating_weight / float(weights.sum())

    def _update_health(self, table: np.ndarray) -> None:
        unhealthy = status_table.unhealthy_ranks(table, self.members)
        for rank, health in unhealthy.items():
            if rank not in self._unhealthy:
                self.health_incidents.append(HealthIncident(rank, self.round, health))
        self._unhealthy = frozenset(unhealthy)

        has_missed_rounds = any(health.is_joining for health in unhealthy.values())
        has_new_parameters = is_requested(table, RankRequestFlags.FULL_PRECISION)
        self.has_joining_ranks = has_missed_rounds or has_new_parameters

    def _plan_survey(self, table: np.ndarray) -> None:
        # Ranks that are recovering or lack the latest mean need ordinary rounds first.
        if self._unhealthy or self.has_joining_ranks:
            self.awaits_writes = False
            self.survey_due = False
            return
        self.awaits_writes = is_requested(table, RankRequestFlags.WRITES)
        if self.awaits_writes:
            # Ranks make a write at different moments. Averaging before all are ready would mix old
            # and new weights.
            self.survey_due = bool(flags_by_rank(table, RankRequestFlags.RESET).all())
        else:
            # Such a survey agrees on scales, which only compressed rounds use.
            is_compressed = self.codec is not None
            self.survey_due = is_compressed and is_requested(table, RankRequestFlags.SURVEY)

    def _update_leaving(self, table: np.ndarray) -> None:
        """Finds the leaving ranks that have taken their last step, and plans their last rounds."""
        if not is_requested(table, RankRequestFlags.NO_PAUSE):
            return
        has_left = table[:, RankStatusField.LEFT] != 0
        is_leaving = flags_by_rank(table, RankRequestFlags.NO_PAUSE)
        rows = (has_left & is_leaving).nonzero()[0].tolist()
        self._leaving = frozenset(self.members[row] for row in rows)

        # A sparse round may be too short to tell latency from bandwidth, so all its time counts as
        # transfer time.
        controller = self.controller
        growth = controller.size_ratio(find_codec("int8")) / controller.size_ratio(controller.codec)
        dense_cycle_s = growth * self._cycle_s(controller.codec)
        self._has_time_for_dense_cycle = 0 < dense_cycle_s <= MAX_DEPARTURE_S

    # The steps of `agree`: checkpoints and evaluations

    def _update_milestones(self) -> None:
        passed = self._completed_intervals(self._checkpoints)
        is_timer_due = self.elapsed_s >= self._checkpoint_due_s and self._used_budget() < 1
        # Stop requests and the timer add checkpoints too, so `checkpoint` can exceed `passed`.
        if passed > self._passed_checkpoints or is_timer_due:
            self.checkpoint += 1
            self._passed_checkpoints = passed
            self._checkpoint_due_s = self._next_checkpoint_s()
        self.evaluation = max(self.evaluation, self._completed_intervals(self._evaluations))

    def _used_budget(self, intervals: int = 1) -> float:
        """Returns the used budget, measured in units of 1 / `intervals` of the whole budget."""
        if self.budget is not None:
            return self.samples * intervals / self.budget
        assert self.budget_s is not None
        return self.elapsed_s * intervals / self.budget_s

    def _completed_intervals(self, intervals: int) -> int:
        """Returns how many of the budget's equal `intervals` are complete, except the last one."""
        if self.budget is not None:
            completed = self.samples * intervals // self.budget
        else:
            completed = int(self._used_budget(intervals))
        return min(max(intervals - 1, 0), completed)

    def _next_checkpoint_s(self) -> float:
        """Returns the elapsed time at which the timer expires if a checkpoint is saved now."""
        if self._checkpoint_every_s == math.inf:
            return math.inf
        interval_s = min(self._checkpoint_every_s, max(FIRST_CHECKPOINT_S, self.elapsed_s))
        return self.elapsed_s + interval_s

    def _next_milestone_s(self, table: np.ndarray) -> float:
        """Returns the expected seconds until the next checkpoint or evaluation, or the end."""
        remaining = math.inf  # as a fraction of the budget
        for intervals in (1, self._checkpoints, self._evaluations):
            if intervals:
                used = self._used_budget(intervals)
                remaining = min(remaining, (math.floor(used) + 1 - used) / intervals)

        if self.budget is None:
            assert self.budget_s is not None
            return remaining * self.budget_s
        samples_per_s = status_table.samples_per_s(table)
        if not samples_per_s:
            return math.inf
        return remaining * self.budget / samples_per_s

    # The steps of `agree`: the end of the run

    def _plan_end(self, table: np.ndarray) -> None:
        self.extension_due = self.end is None and is_requested(table, RankRequestFlags.EXTEND)
        # A decided end is final. An extension delays the end, because the final average must
        # include the new parameters.
        if self.end is not None or self.extension_due:
            return
        self.end = self._decide_end(table)
        self.flush_cycles = self._plan_flush() if self.has_final_average else 0

    def _plan_flush(self) -> int:
        """Returns how many sparse cycles replace the exact final average, or 0 to compute that."""
        if self.wire != "sparse" or self.has_joining_ranks or self.controller.is_probing:
            return 0
        available_s = max(MIN_END_S, END_SHARE * self.elapsed_s)
        exact_average_s = self._cycle_s(codec=None)
        if exact_average_s <= available_s:
            return 0
        cycles = int(available_s / self._cycle_s(self.codec))
        return min(MAX_FLUSH_CYCLES, max(1, cycles))

    def _cycle_s(self, codec: Codec | None) -> float:
        """Returns the expected seconds in which all fragments are averaged once with `codec`."""
        load = self.controller.size_ratio(codec) / self.fragments
        return self.fragments * self.controller.times.duration(load) * self._step_s

    def _decide_end(self, table: np.ndarray) -> EndReason | None:
        """Returns why the run ends with this round, or None. A stop also makes a checkpoint due."""
        # Diverged and returning ranks contribute nothing, but their weights are still finite.
        if not has_mean(table) and not has_health(table, Health.DIVERGED, Health.RETURNING):
            return EndReason.DIVERGED
        if is_requested(table, RankRequestFlags.END):
            self.checkpoint += 1
            return EndReason.STOP

        # The samples of a returning rank count already, but the final average would leave its
        # progress out.
        awaits_progress = has_health(table, Health.RETURNING)
        if self._used_budget() >= 1 and not awaits_progress:
            return EndReason.SAMPLES
        if is_requested(table, RankRequestFlags.ABORT):
            self.checkpoint += 1
            self.is_aborted = True
            return EndReason.STOP
        if awaits_progress:
            return None
        if is_requested(table, RankRequestFlags.FINISH):
            return EndReason.EARLY

        # Preempted ranks depart instead of finishing the run, even the last one, so that it can be
        # resumed.
        have_all_left = table[:, RankStatusField.LEFT].all()
        if have_all_left and not is_requested(table, RankRequestFlags.NO_PAUSE):
            return EndReason.LEFT
        return None


def _needs_membership_change(table: np.ndarray) -> bool:
    # Without a mean, a membership change makes a returning rank the source for the others.
    if not has_mean(table) and has_health(table, Health.RETURNING):
        return True
    return is_requested(table, RankRequestFlags.CHANGE)

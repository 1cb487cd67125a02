"""The progress and schedule that all ranks share, derived from the status header that every round all-reduces.

The header is a float64 table (world_size, columns); float32 would lose integers above 2^24. Each
rank fills its own row and leaves the others zero, so the sum gives every rank every row. All
decisions are pure functions of the summed tables and therefore equal on all ranks: the time of the
next round, the progress, the fragment count, when to checkpoint or evaluate, and when to finish.

The header has one row per current member. A joining rank loads a member's `state_dict`, and the
samples of departed ranks remain counted.
"""

from __future__ import annotations

import math
import statistics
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
from lasgd.library.core.sample_schedule import (
    SamplerReport,
    SampleSchedule,
    ScheduleState,
    check_datasets,
)
from lasgd.library.core.shard_weighting import ShardWeighting
from lasgd.library.core.status_header import (
    HEADER_COLUMNS,
    SAMPLER_COLUMN,
    UPLOAD_COLUMN,
    RankRequestFlags,
    RankStatusField,
    flags_by_rank,
    full_row,
)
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
    """Records that `rank` became unhealthy in `round` and started to recover from the other ranks' mean."""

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

MAX_FIRST_STEP_S = 2.0
"""The cap on the measured duration of a rank's first local step, which may include model
compilation."""

MAX_ROUND_INTERVAL_S = 30.0
"""The maximum seconds between rounds, unless one local step takes longer. Lost ranks, stop requests
and the end of the run are only detected in rounds."""

FIRST_CHECKPOINT_S = 15.0
"""The seconds until the first time-based checkpoint. The interval then doubles up to
`checkpoint_every_s`."""

END_SHARE = 0.04
MIN_END_S = 2.0
MAX_FLUSH_CYCLES = 16
"""The end of a run with sparse rounds may take this share of its duration, or at least this many
seconds. If an exact final average does not fit, the time is spent on up to that many more sparse
cycles."""

MAX_DEPARTURE_S = 20.0
"""The time in which a rank that leaves a run with sparse rounds sends the rest of its progress.
Most clouds announce a preemption at least 30 seconds ahead."""

BUFFER_SHARE = 0.2
"""Sparse rounds spend this share of their payload on the model's buffers, which are not compressed.
"""

# see the SAMPLES column of the status header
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
    """Raises MalformedMessageError unless the fields of the `state` from `sender` are consistent."""
    require(
        state["end"] is None or state["end"] in EndReason.__members__,
        sender,
        "the run state",
        "an unknown end",
    )
    defect = find_controller_defect(state["controller"])
    if defect is None and state["sample_schedule"] is not None:
        defect = SampleSchedule.from_state_dict(state["sample_schedule"]).find_defect()
    require(defect is None, sender, "the run state", str(defect))


class SharedRunState:
    """The progress, schedule and membership of a run, identical on all ranks.

    Any thread may read the attributes.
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
    ):
        """Creates the state of a run whose budget is either `samples`, summed over all ranks, or `seconds`.

        The budget is divided into `checkpoints` equal intervals, and each but the last ends with a
        checkpoint. With a nonzero `checkpoint_every_s`, one is also due after that long without
        any, and sooner early in the run.

        Dense rounds with `fragments="auto"` have at least `min_fragments`. `model_size` is the
        number of averaged elements and the bytes of one. If the ranks share a host (`is_local`),
        the run does not probe the link.
        """
        if (samples is None) == (seconds is None):
            raise ConfigurationError(
                "the budget is either a number of samples or one of seconds; give one of the two"
            )
        self.members: Sequence[int] = range(world_size)
        """The ranks that currently participate, in ascending order. Each has one row in the header.
        """
        self.change_due = False
        """True if the group must be reconfigured before the next round because ranks want to join
        or leave."""
        self.extension_due = False
        """True if the ranks must add unfrozen parameters to the flat vector before the next round.
        """
        self.budget = samples
        self.budget_s = seconds
        self.steps_per_round = steps_per_round
        self.controller = CommunicationController(wire, fragments, min_fragments, *model_size)
        self.may_compress = wire != "fp32"
        self.flush_cycles = 0
        """If not 0, the run ends with this many sparse cycles and the latest mean, instead of an
        exact average."""
        self.buffer_debt_bytes = 0.0
        self.sends_buffers = True
        """By how much buffers have exceeded their share of sparse rounds, and whether this cycle
        includes them."""
        self.round = 0
        """The number of completed averaging rounds."""
        self.samples = 0
        self.sample_schedule: SampleSchedule | None = None
        """Which rank trains on which samples, if they share a dataset. It is set before the first
        round."""
        self.shard_weighting: ShardWeighting | None = None
        """The ranks' learning rate factors, if they may have different data. It is set before the
        first round."""
        self.shares = UploadShares()
        self.allows_parts = True
        """The ranks with a thin uplink, and whether they may send only parts, which would bias
        weighting by shard."""
        self.resumed_samples = 0
        """The sample count of the checkpoint that the run resumed from; 0 for a new run."""
        self.elapsed_s = 0.0
        """Seconds from the start of the run to the latest step boundary of any rank."""
        self.due_s = 0.0
        """The next round begins no earlier than this many seconds after the latest one has ended.
        """
        self.round_interval_s = INITIAL_ROUND_INTERVAL_S
        """The target time in seconds between the starts of two consecutive rounds."""
        self.end: EndReason | None = None
        self.is_aborted = False
        """True if a rank has stopped the run because of an error in its script."""
        self.checkpoint = 0
        """The number of the newest checkpoint that is due; 0 before the first."""
        self.durable_checkpoint = 0
        """Every rank has this checkpoint or a newer one on disk, free of NaN and Inf."""
        self.evaluation = 0
        """Number of the newest evaluation that is due; 0: none yet."""
        self.health_incidents: list[HealthIncident] = []
        self.changes: list[MembershipChange] = []
        """The history of ranks joining and leaving the run."""
        self._checkpoints = checkpoints
        self._evaluations = evaluations
        self._passed_checkpoints = 0
        self._checkpoint_every_s = checkpoint_every_s or math.inf
        self._checkpoint_due_s = self._next_checkpoint_s()
        # of the codec of the previous round; 0 if its duration says nothing about this group
        self._size_ratio = 0.0
        self._step_s = 0.0
        # allocated lazily: algorithms that never communicate do not need it
        self._header: Tensor | None = None
        self._unhealthy: frozenset[int] = frozenset()
        # members that send the rest of their progress before they leave
        self._leaving: frozenset[int] = frozenset()
        self._has_time_for_dense_cycle = False
        self._last_outcome: AllReduceResult | None = None
        self._member_samples: Any = ()  # samples of each member, as of the latest round
        self._departed: dict[int, int] = {}  # samples of former members, by rank
        self.departed_samples = 0
        """The total samples processed by ranks that are no longer members."""
        self.has_joining_ranks = False
        """True while some members are catching up on missed rounds or new parameters, and lack the
        latest mean."""
        self.transfers_mean = False
        """True if those members receive the latest mean beside the rounds, which can therefore stay
        compressed."""
        self.treatment = UNIFORM
        """How individual tensors are averaged."""
        self.awaits_writes = self.survey_due = False
        """Whether averaging pauses until all ranks have made an external write, and whether a
        survey comes next."""
        self.partial_writes: list[str] = []
        """The tensors that only some of the ranks had written to, as of the latest survey."""
        self.updating_share = 1.0
        """The fraction of the ranks that sent new weights in the latest round, instead of the
        latest mean."""
        self._without_update: frozenset[int] = frozenset()
        self._is_local = is_local or world_size == 1
        if not self._is_local:
            self.controller.probe()

    @property
    def world_size(self) -> int:
        """The current number of ranks."""
        return len(self.members)

    @property
    def samples_by_rank(self) -> dict[int, int]:
        """The samples processed by each current or former member, as of its last round.

        Repeated ones count again.
        """
        return self._departed | dict(
            zip(self.members, map(int, self._member_samples), strict=False)
        )

    @property
    def fragments(self) -> int:
        """The number of fragments from the next cycle on."""
        return self.controller.fragments

    @property
    def codec(self) -> Codec | None:
        """The codec of the next round, or None for fp32."""
        if self.has_joining_ranks and not self.transfers_mean:
            return None  # the only way for those ranks to get the mean
        if self._leaving and self._has_time_for_dense_cycle and self.controller.wire == "sparse":
            return find_codec("int8")  # sparse rounds would leave most of their progress behind
        return self.controller.codec

    @property
    def wire(self) -> str:
        """The name of the next round's wire format."""
        return "fp32" if (codec := self.codec) is None else codec.name

    @property
    def periods(self) -> list[int]:
        """The `RoundShares.periods` of the next round."""
        periods = [self.shares.periods.get(rank, 0) for rank in self.members]
        without_chunk = set(self._leaving)
        if self.wire == "sparse":
            without_chunk |= self._unhealthy | self._without_update
        # the error of a chunk's mean stays with its owner, who would lose it or hold it back
        if without_chunk:
            spared = [
                1 if rank in self._leaving else period or int(rank in without_chunk)
                for rank, period in zip(self.members, periods, strict=True)
            ]
            periods = spared if 0 in spared else periods
        return periods if self.allows_parts else [min(1, period) for period in periods]

    @property
    def needs_leaving_ranks(self) -> bool:
        """Whether some ranks stay, and all of them are still receiving the model from those that are leaving."""
        staying = set(self.members) - self._leaving
        return bool(staying) and staying <= self._unhealthy

    @property
    def has_final_average(self) -> bool:
        """Whether the run has ended in a way after which all ranks compute the final average."""
        return self.is_aborted or self.end in (EndReason.SAMPLES, EndReason.LEFT, EndReason.EARLY)

    @property
    def local_steps_between_rounds(self) -> int:
        """`steps_per_round` rounded to a positive integer, for algorithms that average after a fixed step count."""
        return max(1, round(self.steps_per_round))

    @property
    def progress(self) -> float:
        """The fraction of the budget used by all ranks together as of the latest round, from 0 to 1."""
        return min(1.0, self._used_budget(1))

    @property
    def expected_samples(self) -> int:
        """The total samples of the run.

        For a time budget this is an extrapolation, and 0 while it is unknown.
        """
        if self.budget == UNLIMITED_SAMPLES:
            return 0
        if self.budget is not None:
            return self.budget
        return round(self.samples / self.progress) if self.progress else 0

    @property
    def expected_transfers(self) -> float:
        """How often the link could carry the uncompressed model in the whole run; infinite while that is unknown."""
        transfer_s = self.controller.times.transfer * self._step_s
        is_known = (
            self.wire == "sparse"
            and not self.controller.is_probing
            and self.progress
            and transfer_s
        )
        if not is_known or self.budget == UNLIMITED_SAMPLES:
            return math.inf
        return self.elapsed_s / self.progress / transfer_s

    def lr_scale(self, rank: int) -> float | None:
        """Returns the factor of a rank's learning rate if ranks are weighted by shard, and otherwise None."""
        return None if self.shard_weighting is None else self.shard_weighting.scale(rank)

    def _used_budget(self, intervals: int) -> float:
        """Returns the used budget, measured in units of 1 / `intervals` of the whole budget."""
        if self.budget is not None:
            return self.samples * intervals / self.budget
        assert self.budget_s is not None
        return self.elapsed_s * intervals / self.budget_s

    def header(
        self,
        rank: int,
        counters: RankCounters,
        weight: float,
        health: Health,
        round_s: float,
        num_fragments: int,
    ) -> Tensor:
        """Returns the status table for the next all-reduce, with only this rank's row filled.

        The tensor is reused.

        `round_s` and `num_fragments` are the duration and the fragment count of the previous round.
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
        """Updates progress, schedule, health and the run's end from all ranks' status in a round.

        Ignores a failure.

        Repeated calls with the same AllReduceResult have no effect, so simulated ranks can share
        one SharedRunState.
        """
        if isinstance(outcome, FailedResponse) or outcome is self._last_outcome:
            return
        self._last_outcome = outcome
        assert outcome.header is not None
        table = outcome.header.numpy()
        self.round += 1
        self._member_samples = table[:, RankStatusField.SAMPLES].copy()
        self._update_sample_schedule(table)
        if self.sample_schedule is None:
            self.samples = self.departed_samples + int(self._member_samples.sum())
        else:
            # a repeated sample counts once, so that the run ends when every sample has been trained
            # on
            self.samples = count(self.sample_schedule.trained)
        self.elapsed_s = max(self.elapsed_s, float(table[:, RankStatusField.ELAPSED_S].max()))
        self.durable_checkpoint = int(table[:, RankStatusField.SAVED].min())
        self._update_schedule(table)
        self._update_shares(table)
        self._leaving = frozenset()  # the end of the run is planned without them
        self._update_senders(table)
        if self.shard_weighting is not None:
            self.shard_weighting.update(self.members, table)
        if _is_requested(table, RankRequestFlags.NO_PAUSE) and not self._without_update:
            self.due_s = 0.0
        self._update_milestones()
        self._update_health(table[:, RankStatusField.UNHEALTHY])
        self.has_joining_ranks |= _is_requested(table, RankRequestFlags.FULL_PRECISION)
        self._plan_survey(table)
        self.extension_due = self.end is None and _is_requested(table, RankRequestFlags.EXTEND)
        # the final average must include the new parameters
        if self.end is None and not self.extension_due:
            self.end = self._reason_to_end(table)
            self.flush_cycles = self._plan_flush() if self.has_final_average else 0
        if self.end is None:
            self._update_leaving(table)
        # Without a mean, a membership change makes a returning rank the source for the others.
        lacks_source = not table[:, RankStatusField.WEIGHT].any() and _has_health(
            table, Health.RETURNING
        )
        self.change_due = self.end is None and (
            lacks_source or _is_requested(table, RankRequestFlags.CHANGE)
        )

    def state_dict(self) -> dict[str, Any]:
        """Returns the run's progress and schedule, JSON-serializable, for a joining rank that has missed rounds."""
        return {name: getattr(self, name) for name in _SharedAttributes.__annotations__} | {
            "members": list(self.members),
            "counted": list(self.samples_by_rank.items()),
            "changes": [astuple(change) for change in self.changes],
            "controller": self.controller.state_dict(),
            "shares": self.shares.state_dict(),
            "unhealthy": sorted(self._unhealthy),
            "leaving": sorted(self._leaving),
            "treatment": self.treatment.state_dict(),
            "sample_schedule": self.sample_schedule and self.sample_schedule.state_dict(),
            "end": None if self.end is None else self.end.name,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads another member's `state_dict` on a joining rank. Call it before `set_members`."""
        for name in _SharedAttributes.__annotations__:
            setattr(self, name, state[name])
        counts = self._departed = dict(map(tuple, state["counted"]))
        self.members = tuple(state["members"])
        self._member_samples = [counts.get(rank, 0) for rank in self.members]
        self.changes = [
            MembershipChange(round_, tuple(joined), tuple(lost))
            for round_, joined, lost in state["changes"]
        ]
        self._unhealthy, self.shares = frozenset(state["unhealthy"]), UploadShares(state["shares"])
        self._leaving = frozenset(state["leaving"])
        self.sample_schedule = state["sample_schedule"] and SampleSchedule.from_state_dict(
            state["sample_schedule"]
        )
        self.treatment = TensorTreatment.from_state_dict(state["treatment"])
        self.end = EndReason[state["end"]] if state["end"] else None
        self.controller.load_state_dict(state["controller"])

    def set_members(
        self, members: Sequence[int], has_joining_ranks: bool, is_local: bool = False
    ) -> None:
        """Sets the ranks that participate from the next round on.

        All of them must call it after the same round.

        `has_joining_ranks` means that some of them missed rounds and must first receive the whole
        model.
        """
        counts = self.samples_by_rank
        self._departed = {rank: samples for rank, samples in counts.items() if rank not in members}
        self.departed_samples = sum(self._departed.values())
        joined, lost = (
            tuple(sorted(set(a) - set(b)))
            for a, b in ((members, self.members), (self.members, members))
        )
        if joined or lost:
            self.changes.append(MembershipChange(self.round, joined, lost))
        was_local = self._is_local
        self._is_local = is_local or len(members) == 1
        if was_local and not self._is_local:
            self.controller.probe()
        self.members, self._member_samples, self._header = (
            tuple(members),
            [counts.get(rank, 0) for rank in members],
            None,
        )
        self.has_joining_ranks = has_joining_ranks
        self.change_due = False
        self.extension_due = False
        self.awaits_writes, self.survey_due, self._without_update = False, False, frozenset()
        self.shares.set_members(members)
        self._leaving = self._leaving.intersection(members)
        # after a loss, ranks may have different parts of the final model
        self._size_ratio = 0.0
        self.flush_cycles = 0

    def count_sparse_round(self, payload_bytes: int, buffer_bytes: int, ends_cycle: bool) -> None:
        """Counts a completed sparse round, and decides whether the next cycle includes the model's buffers."""
        # Buffers take two more collectives, which count as three rounds if the buffers are small.
        cost_bytes = buffer_bytes and max(buffer_bytes, 3 * payload_bytes)
        self.buffer_debt_bytes = max(
            0.0, self.buffer_debt_bytes + cost_bytes - BUFFER_SHARE * payload_bytes
        )
        if ends_cycle:
            self.sends_buffers = not self.buffer_debt_bytes

    def record_survey(self, result: SurveyResult) -> None:
        """Adopts the treatment of tensors on which a survey has agreed."""
        self.treatment = result.treatment
        self.partial_writes = [
            name
            for name, fraction in result.written.items()
            if fraction < 0.999 * self.updating_share
        ]

    def finish_reset(self) -> None:
        """Resumes ordinary rounds after the written tensors have been averaged."""
        self.awaits_writes = self.survey_due = False

    def reset_factors(self, rank: int, survey: AllReduceResult) -> tuple[float, float]:
        """Returns the factors with which `rank` contributes parameters and buffers to the reset after a `survey`.

        Parameters are averaged over the ranks that have an update, and buffers are those of the
        first rank that wrote.
        """
        assert survey.header is not None
        table = survey.header.numpy()
        row = self.members.index(rank)
        weights = table[:, RankStatusField.WEIGHT]
        counted = weights * ~flags_by_rank(table, RankRequestFlags.NO_UPDATE)
        is_writer = flags_by_rank(table, RankRequestFlags.WRITES) & (weights > 0)
        if not (is_writer.any() and counted.any()):
            return 1.0, 1.0
        total = float(weights.sum())
        return total * bool(counted[row]) / float(counted.sum()), total * (
            row == is_writer.argmax().item()
        )

    def diverge(self) -> None:
        """Ends the run as diverged, because no rank had finite values to contribute to the final average."""
        self.end = EndReason.DIVERGED

    def update_locally(self, counters: RankCounters) -> None:
        """Updates progress and the run's end from this rank's samples and time, if ranks never communicate."""
        if self.end is not None:
            return
        self.samples, self.elapsed_s = counters.samples * self.world_size, counters.elapsed_s
        self._update_milestones()
        if counters.wants_stop or counters.has_left:
            self.checkpoint += counters.wants_stop
            self.end = EndReason.STOP if counters.wants_stop else EndReason.LEFT
        elif self._used_budget(1) >= 1:
            self.end = EndReason.SAMPLES
        elif counters.wants_finish:
            self.end = EndReason.EARLY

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
        if self._evaluations:  # with a larger budget, fewer of them have passed
            self.evaluation = min(evaluation, self._completed_intervals(self._evaluations))
        self._passed_checkpoints = self._completed_intervals(self._checkpoints)
        self._checkpoint_due_s = self._next_checkpoint_s()

    def _update_sample_schedule(self, table: np.ndarray) -> None:
        if not table[:, SAMPLER_COLUMN : SAMPLER_COLUMN + 2].any():
            return
        rows = dict(zip(self.members, table[:, SAMPLER_COLUMN:].tolist(), strict=True))
        datasets = {f"rank {rank}": (int(row[0]), int(row[1])) for rank, row in rows.items()}
        if len(set(datasets.values())) > 1 and _is_requested(table, RankRequestFlags.END):
            return  # a rank has stopped the run before its first batch
        check_datasets(datasets)
        assert self.sample_schedule is not None
        reports = {
            rank: SamplerReport(int(r[2]), int(r[3]), int(r[4]), r[5], r[6])
            for rank, r in rows.items()
        }
        self.sample_schedule = self.sample_schedule.updated(reports)

    def _update_schedule(self, table: np.ndarray) -> None:
        # The header has the duration of the round before this one.
        size_ratio = self._size_ratio
        self._size_ratio = self.controller.size_ratio(self.codec)
        durations_s = table[:, RankStatusField.STEP_S]
        rounds_s = _measured_values(table[:, RankStatusField.ROUND_S])
        is_first_step = table[:, RankStatusField.LOCAL_STEPS] == 1
        steps_s = _measured_values(
            np.where(is_first_step, np.minimum(durations_s, MAX_FIRST_STEP_S), durations_s)
        )
        if not steps_s:
            self.round_interval_s = self.due_s = INITIAL_ROUND_INTERVAL_S
            return
        # The median, because a straggler would raise the mean; the lower one, because one of two
        # may be a straggler.
        step_s = self._step_s = statistics.median_low(steps_s)
        # The minimum, because the rank that entered the round last did not wait for any other.
        round_s = min(rounds_s, default=0.0)
        longest_s = max(step_s, min(MAX_ROUND_INTERVAL_S, self._next_milestone_s(table)))
        self.round_interval_s = min(self.steps_per_round * step_s, longest_s)
        self.due_s = max(0.0, self.round_interval_s - round_s)
        # equal on all ranks that know it
        fragments = int(table[:, RankStatusField.FRAGMENTS].max())
        shares_link = self.has_joining_ranks and self.transfers_mean and self.wire != "sparse"
        if (round_s or self.wire == "sparse") and size_ratio and fragments and not shares_link:
            steps = max(round_s / step_s, 1e-9)  # a simulated round may take no time at all
            self.controller.record(size_ratio, fragments, steps, max(1.0, self.steps_per_round))
        if self.controller.is_probing or self.controller.burst_bytes:
            self.due_s = 0.0

    def _plan_flush(self) -> int:
        """Returns the number of sparse cycles that replace the exact final average, or 0 if there is time for that."""
        controller = self.controller
        budget_s = max(MIN_END_S, END_SHARE * self.elapsed_s)
        if self.wire != "sparse" or self.has_joining_ranks or controller.is_probing:
            return 0
        if self._cycle_s(None) <= budget_s:
            return 0
        return min(MAX_FLUSH_CYCLES, max(1, int(budget_s / self._cycle_s(self.codec))))

    def _cycle_s(self, codec: Codec | None) -> float:
        """Returns the expected seconds in which all fragments are averaged once with `codec`."""
        load = self.controller.size_ratio(codec) / self.fragments
        return self.fragments * self.controller.times.duration(load) * self._step_s

    def _update_leaving(self, table: np.ndarray) -> None:
        """Finds the ranks that are leaving and have taken their last step, and decides how they send the rest."""
        if not _is_requested(table, RankRequestFlags.NO_PAUSE):
            return
        rows = zip(
            self.members,
            table[:, RankStatusField.REQUESTS],
            table[:, RankStatusField.LEFT],
            strict=True,
        )
        self._leaving = frozenset(
            rank
            for rank, requests, has_left in rows
            if has_left and int(requests) & RankRequestFlags.NO_PAUSE
        )
        # A sparse round may be too short to tell latency from bandwidth, so all its time counts as
        # transfer time.
        controller = self.controller
        growth = controller.size_ratio(find_codec("int8")) / controller.size_ratio(controller.codec)
        self._has_time_for_dense_cycle = (
            0 < growth * self._cycle_s(controller.codec) <= MAX_DEPARTURE_S
        )

    def _update_shares(self, table: np.ndarray) -> None:
        if table.shape[1] <= UPLOAD_COLUMN or not table[:, UPLOAD_COLUMN].all():
            return
        self.allows_parts = not _is_requested(table, RankRequestFlags.WEIGHT_BY_SHARD)
        uploads_s = table[:, UPLOAD_COLUMN].tolist()
        harmless_s = QUANTIZE_STEPS * self.round_interval_s
        self.shares.update(
            dict(zip(self.members, uploads_s, strict=True)), harmless_s, self.elapsed_s
        )
        self.controller.needs_codec = bool(self.shares.periods)

    def _update_senders(self, table: np.ndarray) -> None:
        lacks_update = flags_by_rank(table, RankRequestFlags.NO_UPDATE)
        self._without_update = frozenset(
            self.members[row] for row in lacks_update.nonzero()[0].tolist()
        )
        self.updating_share = 1.0
        if self._without_update:
            is_thin = np.array(
                [self.allows_parts and rank in self.shares.periods for rank in self.members]
            )
            # thin ranks never carry outer momentum
            weights = table[:, RankStatusField.WEIGHT] * ~is_thin
            if updating := float(weights[~lacks_update].sum()):
                self.updating_share = updating / float(weights.sum())

    def _plan_survey(self, table: np.ndarray) -> None:
        # Ranks that are recovering or lack the latest mean need ordinary rounds first.
        is_possible = not (self._unhealthy or self.has_joining_ranks)
        self.awaits_writes = is_possible and _is_requested(table, RankRequestFlags.WRITES)
        if self.awaits_writes:
            self.survey_due = bool(flags_by_rank(table, RankRequestFlags.RESET).all())
        else:
            self.survey_due = (
                is_possible
                and self.codec is not None
                and _is_requested(table, RankRequestFlags.SURVEY)
            )

    def _next_milestone_s(self, table: np.ndarray) -> float:
        """Returns the seconds until the next checkpoint, evaluation or the end of the run, at current throughput."""
        remaining = min(
            (math.floor(self._used_budget(n)) + 1 - self._used_budget(n)) / n
            for n in (1, self._checkpoints, self._evaluations)
            if n
        )
        if self.budget is None:
            assert self.budget_s is not None
            return remaining * self.budget_s
        steps = table[:, RankStatusField.LOCAL_STEPS]
        duration_s = table[:, RankStatusField.STEP_S]
        working = (steps > 0) & (duration_s > 0) & (table[:, RankStatusField.LEFT] == 0)
        samples_per_s = float(
            (table[working, RankStatusField.SAMPLES] / steps[working] / duration_s[working]).sum()
        )
        return remaining * self.budget / samples_per_s if samples_per_s else math.inf

    def _update_milestones(self) -> None:
        passed = self._completed_intervals(self._checkpoints)
        is_late = self.elapsed_s >= self._checkpoint_due_s and self._used_budget(1) < 1
        # Ctrl-C and timers add checkpoints beyond `passed`
        if passed > self._passed_checkpoints or is_late:
            self.checkpoint += 1
            self._passed_checkpoints = passed
            self._checkpoint_due_s = self._next_checkpoint_s()
        self.evaluation = max(self.evaluation, self._completed_intervals(self._evaluations))

    def _next_checkpoint_s(self) -> float:
        """Returns the elapsed time at which the next time-based checkpoint is due if one is saved now."""
        if self._checkpoint_every_s == math.inf:
            return math.inf
        return self.elapsed_s + min(
            self._checkpoint_every_s, max(FIRST_CHECKPOINT_S, self.elapsed_s)
        )

    def _completed_intervals(self, intervals: int) -> int:
        """Returns how many of `intervals` equal intervals of the budget are complete, excluding the last one."""
        used = (
            self.samples * intervals // self.budget
            if self.budget is not None
            else int(self._used_budget(intervals))
        )
        return min(max(intervals - 1, 0), used)

    def _update_health(self, column: np.ndarray) -> None:
        unhealthy = {
            self.members[row]: Health(int(column[row])) for row in column.nonzero()[0].tolist()
        }
        self.health_incidents += [
            HealthIncident(rank, self.round, health)
            for rank, health in unhealthy.items()
            if rank not in self._unhealthy
        ]
        self._unhealthy = frozenset(unhealthy)
        self.has_joining_ranks = any(health.is_joining for health in unhealthy.values())

    def _reason_to_end(self, table: np.ndarray) -> EndReason | None:
        if not table[:, RankStatusField.WEIGHT].any() and not _has_health(
            table, Health.DIVERGED, Health.RETURNING
        ):
            return EndReason.DIVERGED
        if _is_requested(table, RankRequestFlags.END):
            self.checkpoint += 1
            return EndReason.STOP
        # The samples of a returning rank count already, but the final average would leave its
        # progress out.
        awaits_progress = _has_health(table, Health.RETURNING)
        if self._used_budget(1) >= 1 and not awaits_progress:
            return EndReason.SAMPLES
        if _is_requested(table, RankRequestFlags.ABORT):
            self.checkpoint = self.checkpoint + 1
            self.is_aborted = True
            return EndReason.STOP
        if awaits_progress:
            return None
        if _is_requested(table, RankRequestFlags.FINISH):
            return EndReason.EARLY
        # Preempted ranks depart instead of finishing the run, even the last one, so that it can be
        # resumed.
        if table[:, RankStatusField.LEFT].all() and not _is_requested(
            table, RankRequestFlags.NO_PAUSE
        ):
            return EndReason.LEFT
        return None


def _has_health(table: np.ndarray, *states: Health) -> bool:
    return any(health in states for health in table[:, RankStatusField.UNHEALTHY].tolist())


def _is_requested(table: np.ndarray, request: RankRequestFlags) -> bool:
    requests = table[:, RankStatusField.REQUESTS]
    return bool(requests.any()) and any(int(flags) & request for flags in requests.tolist())


def _measured_values(values: np.ndarray) -> list[float]:
    """Returns the positive values of a column of the per-rank status table, in which 0 means "not measured yet"."""
    return [value for value in values.tolist() if value > 0]

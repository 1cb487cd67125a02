"""The schedule of the rounds, which all ranks derive from the same status table.

Besides a fragment of the model, every round all-reduces a status header with one row per member.
Each rank fills its own row and leaves the others zero. The sum is the status table, which gives
every rank every row:

    header = own_header(members, rank, ...)   # this rank's step time, health and requests
    outcome = ...                             # the all-reduce
    run_state.agree(outcome)                  # the same update on every rank

`agree` reads nothing but the table and the state, so all ranks decide the same without a
coordinator. A decision takes effect after the round that has led to it. `RunState` leaves each
decision to one of its parts:

    membership     who takes part, and who is recovering               round_plan.py
    pace           when the next round is due                          round_plan.py
    round_format   the round's wire format, and which ranks reduce it  round_plan.py
    writes         what follows from writes to the weights             round_plan.py
    scales         which parameters are rescaled for compression       update_rule/scales.py

Ranks may have different systems and versions of Python. Decisions therefore use only operations
that round alike everywhere: `math.fsum` and `math.sqrt`, but not `sum`, `**` or `math.exp`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Any, Literal

import numpy as np

from lasgd.averaging.agreement.round_plan import Members, RoundFormat, RoundPace, WritePlan
from lasgd.averaging.compression.codecs import Codec
from lasgd.averaging.compression.controller import CommunicationController
from lasgd.averaging.interface.requests import AllReduceResult, FailedResponse
from lasgd.averaging.interface.status import (
    Health,
    RankCounters,
    RankRequestFlags,
    RankStatusField,
    has_health,
    has_mean,
    is_requested,
    previous_round_s,
    round_cpu_steps,
    typical_step_s,
)
from lasgd.averaging.update_rule.hyperparameters import Conditions
from lasgd.averaging.update_rule.scales import AgreedScales


class EndReason(Enum):
    """The reason why a training run ended."""

    SAMPLES = "the budget of samples or seconds is reached"
    LEFT = "every rank has left"
    STOP = "a rank requested an early stop"
    DIVERGED = "every rank holds NaN or Inf"
    DEPARTED = "this rank has left, and the others continue"
    EARLY = "a rank requested an early stop with a final average"


class RunState:
    """The schedule of a fixed group of ranks, of which every rank has an equal copy.

    Its rounds end only if all ranks diverge. Any thread may read the attributes, also those of the
    parts, but only this class and its parts assign them, on the thread that runs the rounds.
    """

    PARTS: tuple[str, ...] = ("pace", "round_format", "scales", "writes")
    """The parts that have a `state_dict`."""
    MEMBERSHIP = Members

    # With slots, assigning a part's attribute to this object by mistake raises AttributeError.
    __slots__ = (
        *PARTS,
        *("membership", "round", "end", "uses_latest_mean", "_weights", "_last_outcome"),
    )

    def __init__(
        self,
        world_size: int,
        steps_per_round: float | Literal["auto"] = 1.0,
        fragments: int = 1,
        wire: str = "fp32",
        model_size: tuple[int, int] = (0, 4),
        is_local: bool = False,
        members: Sequence[int] | None = None,
        weights: Mapping[int, float] | None = None,
    ):
        """Creates the state before the first round.

        Args:
            world_size: The initial number of ranks.
            steps_per_round: The target number of local steps between the starts of two rounds, or
                "auto" to weigh their CPU time against staleness.
            fragments: The number of fragments.
            wire: The name of the wire format, or "auto" to adapt it to the link.
            model_size: The number of averaged elements, and the bytes per element.
            is_local: Whether all ranks share a host, in which case the link is not probed.
            members: The `world_size` initial ranks, unless they are numbered from 0 without gaps.
            weights: The weight of each rank in the mean, unless it is 1.
        """
        self.round = 0
        """The number of completed averaging rounds."""
        self.end: EndReason | None = None
        """Why the run has ended, or None while it continues."""
        self.uses_latest_mean = False
        """Whether the latest mean replaces the exact final average."""
        self.membership = self.MEMBERSHIP(members or range(world_size))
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
        self._weights = weights or {}
        self._last_outcome: AllReduceResult | None = None

    # One round

    def agree(self, outcome: AllReduceResult | FailedResponse) -> None:
        """Updates the state from the status that all ranks have sent. Call it after every round.

        A failed round changes nothing. Neither does a second call with the same result, so that
        simulated ranks can share one state.
        """
        if isinstance(outcome, FailedResponse) or outcome is self._last_outcome:
            return
        self._last_outcome = outcome
        assert outcome.header is not None
        self.round += 1
        self._update(outcome.header.numpy())

    def _update(self, table: np.ndarray) -> None:
        # First, record what the table says about the link and the ranks.
        self._update_pace(table)
        self.round_format.update_senders(table)
        self.membership.update_health(table, self.round)
        # Then decide what follows from that.
        self._plan_writes_and_scales(table)
        self._plan_end(table)

    def _update_pace(self, table: np.ndarray) -> None:
        """Adapts the format to the link, and decides when the next round is due."""
        step_s = self._step_s(table)
        local_steps = float(table[:, RankStatusField.LOCAL_STEPS].max())
        self.pace.adapt_to_cost(self.effective_ranks, round_cpu_steps(table), local_steps)
        self.round_format.adapt_to_link(table, step_s)

        # After a pause, routers that limit the rate pass a burst at full speed. That would make a
        # link that is being measured look faster than it is.
        is_measuring = bool(step_s) and self.round_format.is_measuring_link
        may_pause = not (is_measuring or self._is_urgent(table))
        self.pace.update(step_s, previous_round_s(table), self._remaining_s(table), may_pause)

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
        if self.end is None and _is_model_lost(table):
            self.end = EndReason.DIVERGED

    # These suit ranks that take the same steps, for as long as their program likes.

    def _step_s(self, table: np.ndarray) -> float:
        """Returns the duration of the steps by which the rounds are paced, or 0 if unknown."""
        return typical_step_s(table)

    def _remaining_s(self, table: np.ndarray) -> float:
        """Returns the seconds after which another round is needed in any case."""
        return math.inf

    def _is_urgent(self, table: np.ndarray) -> bool:
        """Returns whether the next round should begin at once."""
        return False

    @property
    def effective_ranks(self) -> float:
        """The combined speed of the members, in units of the fastest rank's speed."""
        return self.world_size

    def weight(self, rank: int, has_update: bool) -> float:
        """Returns the weight of a rank in the mean."""
        return self._weights.get(rank, 1.0)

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

    def conditions(self, counters: RankCounters, fragments: int) -> Conditions:
        """Returns what the update rule needs to know about the run and a rank. Thread-safe.

        `fragments` is their actual number, which in a tiny model is below the requested one.
        """
        return Conditions(
            ranks=self.effective_ranks,
            members=self.world_size,
            cycle_steps=max(1.0, fragments * self.round_format.round_steps),
            is_sparse=self.round_format.is_sparse,
            clipping=counters.clipping,
            outer_momentum=0.0 if self.writes.are_recurring else None,
            written=counters.written_parameters,
        )

    # The end

    @property
    def has_final_average(self) -> bool:
        """Whether the run has ended in a way after which all ranks compute the final average."""
        return self.end in (EndReason.SAMPLES, EndReason.LEFT, EndReason.EARLY)

    def end_now(self, reason: EndReason) -> None:
        """Ends the run on this rank, for a reason that no status table shows."""
        self.end = reason

    # For a rank that has not seen the status tables

    def state_dict(self) -> dict[str, Any]:
        """Returns the state as a JSON-serializable dict."""
        state = {"round": self.round, "end": None if self.end is None else self.end.name}
        for name in self.PARTS:
            state.update(getattr(self, name).state_dict())
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads another rank's `state_dict`."""
        self.round = state["round"]
        for name in self.PARTS:
            getattr(self, name).load_state_dict(state)
        # This comes last, because other threads act as soon as they see it.
        self.end = EndReason[state["end"]] if state["end"] else None


def _is_model_lost(table: np.ndarray) -> bool:
    # Diverged and returning ranks contribute nothing, but their weights are still finite.
    is_usable = has_health(table, Health.DIVERGED, Health.WRITTEN, Health.RETURNING)
    return not has_mean(table) and not is_usable

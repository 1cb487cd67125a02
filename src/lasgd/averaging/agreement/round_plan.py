"""Decides when the next round is due and what it sends, as parts of `RunState`.

`RoundPace` sets the time between rounds. `RoundFormat` decides on the codec, on which ranks reduce
the chunks, and on whether the model's buffers are sent. controller.py chooses the codec that suits
the link, and `RoundFormat` adds the exceptions for ranks that join, leave or recover. `WritePlan`
decides which of the two rules for external writes applies (model/external_writes.py).
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import numpy as np

from lasgd.averaging.compression.codecs import Codec, SparseCodec, find_codec
from lasgd.averaging.compression.controller import CommunicationController
from lasgd.averaging.interface.status import (
    RankRequestFlags,
    RankStatusField,
    flags_by_rank,
    is_requested,
    previous_round_s,
    unhealthy_ranks,
)
from lasgd.averaging.update_rule.hyperparameters import choose_round_steps, unsent_decay

INITIAL_ROUND_INTERVAL_S = 0.05
"""The seconds between rounds until some rank has measured its step time."""

MAX_ROUND_INTERVAL_S = 30.0
"""The maximum seconds between rounds, unless one local step takes longer. Lost ranks, stop requests
and the end of the run are only detected in rounds."""


class Members:
    """The ranks that take part in the next round, and the state that each is in."""

    def __init__(self, members: Sequence[int]):
        self.members = members
        """The participating ranks, in ascending order. Each has one row in the status table."""
        self.unhealthy: frozenset[int] = frozenset()
        """The members that are recovering from the mean."""
        self.leaving: frozenset[int] = frozenset()
        """The members that have taken their last step, and are still sending their progress."""
        self.some_lack_mean = False
        """True while some members lack the latest mean, as after missed rounds or a write."""

    def update_health(self, table: np.ndarray, round_: int) -> None:
        """Finds the members that are recovering, and whether any member lacks the latest mean."""
        unhealthy = unhealthy_ranks(table, self.members)
        self.unhealthy = frozenset(unhealthy)
        has_missed_rounds = any(health.is_joining for health in unhealthy.values())
        has_new_mean = is_requested(table, RankRequestFlags.FULL_PRECISION)
        self.some_lack_mean = has_missed_rounds or has_new_mean


class RoundPace:
    """Converts the local steps between two rounds to seconds.

    Rounds follow the clock instead of a step count, so that a slow rank does not delay them.
    """

    def __init__(self, steps_per_round: float | Literal["auto"]):
        self._follows_cost = steps_per_round == "auto"
        self.steps_per_round = 1.0 if steps_per_round == "auto" else steps_per_round
        """The target number of local steps between the starts of two consecutive rounds."""
        self.step_s = 0.0
        """The seconds of a local step of the fastest ranks; 0 until some rank has measured one."""
        self.round_interval_s = INITIAL_ROUND_INTERVAL_S
        """The target time in seconds between the starts of two consecutive rounds."""
        self.pause_s = 0.0
        """The minimum pause in seconds between the end of the latest round and the next round."""

    def adapt_to_cost(self, ranks: float, round_cpu_steps: float, local_steps: float) -> None:
        """Chooses `steps_per_round` with `choose_round_steps`, if it was "auto"."""
        # Before the first measurement, rounds would seem free.
        if self._follows_cost and round_cpu_steps:
            self.steps_per_round = choose_round_steps(ranks, round_cpu_steps, local_steps)

    def update(self, step_s: float, round_s: float, remaining_s: float, may_pause: bool) -> None:
        """Sets the interval and the pause after a round.

        Args:
            step_s: The seconds of a typical local step, or 0 if no rank has measured a step.
            round_s: The seconds that a round takes, which count towards the interval.
            remaining_s: The seconds until the budget is used.
            may_pause: If False, the next round starts at once.
        """
        if step_s:
            self.step_s = step_s
            # The end is only noticed in a round, so a round is due by then.
            longest_s = max(step_s, min(MAX_ROUND_INTERVAL_S, remaining_s))
            self.round_interval_s = min(self.steps_per_round * step_s, longest_s)
            pause_s = max(0.0, self.round_interval_s - round_s)
        else:
            self.round_interval_s = INITIAL_ROUND_INTERVAL_S
            pause_s = INITIAL_ROUND_INTERVAL_S
        self.pause_s = pause_s if may_pause else 0.0

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of `RunState.state_dict`."""
        # The pause before a single round need not be equal on all ranks.
        return {"step_s": self.step_s}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of `RunState.state_dict`."""
        self.step_s = state["step_s"]


MAX_DEPARTURE_S = 20.0
"""The time in which a rank that leaves a run with sparse rounds sends the rest of its progress.
Most clouds announce a preemption at least 30 seconds ahead."""

BUFFER_SHARE = 0.2
"""Sparse rounds spend this share of their payload on the model's uncompressed buffers."""

MIN_BUFFER_COST_ROUNDS = 3
"""Buffers take two more collectives, so even small buffers count as the payload of this many
rounds."""


class RoundFormat:
    """The format of the next round, and the measurements of the link from which it follows."""

    def __init__(
        self,
        controller: CommunicationController,
        membership: Members,
        pace: RoundPace,
        may_compress: bool,
        is_local: bool,
    ):
        """Keeps references to `membership` and `pace`, but never changes them.

        `is_local` means that all ranks share a host, in which case the link is not probed.
        """
        self.controller = controller
        self._membership = membership
        self._pace = pace
        self.may_compress = may_compress
        """False if every round of the run is fp32."""
        # The compression of the round whose duration the next header reports. It is 0 if that
        # duration says nothing about the current group.
        self._size_ratio = 0.0

        self.updating_share = 1.0
        """The fraction of the ranks that sent new weights in the latest round."""
        self._without_update: frozenset[int] = frozenset()  # they sent the latest mean instead

        self.sends_buffers = True
        """Whether the current sparse cycle includes the buffers."""
        self._buffer_debt_bytes = 0.0  # by how much the buffers have exceeded BUFFER_SHARE

        self._is_local = is_local
        if not is_local:
            controller.probe()

    # The next round

    @property
    def codec(self) -> Codec | None:
        """The codec of the next round, or None for fp32."""
        if self._membership.some_lack_mean:
            # Compressed rounds send differences from the latest mean, which these ranks lack.
            return None
        if self._membership.leaving and self.is_sparse and self._has_time_for_dense_cycle():
            # Sparse rounds would leave most of the progress of the leaving ranks behind.
            return find_codec("int8")
        return self.controller.codec

    @property
    def is_sparse(self) -> bool:
        """Whether rounds are sparse, apart from the rounds for ranks that join or leave."""
        return self.controller.wire == "sparse"

    @property
    def owners(self) -> list[bool]:
        """Whether each member reduces a chunk of the next round, if the round is compressed."""
        membership = self._membership
        # The compression error of a chunk's mean stays with the chunk's owner. These ranks would
        # lose it or hold it back.
        excluded = set(membership.leaving)
        if isinstance(self.codec, SparseCodec):
            excluded |= membership.unhealthy | self._without_update
        owners = [rank not in excluded for rank in membership.members]
        return owners if any(owners) else [True] * len(owners)

    @property
    def is_measuring_link(self) -> bool:
        """Whether the controller is still finding out how fast the link is."""
        return self.controller.is_probing or bool(self.controller.burst_bytes)

    @property
    def decay(self) -> float:
        """The share of its unsent progress that a rank discards in the next round."""
        if not isinstance(self.codec, SparseCodec) or self.controller.is_probing:
            return 0.0
        return unsent_decay(self.controller.fragments * self.round_steps)

    @property
    def round_steps(self) -> float:
        """The expected local steps from one round to the next, due to the pace or to the link."""
        controller = self.controller
        load = controller.size_ratio(controller.codec) / controller.fragments
        return max(self._pace.steps_per_round, controller.times.duration(load))

    @property
    def transfer_s(self) -> float:
        """The seconds in which the link between hosts carries the model, or 0 if unmeasured."""
        controller = self.controller
        if self._is_local or not controller.has_measured_transfer:
            return 0.0
        return controller.times.transfer * self._pace.step_s

    @property
    def exact_average_s(self) -> float:
        """The seconds of an fp32 final average, or 0 if the latest mean cannot replace it."""
        if not self.is_sparse or self.controller.is_probing or self._membership.some_lack_mean:
            return 0.0
        return self._cycle_steps(None) * self._pace.step_s

    def _cycle_steps(self, codec: Codec | None) -> float:
        """Returns the expected steps in which all fragments are averaged once with `codec`."""
        controller = self.controller
        load = controller.size_ratio(codec) / controller.fragments
        return controller.fragments * controller.times.duration(load)

    def _has_time_for_dense_cycle(self) -> bool:
        """Returns whether a cycle in int8 would end before the leaving ranks must be gone."""
        # A sparse round may be too short to tell latency from bandwidth, so all its time counts as
        # transfer time.
        controller = self.controller
        growth = controller.size_ratio(find_codec("int8")) / controller.size_ratio(controller.codec)
        dense_cycle_s = growth * self._cycle_steps(controller.codec) * self._pace.step_s
        return 0 < dense_cycle_s <= MAX_DEPARTURE_S

    # After a round

    def adapt_to_link(self, table: np.ndarray, step_s: float) -> None:
        """Gives the controller the duration of a round, if that duration describes the link.

        Call it before `table` has changed the membership or the pace, while `codec` is still the
        codec of the round that has carried `table`.
        """
        # A header is filled before its round, so it has the duration of the round before. The
        # compression that belongs to a duration therefore has to be remembered for one round.
        finished_codec = self.codec
        size_ratio = self._size_ratio
        self._size_ratio = self.controller.size_ratio(finished_codec)

        round_s = previous_round_s(table)
        is_typical = table[:, RankStatusField.IS_TYPICAL].any()
        if not step_s or not size_ratio or not is_typical:
            return
        if not round_s and not isinstance(finished_codec, SparseCodec):
            return
        steps = max(round_s / step_s, 1e-9)  # a simulated round may take no time at all
        min_steps = max(1.0, self._pace.steps_per_round)
        is_encrypted = is_requested(table, RankRequestFlags.ENCRYPTED)
        self.controller.record(size_ratio, steps, min_steps, is_encrypted)

    def update_senders(self, table: np.ndarray) -> None:
        """Finds the ranks that had no new weights. The other ranks add their outer momentum."""
        lacks_update = flags_by_rank(table, RankRequestFlags.NO_UPDATE)
        members = self._membership.members
        self._without_update = frozenset(itertools.compress(members, lacks_update))
        weights = table[:, RankStatusField.WEIGHT]
        updating_weight = float(weights[~lacks_update].sum())
        self.updating_share = updating_weight / float(weights.sum()) if updating_weight else 1.0

    def count_sparse_round(self, payload_bytes: int, buffer_bytes: int, ends_cycle: bool) -> None:
        """Counts a completed sparse round, and decides whether the next cycle includes buffers."""
        cost_bytes = 0
        if buffer_bytes:
            cost_bytes = max(buffer_bytes, MIN_BUFFER_COST_ROUNDS * payload_bytes)
        debt_bytes = self._buffer_debt_bytes + cost_bytes - BUFFER_SHARE * payload_bytes
        self._buffer_debt_bytes = max(0.0, debt_bytes)
        if ends_cycle:
            self.sends_buffers = not self._buffer_debt_bytes

    # Membership changes

    def set_members(self, is_local: bool) -> None:
        """Forgets the measurements that describe only the previous group."""
        # Rounds within one host have not measured the link that the run uses from now on.
        if self._is_local and not is_local:
            self.controller.probe()
        self._is_local = is_local
        self.controller.forget_rounds()
        self._size_ratio = 0.0
        self._without_update = frozenset()
        self.sends_buffers = True
        self._buffer_debt_bytes = 0.0

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of `RunState.state_dict`."""
        # What is left out is set by the membership change that follows, or by the next round.
        return {"is_local": self._is_local, "controller": self.controller.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of `RunState.state_dict`."""
        self._is_local = state["is_local"]
        self.controller.load_state_dict(state["controller"])


class WritePlan:
    """The response to the external writes that the ranks have reported in the latest round."""

    def __init__(self) -> None:
        self.leader: int | None = None
        """The lowest healthy rank, whose values count, or None if no rank has reported a write."""
        self.has_leader_written = False
        """Whether the leader has reported a write, so that all ranks take its values now."""
        self.are_recurring = False
        """Whether writes keep replacing the whole model. Outer momentum then stays off."""

    def update(self, table: np.ndarray, members: Sequence[int]) -> None:
        """Reads the status `table` of a round."""
        self.are_recurring |= is_requested(table, RankRequestFlags.RECURRING_WRITES)
        self.leader = None
        self.has_leader_written = False
        if not is_requested(table, RankRequestFlags.WRITES):
            return
        row = int(table[:, RankStatusField.UNHEALTHY].argmin())
        self.leader = members[row]
        self.has_leader_written = bool(flags_by_rank(table, RankRequestFlags.WRITES)[row])

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of `RunState.state_dict`."""
        return {"has_recurring_writes": self.are_recurring}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of `RunState.state_dict`."""
        self.are_recurring = state["has_recurring_writes"]

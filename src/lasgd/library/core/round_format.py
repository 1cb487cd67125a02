"""Decides what the next round sends: its codec, who reduces it, and whether it has the buffers.

It is a part of `SharedRunState`. communication_controller.py chooses the codec that suits the link.
This module adds the exceptions for ranks that join, leave or recover.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from lasgd.library.core.codec_implementations import SparseCodec
from lasgd.library.core.codecs import Codec, find_codec
from lasgd.library.core.communication_controller import CommunicationController
from lasgd.library.core.rank_counters import RankRequestFlags
from lasgd.library.core.run_membership import RunMembership
from lasgd.library.core.status_header import RankStatusField, flags_by_rank

MAX_DEPARTURE_S = 20.0
"""The time in which a rank that leaves a run with sparse rounds sends the rest of its progress.
Most clouds announce a preemption at least 30 seconds ahead."""

BUFFER_SHARE = 0.2
"""Sparse rounds spend this share of their payload on the model's uncompressed buffers."""

MIN_BUFFER_COST_ROUNDS = 3
"""Buffers take two more collectives, so even small ones count as the payload of this many
rounds."""

UNSENT_LIFETIME_STEPS = 250.0
MAX_DECAY_PER_TURN = 1.5
"""Progress that sparse rounds have not sent decays by 1 / e in this many local steps, but no faster
than this while an average element waits for its turn (docs/design/0056-thin-links.md)."""


class RoundFormat:
    """The format of the next round, and the measurements of the link from which it follows."""

    def __init__(self, controller: CommunicationController, may_compress: bool, is_local: bool):
        """`is_local` means that all ranks share a host, in which case the link is not probed."""
        self.controller = controller
        self.may_compress = may_compress
        """False if every round of the run is fp32."""
        self._has_time_for_dense_cycle = False  # before the leaving ranks must be gone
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

    def codec(self, some_lack_mean: bool, some_leave: bool) -> Codec | None:
        """Returns the codec of a round among such members, or None for fp32."""
        if some_lack_mean:
            # Compressed rounds send differences from the latest mean, which these ranks lack.
            return None
        if some_leave and self._has_time_for_dense_cycle and self.controller.wire == "sparse":
            # Sparse rounds would leave most of the progress of the leaving ranks behind.
            return find_codec("int8")
        return self.controller.codec

    def owners(self, membership: RunMembership, is_sparse: bool) -> list[bool]:
        """Returns for each member whether it reduces a chunk of a compressed round."""
        # The compression error of a chunk's mean stays with the chunk's owner. These ranks would
        # lose it or hold it back.
        excluded = set(membership.leaving)
        if is_sparse:
            excluded |= membership.unhealthy | self._without_update
        owners = [rank not in excluded for rank in membership.members]
        return owners if any(owners) else [True] * len(owners)

    @property
    def is_measuring_link(self) -> bool:
        """Whether the controller is still finding out how fast the link is."""
        return self.controller.is_probing or bool(self.controller.burst_bytes)

    def cycle_s(self, codec: Codec | None, step_s: float) -> float:
        """Returns the expected seconds in which all fragments are averaged once with `codec`."""
        controller = self.controller
        load = controller.size_ratio(codec) / controller.fragments
        return controller.fragments * controller.times.duration(load) * step_s

    def decay(self, codec: Codec | None, steps_per_round: float) -> float:
        """Returns the share of its unsent progress that a rank discards in a round with `codec`."""
        if not isinstance(codec, SparseCodec) or self.controller.is_probing:
            return 0.0
        cycle_steps = max(self.controller.fragments * steps_per_round, self.cycle_s(codec, 1.0))
        return min(cycle_steps / UNSENT_LIFETIME_STEPS, MAX_DECAY_PER_TURN / codec.sparsity)

    def transfer_s(self, step_s: float) -> float:
        """Returns the seconds in which the link between hosts carries the model, or else 0."""
        if self._is_local or not self.controller.has_measured_transfer:
            return 0.0
        return self.controller.times.transfer * step_s

    # After a round

    def adapt_to_link(
        self,
        table: np.ndarray,
        finished_codec: Codec | None,
        round_s: float,
        step_s: float,
        steps_per_round: float,
    ) -> None:
        """Gives the controller the duration of a round, if that describes the link.

        `finished_codec` is that of the round that has carried `table`.
        """
        # A header is filled before its round, so `round_s` is the duration of the round before. The
        # compression that belongs to a duration therefore has to be remembered for one round.
        size_ratio = self._size_ratio
        self._size_ratio = self.controller.size_ratio(finished_codec)

        # A rank that does not know the fragment count reports 0. All others report the same.
        fragments = int(table[:, RankStatusField.FRAGMENTS].max())
        if not step_s or not size_ratio or not fragments:
            return
        if not round_s and wire_name(finished_codec) != "sparse":
            return
        steps = max(round_s / step_s, 1e-9)  # a simulated round may take no time at all
        self.controller.record(size_ratio, fragments, steps, max(1.0, steps_per_round))

    def update_senders(self, table: np.ndarray, members: Sequence[int]) -> None:
        """Finds the ranks that had no new weights. The others carry their outer momentum."""
        lacks_update = flags_by_rank(table, RankRequestFlags.NO_UPDATE)
        self._without_update = frozenset(itertools.compress(members, lacks_update))
        weights = table[:, RankStatusField.WEIGHT]
        updating_weight = float(weights[~lacks_update].sum())
        self.updating_share = updating_weight / float(weights.sum()) if updating_weight else 1.0

    def plan_departure(self, step_s: float) -> None:
        """Decides whether the link allows dense rounds while ranks leave."""
        # A sparse round may be too short to tell latency from bandwidth, so all its time counts as
        # transfer time.
        controller = self.controller
        growth = controller.size_ratio(find_codec("int8")) / controller.size_ratio(controller.codec)
        dense_cycle_s = growth * self.cycle_s(controller.codec, step_s)
        self._has_time_for_dense_cycle = 0 < dense_cycle_s <= MAX_DEPARTURE_S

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

    def state_dict(self) -> dict[str, Any]:
        """Returns this part's entries of a `RunStateDict`."""
        # What is left out is set by the membership change that follows, or by the next round.
        return {
            "buffer_debt_bytes": self._buffer_debt_bytes,
            "sends_buffers": self.sends_buffers,
            "_is_local": self._is_local,
            "_has_time_for_dense_cycle": self._has_time_for_dense_cycle,
            "controller": self.controller.state_dict(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this part's entries of a `RunStateDict`."""
        self._buffer_debt_bytes = state["buffer_debt_bytes"]
        self.sends_buffers = state["sends_buffers"]
        self._is_local = state["_is_local"]
        self._has_time_for_dense_cycle = state["_has_time_for_dense_cycle"]
        self.controller.load_state_dict(state["controller"])


def wire_name(codec: Codec | None) -> str:
    """Returns the name of the wire format that uses `codec`."""
    return "fp32" if codec is None else codec.name

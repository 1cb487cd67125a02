"""Decides when a rank that leaves an elastic run has given all its progress to the other ranks.

A dense round sends all that a rank has of one fragment. A sparse round sends one element in seven
or fewer, and the rest stays on the rank. So while a rank leaves, the run uses dense rounds if the
link allows it (`RoundFormat.codec`). Otherwise the rank keeps sending the largest part of what
is left until a deadline.
"""

from __future__ import annotations

import logging
import time

from lasgd.library.core.collectives.algorithm_requests import (
    AllReduceInput,
    AllReduceResult,
    RoundPurpose,
)
from lasgd.library.core.replica.replica import Replica
from lasgd.library.core.run_state.round_format import MAX_DEPARTURE_S
from lasgd.library.core.run_state.run_state import SharedRunState
from lasgd.library.core.samples.ranges import Ranges, count, union
from lasgd.library.core.status.rank_counters import RankRequestFlags
from lasgd.library.core.status.replica_health import Health
from lasgd.library.core.status.status_header import flags_by_rank


class Departure:
    """Tracks which elements a rank has sent completely since its last local step.

    Used by the communicator.
    """

    def __init__(self, replica: Replica, run_state: SharedRunState):
        self._replica = replica
        self._run_state = run_state
        self._loop_ended_s: float | None = None
        self._sent: Ranges = ()  # offsets in the flat vector
        self._rounds = 0  # since the training loop has ended

    def before_snapshot(self) -> None:
        """Notes whether the training loop has ended.

        Only a snapshot that is taken afterwards has the last step.
        """
        if self._loop_ended_s is None and self._replica.counters.has_left:
            self._loop_ended_s = time.perf_counter()

    def count_round(self, sent: AllReduceInput, mean: AllReduceResult) -> None:
        """Records a completed round, in which this rank has contributed `sent`."""
        if self._loop_ended_s is None:
            return
        self._rounds += 1
        if sent.purpose is RoundPurpose.STATUS or not sent.has_update:
            return
        # A rank that sends no update keeps the compression errors of this rank's steps, instead of
        # averaging them. It has an update after its next step, which can be many rounds away.
        assert mean.header is not None
        lacks_updates = flags_by_rank(mean.header.numpy(), RankRequestFlags.NO_UPDATE).any()
        may_repeat = time.perf_counter() - self._loop_ended_s < MAX_DEPARTURE_S / 2
        is_sparse = self._run_state.round_format.is_sparse
        if lacks_updates and may_repeat and is_sparse:
            return
        if self._has_sent_everything(sent, mean):
            end = sent.begin + sent.values.numel()
            self._sent = union([*self._sent, (sent.begin, end)])

    def _has_sent_everything(self, sent: AllReduceInput, mean: AllReduceResult) -> bool:
        """Returns whether a round has left none of this rank's progress in its fragment unsent."""
        if not sent.weight:
            # Of the ranks that contribute nothing, only a returning one has progress to send later.
            return self._replica.health is not Health.RETURNING
        if self._run_state.world_size == 1:  # no other rank could receive the rest
            return True
        return not mean.is_sparse

    def restart(self) -> None:
        """Forgets what has been sent, because the run has another flat vector or another mean."""
        self._sent = ()
        self._rounds = 0

    @property
    def is_complete(self) -> bool:
        """Whether the other ranks have all of this rank's progress."""
        has_sent_all = count(self._sent) == self._replica.layout.size
        return has_sent_all and not self._run_state.membership.needs_leaving_ranks

    @property
    def is_due(self) -> bool:
        """Whether this rank wants to leave, and has sent everything or has run out of time."""
        if not self._replica.counters.is_leaving or self._loop_ended_s is None:
            return False
        # However late it is, every fragment gets one round.
        has_sent_a_cycle = self._rounds >= len(self._replica.fragments)
        is_late = time.perf_counter() - self._loop_ended_s > MAX_DEPARTURE_S
        return self.is_complete or (has_sent_a_cycle and is_late)

    def warn_if_incomplete(self, reason: str) -> None:
        """Logs a warning with `reason` if this rank leaves with progress that no other rank has."""
        replica = self._replica
        if not replica.is_healthy and replica.recovery.latest_reason is not Health.RETURNING:
            reason = "it was being reset to the mean of the other ranks"
        elif self.is_complete:
            return
        if replica.counters.local_steps:
            logging.getLogger("lasgd").warning(
                f"rank {replica.counters.rank} leaves without having sent all of its latest "
                f"progress: {reason}"
            )

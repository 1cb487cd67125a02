"""One rank's share in the rounds: its header and its contribution go out, the mean of all ranks comes back."""

from __future__ import annotations

import time
from functools import partial

from lasgd.core.counters import IntervalCallback
from lasgd.core.health import Health
from lasgd.core.mean_collector import MeanCollector
from lasgd.core.replica import Replica
from lasgd.core.requests import AllReduceMean, Failure, Mean
from lasgd.core.run_state import EndReason, RunState
from lasgd.core.timeouts import AdaptiveTimeout
from lasgd.errors import ConfigurationError, PeerError
from lasgd.rendezvous.group import Group
from lasgd.runtime.engine.averager import Averager
from lasgd.runtime.lifecycle.phase import Lifecycle
from lasgd.runtime.membership.manager import MembershipManager
from lasgd.runtime.monitoring.stats import PeerStats
from lasgd.runtime.monitoring.usage_checks import AddedParameterCheck


class Rounds:
    """One rank's rounds. Used by the communicator."""

    def __init__(
        self,
        group: Group,
        averager: Averager,
        replica: Replica,
        run_state: RunState,
        lifecycle: Lifecycle,
        means: MeanCollector,
        peer_stats: PeerStats,
        record: IntervalCallback,
        late_parameters: AddedParameterCheck,
        timeout_s: tuple[float, float],
        members: MembershipManager,
    ):
        """`timeout_s` holds for the first round, which waits for all ranks to start, and for all others.

        `members` is there where they come and go; else the first round that fails ends the run.
        """
        self._members, self._patience = members, AdaptiveTimeout(timeout_s[1])
        self._group, self._averager, self._replica, self._run_state = group, averager, replica, run_state
        self._lifecycle, self._means, self._peer_stats, self._record = lifecycle, means, peer_stats, record
        self._late_parameters = late_parameters
        self._first_timeout_s, self._timeout_s = timeout_s
        self.arrived_s: float | None = None
        """time.monotonic() when the latest mean arrived."""
        self._due_s: float | None = None
        self._round_s, self._round_parts = 0.0, 0

    def due_s(self, not_before_s: float) -> float:
        """When the next round is due, by time.monotonic(): `not_before_s` after the latest one's end, or after now."""
        self._due_s = (self.arrived_s or time.monotonic()) + not_before_s
        return self._due_s

    def wait_mean(self, request: AllReduceMean, keeps_mean: bool) -> Mean | Failure:
        """Takes part in one round. `keeps_mean`: keeps its mean for evaluation, as no training thread holds it."""
        if self._lifecycle.failure is not None:
            return Failure(self._lifecycle.failure)
        if any(parameter.requires_grad for parameter in self._replica.layout.frozen):
            raise ConfigurationError(
                f"{self._lifecycle.where}: a parameter that was frozen when lasgd.attach was called is trainable now, and "
                "would not be averaged. End this averaging and attach anew after unfreezing"
            )
        self._late_parameters.check()
        try:
            with self._replica.fences.side_stream():
                return self._members.wait_mean(request, partial(self._carry_out, keeps_mean=keeps_mean))
        except PeerError as error:
            self._lifecycle.fail_by_peer(error)
            return Failure(error)

    def wait_members(self) -> None:
        """Lets members come and go, if any do. Raises PeerError where the run cannot go on."""
        self._members.wait_between_rounds()

    def wait_all_done(self) -> None:
        """After the last exact average, where members may have been lost in the middle of it."""
        if self._run_state.end in (EndReason.SAMPLES, EndReason.LEFT):
            self._members.wait_final_confirmed(partial(self._carry_out, keeps_mean=False))

    def _carry_out(self, request: AllReduceMean, keeps_mean: bool) -> Mean:
        replica, sent = self._replica, request.sent
        header = self._run_state.header(
            self._group.rank,
            replica.counters,
            weight=sent.weight,
            health=replica.health if sent.weight else replica.health or Health.NOT_FINITE,
            round_s=self._round_s,
            parts=self._round_parts,
        )
        begin_s = time.monotonic()
        timeout_s = self._first_timeout_s if self.arrived_s is None else self._timeout_s
        kind = (len(replica.fragments), self._run_state.wire, request.exact)
        timeout_s = self._group.policy.round_timeout_s(timeout_s, self._patience.limit_s(kind))
        self._peer_stats.round_limit_s = timeout_s
        try:
            mean, arrived_s = self._averager.wait_mean(request, header, timeout_s)
        except PeerError:
            self._patience.reset()
            raise
        self._patience.record(kind, arrived_s - begin_s)
        self._peer_stats.update(header)
        if sent.values.numel():  # else there is nothing but the header
            self._record("round", begin_s, arrived_s)
            if keeps_mean and not request.exact and mean.values is not None:
                self._means.take(sent.begin, mean.values, self._run_state)
        # From when it was due, where a pace was kept: what it takes to wake up and to make the snapshot is part of a
        # round, or rounds would come later than agreed by just that.
        self.arrived_s, self._round_s = arrived_s, arrived_s - (self._due_s or begin_s)
        self._due_s = None
        self._round_parts = len(replica.fragments)
        return mean

"""The rounds of `attach`, which survive lost ranks and carry the progress through the data."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from torch import Tensor

from lasgd.averaging.averager import Averager
from lasgd.averaging.communicator import Rounds
from lasgd.averaging.interface.requests import (
    AllReduceMean,
    AllReduceResult,
    FailedResponse,
    RoundPurpose,
)
from lasgd.averaging.interface.status import NO_OWNER_COLUMNS, IntervalCallback
from lasgd.elastic.data.shared_samples import SharedData
from lasgd.elastic.loop.drift_correction import DriftCorrection
from lasgd.elastic.loop.run_plan import RunPlan
from lasgd.elastic.loop.weighting_choice import UnlikeDataWatch
from lasgd.elastic.membership.frozen_weights import TrainedParameterMonitor
from lasgd.elastic.membership.manager import MembershipManager
from lasgd.elastic.monitoring.round_warnings import RoundWarnings
from lasgd.elastic.monitoring.stats import RankStatusHistory
from lasgd.elastic.progress.shared_state import SharedRunState


class ElasticRounds(Rounds):
    """Adds the membership, the sampler's columns and the monitors. The communicator calls it."""

    def __init__(
        self,
        plan: RunPlan,
        averager: Averager,
        run_state: SharedRunState,
        shared_data: SharedData | None,
        record: IntervalCallback,
    ):
        """`record` receives the interval of each round, for the timeline."""
        super().__init__(averager.reducer, run_state)
        replica = averager.replica
        self.timeout_s = plan.timeout_s
        self.peer_stats = RankStatusHistory(run_state.members, plan.group.rank, plan.warn)
        self.trained_parameters = TrainedParameterMonitor(
            plan.role.model, plan.optimizers, replica, averager.lifecycle, plan.may_unfreeze
        )
        self._start_timeout_s = plan.config.start_timeout_s
        self._membership = MembershipManager(
            plan.group,
            replica,
            run_state,
            self._start_timeout_s,
            find_unfrozen=self.trained_parameters.find,
        )
        self._followed_changes = 0
        self._followed_layout = replica.layout
        self._shared_data = shared_data
        self._record = record
        self._warnings = RoundWarnings(plan.group.rank, run_state)

        self.drift_correction: DriftCorrection | None = None
        self._unlike_data: UnlikeDataWatch | None = None
        may_weight_by_shard = plan.weights_ranks and plan.weighting != "samples"
        # The ranks of a node must keep equal gradients, but only its leader knows the drift.
        if may_weight_by_shard and plan.role.is_alone:
            weighting = run_state.shard_weighting
            self.drift_correction = DriftCorrection(plan.optimizers, replica, weighting)
        if plan.chooses_weighting:
            self._unlike_data = UnlikeDataWatch(replica, run_state, plan.warn)

    def wait_between_rounds(self) -> None:
        """Lets ranks join and leave. This rank may depart, or learn that the run has ended."""
        self._membership.wait_between_rounds()
        self._follow_membership()

    def wait_mean(self, request: AllReduceMean) -> AllReduceResult | FailedResponse:
        """Runs one round, and handles the loss of a rank in it."""
        mean = self._membership.wait_mean(request, self._wait_attempt)
        is_ordinary = request.sent.purpose is RoundPurpose.ORDINARY and not request.exact
        has_contributed = is_ordinary and request.sent.weight
        if has_contributed and isinstance(mean, AllReduceResult) and mean.values is not None:
            self._observe_drift(partial(self.replica.read_correction, request.sent, mean))
        return mean

    def wait_final_confirmed(self) -> None:
        """Waits until all members have the final average, if the run ends with one."""
        if self._run_state.has_final_average:
            self._membership.wait_final_confirmed(self._wait_attempt)
            self._follow_membership()

    def _wait_attempt(self, request: AllReduceMean) -> AllReduceResult:
        """Runs one all-reduce with the current members. Raises PeerError."""
        self._follow_membership()  # the final average is repeated after a change
        counters = self.replica.counters
        earlier_samples = counters.samples
        begin_s = time.perf_counter()
        columns = () if self._shared_data is None else self._shared_data.report(begin_s)
        # The first round also waits for the slowest rank to begin training.
        timeout_s = self._start_timeout_s if self.arrived_s is None else self.timeout_s
        mean = self._wait_all_reduce(request, columns or NO_OWNER_COLUMNS, timeout_s)

        assert mean.header is not None and self.arrived_s is not None
        self._warnings.check_link(mean.header.numpy())
        self._warnings.check_delay(self.arrived_s - begin_s, counters.samples - earlier_samples)
        self.peer_stats.update(mean.header)
        if self._unlike_data is not None:
            self._unlike_data.add_table(mean.header.numpy())
        if request.sent.values.numel():  # otherwise only the header was sent
            self._record("round", begin_s, self.arrived_s)
        return mean

    def _observe_drift(self, read_correction: Callable[[int], Tensor]) -> None:
        views = self.replica.store.states[self.replica.cycle.position].views
        if self.drift_correction is not None:
            self.drift_correction.add_drift(views, read_correction)
        if self._unlike_data is not None:
            self._unlike_data.add_correction(views, read_correction)

    def _follow_membership(self) -> None:
        """Passes on a change of the averaged parameters or of the members."""
        if self._followed_layout is not self.replica.layout:
            self._followed_layout = self.replica.layout
            self.reducer.follow_replica()
        if self._followed_changes != self._membership.changes:
            self._followed_changes = self._membership.changes
            self.reducer.set_members(self._run_state.members)
            self.peer_stats.set_members(self._run_state.members)
            if self.drift_correction is not None:
                self.drift_correction.reset()

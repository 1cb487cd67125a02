"""The state and settings that the background threads, hooks and monitors of one rank share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from lasgd.algorithms.registry import Algorithm
from lasgd.averaging.interface.rank_counters import IntervalCallback, StepTimer
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.state.lifecycle import RunLifecycle
from lasgd.elastic.data.shared_samples import SharedData
from lasgd.elastic.monitoring.stats import RankStatusHistory
from lasgd.elastic.state.config import AveragingConfig
from lasgd.elastic.state.shared_state import SharedRunState
from lasgd.network.rendezvous.group import RankGroup


@dataclass(eq=False)
class RankContext:
    """The objects that one rank's threads, hooks and monitors share.

    docs/explanation/concurrency.md says which thread may write to each object.
    """

    algorithm: Algorithm
    config: AveragingConfig
    timeout_s: float
    group: RankGroup
    replica: Replica
    run_state: SharedRunState
    warn: Callable[[str], None]
    """Reports a problem that does not end the run. Thread-safe."""
    shared_data: SharedData | None = None
    """Divides the samples of an ElasticSampler among the ranks. None if the algorithm does not
    support elastic runs, in which case every rank keeps a fixed shard."""
    is_member: bool = True
    """False if this rank takes no part in rounds, because the leader of its node does."""

    def __post_init__(self) -> None:
        self.counters = self.replica.counters
        self.lifecycle = RunLifecycle(self.group.rank, self.run_state)
        self.step_timer = StepTimer(self.counters, self.record_interval)
        self.peer_stats = RankStatusHistory(self.run_state.members, self.group.rank, self.warn)
        self.interval_callbacks: list[IntervalCallback] = []

    def record_interval(self, kind: str, begin_s: float, end_s: float) -> None:
        """Passes a timeline interval, such as "compute" or "round", to the callbacks."""
        for callback in self.interval_callbacks:
            callback(kind, begin_s, end_s)

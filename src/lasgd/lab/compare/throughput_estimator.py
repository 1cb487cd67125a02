"""Estimates the throughput of algorithms on a given cluster, with short timing-only simulations.

If a round spans very many local steps, one simulated step represents several of them to keep the
simulation short.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import count, islice

from lasgd.emulation.cluster.compute_models import CHUNK, ComputeModel
from lasgd.lab.compare.cluster_profile import ClusterProfile
from lasgd.lab.simulator.simulation import (
    SimulationConfig,
    build_cluster,
    collect_result,
    make_timing_replicas,
)
from lasgd.lab.simulator.size_only_replica import ModelSize
from lasgd.library.algorithms.registry import Algorithm
from lasgd.library.communication.transport.cost import ring_bytes_sent
from lasgd.library.core.outer_momentum import MIN_FRAGMENTS
from lasgd.library.core.status_header import RankStatusField

THROUGHPUT_TOLERANCE = 0.05
"""Throughputs that differ by less than this fraction are considered equal."""

PASS_STEPS = 10.0
MAX_COMPRESSION = 32_000.0
"""An approximation of `wire="auto"`: the model is compressed by up to MAX_COMPRESSION, so that its
transfer takes PASS_STEPS local steps."""

_DELAYED_BY_ONE_ROUND = frozenset({"overlap_local_sgd", "parameter_server"})
"""Algorithms that merge averages one round late, which their staleness counters do not reflect."""

_MAX_NEGLIGIBLE_WAIT_FRACTION = 0.001

# These limits keep a simulation short, about half a second.
_MAX_STEPS_PER_ROUND = 1000
_MAX_TOTAL_STEPS = 40_000  # local steps of all ranks together
_MAX_CACHED_TIMES = 600_000  # step times of all ranks together; they repeat after that
_MAX_PROFILED_STEPS = 4096  # step times per rank from which its speed is estimated
_MAX_ROUNDS = 3000
_MIN_ROUNDS = 5
_MIN_GROUPED_STEPS = 25  # per round
# If all steps of a rank take the same time, every round is like the first, and a few suffice.
_STEADY_ROUNDS = 12
# Non-blocking algorithms need more, because their rounds end at varying points of a step.
_STEADY_ASYNC_ROUNDS = 200

# These are the limits for point-to-point algorithms.
_MAX_P2P_STEPS = 400
_STEADY_P2P_STEPS = 40
_MIN_P2P_STEPS = 10
_MIN_P2P_ROUNDS = 10  # exchanges, if they run in the background
_MAX_HEADER_ROUNDS = 500  # header-only rounds while a rank waits for a server, approximately


class CachedStepTimes:
    """Caches random step times, so that all algorithms are simulated with the same ones."""

    def __init__(self, model: ComputeModel, ranks: int):
        self.model = model  # `stall_s` finds the stalls of wrapped models through this attribute
        self._samplers = [model.durations(rank) for rank in range(ranks)]
        self._times: list[list[float]] = [[] for _ in range(ranks)]
        self._capacity = max(_MAX_STEPS_PER_ROUND, _MAX_CACHED_TIMES // ranks)

    def first(self, rank: int, steps: int) -> list[float]:
        """Returns the durations of the first `steps` local steps of `rank`."""
        times = self._times[rank]
        times += islice(self._samplers[rank], max(0, steps - len(times)))
        return times[:steps]

    def durations(self, rank: int) -> Iterator[float]:
        """Yields the step times of `rank` indefinitely, repeating them once the cache is full."""
        times = self._times[rank]
        sampler = self._samplers[rank]
        for step in count():
            index = step % self._capacity
            if index == len(times):
                times += islice(sampler, CHUNK)
            yield times[index]


@dataclass(frozen=True)
class _SummedStepTimes:
    """A compute model in which one step represents `steps` consecutive steps of another model."""

    model: ComputeModel
    steps: int

    def durations(self, rank: int) -> Iterator[float]:
        """Returns an iterator over the total durations of groups of consecutive steps of `rank`."""
        durations = self.model.durations(rank)
        if self.steps == 1:
            return durations
        return iter(lambda: math.fsum(islice(durations, self.steps)), None)


class _WaitRecorder:
    """Splits the time that ranks wait for all-reduces into network time and waiting for peers."""

    def __init__(self, ranks: int):
        self._waited_s = [0.0] * ranks
        self._last_join_s: dict[float, float] = {}  # by the end time of the all-reduce

    def __call__(self, rank: int, kind: str, begin_s: float, end_s: float) -> None:
        if kind == "wait":
            self._waited_s[rank] += end_s - begin_s
            self._last_join_s[end_s] = max(begin_s, self._last_join_s.get(end_s, 0.0))

    def split(self) -> tuple[float, list[float]]:
        """Returns the network time per round, and each rank's wait for its peers per round.

        The list is empty if no rank has waited.
        """
        rounds = len(self._last_join_s)
        if not rounds:
            return 0.0, []
        # Once the last rank has joined an all-reduce, all ranks wait only for the network.
        network_s = sum(end_s - join_s for end_s, join_s in self._last_join_s.items())
        peer_wait_s = [max(0.0, waited_s - network_s) / rounds for waited_s in self._waited_s]
        return network_s / rounds, peer_wait_s


@dataclass(frozen=True)
class ThroughputEstimate:
    """The predicted throughput, staleness and traffic of one algorithm on a cluster."""

    algorithm: str
    samples_per_s: float
    """The throughput of all ranks together."""
    retention: float
    """The throughput as a fraction of the throughput without communication."""
    staleness_steps: float
    """The mean number of local steps from snapshot to merge. It is 0 for blocking algorithms."""
    wait_fraction: float
    """The fraction of time that a rank is blocked, averaged over the ranks."""
    bytes_per_s: float
    """The bytes that a rank sends per second, averaged over the ranks."""
    fragments: int
    compression: float
    """The size of the model in fp32, divided by its size on the network."""
    round_s: float
    steps_per_round: float
    """The local steps of the median rank in one round."""
    network_wait_s: float
    peer_wait_s: Sequence[float]
    """The time per round that each rank waits for slower ranks. Empty if ranks never block."""
    # The advisor fills in the remaining fields.
    setting: str = ""
    """The simulated setting in the syntax of `lasgd compare`, such as `steps-per-round=16`."""
    reason: str = ""
    steps_between_averages: float = 0.0
    """The local steps in which a fragment is mixed with that of all other ranks. It is 0 if
    replicas never differ."""
    sample_efficiency: float | None = None
    """The training progress per sample relative to `sync_sgd`, or None if it is unknown."""

    @property
    def age_steps(self) -> float:
        """The mean age, in local steps, of the other ranks' updates in a rank's replica."""
        return self.steps_between_averages / 2 + self.staleness_steps

    @property
    def never_waits(self) -> bool:
        """Whether ranks wait for less than a thousandth of their time."""
        return self.wait_fraction <= _MAX_NEGLIGIBLE_WAIT_FRACTION

    def min_efficient_steps(self) -> int | None:
        """Returns the fewest local steps per round with which the network costs less than 5 %.

        A round of H steps of a seconds each takes a H + w, so the network time w is the fraction
        w / (a H + w). Returns None if H would be impractically large.
        """
        step_s = (self.round_s - self.network_wait_s) / self.steps_per_round
        exact_steps = self.network_wait_s * (1 / THROUGHPUT_TOLERANCE - 1) / step_s
        # The factor keeps a rounding error from pushing an integer up to the next one.
        steps = max(1, math.ceil(exact_steps * (1 - 1e-9)))
        return steps if steps <= _MAX_STEPS_PER_ROUND else None


class ThroughputEstimator:
    """Predicts the throughput of algorithms on one cluster by simulating them without gradients."""

    def __init__(self, cluster: ClusterProfile, all_reduce: str):
        self.cluster = cluster
        self.all_reduce = all_reduce
        self.compute = CachedStepTimes(cluster.compute, cluster.ranks)
        n_steps = max(CHUNK, min(_MAX_PROFILED_STEPS, 4 * _MAX_TOTAL_STEPS // cluster.ranks))
        times = [self.compute.first(rank, n_steps) for rank in range(cluster.ranks)]
        self.step_s = statistics.median_low(map(statistics.median_low, times))
        self.ideal_samples_per_s = sum(
            cluster.batch_size * n_steps / math.fsum(durations) for durations in times
        )
        self.alone_samples_per_s = cluster.batch_size * n_steps / min(map(math.fsum, times))
        self.is_steady = all(len(set(durations)) == 1 for durations in times)
        self._header_bytes = cluster.ranks * len(RankStatusField) * 8

    def round_steps(self, parts: float) -> float:
        """Returns how many steps of the median rank an fp32 all-reduce of 1 / `parts` takes."""
        n_bytes = self.cluster.vector.nbytes / parts + self._header_bytes
        ranks = range(self.cluster.ranks)
        duration_s = self.cluster.network.all_reduce_s(
            n_bytes, ranks, self.all_reduce, fraction=1 / parts
        )
        return duration_s / self.step_s

    def estimate(self, algorithm: Algorithm, steps_per_round: int) -> ThroughputEstimate:
        """Simulates enough rounds of `algorithm` to predict its throughput and staleness."""
        if algorithm.uses_p2p:
            return self._estimate_p2p(algorithm, steps_per_round)
        fragments = 1
        if algorithm.supports_fragments:
            fragments = min(MIN_FRAGMENTS, self.cluster.vector.elements)
        # Compression does not shorten the latency, which is the duration of an empty round.
        transfer_steps = self.round_steps(1) - self.round_steps(math.inf)
        compression = 1.0
        if algorithm.supports_compression:
            compression = min(max(1.0, transfer_steps / PASS_STEPS), MAX_COMPRESSION)

        # The group size is the number of local steps that one simulated step represents.
        if algorithm.communicate is not None:
            round_steps = max(1.0, self.round_steps(fragments * compression))
            steady_rounds = _STEADY_ASYNC_ROUNDS
            max_group_size = max(1, int(round_steps / _MIN_GROUPED_STEPS))
        else:
            round_steps = steps_per_round
            steady_rounds = _STEADY_ROUNDS
            max_group_size = steps_per_round
        rounds = steady_rounds if self.is_steady else _MAX_ROUNDS
        round_budget = _MAX_TOTAL_STEPS / (self.cluster.ranks * round_steps)
        # Steps are grouped only if the budget would otherwise allow too few rounds.
        group_size = 1
        if round_budget < min(rounds, 2 * _MIN_ROUNDS):
            group_size = max_group_size
            round_budget *= group_size
        rounds = max(_MIN_ROUNDS, min(rounds, int(round_budget)))
        steps = max(1, round(rounds * round_steps / group_size))
        return self._simulate(
            algorithm,
            steps_per_round,
            steps=steps,
            group_size=group_size,
            fragments=fragments,
            compression=compression,
        )

    def filter_p2p_steps(self, steps_per_round: Sequence[int]) -> Sequence[int]:
        """Returns those `steps_per_round` with which point-to-point messages simulate quickly."""
        round_steps = self.round_steps(1)
        total_steps = round_steps * self.cluster.ranks
        feasible = [n for n in steps_per_round if total_steps <= _MAX_HEADER_ROUNDS * n]
        return feasible or steps_per_round[-1:]

    def _estimate_p2p(self, algorithm: Algorithm, steps_per_round: int) -> ThroughputEstimate:
        transfer_steps = max(1.0, self.round_steps(1) / steps_per_round)
        max_steps = _STEADY_P2P_STEPS if self.is_steady else _MAX_P2P_STEPS
        step_budget = int(_MAX_TOTAL_STEPS / 4 / (self.cluster.ranks**2 * transfer_steps))
        steps = max(_MIN_P2P_STEPS, min(max_steps, step_budget))
        estimate = self._simulate(
            algorithm, steps_per_round, steps=steps, group_size=steps_per_round
        )
        if not estimate.never_waits:
            return estimate
        # Exchanges run in the background, so the simulation must last long enough for several.
        steps = max(steps, round(_MIN_P2P_ROUNDS * transfer_steps))
        return self._simulate(algorithm, steps_per_round, steps=steps, group_size=steps_per_round)

    def _simulate(
        self,
        algorithm: Algorithm,
        steps_per_round: int,
        *,
        steps: int,
        group_size: int,
        fragments: int = 1,
        compression: float = 1.0,
    ) -> ThroughputEstimate:
        """Simulates `steps` steps per rank, each of which represents `group_size` local steps."""
        # Compression is simulated as a smaller model, and as shorter rounds if their time is fixed.
        network = self.cluster.network
        if network.round_s:
            network = replace(network, round_s=network.round_s / compression)
        vector = self.cluster.vector
        simulation = SimulationConfig(
            algorithm,
            self.cluster.ranks,
            _SummedStepTimes(self.compute, group_size),
            network,
            ModelSize(max(fragments, round(vector.elements / compression)), vector.element_bytes),
            samples=self.cluster.ranks * self.cluster.batch_size * group_size * steps,
            batch_size=self.cluster.batch_size * group_size,
            steps_per_round=max(1, steps_per_round // group_size),
            fragments=fragments,
            all_reduce=self.all_reduce,
            adapts_steps=algorithm.supports_outer_momentum,
        )
        waits = _WaitRecorder(self.cluster.ranks)
        replicas = make_timing_replicas(simulation)
        for replica in replicas:
            # Without a known step time, header-only rounds repeat until the first step ends, which
            # can take hours.
            replica.counters.recent_s[0] = group_size * self.step_s
        cluster, run_states = build_cluster(simulation, replicas, record=waits)
        cluster.run()
        run = collect_result(cluster, run_states)
        rounds = run_states[0].round or run.rounds  # excludes the final average
        # The final average happens once, so it is not part of the steady traffic.
        final_bytes = self._final_average_bytes(simulation.vector, run.rounds - rounds)
        bytes_sent = statistics.fmean(rank.bytes_sent for rank in run.ranks) - final_bytes
        median_steps = statistics.median_low(rank.counters.local_steps for rank in run.ranks)
        if algorithm.uses_p2p:
            rounds = statistics.fmean(rank.counters.exchanges for rank in run.ranks)
        round_steps = median_steps * group_size / rounds if rounds else math.inf
        staleness_steps = run.staleness_steps * group_size
        if algorithm.name in _DELAYED_BY_ONE_ROUND:
            staleness_steps = round_steps
        # The ideal throughput uses the same step times, so sampling noise cancels in the ratio.
        ideal_per_s = sum(rank.counters.samples / rank.compute_s for rank in run.ranks)
        retention = min(1.0, run.samples_per_s / ideal_per_s)
        network_wait_s, peer_wait_s = waits.split()
        return ThroughputEstimate(
            algorithm.name,
            samples_per_s=retention * self.ideal_samples_per_s,
            retention=retention,
            staleness_steps=staleness_steps,
            wait_fraction=run.wait_fraction,
            bytes_per_s=bytes_sent / run.virtual_s,
            fragments=run.fragments,
            compression=compression,
            round_s=run.virtual_s / max(1, rounds),
            steps_per_round=round_steps,
            network_wait_s=network_wait_s,
            peer_wait_s=peer_wait_s,
        )

    def _final_average_bytes(self, vector: ModelSize, rounds: int) -> int:
        """Returns the bytes that a rank sends for a final average that takes `rounds` rounds."""
        n_bytes = vector.nbytes + rounds * self._header_bytes
        return ring_bytes_sent(n_bytes, self.cluster.ranks) if rounds else 0

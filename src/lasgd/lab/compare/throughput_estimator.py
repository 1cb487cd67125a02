"""Estimates the speed of algorithms on given machines, links and model with short simulations without gradients.

Where a round takes very many local steps, a simulated step stands for several of them (`_Joined`), so that the
simulation does not take too long.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import count, islice

from lasgd.algorithms.registry import Algorithm
from lasgd.core.autotune import FragmentCountTuner, WireFormatTuner
from lasgd.core.codec import chunk_bytes
from lasgd.core.codec import wire as wire_named
from lasgd.core.counters import RECENT_STEPS
from lasgd.core.header import Column
from lasgd.core.momentum import MIN_FRAGMENTS
from lasgd.lab.cluster.compute_models import CHUNK, ComputeModel
from lasgd.lab.compare.cluster_profile import ClusterProfile
from lasgd.lab.simulator.simulation import SimulationConfig, build_cluster, collect_result, make_timing_replicas
from lasgd.transport.cost import ring_bytes_sent

ABOUT_EQUAL = 0.05
"""Times per sample that differ by less than this share count as equal."""

LATE_BY_A_ROUND = frozenset({"overlap_local_sgd", "parameter_server"})
"""Algorithms whose averages are one round old when they are merged, which their counts of staleness do not show."""

# Limits that keep a simulation short, about half a second:
_MAX_STEPS_PER_ROUND = 1000
_EVENTS = 40_000  # local steps of all ranks together
_DRAWS = 600_000  # step times that are drawn for all ranks together; they are repeated after that
_STEADY_ROUNDS = 12  # rounds, if all steps of a rank take the same time, so that every round is like the first
_LASGD_ROUNDS = 200  # the same for algorithms that never wait: their rounds end at different places in a step
_MAX_ROUNDS = 3000
_MIN_ROUNDS = 5
# The same for algorithms whose ranks send messages to each other:
_WRITING_STEPS, _STEADY_WRITING_STEPS = 400, 40  # most simulated steps
_MIN_WRITING_STEPS = 10
_WRITTEN_ROUNDS = 10  # least number of exchanges, if they take place in the background
_HEADERS = 500  # about the most rounds that may pass while a rank waits for a server
_JOINED_ROUND_STEPS = 25  # simulated steps that a round takes at least, if each stands for several


class CachedStepTimes:
    """The step times of `model`, drawn once and kept, so that all algorithms meet the same steps."""

    def __init__(self, model: ComputeModel, ranks: int):
        self.model = model
        self._drawing = [model.durations(rank) for rank in range(ranks)]
        self._drawn: list[list[float]] = [[] for _ in range(ranks)]
        self._most = max(_MAX_STEPS_PER_ROUND, _DRAWS // ranks)

    def first(self, rank: int, steps: int) -> list[float]:
        """The first step times of `rank`."""
        drawn = self._drawn[rank]
        drawn += islice(self._drawing[rank], max(0, steps - len(drawn)))
        return drawn[:steps]

    def durations(self, rank: int) -> Iterator[float]:
        """The step times of `model`, repeated from the beginning after `_DRAWS`."""
        drawn, drawing = self._drawn[rank], self._drawing[rank]
        for step in count():
            place = step % self._most
            if place == len(drawn):
                drawn += islice(drawing, CHUNK)
            yield drawn[place]


@dataclass(frozen=True)
class _Joined:
    """A model whose steps each stand for `steps` successive steps of another `model`."""

    model: ComputeModel
    steps: int

    def durations(self, rank: int) -> Iterator[float]:
        """Sums of `steps` step times each."""
        durations = self.model.durations(rank)
        if self.steps == 1:
            return durations
        return iter(lambda: math.fsum(islice(durations, self.steps)), None)


class Waits:
    """Splits the time that ranks wait for all-reduces into time for the network and time for the last rank.

    It is the `record` of a simulation, which calls it with every interval.
    """

    def __init__(self, ranks: int):
        self.rounds = 0
        self.network_s = 0.0
        """Seconds between the last rank's joining and the end, summed over the rounds."""
        self.rank_s = [0.0] * ranks
        """Seconds that each rank has waited altogether."""
        self._end_s = self._last_s = -1.0

    def __call__(self, rank: int, kind: str, begin_s: float, end_s: float) -> None:
        """Adds an interval if the rank waited in it."""
        if kind != "wait":
            return
        if end_s != self._end_s:
            self.close()
            self._end_s, self._last_s = end_s, begin_s
        self._last_s = max(self._last_s, begin_s)
        self.rank_s[rank] += end_s - begin_s

    def close(self) -> None:
        """Ends the present round."""
        if self._end_s >= 0:
            self.rounds += 1
            self.network_s += self._end_s - self._last_s
        self._end_s = -1.0

    @property
    def for_network_s(self) -> float:
        """Seconds for the network in a round."""
        return self.network_s / self.rounds if self.rounds else 0.0

    @property
    def for_others_s(self) -> list[float]:
        """Seconds that each rank waits for other ranks in a round."""
        return [max(0.0, waited_s - self.network_s) / max(1, self.rounds) for waited_s in self.rank_s]


@dataclass(frozen=True)
class Estimate:
    """The result of a simulation; `Advice` describes the figures that both have."""

    algorithm: Algorithm
    retention: float
    staleness_steps: float
    waited_share: float
    bytes_per_s: float
    fragments: int
    wire: str
    """The wire format of the averages."""
    round_s: float
    """Seconds from one round to the next."""
    steps_per_round: float
    """Local steps of the median rank in a round."""
    waits: Waits

    @property
    def never_waits(self) -> bool:
        """Whether ranks wait for less than a thousandth of their time."""
        return self.waited_share <= 0.001

    def steps_that_hide_the_network(self) -> int | None:
        """The smallest number of steps per round that loses less than `ABOUT_EQUAL` to the network.

        A round of H steps takes a H + w, of which w is for the network, so its share is w / (a H + w). None where H
        would be more than anybody uses.
        """
        lost_s = self.waits.for_network_s
        step_s = (self.round_s - lost_s) / self.steps_per_round
        steps = max(1, math.ceil(lost_s * (1 / ABOUT_EQUAL - 1) / step_s * (1 - 1e-9)))
        return steps if steps <= _MAX_STEPS_PER_ROUND else None


@dataclass(frozen=True)
class Estimator:
    """Simulates algorithms on one cluster."""

    cluster: ClusterProfile
    compute: CachedStepTimes
    all_reduce: str
    step_s: float
    """The median step time of the median rank."""
    limit_samples_per_s: float
    """Samples per second of all ranks together without any communication."""
    is_steady: bool
    """Whether all steps of a rank take the same time."""

    @classmethod
    def of(cls, cluster: ClusterProfile, all_reduce: str) -> Estimator:
        """An estimator for `cluster`, which first measures how fast the ranks are without communication."""
        ranks = cluster.ranks
        kept, n_steps = CachedStepTimes(cluster.compute, ranks), max(CHUNK, min(4096, 4 * _EVENTS // ranks))
        drawn = [kept.first(rank, n_steps) for rank in range(ranks)]
        return cls(
            cluster,
            kept,
            all_reduce,
            step_s=statistics.median_low(statistics.median_low(durations) for durations in drawn),
            limit_samples_per_s=sum(cluster.batch_size * n_steps / math.fsum(durations) for durations in drawn),
            is_steady=all(len(set(durations)) == 1 for durations in drawn),
        )

    def round_steps(self, fragments: int, wire: str = "fp32") -> float:
        """How long it takes to average one of `fragments` fragments, in local steps of the median rank."""
        return self._all_reduce_s(fragments, wire) / self.step_s

    def estimate(self, algorithm: Algorithm, steps_per_round: int) -> Estimate:
        """Simulates `algorithm` for as many steps as its rounds need."""
        if algorithm.uses_p2p:
            return self._estimate_writing(algorithm, steps_per_round)
        fragments, wire = self._settled() if algorithm.supports_fragments else (1, "fp32")
        never_waits = algorithm.communicate is not None
        round_steps = max(1.0, self.round_steps(fragments, wire)) if never_waits else steps_per_round
        rounds = (_LASGD_ROUNDS if never_waits else _STEADY_ROUNDS) if self.is_steady else _MAX_ROUNDS
        affordable = _EVENTS / (self.cluster.ranks * round_steps)
        joined = 1
        if affordable < min(rounds, 2 * _MIN_ROUNDS):
            joined = max(1, int(round_steps / _JOINED_ROUND_STEPS)) if never_waits else steps_per_round
            affordable *= joined
        rounds = max(_MIN_ROUNDS, min(rounds, int(affordable)))
        steps = max(1, round(rounds * round_steps / joined))
        return self._simulated(algorithm, steps_per_round, steps=steps, joined=joined, fragments=fragments, wire=wire)

    def affordable(self, steps_per_round: Sequence[int]) -> Sequence[int]:
        """Those of `steps_per_round` with which ranks that send messages to each other can be simulated quickly."""
        round_steps = self.round_steps(1)
        return [n for n in steps_per_round if round_steps * self.cluster.ranks <= _HEADERS * n] or steps_per_round[-1:]

    def _estimate_writing(self, algorithm: Algorithm, steps_per_round: int) -> Estimate:
        passing = max(1.0, self.round_steps(1) / steps_per_round)
        most = _STEADY_WRITING_STEPS if self.is_steady else _WRITING_STEPS
        steps = max(_MIN_WRITING_STEPS, min(most, int(_EVENTS / 4 / (self.cluster.ranks**2 * passing))))
        found = self._simulated(algorithm, steps_per_round, steps=steps, joined=steps_per_round)
        if not found.never_waits:
            return found
        steps = max(steps, round(_WRITTEN_ROUNDS * passing))
        return self._simulated(algorithm, steps_per_round, steps=steps, joined=steps_per_round)

    def _simulated(
        self,
        algorithm: Algorithm,
        steps_per_round: int,
        *,
        steps: int,
        joined: int,
        fragments: int = 1,
        wire: str = "fp32",
    ) -> Estimate:
        """Simulates `steps` steps of each rank, each of which stands for `joined` local steps."""
        simulation = SimulationConfig(
            algorithm,
            self.cluster.ranks,
            _Joined(self.compute, joined),
            self.cluster.network,
            self.cluster.vector,
            samples=self.cluster.ranks * self.cluster.batch_size * joined * steps,
            batch_size=self.cluster.batch_size * joined,
            steps_per_round=max(1, steps_per_round // joined),
            fragments=fragments,
            wire=wire,
            all_reduce=self.all_reduce,
        )
        waits, replicas = Waits(self.cluster.ranks), make_timing_replicas(simulation)
        for replica in replicas:
            # Else a header passes every INITIAL_ROUND_INTERVAL_S until the first local step is over, which may wait for hours.
            replica.counters.recent_s[0] = joined * self.step_s
        cluster, run_states = build_cluster(simulation, replicas, record=waits)
        cluster.run()
        waits.close()
        run = collect_result(cluster, run_states)
        # The limit is computed from the same steps, so that chance has no part in the ratio.
        alone_per_s = sum(rank.counters.samples / rank.compute_s for rank in run.ranks)
        agreed = run_states[0].round or run.rounds  # without those of the exact average at the end
        bytes_sent = statistics.fmean(rank.bytes_sent for rank in run.ranks) - self._exact_bytes(run.rounds - agreed)
        median_steps = statistics.median_low(rank.counters.local_steps for rank in run.ranks)
        if algorithm.uses_p2p:
            agreed = statistics.fmean(rank.counters.exchanges for rank in run.ranks)
        between = median_steps * joined / agreed if agreed else math.inf
        return Estimate(
            algorithm,
            retention=min(1.0, run.samples_per_s / alone_per_s),
            staleness_steps=between if algorithm.name in LATE_BY_A_ROUND else run.staleness_steps * joined,
            waited_share=run.waited_share,
            bytes_per_s=bytes_sent / run.virtual_s,
            fragments=run.fragments,
            wire=wire,
            round_s=run.virtual_s / max(1, agreed),
            steps_per_round=between,
            waits=waits,
        )

    def _exact_bytes(self, rounds: int) -> int:
        """What each rank sends for the exact average at the end, which takes so many rounds."""
        n_bytes = self.cluster.vector.nbytes + rounds * self._header_bytes
        return ring_bytes_sent(n_bytes, self.cluster.ranks) if rounds else 0

    def _all_reduce_s(self, fragments: int, wire: str = "fp32") -> float:
        vector, n = self.cluster.vector, self.cluster.ranks
        coded = wire_named(wire)
        n_bytes = vector.nbytes / fragments
        if coded is not None:
            n_bytes = n * chunk_bytes(coded, vector.elements // fragments, n)
        share = n_bytes / vector.nbytes
        return self.cluster.network.all_reduce_s(n_bytes + self._header_bytes, range(n), self.all_reduce, share=share)

    @property
    def _header_bytes(self) -> int:
        return self.cluster.ranks * len(Column) * 8

    def _settled(self) -> tuple[int, str]:
        """The number of fragments and the wire format that a real run with default settings reaches, by its rules."""
        most = self.cluster.vector.elements
        if not self._all_reduce_s(1):
            return min(MIN_FRAGMENTS, most), "fp32"
        delay, choice, fragments = FragmentCountTuner(MIN_FRAGMENTS), WireFormatTuner(), MIN_FRAGMENTS
        for _ in range(20 * RECENT_STEPS):
            fragments = delay.fragments(fragments, fragments, self.round_steps(fragments, choice.wire))
            if delay.steps and choice.take(delay.steps):
                delay = FragmentCountTuner(MIN_FRAGMENTS)
        return min(fragments, most), choice.wire

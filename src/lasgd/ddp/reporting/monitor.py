"""Collects the statistics of a DDP run, and describes them to the user."""

from __future__ import annotations

import math
import statistics
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from lasgd.averaging.averager import Averager
from lasgd.averaging.interface.status import Health
from lasgd.averaging.model.recovery import MAX_RELATIVE_DRIFT, WARM_UP_STEPS
from lasgd.ddp.ranks.reports import IterationTimes, Overheads
from lasgd.errors import format_count
from lasgd.system.output import format_duration, report

REPORT_INTERVAL_S = 300.0
RECENT_STEPS = 20
MIN_SLOWDOWN = 0.1
MIN_STANDARD_ERRORS = 4
"""A rank is called slow if it takes this share longer than the others, and chance cannot explain
that."""
MAX_OVERHEAD = 0.2
"""Anything but computing that takes this share of the time gets its remedy."""
REMEDIES = {
    "rounds": "Accumulate gradients, so that a step does more work",
    "pauses": "Evaluate, save or otherwise read the model less often",
    "one pause": "That was a single pause, which had to wait for the slowest rank and for the mean",
    "slowest machine": "The machine of rank {slowest} is the slowest. If it evaluates or saves "
    "alone, do that less often. Otherwise, check its data loader and its device",
    "all machines": "Every machine waits, so they are late in turn, or the link's latency is long. "
    "Make the batches equally expensive, or accumulate gradients",
    "collectives": "Each of those waits for the network. If they gather metrics, log less often. "
    "If they share a gradient norm that is only logged, read it after the step. Otherwise, use "
    "machines that are closer together",
    "scaler": "The GradScaler makes each step wait for the network. Train in bfloat16 without it, "
    "or use machines that are closer together",
}
"""The advice for each cause that `TimeAccount.find_causes` can name."""


@dataclass
class DdpStats:
    """The statistics of one rank of a DDP program. docs/how-to/ddp.md explains them."""

    is_averaging: int = 0
    steps: int = 0
    averaged_steps: int = 0
    compressed_steps: int = 0
    pauses: int = 0
    elapsed_s: float = 0.0
    step_s: float = 0.0
    waited_s: float = 0.0
    saved_s: float = 0.0
    staleness_steps: float = 0.0
    wire_bits: float = 32.0
    sent_bytes: int = 0
    distance: float = 0.0
    relative_distance: float = 0.0
    summary: str = ""
    """The same in words."""
    ranks: list[dict] = field(default_factory=list)
    """The seconds for which each node has computed and waited."""

    @property
    def samples(self) -> int:
        """The x-axis of the trackers. A wrapper does not know the batches, so it counts steps."""
        return self.steps

    def flat(self) -> dict[str, float]:
        """Returns the numbers by keys like `lasgd/step_s`."""
        values = vars(self).items()
        return {f"lasgd/{name}": value for name, value in values if isinstance(value, int | float)}


class TimeAccount:
    """Where the time of the averaged iterations has gone, in the mean over all nodes."""

    def __init__(self, nodes: int):
        self.iterations = 0
        self.collectives = 0
        """The program's calls that span machines."""
        self.has_scaler = False
        self._paused_iterations = 0
        self._totals_s = np.zeros((nodes, 2 + len(Overheads._fields)))

    def add_collective(self) -> None:
        """Counts a call of the program."""
        self.collectives += 1

    def add(self, times: Sequence[IterationTimes]) -> None:
        """Adds one iteration of all nodes."""
        self.iterations += 1
        self._paused_iterations += any(each.overheads.pauses_s for each in times)
        self._totals_s += [(each.duration_s, each.wait_s, *each.overheads) for each in times]

    @property
    def slowest_node(self) -> int:
        """The index of the node that has waited least for the others."""
        return int(self._read_blocked_s().argmin())

    def read_shares(self) -> dict[str, float]:
        """Returns the shares of computing, rounds, pauses, slower ranks and collectives."""
        duration_s, _, rounds_s, pauses_s, _ = self._totals_s.T  # (nodes,)
        network_s = self._read_network_s()
        spent_s = {
            "rounds": rounds_s.mean(),
            "pauses": pauses_s.mean(),
            "slower ranks": self._read_blocked_s().mean() - network_s,
            "collectives": network_s,
        }
        total_s = max(duration_s.mean(), sum(spent_s.values()), 1e-9)
        shares = {name: max(0.0, float(each / total_s)) for name, each in spent_s.items()}
        return {"computing": max(0.0, 1 - sum(shares.values()))} | shares

    def find_causes(self) -> list[str]:
        """Returns the main cause of each share of at least MAX_OVERHEAD, as a key of REMEDIES."""
        blocked_s = self._read_blocked_s()
        network_s = self._read_network_s()
        # A faster machine in place of the slowest would not shorten what that one waits itself.
        for_slowest_s = blocked_s.mean() - blocked_s.min()
        in_turn_s = blocked_s.min() - network_s
        program_s = self._read_collectives_s().min()
        scaler_s = network_s - program_s
        causes = {
            "rounds": "rounds",
            "pauses": "pauses" if self._paused_iterations > 1 else "one pause",
            "slower ranks": "slowest machine" if for_slowest_s > in_turn_s else "all machines",
            "collectives": "scaler" if scaler_s > program_s else "collectives",
        }
        shares = self.read_shares()
        return [cause for name, cause in causes.items() if shares[name] >= MAX_OVERHEAD]

    def _read_collectives_s(self) -> np.ndarray:
        *_, collectives_s = self._totals_s.T
        return collectives_s

    def _read_blocked_s(self) -> np.ndarray:
        """Returns how long each node has waited outside of pauses."""
        _, wait_s, _, pauses_s, collectives_s = self._totals_s.T
        return wait_s - pauses_s + collectives_s

    def _read_network_s(self) -> float:
        """Returns what even the slowest node has waited in collectives, which is the network's."""
        if self.has_scaler:  # its all-reduce is timed as a wait of the backward pass
            return self._read_blocked_s().min()
        return self._read_collectives_s().min()


def judge_distance(averager: Averager, relative_distance: float) -> str:
    """Says whether a replica's distance from the mean is healthy. Thread-safe.

    No distance is right for all runs, because it depends on the learning rate and the staleness.
    The verdict is therefore that of the divergence detector, which judges its growth.
    """
    recovery = averager.replica.recovery
    health = recovery.reason
    if health in (Health.DIVERGED, Health.NOT_FINITE):
        return f"unhealthy: this rank {health.description}, and is being reset"
    if not recovery.drifts or averager.counters.local_steps <= WARM_UP_STEPS:
        return "too early to judge"
    # The detector would reset a rank that had come this far suddenly.
    if relative_distance > MAX_RELATIVE_DRIFT:
        return "large: lower the learning rate if the loss does not fall"
    return "healthy: no divergence detected"


class Monitor:
    """The training thread adds events, and any thread may call `stats`."""

    def __init__(self, nodes: Sequence[Sequence[int]], is_speaker: bool):
        """Only a process that `is_speaker` prints."""
        self.totals = DdpStats()
        self.account = TimeAccount(len(nodes))
        self.averager: Averager | None = None
        self.gradient_bits = 0.0
        """The size of an element of a compressed gradient, or 0."""
        self.count_gradient_bytes: Callable[[], int] = lambda: 0
        self.is_sharded = False
        """Whether lasgd has sharded a model within each machine."""
        self.notes: list[str] = []
        """The lines that have been printed, except the periodic lines."""
        self._nodes = nodes
        self._is_speaker = is_speaker
        self._begin_s = self._reported_s = 0.0
        self._recent_s: deque[float] = deque(maxlen=RECENT_STEPS + 1)
        self._iterations = self._averaged_iterations = 0
        self._earlier_saved_s = 0.0  # before the latest trial of averaging
        self._wait_s = 0.0  # the mean wait of DDP in the iterations that were averaged
        self._ranks = [{"rank": node[0], "computed_s": 0.0, "waited_s": 0.0} for node in nodes]
        self._squares = [0.0] * len(nodes)  # of each node's excess over the others per iteration

    @property
    def baseline(self) -> str:
        """The name of the exact training that averaging replaces."""
        return "hybrid sharding" if self.is_sharded else "DDP"

    @property
    def safe_state(self) -> str:
        """The name of the training while it is not averaged."""
        if bits := self.gradient_bits:
            return f"{self.baseline} with gradients of {bits:.2g} bits"
        return f"exact {self.baseline}"

    def describe_wait(self, wait_s: float) -> str:
        """Says that an exact iteration waits for `wait_s`."""
        return f"{self.baseline} waits about {format_duration(wait_s)} in each iteration"

    def say(self, message: str) -> None:
        """Prints a line, unless it is the previous one."""
        if self._is_speaker and [message] != self.notes[-1:]:
            self.notes.append(message)
            report(message)

    @property
    def has_started(self) -> bool:
        """Whether the program has made a forward pass with gradients."""
        return bool(self._recent_s)

    def start_clock(self) -> None:
        """Marks the first forward pass."""
        self._begin_s = self._reported_s = time.perf_counter()
        self._recent_s.append(self._begin_s)

    def add_times(self, times: Sequence[IterationTimes]) -> None:
        """Adds one iteration of all nodes."""
        computed_s = [each.duration_s - each.wait_s for each in times]
        total_s = sum(computed_s)
        self._iterations += 1
        if times[0].kind == "averaged":
            self.account.add(times)
        for index, own_s in enumerate(computed_s):
            self._ranks[index]["computed_s"] += own_s
            self._ranks[index]["waited_s"] += times[index].wait_s
            self._squares[index] += (own_s - (total_s - own_s) / (len(times) - 1)) ** 2

    def begin_averaging(self, averager: Averager, has_scaler: bool) -> None:
        """Takes the statistics from `averager`, until `end_averaging`."""
        self.averager = averager
        self.account.has_scaler = has_scaler
        self._earlier_saved_s = self.totals.saved_s

    def end_averaging(self) -> None:
        """Keeps the bytes that the averager has sent."""
        averager, self.averager = self.averager, None
        if averager:
            self.totals.sent_bytes += averager.group.bytes_sent

    def drop_trial_saving(self) -> None:
        """Notes that the latest averaging has saved nothing."""
        self.totals.saved_s = self._earlier_saved_s

    def add_wait(self, wait_s: float) -> None:
        """Adds a time for which this rank has waited."""
        self.totals.waited_s += wait_s

    def add_pause(self) -> None:
        """Counts a pause in which the model has got the mean."""
        self.totals.pauses += 1

    def add_saving(self, wait_s: float, cost_s: float) -> None:
        """Counts an iteration that has cost `cost_s` in place of DDP's `wait_s`."""
        self._averaged_iterations += 1
        self._wait_s += (wait_s - self._wait_s) / self._averaged_iterations
        self.totals.saved_s += max(0.0, wait_s - cost_s)

    def add_step(self) -> None:
        """Counts a step, and prints the statistics if that is due."""
        now_s = time.perf_counter()
        self._recent_s.append(now_s)
        totals = self.totals
        totals.steps += 1
        totals.averaged_steps += self.averager is not None
        totals.compressed_steps += bool(self.gradient_bits)
        totals.elapsed_s = now_s - self._begin_s
        totals.step_s = (now_s - self._recent_s[0]) / (len(self._recent_s) - 1)
        if self._is_speaker and now_s - self._reported_s > REPORT_INTERVAL_S:
            self._reported_s = now_s
            report(self.stats().summary)
            if self.averager and self._find_remedies():
                report(self.describe_time())

    def stats(self) -> DdpStats:
        """Returns the current statistics, without communicating or synchronizing."""
        stats = replace(self.totals, ranks=self._ranks)
        state = self.safe_state
        stats.sent_bytes += self.count_gradient_bytes()
        stats.wire_bits = self.gradient_bits or stats.wire_bits
        if averager := self.averager:
            stats.is_averaging = 1
            own = averager.stats()
            stats.wire_bits = own.bits_per_element
            stats.staleness_steps = own.staleness_steps
            stats.distance = own.distance
            stats.relative_distance = own.relative_distance
            stats.sent_bytes += own.sent_bytes
            percent = float(f"{100 * stats.relative_distance:.2g}")  # 120, and not 1.2e+02
            verdict = judge_distance(averager, stats.relative_distance)
            state = (
                f"averaging in {own.wire} with a staleness of {stats.staleness_steps:.1f} steps, "
                f"weights within {percent:g} % of the mean ({verdict}), "
                f"{stats.sent_bytes / 1e6:,.1f} MB sent"
            )
        stats.summary = (
            f"step {stats.steps:,} after {format_duration(stats.elapsed_s)}: "
            f"{format_duration(stats.step_s)} per step, waited {format_duration(stats.waited_s)}, "
            f"saved about {format_duration(stats.saved_s)}; {state}"
        )
        return stats

    def describe_time(self) -> str:
        """Says where the time of the averaged steps has gone, and what would save much of it."""
        shares = self.account.read_shares()
        computing, rounds, pauses, slower, calls = (f"{100 * n:.0f} %" for n in shares.values())
        per_step = self.account.collectives / max(1, self.totals.averaged_steps)
        scaler = ", and that of its GradScaler" if self.account.has_scaler else ""
        line = (
            f"the averaged steps have spent {computing} of their time computing, {rounds} on "
            f"lasgd's rounds, {pauses} in pauses, {slower} waiting for slower ranks, and {calls} "
            f"in the program's own collectives ({round(per_step, 1):g} per step"
            f"{scaler})"
        )
        return ". ".join([line, *self._find_remedies()])

    def _find_remedies(self) -> list[str]:
        slowest = self._nodes[self.account.slowest_node][0]
        return [REMEDIES[cause].format(slowest=slowest) for cause in self.account.find_causes()]

    def describe_run(self) -> str:
        """Returns the last line."""
        totals = self.totals
        line = f"{format_count(totals.steps, 'step')} took {format_duration(totals.elapsed_s)}"
        if totals.saved_s:
            line += (
                f" instead of about {format_duration(totals.elapsed_s + totals.saved_s)}, because "
                f"{self.describe_wait(self._wait_s)}"
            )
        line += "."
        if totals.averaged_steps:
            line += f" {totals.averaged_steps:,} were averaged in the background."
        if totals.compressed_steps:
            line += f" {totals.compressed_steps:,} had compressed gradients."
        if not (totals.averaged_steps or totals.compressed_steps):
            line += f" All were exact, and waited {format_duration(totals.waited_s)} in total."
        return line + self._describe_slowest()

    def _describe_slowest(self) -> str:
        computed_s = [rank["computed_s"] for rank in self._ranks]
        index = computed_s.index(max(computed_s))
        own_s = computed_s.pop(index)
        excess_s = own_s - statistics.fmean(computed_s)
        # The root of the squares bounds the noise of the sum, even if one pause dominates it.
        is_certain = excess_s > MIN_STANDARD_ERRORS * math.sqrt(self._squares[index])
        if not is_certain or excess_s < MIN_SLOWDOWN * own_s:
            return ""
        leader, *followers = self._nodes[index]
        return (
            f" {'The machine of rank' if followers else 'Rank'} {leader} was slower than the "
            f"others, by {format_duration(excess_s / self._iterations)} per iteration."
        )

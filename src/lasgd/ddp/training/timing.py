"""Feeds the choice with the times of all nodes, and with estimates where it has no times yet."""

from __future__ import annotations

from collections.abc import Mapping

from lasgd.ddp.choice.decision import MIN_SHARE, Choice
from lasgd.ddp.choice.safe_state import SafeChoice
from lasgd.ddp.program.context import RunContext
from lasgd.ddp.program.wrapped_models import WrappedModel
from lasgd.ddp.ranks.reports import Collator, IterationTimes, Kind, Status
from lasgd.network.messaging.protocol import Count, Seconds


class Timing:
    """Times the iterations, and tells the monitor how much they have saved."""

    def __init__(self, run: RunContext, choice: Choice, safe: SafeChoice):
        self._run = run
        self._choice = choice
        self._safe = safe
        self._times = Collator[IterationTimes](run.cluster.leaders)
        self._kind: Kind = "exact"  # of the current iteration
        self._cost_s = 0.0  # that averaging is expected to add to an iteration

    def restart(self) -> None:
        """Notes that the next iteration is the first of a training."""
        self._kind = "exact"

    def add_switch(self) -> None:
        """Notes that the current iteration changes the state, and so says nothing about any."""
        self._kind = "switch"

    def end_iteration(self, kind: Kind) -> list[IterationTimes]:
        """Returns this rank's times that are known by now, and begins an iteration of a `kind`."""
        monitor = self._run.monitor
        exact_wait_s = self._choice.wait_s
        times = self._run.timer.end_iteration(self._kind)
        monitor.add_wait(sum(each.wait_s for each in times))
        if kind == "averaged":
            monitor.add_saving(exact_wait_s, self._cost_s)
        elif self._kind == "compressed" and times and exact_wait_s:
            monitor.add_saving(exact_wait_s, times[-1].wait_s)
        self._kind = kind
        return times

    def add_statuses(self, statuses: Mapping[int, Status]) -> None:
        """Adds the times that the nodes have reported at one pass."""
        for times in self._times.add({rank: each.times for rank, each in statuses.items()}):
            self._safe.choice.add_iteration(times)
            if times[0].kind != "exact" or not self._safe.codec:  # or it is from before a switch
                self._choice.add_iteration(times, self._cost_s)
            if times[0].kind != "switch":
                self._run.monitor.add_times(times)

    def wait_flushed(self, timeout_s: float | None = None) -> None:
        """Waits for all statuses so far. Only their times are not outdated."""
        for statuses in self._run.lockstep.wait_compared(0, timeout_s):
            self.add_statuses(statuses)

    def wait_estimated(self, model: WrappedModel, forward_s: float) -> None:
        """Estimates the all-reduces and the cost of averaging, at a first pass. Collective."""
        cluster = self._run.cluster
        used = self._run.models.in_use
        n_bytes = sum(each.gradient_bytes for each in used)
        # The ranks must agree, although their devices and their garbage collectors may not.
        own = forward_s, n_bytes, sum(each.averaging_cost_s for each in used)
        rows = cluster.wait_gathered("a first pass", own, tuple[Seconds, Count, Seconds])
        forward_s, n_bytes, self._cost_s = map(max, zip(*rows, strict=True))
        self._safe.add_estimate(n_bytes, model.element_bits, forward_s)
        self._choice.add_estimate(cluster.cost.duration_s(n_bytes), forward_s + self._cost_s)

    def wait_link_measured(self, model: WrappedModel) -> bool:
        """Probes the link again. Returns whether averaging seems useless now. Collective."""
        cluster = self._run.cluster
        before_s = cluster.cost.duration_s(model.gradient_bytes)
        # The rounds compete with this measurement, so a lower result says nothing about the link.
        measured = model.handshake.wait_cost()
        cluster.cost = max(cluster.cost, measured, key=lambda cost: cost.bytes_per_s)
        self._choice.wait_s *= cluster.cost.duration_s(model.gradient_bytes) / before_s
        return self._choice.wait_s < MIN_SHARE / 2 * self._run.monitor.totals.step_s

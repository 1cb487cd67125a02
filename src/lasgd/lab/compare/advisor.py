"""Recommends which algorithm to try first on given machines, links and model, by simulating them without gradients.

    cluster = Measured(ranks=8, compute=Stragglers(Constant(0.2), {7: 4.0}), network=Network(8, 12.5e6),
                       vector=Vector(11_250_000), batch_size=32)
    Console().print(advice_table(advise(cluster)), crop=False)

The simulation predicts the time per sample, not the time to an accuracy: late or rare averages teach less per sample.
How much less is known for `lasgd` only (`worth.py`). So among algorithms that are about equally fast, the one with the
freshest averages comes first.

Some algorithms are left out: those that take the same time as another one (`SAME_TIME`) and, on very many ranks, those
whose ranks send messages to each other, because single messages take long to simulate.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from rich.console import Group
from rich.table import Table
from rich.text import Text

from lasgd.algorithms import registry
from lasgd.algorithms.registry import Algorithm
from lasgd.lab.compare.cluster_profile import ClusterProfile, with_unit
from lasgd.lab.compare.figures import n_bytes
from lasgd.lab.compare.throughput_estimator import ABOUT_EQUAL, Estimate, Estimator, Waits
from lasgd.lab.compare.worth import worth_of_a_sample
from lasgd.recipe.display.live import widen_table

STEPS_PER_ROUND = (1, 4, 16, 64)
"""Steps per round that are tried where the user chooses them, besides the fewest that hide the network."""

OLD_STEPS = 5.0
"""The age of averages, in local steps, that costs visible accuracy with many ranks (docs/experiments.md)."""

SAME_TIME = {
    "diloco": "local_sgd",
    "post_local_sgd": "local_sgd:steps-per-round=1, then as local_sgd",
}
"""Algorithms that take the same time per sample as another one, and that one."""

MAX_WRITING_RANKS = 128
"""On more ranks than this, algorithms whose ranks send messages to each other are left out."""


@dataclass(frozen=True)
class Advice:
    """The predicted figures of one algorithm."""

    algorithm: str
    """The name in the registry."""
    setting: str
    """The setting that was simulated, as `lasgd compare` writes it, such as `steps-per-round=16`; may be empty."""
    samples_per_s: float
    """Samples per second of all ranks together."""
    retention: float
    """`samples_per_s` as a share of the samples per second without any communication."""
    staleness_steps: float
    """Mean number of local steps between snapshot and merge; 0 where ranks wait for their averages."""
    waited_share: float
    """The share of its time that a rank waits, as a mean over the ranks."""
    bytes_per_s: float
    """Bytes per second that a rank sends, as a mean over the ranks."""
    fragments: int
    """The number of fragments that the vector is cut into."""
    reason: str
    """A sentence that explains the figures."""
    steps_between_averages: float
    """Local steps of the median rank from one average of a fragment to the next. Where a rank averages with few others
    at a time, until it has heard from all. 0 where replicas never differ."""
    worth: float | None = None
    """How much a sample teaches, as a share of what it teaches with `sync_sgd`; None where that is not known."""

    @property
    def s_per_sample(self) -> float:
        """Seconds per sample of all ranks together."""
        return 1 / self.samples_per_s

    @property
    def age_steps(self) -> float:
        """The mean age, in local steps, of a rank's knowledge of the others."""
        return self.steps_between_averages / 2 + self.staleness_steps


def advise(
    cluster: ClusterProfile,
    *,
    all_reduce: str = "ring",
    algorithms: Sequence[str] | None = None,
    progress: Callable[[str], None] = lambda text: None,
) -> list[Advice]:
    """Simulates `algorithms` (None: all that communicate) and returns their predicted figures, the best first.

    Local SGD is listed with every number of steps per round that was tried, and other algorithms with their best one.
    `progress` is called with a line about each simulation. Raises ConfigurationError for an `all_reduce` method that is
    unknown or does not suit the network.
    """
    estimator = Estimator.of(cluster, all_reduce)
    found: list[Advice] = []
    for name in registry.names() if algorithms is None else algorithms:
        algorithm = registry.find(name)
        is_slow_to_simulate = algorithm.uses_p2p and cluster.ranks > MAX_WRITING_RANKS
        if not algorithm.shares_run_state or name in SAME_TIME or is_slow_to_simulate:
            continue
        progress(f"simulating {name}")
        if algorithm.uses_p2p:
            found.append(_best_of_writing(estimator, algorithm))
            continue
        if algorithm.communicate is not None or algorithm.averages_gradients:
            found.append(_advice(estimator, estimator.estimate(algorithm, 1), None))
            continue
        estimates = {steps: estimator.estimate(algorithm, steps) for steps in STEPS_PER_ROUND}
        enough = estimates[STEPS_PER_ROUND[-1]].steps_that_hide_the_network()
        if enough is not None and enough not in estimates:
            progress(f"simulating {name}, {enough} steps per round")
            estimates[enough] = estimator.estimate(algorithm, enough)
        tried = [_advice(estimator, estimates[n], n, is_enough=n == enough) for n in sorted(estimates)]
        found += tried if name == "local_sgd" else ranked(tried)[:1]
    return ranked(found)


def ranked(advices: Sequence[Advice]) -> list[Advice]:
    """Sorts by time per sample, and those that are about equally fast by the age of their averages."""
    left = sorted(advices, key=lambda advice: advice.s_per_sample)
    order: list[Advice] = []
    while left:
        within = left[0].s_per_sample * (1 + ABOUT_EQUAL)
        equal = [advice for advice in left if advice.s_per_sample <= within]
        left = left[len(equal) :]
        order += sorted(equal, key=lambda advice: (round(advice.age_steps, 2), advice.s_per_sample))
    return order


def advice_table(advices: Sequence[Advice], ranks: int = 1) -> Group:
    """The table, the reasons, and what to try first, in 80 columns.

    Print it with crop=False, so that its lines wrap in a narrower terminal and no figure is cut off. The number of
    `ranks` decides whether it mentions the algorithms that were left out.
    """
    table = Table(box=None, padding=(0, 1, 0, 0), header_style="dim", pad_edge=False)
    table.add_column("", justify="right", no_wrap=True)
    table.add_column("algorithm", no_wrap=True)
    table.add_column("setting", no_wrap=True)
    for name in ("samples/s", "limit", "waits", "late", "age", "sent/s"):
        table.add_column(name, justify="right", no_wrap=True)
    reasons = Table.grid(padding=(0, 2, 0, 0))
    reasons.add_column(justify="right", no_wrap=True, style="dim")
    reasons.add_column()
    for place, advice in enumerate(advices, start=1):
        table.add_row(
            str(place),
            advice.algorithm,
            advice.setting,
            _number(advice.samples_per_s),
            f"{advice.retention:.0%}" if advice.retention >= 0.01 else "< 1%",
            f"{advice.waited_share:.0%}",
            _plain(advice.staleness_steps),
            _plain(advice.age_steps),
            n_bytes(advice.bytes_per_s),
        )
        reasons.add_row(str(place), Text(f"{advice.algorithm}: {advice.reason}"))
    closing = [Text(line) for line in _closing(advices, ranks)]
    return Group(widen_table(table), Text(), reasons, Text(), *closing)


def _closing(advices: Sequence[Advice], ranks: int) -> list[str]:
    if not advices:
        return []
    first = advices[0]
    waiting = next((advice for advice in advices if advice.algorithm == "sync_sgd"), first)
    if first.worth is not None and waiting.s_per_sample < first.s_per_sample / first.worth:
        lines = [f"Try first: {_named(waiting)}."]
        if first is not waiting:
            lines.append(f"{_named(first)} takes less time per sample, but {_more_samples(first.worth)}.")
    else:
        lines = [f"Try first: {_named(first)}.", *_remarks(first, waiting, advices[1:])]
    if ranks > MAX_WRITING_RANKS:
        left_out = ", ".join(name for name in registry.names() if registry.find(name).uses_p2p)
        lines.append(
            f"Not simulated, because messages between more than {MAX_WRITING_RANKS} ranks take too long: {left_out}."
        )
    lines.append(" ".join(f"{name} takes the same time as {other}." for name, other in SAME_TIME.items()))
    lines.append(
        "The table predicts the time per sample, not the time to an accuracy: late or rare averages teach less per "
        "sample. limit: samples/s as a share of those without any communication. late: local steps from snapshot to "
        "merge. age: the mean age, in local steps, of a rank's knowledge of the others."
    )
    return lines


def _remarks(first: Advice, waiting: Advice, others: Sequence[Advice]) -> list[str]:
    """What is known of accuracy with `first`, where `waiting` is synchronous SGD."""
    lines = []
    if first.worth is not None and first is not waiting:
        times = first.worth * waiting.s_per_sample / first.s_per_sample
        needs = _more_samples(first.worth)
        lines.append(f"{_named(first)} {needs}. So it should be there about {times:.2g} times sooner.")
    elif first.age_steps >= OLD_STEPS:
        lines.append(
            f"With {first.algorithm}, a rank's knowledge of the others is {_plain(first.age_steps)} steps old, so "
            "expect less accuracy per sample. A faster link, a smaller model or a larger batch makes it fresher."
        )
    fresher = [advice for advice in others if advice.age_steps < 0.8 * first.age_steps]
    if first.age_steps >= 1 and fresher:
        then = fresher[0]
        times = then.s_per_sample / first.s_per_sample
        taken = "about the same time" if times < 1 + ABOUT_EQUAL else f"{_number(times)} times the time"
        lines.append(f"If it learns too little: {_named(then)}, with fresher averages and {taken} per sample.")
    return lines


def _more_samples(worth: float) -> str:
    times = "about as many samples as" if worth > 0.95 else f"about {1 / worth:.1f} times the samples of"
    return (
        f"needs {times} sync_sgd for the same accuracy, as measured with a small network (docs/results/many_ranks.md)"
    )


def _named(advice: Advice) -> str:
    return f"{advice.algorithm}:{advice.setting}" if advice.setting else advice.algorithm


def rounds_to_hear_of_all(algorithm: Algorithm, ranks: int) -> float:
    """The number of exchanges after which a rank has heard from all others, directly or through other ranks."""
    if not algorithm.uses_p2p or ranks == 1:
        return 1.0
    settings: Any = algorithm.settings
    if hasattr(settings, "alpha"):  # EASGD: at every exchange the centre moves by this share of the distance
        return 1 / settings.alpha(ranks)
    name = getattr(settings, "topology", "complete")
    if name == "ring":
        return ranks / 2
    if name == "exponential" or (algorithm.exchange is not None and hasattr(settings, "topology")):
        return math.log2(ranks)  # a rank exchanges with one other at a time
    return 1.0


def _best_of_writing(estimator: Estimator, algorithm: Algorithm) -> Advice:
    """The best advice for an algorithm whose ranks send messages: if it waits for them, fewer exchanges are tried."""
    tried: list[Advice] = []
    for steps_per_round in estimator.affordable(STEPS_PER_ROUND):
        found = estimator.estimate(algorithm, steps_per_round)
        is_usual = found.never_waits and steps_per_round == 1
        tried.append(_advice(estimator, found, None if is_usual else steps_per_round))
        if found.never_waits:
            break
    return ranked(tried)[0]


def _advice(estimator: Estimator, found: Estimate, steps_per_round: int | None, is_enough: bool = False) -> Advice:
    """The estimate as advice. `is_enough`: `steps_per_round` is the smallest number that hides the network."""
    apart = found.steps_per_round * found.fragments * rounds_to_hear_of_all(found.algorithm, estimator.cluster.ranks)
    if found.algorithm.averages_gradients or math.isnan(apart):
        apart = 0.0
    reason = _reason(estimator, found, apart)
    if is_enough and steps_per_round != 1:
        reason += f"; fewer steps than {steps_per_round} lose more than {ABOUT_EQUAL:.0%} to the network"
    return Advice(
        algorithm=found.algorithm.name,
        setting="" if steps_per_round is None else f"steps-per-round={steps_per_round}",
        samples_per_s=found.retention * estimator.limit_samples_per_s,
        retention=found.retention,
        staleness_steps=found.staleness_steps,
        waited_share=found.waited_share,
        bytes_per_s=found.bytes_per_s,
        fragments=found.fragments,
        reason=reason,
        steps_between_averages=apart,
        worth=_worth(estimator, found.algorithm),
    )


def _worth(estimator: Estimator, algorithm: Algorithm) -> float | None:
    if algorithm.averages_gradients:
        return 1.0
    return (
        worth_of_a_sample(estimator.cluster.ranks, estimator.round_steps(1)) if algorithm.supports_fragments else None
    )


def _reason(estimator: Estimator, found: Estimate, apart: float) -> str:
    if found.algorithm.uses_p2p:
        return _reason_of_writing(found, apart)
    if found.waits.rounds:
        steps = round(found.steps_per_round)
        when = "at every step it" if steps <= 1 else f"every {steps} steps it"
        return f"{when} {_waiting(found.waits, found.round_s)}"
    late = _steps(found.staleness_steps)
    if not found.never_waits:
        return f"waits {found.waited_share:.0%} of the time; means are {late} late"
    if math.isinf(apart):
        return f"never waits and never averages over all ranks; means are {late} late"
    wire = "" if found.wire == "fp32" else f" as {found.wire}"
    whole = f"averaging the whole vector{wire} takes {_steps(estimator.round_steps(1, found.wire))}"
    if found.fragments == 1:
        return f"never waits; {whole}, so means are {late} late"
    part = _steps(estimator.round_steps(found.fragments, found.wire))
    return (
        f"never waits; {whole}, one of {found.fragments} fragments {part}, so means are {late} late, and each fragment "
        f"is averaged every {_steps(apart)}"
    )


def _reason_of_writing(found: Estimate, apart: float) -> str:
    heard = f"a rank has heard from all others after {_steps(apart)}" if apart else "there is no other rank"
    if found.never_waits:
        return f"never waits; messages are {_steps(found.staleness_steps)} late, and {heard}"
    steps = round(found.steps_per_round)
    when = "at every step it" if steps <= 1 else f"every {steps} steps it"
    return f"{when} waits {with_unit(found.waited_share * found.round_s)} for messages; {heard}"


def _waiting(waits: Waits, round_s: float) -> str:
    network_s, others_s = waits.for_network_s, waits.for_others_s
    most_s, mean_s = max(others_s), statistics.fmean(others_s)
    parts = []
    if network_s > 0.001 * round_s:
        parts.append(f"{with_unit(network_s)} for the network")
    if most_s > 0.01 * round_s:
        slow = [rank for rank, seconds in enumerate(others_s) if seconds < 0.1 * most_s]
        if not slow:
            parts.append(f"{with_unit(mean_s)} for whichever rank is last")
        elif len(slow) <= 3:
            who = ", ".join(map(str, slow))
            parts.append(f"up to {with_unit(most_s)} for {'rank' if len(slow) == 1 else 'ranks'} {who}")
        else:
            parts.append(f"up to {with_unit(most_s)} for the {len(slow)} slowest ranks")
    return "waits " + " and ".join(parts) if parts else "averages and hardly waits"


def _number(value: float) -> str:
    """About three digits: 0.12, 12.3, 1,234."""
    if value >= 100 or value == 0:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}" if value >= 1 else f"{value:.2g}"


def _plain(value: float) -> str:
    """A number of local steps in a table: 0, 0.5, 12.3, 1,234."""
    return f"{value:,.0f}" if value >= 100 or value == 0 else f"{value:.1f}"


def _steps(value: float) -> str:
    shown = f"{value:,.0f}" if value >= 100 else f"{value:.1f}".removesuffix(".0") if value >= 0.1 else f"{value:.1g}"
    return f"{shown} step" if shown == "1" else f"{shown} steps"

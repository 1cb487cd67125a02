"""Evaluates and tabulates the stored runs of the benchmarks on slow links."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import Any

from shared.reporting import Result
from shared.stored_runs import Runs

TITLES = {
    "lasgd": "lasgd",
    "alone": "one machine alone",
    "powersgd": "DDP with PowerSGD",
    "sparseloco": "SparseLoCo",
    "diloco": "Streaming DiLoCo (torchft)",
}
LANGUAGE_MODEL_ENTRIES = {entry: TITLES[entry] for entry in ("lasgd", "powersgd", "alone")}
CONDITIONS = {
    "equal": "equal machines",
    "straggler": "straggler",
    "balanced": "straggler with a smaller batch",
}
"""With `balanced`, a baseline's straggler has a quarter of the batch, so that nobody waits. lasgd
is not changed."""


def best_trial(runs: Runs, entry: str, slowdown: int) -> Mapping[str, Any] | None:
    """Returns the tuning trial with the lowest loss."""
    trials = [
        run
        for run in runs.values()
        if (run.get("trial_of"), run.get("slowdown")) == (entry, slowdown)
    ]
    return min(
        (run for run in trials if math.isfinite(run["loss"] or math.nan)),
        key=lambda r: r["loss"],
        default=None,
    )


def seconds_to(loss: float, points: Sequence[tuple[float, float]]) -> tuple[float, str]:
    """Returns the time in which runs with the (seconds, final loss) of `points` reach `loss`, on a
    logarithmic axis.

    Nothing is extrapolated. The second value says whether a speedup derived from the time is only a
    bound.
    """
    previous = None
    for seconds, reached in sorted(points):
        if reached <= loss:
            if previous is None:
                return seconds, "at least"
            share = (previous[1] - loss) / (previous[1] - reached)
            return previous[0] * (seconds / previous[0]) ** share, ""
        previous = seconds, reached
    return math.inf, "whose loss lasgd did not reach"


def baseline_run(runs: Runs, entry: str, condition: str) -> Mapping[str, Any] | None:
    """Returns the run of a baseline. One machine alone is a fast one under every condition."""
    return runs.get(f"{entry} {'equal' if entry == 'alone' else condition}")


def speedup(runs: Runs, entry: str, condition: str) -> tuple[float | None, str]:
    """Returns the wall time of a baseline divided by the time in which lasgd reaches its loss, and
    a remark.
    """
    own = ("lasgd", "equal" if condition == "equal" else "straggler")
    points = [
        (run["wall_s"], run["loss"])
        for run in runs.values()
        if (run.get("entry"), run.get("condition")) == own
    ]
    if not points or (baseline := baseline_run(runs, entry, condition)) is None:
        return None, ""
    seconds, remark = seconds_to(baseline["loss"], points)
    return baseline["wall_s"] / seconds, remark


def _of(results: Mapping[str, Result], name: str) -> Runs:
    return results[name]["figures"]["runs"] if name in results else {}


def loss_rows(results: Mapping[str, Result]) -> Iterator[Sequence[str]]:
    """Tabulates the loss of lasgd, DDP and one machine by delay, as means over the seeds.

    The first row is the head.
    """
    runs = _of(results, "slow_links")
    yield (
        "D",
        "link",
        "seeds",
        "`lasgd`",
        "DDP, equal samples",
        "one machine, equal time",
        "time",
        "start and end",
    )
    complete = [
        run
        for run in runs.values()
        if run.get("alone") in runs and f"ddp seed={run['seed']}" in runs
    ]
    for delay in sorted({run["delay"] for run in complete}):
        seeds = [run for run in complete if run["delay"] == delay]
        losses = [run["loss"] for run in seeds]
        yield (
            f"{delay:,}",
            f"{seeds[0]['kbit_per_s']:,.0f} kbit/s",
            str(len(seeds)),
            f"**{fmean(losses):.3f}** ({min(losses):.3f} to {max(losses):.3f})",
            "{:.3f}".format(fmean(runs[f"ddp seed={run['seed']}"]["loss"] for run in seeds)),
            f"{fmean(runs[run['alone']]['loss'] for run in seeds):.3f}",
            f"{fmean(run['wall_s'] for run in seeds):.0f} s",
            f"{fmean(run['start_s'] + run['end_s'] for run in seeds):.1f} s",
        )


def baseline_rows(results: Mapping[str, Result]) -> Iterator[Sequence[str]]:
    """Tabulates the real runs of lasgd and of the baselines."""
    runs = _of(results, "slow_link_baselines")
    yield ("condition", "method", "time", "steps", "loss", "speedup of `lasgd`")
    for condition, title in CONDITIONS.items():
        selected = [run for run in runs.values() if run.get("condition") == condition]
        if selected and condition == "straggler" and "alone equal" in runs:
            selected.append(runs["alone equal"])
        for run in sorted(selected, key=lambda run: (run["entry"] != "lasgd", run["loss"])):
            factor, remark = (
                (None, "") if run["entry"] == "lasgd" else speedup(runs, run["entry"], condition)
            )
            cell = (
                ""
                if factor is None
                else f"{remark} {factor:.1f} x".strip()
                if factor
                else "below 1"
            )
            yield (
                title,
                TITLES[run["entry"]],
                f"{run['wall_s']:.0f} s",
                str(run["steps"]),
                f"{run['loss']:.3f}",
                cell,
            )


def tuning_rows(results: Mapping[str, Result]) -> Iterator[Sequence[str]]:
    """Tabulates the chosen settings of every baseline in bold, among the values that were tried."""
    runs = _of(results, "slow_link_baselines")
    yield ("method", "straggler", "trials", "lowest loss", "settings")
    for entry in TITLES:
        for slowdown in sorted(
            {run["slowdown"] for run in runs.values() if run.get("trial_of") == entry}
        ):
            trials = [
                run
                for run in runs.values()
                if (run.get("trial_of"), run.get("slowdown")) == (entry, slowdown)
            ]
            if (best := best_trial(runs, entry, slowdown)) is not None:
                cells = []
                for name, chosen in best["settings"].items():
                    tried = sorted({trial["settings"][name] for trial in trials})
                    cells.append(
                        f"`{name}` "
                        + " ".join(f"**{v:g}**" if v == chosen else f"{v:g}" for v in tried)
                    )
                straggler = "yes" if slowdown > 1 else "no"
                yield (
                    TITLES[entry],
                    straggler,
                    str(len(trials)),
                    f"{best['loss']:.3f}",
                    "; ".join(cells),
                )


def best_runs(runs: Runs) -> Runs:
    """Returns the run with the lowest loss of each entry of language_model.py that has runs."""
    by_entry = {
        entry: [run for run in runs.values() if run.get("entry") == entry]
        for entry in LANGUAGE_MODEL_ENTRIES
    }
    return {
        entry: min(each, key=lambda run: run["loss"]) for entry, each in by_entry.items() if each
    }


def credited_seconds(run: Mapping[str, Any]) -> float:
    """Returns the time of a run of language_model.py.

    A baseline is not charged for exceeding its padded steps.
    """
    return run["wall_s"] / (1.0 if run["entry"] == "lasgd" else run["step_ratio"])


def language_model_rows(results: Mapping[str, Result]) -> Iterator[Sequence[str]]:
    """Tabulates the runs of language_model.py, with the lowest loss of each entry in bold."""
    runs = _of(results, "language_model")
    yield ("method", "learning rate", "measured time", "credited time", "steps", "held-out loss")
    for entry, best in best_runs(runs).items():
        for run in sorted(
            (run for run in runs.values() if run.get("entry") == entry), key=lambda run: run["lr"]
        ):
            loss = f"**{run['loss']:.3f}**" if run is best else f"{run['loss']:.3f}"
            times = (f"{seconds:.0f} s" for seconds in (run["wall_s"], credited_seconds(run)))
            yield (TITLES[entry], f"{run['lr']:g}", *times, str(run["steps"]), loss)

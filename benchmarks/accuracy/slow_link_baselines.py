"""Compares the time to the same loss of lasgd and of tuned baselines when an all-reduce takes 400
steps. Needs root.

    python benchmarks/accuracy/slow_link_baselines.py tune
        search the baselines' settings
    python benchmarks/accuracy/slow_link_baselines.py run --jobs 2
        all entries on real links
    python benchmarks/accuracy/slow_link_baselines.py run --entries lasgd
        one of them
    python benchmarks/accuracy/slow_link_baselines.py run --quick --entries lasgd powersgd

The task is that of slow_links.py. Every baseline is tuned for 80 s, and runs for about that long.
lasgd runs with its defaults for 20, 40 and 80 s, and the time in which it reaches the final loss of
a baseline is interpolated between those runs. All schedules are thus annealed to their end. The
entry `diloco` needs torchft (docs/peers.md). Trials and runs are added to the stored result one by
one, and are not repeated without --again.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import torch

from shared import stored_runs
from shared.baseline_tuning import BASELINES, VALUES, Cluster
from shared.char_lm import CharTask
from shared.coordinate_search import Settings, search
from shared.paced_runs import MAX_STEP_RATIO, Plan, measure, train_lasgd
from shared.reporting import Bar, make_parser, run_card
from shared.slow_link_results import CONDITIONS, TITLES, best_trial, speedup
from shared.stored_runs import Runs, StoredRuns

DELAY, SECONDS, SLOWDOWN, LASGD_SECONDS = 400, 80.0, 4, (20.0, 40.0, 80.0)
MIN_SPEEDUP = 1.5


def tune(
    stored: StoredRuns, entry: str, cluster: Cluster, names: Sequence[str] | None, seed: int
) -> None:
    """Makes one pass over the settings `names`, from the best trial so far."""
    baseline = BASELINES[entry]

    def loss_of(settings: Settings) -> float:
        def trial() -> dict[str, Any]:
            fitted = baseline.fit(cluster, settings)
            loss = cluster.task.held_out_loss(
                baseline.simulate(cluster.task, settings | fitted, seed)
            )
            return {
                "trial_of": entry,
                "slowdown": cluster.slowdown,
                "settings": settings,
                **fitted,
                "loss": loss,
            }

        name = f"trial {entry} slowdown={cluster.slowdown} " + " ".join(
            f"{k}={v:g}" for k, v in settings.items()
        )
        stored.measure({name: trial}, keep=True)
        return stored.runs[name]["loss"] or math.nan

    best = best_trial(stored.runs, entry, cluster.slowdown) or best_trial(stored.runs, entry, 1)
    start = best["settings"] if best else baseline.start
    varied = [name for name in names or start if name in start and name in VALUES]
    search(loss_of, start, {name: VALUES[name] for name in varied})


def run_entry(entry: str, condition: str, plan: Plan) -> dict[str, Any]:
    """Runs a plan on real links."""
    record = measure(plan)
    record.pop("round_log", None)
    return record | {"entry": entry, "condition": condition, "settings": plan.settings}


def plans(
    runs: Runs, entry: str, condition: str, cluster: Cluster, arguments: Any
) -> dict[str, Plan]:
    """Returns the runs of an entry under a condition, by name."""
    slowdown, is_balanced = (1 if condition == "equal" else SLOWDOWN), condition == "balanced"
    common: Any = {
        "delay": cluster.delay,
        "seed": arguments.seed,
        "slowdown": slowdown,
        "is_balanced": is_balanced,
    }
    if entry == "lasgd":
        return {
            f"lasgd {condition} {seconds:g} s": Plan(
                cluster.task, train_lasgd, {"seconds": seconds}, is_elastic=True, **common
            )
            for seconds in (
                []
                if is_balanced
                else [cluster.seconds]
                if arguments.quick
                else arguments.lasgd_seconds
            )
        }
    baseline, waits_for = BASELINES[entry], 1 if is_balanced else slowdown
    if entry == "alone" and condition != "equal":
        return {}
    if (best := best_trial(runs, entry, waits_for)) is None and not arguments.quick:
        sys.exit(
            f"{entry} is not tuned for the condition {condition}; run `tune --entries {entry}` "
            "first"
        )
    settings = best["settings"] if best else baseline.start | {"sync_every": 6}
    settings = settings | baseline.fit(
        Cluster(cluster.task, cluster.delay, cluster.seconds, waits_for), settings
    )
    ranks = {"ranks": 1} if entry == "alone" else {}
    return {f"{entry} {condition}": Plan(cluster.task, baseline.train, settings, **common, **ranks)}


def bars(runs: Runs) -> Iterator[Bar]:
    """Yields the bars. Those without runs are not measured."""
    for condition, title in CONDITIONS.items():
        for entry in BASELINES:
            if (entry, condition) != ("alone", "balanced"):
                factor, bound = speedup(runs, entry, condition)
                what = f"{title}: speedup over {TITLES[entry]}" + (f", {bound}" if bound else "")
                yield Bar(what, factor, at_least=MIN_SPEEDUP)
    slowest = max((run["step_ratio"] for run in runs.values() if "step_ratio" in run), default=None)
    yield Bar(
        "duration of a step relative to its padded duration, in the worst run",
        slowest,
        at_most=MAX_STEP_RATIO,
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the benchmark and returns the exit code."""
    parser, entries = make_parser("slow_link_baselines", __doc__), ["lasgd", *BASELINES]
    parser.add_argument("part", choices=("tune", "run"))
    parser.add_argument("--entries", nargs="+", choices=entries, default=entries)
    parser.add_argument("--conditions", nargs="+", choices=CONDITIONS, default=list(CONDITIONS))
    parser.add_argument(
        "--vary", nargs="+", metavar="SETTING", help="the settings to tune, in this order"
    )
    parser.add_argument(
        "--lasgd-seconds", type=float, nargs="+", default=LASGD_SECONDS, help="the budgets of lasgd"
    )
    stored_runs.add_options(parser)
    arguments = parser.parse_args(argv)
    torch.set_num_threads(1)
    task, delay, seconds = CharTask(), DELAY, SECONDS
    if arguments.quick:
        task, delay, seconds = CharTask(width=32, held_out_batches=(1, 64)), 10, 3.0
    settings = {"quick": arguments.quick, "delay": delay, "seconds": seconds, "step_s": task.step_s}
    stored = StoredRuns(
        "slow_link_baselines", arguments, run_card(settings, [arguments.seed]), bars
    )
    runs = {}
    for condition in arguments.conditions:
        for entry in arguments.entries:
            if arguments.part == "run":
                selected = plans(
                    stored.runs, entry, condition, Cluster(task, delay, seconds), arguments
                )
                runs |= {
                    name: partial(run_entry, entry, condition, plan)
                    for name, plan in selected.items()
                }
            elif entry != "lasgd" and (
                condition == "equal" or (condition == "straggler" and entry != "alone")
            ):
                cluster = Cluster(task, delay, seconds, 1 if condition == "equal" else SLOWDOWN)
                tune(stored, entry, cluster, arguments.vary, arguments.seed)
    stored.measure(runs)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

r"""Measures the time to a target accuracy for all algorithms and for other libraries (peers).

    python benchmarks/accuracy/comparison.py digits
        all algorithms and conditions
    python benchmarks/accuracy/comparison.py cifar10 --data cifar10.tar.xz
        the main algorithms and the peers
    python benchmarks/accuracy/comparison.py tiny-imagenet --data tiny-imagenet-20.tar.xz
    python benchmarks/accuracy/comparison.py digits --conditions slow --entries lasgd,sync_sgd \
        --seeds 0 --runs runs

All entries get the same budget: the study's time limit for the condition, or a number of samples
(`--budget samples`). Each budget is one `lasgd compare`, with its report in a subfolder of
`--runs`.

A study can be measured incrementally. New runs are merged into
benchmarks/results/comparison_STUDY.json and replace runs with the same entry, condition, budget and
seed. Learning rates are selected from a grid, in simulated time where possible. Peers that are not
installed are skipped with a note.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.commands.compare import parse_entries
from lasgd.common.errors import ConfigurationError
from lasgd.lab.compare.plan import (
    ComparisonEntry,
    ComparisonPlan,
    RunResult,
    slugify,
    to_cli_options,
)
from lasgd.lab.compare.report import write_report
from lasgd.lab.compare.runner import ComparisonRunner
from lasgd.recipe.settings import TrainSettings
from peers import registry
from shared.comparison_runs import (
    DDP,
    REFERENCE,
    EntryRuns,
    algorithm_name,
    best_lasgd_label,
    fastest_label,
    group_runs,
    is_lasgd,
    is_powersgd,
    speedup,
    target_accuracy,
)
from shared.reporting import FOLDER, RESULTS, Bar, Report, make_parser, result_path, run_card

ALL_CONDITIONS = ("fast", "slow", "straggler", "jitter", "both")
# low enough for a parameter server, which updates once per rank
GRID = (0.003125, 0.00625, 0.0125, 0.025, 0.05, 0.1)
BLOCKING = (
    "sync_sgd",
    "local_sgd",
    "post_local_sgd",
    "diloco",
    "overlap_local_sgd",
    "cocod_sgd",
    "d_psgd",
    "sgp",
)
MIN_SPEEDUP = {"slow": 4.0, "straggler": 2.5, "jitter": 1.2, "fast": 0.95}
"""The required speedup of `lasgd` over plain DDP in time to target, by condition."""
MIN_PEER_SPEEDUP = 1.2
"""The required speedup on a slow link over PowerSGD, the other peers and the blocking algorithms.
"""
GOSSIP = ("d_psgd", "sgp", "osgp", "ad_psgd")
ALL_ENTRIES = (
    "lasgd,plain_lasgd,sync_sgd,local_sgd:steps-per-round=10,post_local_sgd:steps-per-round=10,"
    # 0.9 with outer_lr 0.7 moves up to seven times as far
    "diloco:steps-per-round=10:outer-momentum=0.5,overlap_local_sgd:steps-per-round=10,cocod_sgd:steps-per-round=10,d_psgd,sgp,osgp,ad_psgd,parameter_server,easgd:steps-per-round=10"
)
MAIN_ENTRIES = (
    "lasgd,plain_lasgd,sync_sgd,local_sgd:steps-per-round=10,local_sgd:steps-per-round=40,"
    "diloco:steps-per-round=10:outer-momentum=0.5,ad_psgd,osgp,parameter_server"
)


@dataclass(frozen=True)
class Study:
    """The dataset, entries, conditions and budgets of one comparison."""

    data: str
    entries: str
    samples: int
    seeds: tuple[int, ...]
    conditions: tuple[str, ...]
    peers: tuple[str, ...] = ()
    grid: tuple[float, ...] = GRID
    batch_size: int = 16
    """The batch size per rank, small enough for a step to finish within the padding of
    `step=100ms`."""
    seconds: Mapping[str, float] = field(default_factory=dict)
    """Time budgets for the conditions under which processing `samples` would take too long."""

    def budget(self, condition: str, kind: str | None) -> dict[str, float]:
        """Returns the budget as settings of `lasgd train`.

        `kind` is "seconds", "samples" or None for the default.
        """
        if kind == "samples" or (kind is None and condition not in self.seconds):
            return {"samples": self.samples}
        if condition not in self.seconds:
            known = ", ".join(self.seconds) or "no condition"
            raise ConfigurationError(
                f"--budget seconds: the study has none for {condition!r}, only for {known}."
            )
        return {"seconds": self.seconds[condition]}


PEERS = (
    "torch_ddp",
    *(f"torch_powersgd:matrix-rank={rank}" for rank in (1, 2, 4)),
    "torch_post_local_sgd:sync-every=10",
    "torchft_local_sgd:sync-every=10",
    "torchft_diloco:outer-momentum=0.5",
    "hivemind_optimizer",
)
STUDIES = {
    "digits": Study(
        *("digits", ALL_ENTRIES, 20_000, (0, 1, 2), ALL_CONDITIONS),
        seconds={"slow": 20.0, "straggler": 20.0, "jitter": 20.0, "both": 20.0},
    ),
    "cifar10": Study(
        *("cifar10.tar.xz", MAIN_ENTRIES, 60_000, (0, 1, 2), ALL_CONDITIONS, PEERS),
        seconds={"slow": 200.0, "straggler": 100.0, "jitter": 60.0, "both": 100.0},
    ),
    "tiny-imagenet": Study(  # images of 64x64: a sample takes four times as long
        *(
            "tiny-imagenet-20.tar.xz",
            "lasgd,sync_sgd,ad_psgd",
            20_000,
            (0,),
            ("fast", "slow", "straggler", "both"),
        ),
        batch_size=8,
        seconds={"slow": 100.0, "straggler": 60.0, "both": 60.0},
    ),
}


# Entries


TUNED_AS = {
    "torch_ddp": "sync_sgd",
    "torch_powersgd:matrix-rank=1": "torch_powersgd:matrix-rank=2",
    "torch_powersgd:matrix-rank=4": "torch_powersgd:matrix-rank=2",
    "torch_post_local_sgd:sync-every=10": "local_sgd:steps-per-round=10",
    "torchft_local_sgd:sync-every=10": "local_sgd:steps-per-round=10",
    "torchft_diloco:outer-momentum=0.5": "diloco:steps-per-round=10:outer-momentum=0.5",
    "hivemind_optimizer": "local_sgd:steps-per-round=10",
}
"""The entry whose learning rate each peer reuses, because a grid search in real runs would take
hours.

PowerSGD searches the grid in real runs with matrix rank 2. DDP and both local SGD peers compute the
same updates as their entry. For torchft's DiLoCo (fragments and a delay) and hivemind (a period of
20, one step late), the entry is only the closest match.
"""


def peer_entry(text: str, shared: TrainSettings) -> ComparisonEntry:
    """Parses `NAME[:option=value]...` into a comparison entry that launches peers/run.py."""
    name, *words = text.split(":")

    def command(settings: TrainSettings, folder: Path) -> list[str]:
        from peers.run import SHARED

        names = settings.model_fields_set & set(SHARED)
        values = settings.model_dump(include=names)
        options = to_cli_options(TrainSettings.model_validate(values))
        return [
            *(sys.executable, str(FOLDER / "peers" / "run.py"), name, *options),
            *(f"--{word}" for word in words),
            *("--out", str(folder)),
        ]

    tuned_as = None
    if (other := TUNED_AS.get(text)) is not None:
        is_peer = other.split(":")[0] in registry.PEERS
        tuned_as = peer_entry(other, shared) if is_peer else parse_entries([other], shared)[0]
    return ComparisonEntry(
        f"peer:{text}", name, command=command, is_tuned_once=True, tuned_as=tuned_as
    )


def select_entries(
    study: Study, selection: str | None, shared: TrainSettings, notes: list[str]
) -> tuple[ComparisonEntry, ...]:
    """Returns the entries in `selection`, or the study's.

    Peers that are not installed are listed in `notes`.
    """
    specs = [*study.entries.split(","), *study.peers] if selection is None else selection.split(",")
    algorithms = [spec for spec in specs if spec.split(":")[0] not in registry.PEERS]
    entries = list(parse_entries(algorithms, shared)) if algorithms else []
    for spec in specs:
        if spec.split(":")[0] in registry.PEERS:
            reason = registry.unavailable_reason(spec.split(":")[0])
            if reason is not None:
                notes.append(f"left out: {reason}")
            else:
                entries.append(peer_entry(spec, shared))
    return tuple(entries)


# Stored records


_BUDGETS = ("samples", "epochs", "seconds")


def format_budget(budget: Mapping[str, float]) -> str:
    """Formats a budget, such as "40,000 samples"."""
    return " and ".join(f"{value:,.12g} {name}" for name, value in budget.items())


def stored_runs(
    results: Iterable[RunResult], card: Mapping[str, Any], budget: str
) -> list[dict[str, Any]]:
    """Returns a record to store for each run, with its accuracy curve and provenance."""
    records = []
    for result in results:
        record = dataclasses.asdict(result)
        metrics = record.pop("metrics")
        record["curve"] = [[round(m["wall_s"], 3), m["samples"], m["top1"]] for m in metrics]
        records.append(
            record | {"budget": budget} | {key: card[key] for key in ("commit", "date", "command")}
        )
    return records


def merge_runs(
    earlier: Iterable[dict[str, Any]], new: Iterable[dict[str, Any]], *more_keys: str
) -> list[dict[str, Any]]:
    """Merges new runs into the stored ones.

    A run that was reused from its folder keeps its original commit, date and command.
    """
    by_key: dict[tuple[Any, ...], dict[str, Any]] = {}
    for run in [*earlier, *new]:
        key = tuple(run[name] for name in ("condition", "budget", "label", "seed", *more_keys))
        if key not in by_key or by_key[key]["curve"] != run["curve"]:
            by_key[key] = run
    return list(by_key.values())


# Bars


def bars(study: str, runs: Sequence[Mapping[str, Any]]) -> list[Bar]:
    """Returns the bars of a study for the runs that exist."""
    results: list[Bar] = []
    for (condition, budget), entries in group_runs(runs).items():
        target = target_accuracy(entries)
        if study == "cifar10" and (target is None or not any(map(is_lasgd, entries))):
            if condition in MIN_SPEEDUP:
                what = f"{condition}, {budget}: speedup over {REFERENCE} (DDP)"
                results.append(Bar(what, None, at_least=MIN_SPEEDUP[condition], unit="x"))
        elif study == "cifar10" and target is not None:
            results += time_bars(condition, budget, entries, target)
    if study == "digits":
        equal_samples = [
            entries
            for (condition, budget), entries in group_runs(runs).items()
            if is_at_equal_samples(condition, budget)
        ]
        results += [bar for entries in equal_samples or [{}] for bar in baseline_bars(entries)]
    return results


def is_at_equal_samples(condition: str, budget: str) -> bool:
    """Returns whether a comparison has a sample budget and no emulated slowdown."""
    return condition == "fast" and budget.endswith("samples")


def time_bars(
    condition: str, budget: str, entries: Mapping[str, EntryRuns], target: float
) -> list[Bar]:
    """Returns the bars on the time to target of the best `lasgd` entry relative to the other
    entries.
    """
    lasgd_label = best_lasgd_label(entries)
    times = {
        label: speedup(entries, lasgd_label, label, target)
        for label in entries
        if not is_lasgd(label)
    }
    min_speedup = MIN_SPEEDUP.get(condition) if REFERENCE in entries else None
    title = f"{condition}, {budget}"
    results: list[Bar] = []
    if lasgd_label != "lasgd":
        title += f", {lasgd_label}"
        if "lasgd" in entries and min_speedup is not None:
            what = f"{condition}, {budget}, lasgd at its defaults: speedup over {REFERENCE} (DDP)"
            results.append(
                Bar(
                    what,
                    speedup(entries, "lasgd", REFERENCE, target),
                    at_least=min_speedup,
                    unit="x",
                )
            )
    if min_speedup is not None:
        results.append(
            Bar(
                f"{title}: speedup over {REFERENCE} (DDP)",
                times.pop(REFERENCE),
                at_least=min_speedup,
                unit="x",
            )
        )
        if DDP in times:
            results.append(
                Bar(f"{title}: speedup over {DDP}", times.pop(DDP), at_least=min_speedup, unit="x")
            )
    powersgd = {label: times.pop(label) for label in entries if is_powersgd(label)}
    if powersgd and condition == "slow":
        best = fastest_label(entries, powersgd, target)
        what = f"{title}: speedup over the best PowerSGD entry, {best}"
        results.append(Bar(what, powersgd[best], at_least=MIN_PEER_SPEEDUP, unit="x"))
    for label, value in times.items():
        if condition == "slow" and (algorithm_name(label) in BLOCKING or label.startswith("peer:")):
            results.append(
                Bar(f"{title}: speedup over {label}", value, at_least=MIN_PEER_SPEEDUP, unit="x")
            )
        elif condition == "slow" or (
            condition in ("straggler", "jitter") and algorithm_name(label) in GOSSIP
        ):
            results.append(
                Bar(f"{title}: not 10 % later than {label}", value, at_least=1 / 1.1, unit="x")
            )
    return results


def baseline_bars(entries: Mapping[str, EntryRuns]) -> list[Bar]:
    """Returns bars that check that gossip and the parameter server match synchronous SGD at equal
    samples.
    """
    reference = entries[REFERENCE].top1() if REFERENCE in entries else None
    results = []
    for name in ("ad_psgd", "sgp", "parameter_server"):
        top1 = entries[name].top1() if name in entries else None
        gap = None if reference is None or top1 is None else 100 * (reference - top1)
        seeds = len(entries[name].finished) if name in entries else 0
        results.append(
            Bar(f"fast: {name} behind {REFERENCE}, {seeds} seeds", gap, at_most=2.0, unit=" points")
        )
    return results


# The command


def main() -> int:
    """Executes the missing runs, stores the result and returns the exit code."""
    parser = make_parser("comparison", __doc__)
    parser.add_argument("study", choices=tuple(STUDIES), metavar="STUDY", help=", ".join(STUDIES))
    parser.add_argument("--data", help="the data set, where it is not bundled")
    parser.add_argument(
        "--runs", type=Path, help="folder for the runs and the report; finished runs are reused"
    )
    parser.add_argument("--conditions", help="separated by commas; default: the study's")
    parser.add_argument("--entries", help="separated by commas; default: the study's")
    parser.add_argument("--seeds", help="separated by commas; default: the study's")
    parser.add_argument("--grid", help="learning rates, separated by commas; default: the study's")
    parser.add_argument(
        "--budget",
        choices=("seconds", "samples"),
        help="default: the study's choice for each condition",
    )
    parser.add_argument("--samples", type=int, help="budget in samples, where it is not in seconds")
    arguments = parser.parse_args()
    study = STUDIES[arguments.study]
    if arguments.samples is not None:
        study = dataclasses.replace(study, samples=arguments.samples)
    if arguments.quick:
        study = dataclasses.replace(
            study, samples=1500, seconds={}, seeds=(0,), conditions=("fast",), grid=(), peers=()
        )
    with tempfile.TemporaryDirectory() as temporary:
        try:
            return _measure(arguments, study, arguments.runs or Path(temporary) / "runs")
        except ConfigurationError as error:
            parser.error(str(error))


def _measure(arguments: argparse.Namespace, study: Study, folder: Path) -> int:
    seeds = _numbers(arguments.seeds, int) or study.seeds
    grid = _numbers(arguments.grid, float) or study.grid
    conditions = (
        tuple(arguments.conditions.split(",")) if arguments.conditions else study.conditions
    )
    name = f"comparison_{arguments.study.replace('-', '_')}"
    budgets: dict[str, dict[str, float]] = {}
    conditions_by_budget: dict[str, list[str]] = {}
    for condition in conditions:
        budget = study.budget(condition, arguments.budget)
        budgets[format_budget(budget)] = budget
        conditions_by_budget.setdefault(format_budget(budget), []).append(condition)
    settings = shared_settings(study, arguments.data, {}).model_dump(
        mode="json", exclude={"data", *_BUDGETS}
    )
    report = Report(name, run_card(settings | {"budget": " / ".join(budgets)}, seeds))
    out = result_path(name, arguments)
    path = out or RESULTS / f"{name}.json"
    earlier = (
        json.loads(path.read_text(encoding="utf-8"))["figures"] if out and path.exists() else {}
    )
    runs, trials = earlier.get("runs", []), earlier.get("grid", [])
    for text, budget in budgets.items():
        shared = shared_settings(study, arguments.data, budget)
        entries = select_entries(study, arguments.entries, shared, report.notes)
        labels = [entry.label for entry in entries]
        plan = ComparisonPlan(
            shared=shared,
            entries=entries,
            conditions=tuple(conditions_by_budget[text]),
            seeds=seeds,
            reference=REFERENCE if REFERENCE in labels else labels[0],
            lr_grid=grid,
            tune="virtual" if grid else "real",
        )
        runner = ComparisonRunner(plan, folder / slugify(text))
        runner.run()
        executed = list(runner.executed.values())
        print(write_report(plan, runner.results, executed, folder / slugify(text)))
        runs = merge_runs(runs, stored_runs(runner.results, report.card, text))
        trials = merge_runs(trials, stored_runs(executed, report.card, text), "lr")
    report.figures = {"runs": runs, "grid": trials}
    report.notes[:] = dict.fromkeys(report.notes)
    for bar in bars(arguments.study, runs):
        report.add(bar)
    failed = [run for run in runs if run["error"] is not None]
    report.notes += [
        f"failed: {run['label']}, {run['condition']}, seed {run['seed']}" for run in failed
    ]
    return report.finish(out)


def shared_settings(study: Study, data: str | None, budget: Mapping[str, float]) -> TrainSettings:
    """Returns the training settings common to all runs of one budget."""
    return TrainSettings.model_validate(
        {
            "data": data or study.data,
            "model": "cnn4",
            "batch_size": study.batch_size,
            "ranks": 4,
            "lr": 0.05,
            "evaluations": 20,
            "checkpoints": 0,
            "device": "cpu",
        }
        | dict(budget)
    )


def _numbers(text: str | None, kind: type) -> tuple[Any, ...]:
    return tuple(kind(word) for word in text.split(",")) if text else ()


if __name__ == "__main__":
    sys.exit(main())

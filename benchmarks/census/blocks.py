"""The generated tables of the census, in docs/results/census.md and docs/results/ablation.md."""

from collections.abc import Mapping
from dataclasses import replace

from census import compressed, on_hosts
from census.runs import ROWS, Row, geometric_mean
from census.tasks import HELD_OUT, TASKS
from census.variants import VARIANTS
from shared.markdown import table
from shared.reporting import Result
from shared.stored_runs import Runs


def _runs(results: Mapping[str, Result]) -> Runs:
    return results["census"]["figures"]["runs"]


def _measured_rows(runs: Runs) -> list[Row]:
    return [row for row in ROWS if row.seeds(runs)]


def _format(efficiency: float | None) -> str:
    return "-" if efficiency is None else f"{efficiency:.2f}"


def summary(results: Mapping[str, Result]) -> str:
    """Tabulates the worst task and the mean of each row that has been measured."""
    runs = _runs(results)
    rows = [["cluster", "seeds", "worst task", "mean", "mean of the held-out tasks"]]
    for row in _measured_rows(runs):
        by_task = row.efficiencies(runs)
        worst = min(by_task, key=by_task.__getitem__)
        held_out = row.efficiencies(runs, HELD_OUT)
        means = [_format(geometric_mean(each.values())) for each in (by_task, held_out)]
        rows.append([row.label, str(row.seeds(runs)), f"{by_task[worst]:.2f} (`{worst}`)", *means])
    return table(rows)


def compressed_summary(results: Mapping[str, Result]) -> str:
    """Tabulates the worst task and the mean with compressed gradients."""
    runs = {**_runs(results), **results[compressed.NAME]["figures"]["runs"]}
    rows = [["ranks", "seeds", "worst task", "mean"]]
    for row in compressed.ROWS:
        by_task = row.efficiencies(runs)
        worst = min(by_task, key=by_task.__getitem__)
        cells = [f"{by_task[worst]:.2f} (`{worst}`)", _format(geometric_mean(by_task.values()))]
        rows.append([str(row.cluster.ranks), str(row.seeds(runs)), *cells])
    return table(rows)


def tasks(results: Mapping[str, Result]) -> str:
    """Tabulates the efficiency of each task, with the usual learning rate and length."""
    runs = _runs(results)
    columns = [row for row in _measured_rows(runs) if row.part not in ("rates", "long")]
    rows = [["task", *(column.label for column in columns)]]
    for task in TASKS:
        cells = [_format(column.efficiencies(runs, [task]).get(task)) for column in columns]
        rows.append([f"`{task}`, held out" if task in HELD_OUT else f"`{task}`", *cells])
    return table(rows)


def hosts(results: Mapping[str, Result]) -> str:
    """Tabulates the efficiency on real hosts, beside that in virtual time."""
    real_runs = results["census_hosts"]["figures"]["runs"]
    rows = [["task", "hosts", "real", "virtual time"]]
    for case, values in on_hosts.efficiencies(real_runs, _runs(results)).items():
        rows.append([f"`{case.task}`", str(case.ranks), *map(_format, values)])
    return table(rows)


def ablation(results: Mapping[str, Result]) -> str:
    """Tabulates the efficiency of each variant beside that of the default rule."""
    runs = results["ablation"]["figures"]["runs"]
    rows = [["variant", "task", "cluster", "seeds", "default", "variant"]]
    for name, variant in VARIANTS.items():
        for case in variant.cases:
            changed = replace(case, variant=name)
            cells = [_format(each.efficiency(runs)) for each in (case, changed)]
            seeds = str(len(changed.losses(runs)))
            rows.append([name, f"`{case.task}`", Row("", case).label, seeds, *cells])
    return table(rows)

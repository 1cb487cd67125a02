"""Builds the tables of a comparison report: time to target, throughput, traffic and settings."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from lasgd.lab.compare.formatting import format_bytes, format_number, format_percent, format_seconds
from lasgd.lab.compare.results import finite_mean
from lasgd.lab.report.comparison_data import ComparedRun, ComparisonData, mean_min_max
from lasgd.lab.report.document import ReportTable


def _format_range(runs: Iterable[ComparedRun], key: str, formatter: Callable[[float], str]) -> str:
    """Formats a statistic's mean and range over runs, such as `12.3 s (11.8 s to 13.0 s)`."""
    summary = mean_min_max(run.stats[key] for run in runs)
    if summary is None:
        return "-"
    average, low, high = map(formatter, summary)
    return average if low == high else f"{average} ({low} to {high})"


def time_to_target_table(data: ComparisonData, condition: str) -> ReportTable:
    """Returns a table of each entry's time to the target under one condition, fastest first."""
    rows = []
    sort_keys = {}
    for label in data.labels(condition):
        runs = data.finished_runs(condition, label)
        planned = data.planned_runs(condition, label)
        times = data.times_to_target(condition, label)
        # Entries that reached the target with more of their seeds come first.
        sort_keys[label] = (-len(times) / len(planned), finite_mean(times.values()) or 0.0)
        time_to_target = "not reached"
        if times:
            time_to_target = _format_range(runs, "seconds_to_target", format_seconds)
        learning_rates = sorted({run.stats["lr"] for run in planned})
        row = {
            "algorithm": label,
            "lr": ", ".join(f"{lr:g}" for lr in learning_rates),
            "time to target": time_to_target,
            "seeds that reached it": f"{len(times)} of {len(planned)}",
            f"speedup over {data.reference}": _format_speedup(data, condition, label),
            "samples to target": _format_range(runs, "samples_to_target", format_number),
            "final top-1": _format_range(runs, "final_top1", format_percent),
            "final loss": _format_range(runs, "final_loss", lambda loss: f"{loss:.3f}"),
        }
        rows.append(row)
    return ReportTable(sorted(rows, key=lambda row: sort_keys[row["algorithm"]]))


def _format_speedup(data: ComparisonData, condition: str, label: str) -> str:
    factor, seeds = data.speedup(condition, label)
    if not seeds:
        return "-"
    if label == data.reference:
        return "1"
    planned = len(data.planned_runs(condition, label))
    if seeds == planned:
        return f"{factor:.2f} x"
    return f"{factor:.2f} x ({seeds} of {planned} seeds)"


def throughput_table(data: ComparisonData) -> ReportTable:
    """Returns a table of throughput and waiting time for each algorithm and cluster condition."""
    rows = [
        {
            "algorithm": label,
            "condition": condition,
            "steps/s": _format_range(runs, "steps_per_s", lambda rate: f"{rate:.1f}"),
            "retention": _format_range(runs, "retention", format_percent),
            "waited per rank": _format_range(runs, "waited_s", format_seconds),
            "fraction of time": _format_range(runs, "wait_fraction", format_percent),
            "training time": _format_range(runs, "wall_s", format_seconds),
        }
        for label, condition, runs in data.groups()
    ]
    return ReportTable(rows)


def traffic_table(data: ComparisonData) -> ReportTable:
    """Returns a table of staleness and network traffic for each algorithm and cluster condition."""
    rows = []
    for label, condition, runs in data.groups():
        staleness = [run.stats["staleness_steps"] for run in runs]
        max_staleness = max((s["max"] for s in staleness if s["max"] is not None), default=None)
        fragments = sorted({run.stats["fragments"] for run in runs if run.stats.get("fragments")})
        row = {
            "algorithm": label,
            "condition": condition,
            "staleness, steps": format_number(finite_mean(s["mean"] for s in staleness), ".1f"),
            "range over ranks": _format_staleness_range(runs),
            "max": format_number(max_staleness),
            "fragments": ", ".join(map(str, fragments)) or "-",
            "sent by a rank": format_bytes(finite_mean(run.stats["bytes_sent"] for run in runs)),
            "sent by all, per 1,000 samples": format_bytes(
                finite_mean(_bytes_per_1000(run) for run in runs)
            ),
        }
        rows.append(row)
    return ReportTable(rows)


def _format_staleness_range(runs: Iterable[ComparedRun]) -> str:
    """Formats the lowest and the highest mean staleness of any rank in `runs`."""
    means = []
    for run in runs:
        means += [rank["staleness_steps"].get("mean") for rank in run.ranks]
    summary = mean_min_max(means)
    if summary is None:
        return "-"
    _, low, high = summary
    return f"{low:.1f} to {high:.1f}"


def _bytes_per_1000(run: ComparedRun) -> float | None:
    samples = run.stats["samples"]
    if not samples or not run.ranks:
        return None
    return 1000 * sum(rank["bytes_sent"] for rank in run.ranks) / samples


def lr_grid_table(data: ComparisonData) -> ReportTable:
    """Returns a table of the final loss by learning rate, with the chosen rate's in brackets."""
    values = sorted({trial["lr"] for trial in data.lr_trials})
    cells: dict[tuple[str, str], dict[float, Mapping[str, Any]]] = {}
    for trial in data.lr_trials:
        cells.setdefault((trial["algorithm"], trial["condition"]), {})[trial["lr"]] = trial
    rows = []
    for (label, condition), trials in cells.items():
        results = {f"lr {lr:g}": _format_trial(trials.get(lr)) for lr in values}
        rows.append({"algorithm": label, "condition": condition} | results)
    return ReportTable(rows)


def _format_trial(trial: Mapping[str, Any] | None) -> str:
    if trial is None:
        return "-"
    if trial["final_loss"] is None:
        if trial["status"] == "finished":
            return "NaN"  # JSON has no NaN, so the loss of a diverged run is stored as null
        return trial["status"]
    loss = f"{trial['final_loss']:.3f}"
    return f"[{loss}]" if trial["chosen"] else loss


def runs_table(data: ComparisonData) -> ReportTable:
    """Returns a table of all runs, with unfinished ones highlighted and their errors shown."""
    rows = []
    for run in data.runs:
        stats = run.stats
        status = stats["status"]
        if not run.is_finished:
            status += f": {stats['error'] or 'not run yet'}"
        row = {
            "algorithm": run.label,
            "condition": run.condition,
            "seed": str(run.seed),
            "lr": f"{stats['lr']:g}",
            "status": status,
            "to target": format_seconds(stats["seconds_to_target"]),
            "top-1": format_percent(stats["final_top1"]),
            "samples": format_number(stats["samples"]),
            "time": format_seconds(stats["wall_s"]),
            "overrun": format_percent(stats["padding_overrun"]),
            "folder": stats["folder"],
        }
        rows.append(row)
    unfinished = [index for index, run in enumerate(data.runs) if not run.is_finished]
    return ReportTable(
        rows, left_aligned=["algorithm", "condition", "status", "folder"], highlighted=unfinished
    )


def settings_table(data: ComparisonData) -> ReportTable:
    """Returns a table of the training settings that all compared runs share."""
    hidden = {"algorithm", "condition", "seed"}
    rows = [
        (name.replace("_", "-"), value)
        for name, value in _merge_section(data, "settings")
        if name not in hidden
    ]
    return ReportTable.from_pairs("setting", rows)


def overrides_table(data: ComparisonData) -> ReportTable:
    """Returns a table of the settings that each compared algorithm overrides."""
    rows = []
    for label, entry in data.entries.items():
        overrides = ", ".join(
            f"{name.replace('_', '-')} {_format_value(value)}"
            for name, value in entry["own"].items()
        )
        rows.append({"entry": label, "algorithm": entry["algorithm"], "overrides": overrides})
    return ReportTable(rows, ("entry", "algorithm", "overrides"))


def machine_table(data: ComparisonData) -> ReportTable:
    """Returns a table of the hardware and software versions with which the comparison ran."""
    rows = [(name.replace("_", " "), value) for name, value in _merge_section(data, "environment")]
    return ReportTable.from_pairs(
        "machine", [*rows, ("links", ", ".join(sorted(data.link_emulations)) or "-")]
    )


def _merge_section(data: ComparisonData, section: str) -> Iterator[tuple[str, str]]:
    """Yields the names and values in a section of results.json, joining those that differ."""
    names = {}  # a dictionary keeps the order
    for results in data.results:
        names |= dict.fromkeys(results[section])
    for name in names:
        values = [_format_value(results[section].get(name)) for results in data.results]
        if len(set(values)) == 1:
            yield name, values[0]
        else:
            yield name, " / ".join(values)


def _format_value(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, float):
        return f"{value:g}"
    return str(value)

"""Builds the tables of a comparison report: time to target, throughput, traffic, learning rates and settings."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from lasgd.lab.compare.formatting import format_bytes, format_number, format_percent, format_seconds
from lasgd.lab.compare.results import finite_mean
from lasgd.lab.report.comparison_data import ComparedRun, ComparisonData, mean_min_max
from lasgd.lab.report.document import ReportTable


def _format_range(runs: Iterable[ComparedRun], key: str, formatter: Callable[[float], str]) -> str:
    """Formats the mean and range of a statistic over several runs, such as `12.3 s (11.8 s to 13.0 s)`."""
    if (summary := mean_min_max(run.stats[key] for run in runs)) is None:
        return "-"
    average, low, high = map(formatter, summary)
    return average if low == high else f"{average} ({low} to {high})"


def time_to_target_table(data: ComparisonData, condition: str) -> ReportTable:
    """Returns a table of each algorithm's time to the target accuracy under one cluster condition, fastest first."""
    rows = []
    sort_keys = {}
    for label in data.labels(condition):
        runs = data.finished_runs(condition, label)
        planned = data.planned_runs(condition, label)
        times = data.times_to_target(condition, label)
        sort_keys[label] = -len(times) / len(planned), finite_mean(times.values()) or 0.0
        factor, seeds = data.speedup(condition, label)
        speedup = f"{factor:.2f} x" + (
            "" if seeds == len(planned) else f" ({seeds} of {len(planned)} seeds)"
        )
        row = {
            "algorithm": label,
            "lr": ", ".join(f"{lr:g}" for lr in sorted({run.stats["lr"] for run in planned})),
            "time to target": _format_range(runs, "seconds_to_target", format_seconds)
            if times
            else "not reached",
            "seeds that reached it": f"{len(times)} of {len(planned)}",
            f"speedup over {data.reference}": "-"
            if not seeds
            else "1"
            if label == data.reference
            else speedup,
            "samples to target": _format_range(runs, "samples_to_target", format_number),
            "final top-1": _format_range(runs, "final_top1", format_percent),
            "final loss": _format_range(runs, "final_loss", lambda loss: f"{loss:.3f}"),
        }
        rows.append(row)
    return ReportTable(sorted(rows, key=lambda row: sort_keys[row["algorithm"]]))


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
        by_rank = mean_min_max(
            [rank["staleness_steps"].get("mean") for run in runs for rank in run.ranks]
        )
        fragments = sorted({run.stats["fragments"] for run in runs if run.stats.get("fragments")})
        row = {
            "algorithm": label,
            "condition": condition,
            "staleness, steps": format_number(finite_mean(s["mean"] for s in staleness), ".1f"),
            "range over ranks": "-" if by_rank is None else f"{by_rank[1]:.1f} to {by_rank[2]:.1f}",
            "max": format_number(
                max((s["max"] for s in staleness if s["max"] is not None), default=None)
            ),
            "fragments": ", ".join(map(str, fragments)) or "-",
            "sent by a rank": format_bytes(finite_mean(run.stats["bytes_sent"] for run in runs)),
            "sent by all, per 1,000 samples": format_bytes(
                finite_mean(_bytes_per_1000(run) for run in runs)
            ),
        }
        rows.append(row)
    return ReportTable(rows)


def _bytes_per_1000(run: ComparedRun) -> float | None:
    samples = run.stats["samples"]
    ranks = run.ranks
    return 1000 * sum(rank["bytes_sent"] for rank in ranks) / samples if samples and ranks else None


def lr_grid_table(data: ComparisonData) -> ReportTable:
    """Returns a table of the final loss by learning rate, with the result of the chosen rate in brackets."""
    values = sorted({trial["lr"] for trial in data.lr_trials})
    cells: dict[tuple[str, str], dict[float, Mapping[str, Any]]] = {}
    for trial in data.lr_trials:
        cells.setdefault((trial["algorithm"], trial["condition"]), {})[trial["lr"]] = trial
    rows = [
        {"algorithm": label, "condition": condition}
        | {f"lr {lr:g}": _format_trial(trials.get(lr)) for lr in values}
        for (label, condition), trials in cells.items()
    ]
    return ReportTable(rows)


def _format_trial(trial: Mapping[str, Any] | None) -> str:
    if trial is None:
        return "-"
    if trial["final_loss"] is None:
        return trial["status"] if trial["status"] != "finished" else "NaN"
    loss = f"{trial['final_loss']:.3f}"
    return f"[{loss}]" if trial["chosen"] else loss


def runs_table(data: ComparisonData) -> ReportTable:
    """Returns a table of all runs of a comparison, in which unfinished runs are highlighted and show their error."""
    rows = []
    for run in data.runs:
        stats = run.stats
        status = (
            stats["status"]
            if run.is_finished
            else f"{stats['status']}: {stats['error'] or 'not run yet'}"
        )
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
    """Yields the names and formatted values in a section of results.json, joining values that differ by folder."""
    for name in dict.fromkeys(name for results in data.results for name in results[section]):
        values = [_format_value(results[section].get(name)) for results in data.results]
        yield name, values[0] if len(set(values)) == 1 else " / ".join(values)


def _format_value(value: Any) -> str:
    return "-" if value is None else f"{value:g}" if isinstance(value, float) else str(value)

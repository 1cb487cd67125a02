"""Assembles the report of an algorithm comparison, and writes reports to report.html and report.md."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

from lasgd.emulation.cluster.spec import parse_condition
from lasgd.lab.compare.results import RESULTS_FILE
from lasgd.lab.report import charts, summary, tables
from lasgd.lab.report.comparison_data import ComparisonData
from lasgd.lab.report.document import ReportDocument
from lasgd.lab.report.run_report import build_run_report
from lasgd.lab.report.timeline_chart import plot_timeline
from lasgd.library.common.errors import ConfigurationError, escape_controls
from lasgd.library.run_folder.file_utils import atomic_write

_RETENTION_NOTE = (
    "Retention is an algorithm's local steps per second relative to independent ranks, which never "
    "communicate, under the same condition and seed. Waiting is the time for which the network, a "
    "lock or another rank blocked training."
)


def write_report(folders: Sequence[Path], out: Path) -> list[Path]:
    """Writes the report of one run or of several comparisons to `out`, and returns the paths.

    Raises LasgdError.
    """
    if len(folders) == 1 and folders[0].is_dir() and not (folders[0] / RESULTS_FILE).exists():
        report = build_run_report(folders[0])
    else:
        report = build_comparison_report(ComparisonData(folders))
    try:
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(
            f"--out: {out} cannot be used as a folder: {error.strerror or error}."
        ) from error
    files = {out / "report.html": report.to_html(), out / "report.md": report.to_markdown()}
    for path, content in files.items():
        with atomic_write(path) as temporary:
            temporary.write_text(escape_controls(content), encoding="utf-8")
    return list(files)


def build_comparison_report(data: ComparisonData) -> ReportDocument:
    """Returns the report of an algorithm comparison: a summary, a section per cluster condition, and tables."""
    settings, grid, host = (data.results[0][key] for key in ("settings", "grid", "environment"))
    dataset = Path(settings["data"]).name
    report = ReportDocument(
        f"{settings['model']} on {dataset}: {len(data.entries)} algorithms compared"
    )
    report.add("text", summary.describe_setup(data), summary.describe_targets(data))
    report.add(
        "note",
        "{} cores, {}; torch {}, lasgd {}".format(
            *map(host.get, ("cpu_count", "cpu", "torch", "lasgd"))
        ),
    )
    report.add(
        "list", *(f"{name}: {summary.describe_ranking(data, name)}" for name in data.conditions)
    )
    report.add("warnings", *summary.find_warnings(data))
    styles = charts.assign_styles(data.entries)
    for condition in data.conditions:
        _add_condition(
            report, data, condition, {label: styles[label] for label in data.labels(condition)}
        )
    report.add("heading", "Throughput and waiting")
    report.add("note", _RETENTION_NOTE)
    report.add("charts", charts.plot_bars(data, styles, "retention", "retention"), legend=styles)
    report.add(
        "charts",
        charts.plot_bars(data, styles, "wait_fraction", "fraction of time waited"),
        legend=styles,
    )
    report.add("tables", tables.throughput_table(data))
    report.add("heading", "Staleness and traffic")
    report.add(
        "note",
        "Staleness is the number of local steps between the snapshot for an average and its merge.",
    )
    report.add("tables", tables.traffic_table(data))
    if data.lr_trials:
        method = (
            f"in {'simulated' if grid['tune'] == 'virtual' else 'real'} runs with seed "
            f"{grid['seed']}"
        )
        report.add("heading", "Learning rates")
        report.add(
            "note",
            f"Final loss by learning rate, {method}. The best rate (in brackets) was used for all "
            "seeds.",
        )
        report.add("tables", tables.lr_grid_table(data))
    report.add("heading", "Settings and machine")
    report.add("commands", *(results.get("command") for results in data.results))
    report.add("tables", tables.overrides_table(data))
    report.add("tables", tables.settings_table(data), tables.machine_table(data))
    report.add("heading", "All runs")
    report.add("tables", tables.runs_table(data))
    return report


def _add_condition(
    report: ReportDocument, data: ComparisonData, condition: str, styles: charts.Styles
) -> None:
    """Adds the section of one cluster condition to a report: time to target, accuracy curves and timelines."""
    report.add("heading", condition)
    with contextlib.suppress(ConfigurationError):
        expanded = parse_condition(condition).canonical
        if set(expanded.split("+")) != set(condition.split("+")):
            report.add("note", expanded)
    report.add("tables", tables.time_to_target_table(data, condition))
    curves = [
        charts.plot_accuracy(data, condition, styles, x_key) for x_key in ("wall_s", "samples")
    ]
    report.add(
        "charts",
        *curves,
        legend=styles,
        caption="Lines are means over seeds, and bands show the range.",
    )
    examples = [run for label in styles for run in data.finished_runs(condition, label)[:1]]
    report.add(
        "timelines",
        *((run.label, plot_timeline(run.path, run.stats["wall_s"])) for run in examples),
    )
    plots = {
        "staleness": charts.plot_staleness(data, condition, styles),
        "consensus distance": charts.plot_consensus(data, condition, styles),
    }
    report.add(
        "charts",
        *plots.values(),
        legend=styles,
        heading=" and ".join(filter(plots.get, plots)).capitalize(),
    )

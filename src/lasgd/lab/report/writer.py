"""Assembles the report of a comparison, and writes reports to report.html and report.md."""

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
    """Returns the report of a comparison: a summary, a section per condition, and tables."""
    settings = data.results[0]["settings"]
    dataset = Path(settings["data"]).name
    report = ReportDocument(
        f"{settings['model']} on {dataset}: {len(data.entries)} algorithms compared"
    )
    _add_summary(report, data)
    styles = charts.assign_styles(data.entries)
    for condition in data.conditions:
        present_styles = {label: styles[label] for label in data.labels(condition)}
        _add_condition(report, data, condition, present_styles)
    _add_throughput(report, data, styles)
    _add_traffic(report, data)
    if data.lr_trials:
        _add_learning_rates(report, data)
    _add_settings(report, data)
    report.add("heading", "All runs")
    report.add("tables", tables.runs_table(data))
    return report


def _add_summary(report: ReportDocument, data: ComparisonData) -> None:
    report.add("text", summary.describe_setup(data), summary.describe_targets(data))
    host = data.results[0]["environment"]
    hardware = f"{host.get('cpu_count')} cores, {host.get('cpu')}"
    report.add("note", f"{hardware}; torch {host.get('torch')}, lasgd {host.get('lasgd')}")
    rankings = [f"{name}: {summary.describe_ranking(data, name)}" for name in data.conditions]
    report.add("list", *rankings)
    report.add("warnings", *summary.find_warnings(data))


def _add_throughput(report: ReportDocument, data: ComparisonData, styles: charts.Styles) -> None:
    report.add("heading", "Throughput and waiting")
    report.add("note", _RETENTION_NOTE)
    retention = charts.plot_bars(data, styles, "retention", "retention")
    report.add("charts", retention, legend=styles)
    waiting = charts.plot_bars(data, styles, "wait_fraction", "fraction of time waited")
    report.add("charts", waiting, legend=styles)
    report.add("tables", tables.throughput_table(data))


def _add_traffic(report: ReportDocument, data: ComparisonData) -> None:
    report.add("heading", "Staleness and traffic")
    report.add(
        "note",
        "Staleness is the number of local steps between the snapshot for an average and its merge.",
    )
    report.add("tables", tables.traffic_table(data))


def _add_learning_rates(report: ReportDocument, data: ComparisonData) -> None:
    grid = data.results[0]["grid"]
    kind = "simulated" if grid["tune"] == "virtual" else "real"
    report.add("heading", "Learning rates")
    report.add(
        "note",
        f"Final loss by learning rate, in {kind} runs with seed {grid['seed']}. The best rate (in "
        "brackets) was used for all seeds.",
    )
    report.add("tables", tables.lr_grid_table(data))


def _add_settings(report: ReportDocument, data: ComparisonData) -> None:
    report.add("heading", "Settings and machine")
    report.add("commands", *(results.get("command") for results in data.results))
    report.add("tables", tables.overrides_table(data))
    report.add("tables", tables.settings_table(data), tables.machine_table(data))


def _add_condition(
    report: ReportDocument, data: ComparisonData, condition: str, styles: charts.Styles
) -> None:
    """Adds the section of one condition: time to target, accuracy curves and timelines."""
    report.add("heading", condition)
    with contextlib.suppress(ConfigurationError):
        expanded = parse_condition(condition).canonical
        # The expansion is shown only if it adds something, as it does for a named condition.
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
    timelines = []
    for label in styles:
        runs = data.finished_runs(condition, label)
        if runs:
            timelines.append((label, plot_timeline(runs[0].path, runs[0].stats["wall_s"])))
    report.add("timelines", *timelines)
    plots = {
        "staleness": charts.plot_staleness(data, condition, styles),
        "consensus distance": charts.plot_consensus(data, condition, styles),
    }
    heading = " and ".join(name for name, chart in plots.items() if chart).capitalize()
    report.add("charts", *plots.values(), legend=styles, heading=heading)

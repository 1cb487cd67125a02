"""Assembles the report of a single run: its results, training curves and per-rank statistics."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lasgd.lab.compare.formatting import format_bytes, format_number, format_percent, format_seconds
from lasgd.lab.compare.results import read_run_output, training_time_s
from lasgd.lab.report.charts import plot_logs
from lasgd.lab.report.document import ReportDocument, ReportTable
from lasgd.lab.report.timeline_chart import plot_timeline
from lasgd.library.common.errors import ConfigurationError, format_count
from lasgd.library.run_folder.progress import read_progress
from lasgd.recipe.display.live import run_warnings

_IDENTICAL_LABELS = {True: "yes", False: "no", None: "not compared"}


def build_run_report(folder: Path) -> ReportDocument:
    """Returns the report of the training run in `folder`.

    Raises ConfigurationError if the run has not ended.
    """
    output = read_run_output(folder)
    run = output.record
    if not run:
        raise ConfigurationError(
            f"{folder} holds no results.json of a comparison, and no run that has ended. To "
            f"monitor a running job, use lasgd watch {folder}."
        )
    progress = read_progress(folder)
    samples = run["samples"]
    settings = run["settings"]
    wall_s = training_time_s(run)
    total_s = wall_s
    # run.json has only the time since the last resume, and may lack the progress of a failed run.
    if progress and (run["status"] != "finished" or run.get("resumed_from_samples")):
        total_s = max(total_s, progress[-1]["elapsed_s"])
    if progress and run["status"] != "finished":
        samples = max(samples, progress[-1]["samples"])

    subject = settings.get("model", "a model")
    if settings.get("data"):
        subject = f"{subject} on {Path(settings['data']).name}"
    report = ReportDocument(f"{subject}, {run['algorithm']}")
    ranks = format_count(run["world_size"], "rank")
    outcome = f"{run['status'].capitalize()}, with {ranks}, after {format_seconds(total_s)}"
    if run.get("error"):
        outcome += f": {run['error']}"
    report.add("text", f"{outcome}.")
    report.add("warnings", *run_warnings(run))
    report.add("tables", _results_table(run, samples, total_s))
    report.add(
        "charts",
        plot_logs({"training": progress, "validation": output.metrics}, "samples", "loss", "loss"),
        plot_logs({"validation": output.metrics}, "samples", "top1", "top-1"),
        plot_logs({"training": progress}, "elapsed_s", "samples_per_s", "samples/s"),
        plot_logs({"training": progress}, "elapsed_s", "staleness_steps", "staleness, local steps"),
        heading="Training curves",
    )
    report.add("heading", "Ranks")
    report.add(
        "tables", ReportTable([_rank_row(rank, wall_s, total_s) for rank in run["ranks"]], ["rank"])
    )
    report.add("timelines", ("", plot_timeline(folder, wall_s)))
    report.add("heading", "Settings and machine")
    report.add(
        "tables", _values_table("setting", settings), _values_table("machine", run["environment"])
    )
    return report


def _ratio(numerator: float, denominator: float) -> float | None:
    return numerator / denominator if denominator else None


def _results_table(run: Mapping[str, Any], samples: int, total_s: float) -> ReportTable:
    final = run.get("final") or {}
    rows = {
        "samples": format_number(samples),
        "samples/s": format_number(_ratio(samples, total_s)),
        "top-1": format_percent(final.get("top1")),
        "validation loss": format_number(final.get("loss"), ".4f"),
        "fragments": format_number(run.get("fragments")),
        "replicas identical": _IDENTICAL_LABELS[run.get("replicas_identical")],
    }
    return ReportTable.from_pairs(
        "result", [(name, value) for name, value in rows.items() if value != "-"]
    )


def _rank_row(rank: Mapping[str, Any], wall_s: float, total_s: float) -> dict[str, str]:
    waited_s = rank["waited_s"]
    return {
        "rank": str(rank["rank"]),
        "local steps": format_number(rank["local_steps"]),
        "steps/s": format_number(_ratio(rank["local_steps"], total_s), ".1f"),
        "samples": format_number(rank["samples"]),
        "rounds": format_number(rank["rounds"]),
        "waited": f"{format_seconds(waited_s)} ({format_percent(_ratio(waited_s, wall_s))})",
        "staleness, steps": format_number(rank["staleness_steps"]["mean"], ".1f"),
        "max": format_number(rank["staleness_steps"]["max"]),
        "sent": format_bytes(rank["bytes_sent"]),
    }


def _values_table(title: str, values: Mapping[str, Any]) -> ReportTable:
    rows = [
        (name.replace("_", " "), str(value))
        for name, value in values.items()
        if value not in (None, "", [], {})
    ]
    return ReportTable.from_pairs(title, rows)

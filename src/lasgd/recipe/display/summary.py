"""The summary that is printed at the end of a run."""

from __future__ import annotations

from pathlib import Path

from rich.console import Console
from rich.text import Text

from lasgd.launcher.processes.escaping_console import EscapingConsole
from lasgd.library.common.errors import format_count, format_ranks
from lasgd.library.run_folder.records import RunRecord, read_run
from lasgd.recipe.display.live import format_duration, format_number, rank_table

OVERRUN_LIMIT = 0.02
"""Throughput is unreliable if more than this fraction of local steps exceeds the emulated step
time."""

MAX_WARNINGS = 8


def print_summary(out: Path, console: Console | None = None) -> None:
    """Prints the results, the ranks and the warnings in the run.json of the folder `out`."""
    run = read_run(out)
    console = console or EscapingConsole()
    for name, value in _results(run).items():
        console.print(Text.assemble((f"{name:20}", "dim"), value), soft_wrap=True)
    rows = [
        {
            "rank": str(rank.rank),
            "steps": f"{rank.local_steps:,}",
            "rounds": f"{rank.rounds:,}",
            "waited": f"{rank.waited_s:.2f} s",
            "staleness": format_number(rank.staleness_steps.mean, ".1f"),
            "sent": f"{rank.bytes_sent / 1e6:,.1f} MB",
        }
        for rank in run.ranks
    ]
    if rows:
        console.print(rank_table(rows))

    warnings = run_warnings(run)
    if len(warnings) > MAX_WARNINGS:
        warnings[MAX_WARNINGS:] = ["there are more warnings in run.json"]
    for warning in warnings:
        console.print(Text(f"! {warning}", style="yellow"), soft_wrap=True)
    if run.error:
        console.print(Text(f"error: {run.error}", style="red"), soft_wrap=True)
    console.print(Text(f"results: {out}"), soft_wrap=True)


def _results(run: RunRecord) -> dict[str, str]:
    results = {"status": str(run.status)}
    if run.final is not None:
        results["top-1"] = format_number(run.final.top1, ".2%")
        results["top-5"] = format_number(run.final.top5, ".2%")
        results["loss"] = format_number(run.final.loss, ".4f")
    results["samples"] = f"{run.samples:,}"
    if run.resumed_from_samples:
        results["resumed from"] = f"{run.resumed_from_samples:,} samples"
    results["wall time"] = format_duration(run.wall_s)
    if run.virtual_s is not None:
        results["virtual time"] = f"{run.virtual_s:,.1f} s"
    if run.replicas_identical is not None:
        results["replicas identical"] = "yes" if run.replicas_identical else "no"
    if run.link_emulation != "none":
        results["link emulation"] = run.link_emulation
    last_events = {event.rank: event.what for event in run.members}
    lost = sorted(rank for rank, what in last_events.items() if what == "gone")
    if lost:
        results["lost"] = format_ranks(lost)
    return results


def run_warnings(run: RunRecord) -> list[str]:
    """Returns warnings about problems that may affect the results of a run."""
    messages = []
    if run.padding_overrun > OVERRUN_LIMIT:
        messages.append(
            f"{run.padding_overrun:.1%} of the steps took longer than the emulated step time, so "
            "the throughput of this run is unreliable. Use a longer step=, a smaller model or "
            "fewer ranks."
        )
    if run.replicas_identical is False and run.algorithm != "independent":
        messages.append("the replicas differ at the end. This is a bug in lasgd, please report it.")
    if run.skipped_images:
        images = format_count(len(run.skipped_images), "image")
        messages.append(f"skipped {images}, such as {run.skipped_images[0]}")
    for event in run.health:
        problem = "diverged" if event.found == "diverged" else "had NaN or Inf"
        messages.append(
            f"rank {event.rank} {problem} at round {event.round} and was reset to the mean"
        )
    return messages + run.notes

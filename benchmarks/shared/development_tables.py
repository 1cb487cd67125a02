"""Tabulates the stored runs of accuracy/development_set.py."""

from __future__ import annotations

from collections.abc import Mapping

from shared.reporting import Result


def loss_rows(results: Mapping[str, Result], reference: str) -> list[list[str]]:
    """Returns the head and one row per cluster, with each task's loss relative to `reference`."""
    cells: dict[str, dict[str, str]] = {}
    tasks: dict[str, None] = {}
    for bar in results["development_set"]["bars"]:
        entry, _, compared_with = bar["what"].partition(": loss above ")
        task, _, cluster = entry.partition(", ")
        if compared_with == reference and bar["value"] is not None:
            text = f"{bar['value']:+.1f} %"
            cells.setdefault(cluster, {})[task] = text if bar["holds"] else f"**{text}**"
            tasks[task] = None
    rows = [[cluster, *(row.get(task, "-") for task in tasks)] for cluster, row in cells.items()]
    return [["ranks", *tasks], *rows]

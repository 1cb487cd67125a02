"""The generated paragraphs of docs/results/users.md."""

from __future__ import annotations

import statistics
from collections.abc import Mapping

from shared.markdown import paragraph, table, value_range
from shared.reporting import Result


def _bar_values(result: Result, text: str) -> list[float]:
    """Returns the measured values of the bars whose description contains `text`."""
    return [bar["value"] for bar in result["bars"] if text in bar["what"]]


def faults(results: Mapping[str, Result]) -> str:
    """Summarizes the simulated faults of elastic runs."""
    violations = results["random_faults"]["bars"][0]
    return paragraph(
        "Elastic runs of `attach` get random kills, freezes, partitions, joins and full disks in",
        "virtual time, and [invariants](../../tests/support/faults/invariants.py) are checked",
        f"after every event. There were {violations['value'] or 'no'} {violations['what']}.",
    )


def overhead(results: Mapping[str, Result]) -> str:
    """Summarizes how much longer a step takes."""
    waiting = _bar_values(results["step_cost"], "waiting")
    computing = _bar_values(results["step_cost"], "computing")
    at_start = waiting[len(computing)]
    del waiting[len(computing) :]  # the remaining ones have a fixed pace
    return paragraph(
        "With `attach`",
        f"on two ranks, a step of 20 ms takes {value_range(waiting, 0)} % longer if the CPU only",
        "waits for it, as it does for a GPU. If training keeps every core busy, it takes",
        f"{value_range(computing, 0)} % longer. Larger batches lower that cost. A run begins",
        f"with a round in every step, which makes a waiting step {at_start:.0f} % longer.",
    )


def host_cost(results: Mapping[str, Result]) -> str:
    """Tabulates the CPU time of averaging a large model."""
    rows = [["transport and format", "a cycle, in all-reduces", "added to a step, in fused steps"]]
    for name, run in sorted(results["host_cost"]["figures"]["runs"].items()):
        # An emulated link takes CPU time itself, and the small model only serves the simulator.
        if "Gbit/s" not in name and "small" not in name:
            medians = [statistics.median(run[key]) for key in ("all_reduces", "fused_steps")]
            rows.append([name, f"{medians[0]:.1f}", f"{medians[1]:.2f}"])
    return table(rows)

"""The generated paragraph on faults in docs/results/users.md."""

from __future__ import annotations

from collections.abc import Mapping

from shared.markdown import paragraph
from shared.reporting import Result


def faults(results: Mapping[str, Result]) -> str:
    """Summarizes the simulated faults of elastic runs."""
    violations = results["random_faults"]["bars"][0]
    return paragraph(
        "Elastic runs of `attach` get random kills, freezes, partitions, joins and full disks in",
        "virtual time, and [invariants](../../tests/support/faults/invariants.py) are checked",
        f"after every event. There were {violations['value'] or 'no'} {violations['what']}.",
    )

"""The generated blocks on faults in docs/results/users.md."""

from __future__ import annotations

from collections.abc import Mapping

from shared.markdown import paragraph, table
from shared.reporting import Result

NETWORK_CASES = {
    "nat": "four ranks behind four NATs",
    "capture": "a capture of all traffic",
    "tampering": "flipped bits and replayed packets",
    "relay_restart": "the relay is restarted",
    "address_change": "a NAT, and then a host, gets a new address",
    "frozen_receiver": "a rank is suspended for 60 s",
}


def faults(results: Mapping[str, Result]) -> str:
    """Summarizes the simulated faults of elastic runs."""
    violations = results["random_faults"]["bars"][0]
    return paragraph(
        "Elastic runs of `attach` get random kills, freezes, partitions, joins and full disks in",
        "virtual time, and [invariants](../../tests/support/faults/invariants.py) are checked",
        f"after every event. There were {violations['value'] or 'no'} {violations['what']}.",
    )


def networks(results: Mapping[str, Result]) -> str:
    """Tabulates the checks of elastic runs on emulated networks."""
    rows = [["case", "bars that hold", "averaging resumes after"]]
    for case in NETWORK_CASES:
        bars = results[f"networks_{case}"]["bars"]
        held = sum(bar["holds"] for bar in bars)
        outages = [bar for bar in bars if bar["what"].endswith("again after")]
        durations = ", ".join(f"{bar['value']:.1f} s" for bar in outages)
        rows.append([NETWORK_CASES[case], f"{held} of {len(bars)}", durations])
    return table(rows)

"""The generated blocks on elastic runs in docs/results/faults.md."""

from collections.abc import Mapping

from shared.markdown import paragraph, table
from shared.reporting import Result, format_value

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
    """Tabulates the measurements of elastic runs on emulated networks."""
    rows = [["case", "what", "measured"]]
    for case, label in NETWORK_CASES.items():
        for index, each in enumerate(results[f"networks_{case}"]["bars"]):
            value = each["value"]
            text = f"{value:.3g}" if isinstance(value, float) else format_value(value)
            rows.append(["" if index else label, each["what"], text + each["unit"]])
    return table(rows)

"""Compares small DDP programs under lasgd at 6 Mbit/s with plain DDP on an unlimited link.

Each argument is a program, optionally with variables, as in control.py,SGD=1. It runs on two
hosts, or on HOSTS, and must print its held-out losses as lines of the form `FINAL name value`.
Needs root. Programs of the same kinds are in tests/support/ddp_programs.py.
"""

from __future__ import annotations

import functools
import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import UNLIMITED, run_on_hosts
from lasgd.emulation.cluster.spec import Link
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_cases"
SLOW = Link(0.75e6, 0.75e6)


def measure(case: str) -> dict:
    program, *settings = case.split(",")
    variables = dict(setting.split("=") for setting in settings)
    layout = (int(variables.get("HOSTS", 2)), 1)
    record = {}
    for method, link, padding in (("ddp", UNLIMITED, {"STEP_MS": "0"}), ("lasgd", SLOW, {})):
        with tempfile.TemporaryDirectory() as folder:
            command = [Path(program).resolve()]
            outcome = run_on_hosts(method, command, Path(folder), link, layout, variables | padding)
        record[method] = list(map(float, re.findall(r"FINAL \w+ (.*)", outcome.logs[0])))
    record["messages"] = [re.findall("lasgd: (.*)", log) for log in outcome.logs]
    return record | {"exit_codes": outcome.exit_codes, "command_s": outcome.command_s}


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        if any(run["exit_codes"]):
            has_remedy = all("LASGD_DDP=exact" in " ".join(lines) for lines in run["messages"])
            is_clear = has_remedy and all(run["exit_codes"]) and run["command_s"] < 60
            yield Bar(f"{name}: a clear error on all ranks within a minute", is_clear)
        else:
            choice = "exact" if "exact DDP" in " ".join(run["messages"][0]) else "averaged"
            worst = max(ours / ddp for ours, ddp in zip(run["lasgd"], run["ddp"], strict=True))
            yield Bar(f"{name}, {choice}: loss / DDP's", worst, at_most=1.05)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("cases", nargs="+")
    arguments = parser.parse_args()
    stored = StoredRuns(NAME, arguments, run_card({"bytes_per_s": SLOW.up_bytes_per_s}, [0]), bars)
    stored.measure({Path(case).name: functools.partial(measure, case) for case in arguments.cases})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

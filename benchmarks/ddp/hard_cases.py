"""Compares small DDP programs under lasgd at 6 Mbit/s with plain DDP on an unlimited link.

Each argument is a program, optionally with variables, as in control.py,SGD=1. It runs on two
hosts, or on HOSTS, and must print lines that begin with FINAL, and whose first number is a held-out
loss. MBIT is another link, and METHOD=run uses `lasgd run`. Needs root. Programs of the same kinds
are in tests/support/ddp_programs.py.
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
MEGABITS = 6


def measure(case: str) -> dict:
    program, *settings = case.split(",")
    variables = dict(setting.split("=") for setting in settings)
    layout = (int(variables.get("HOSTS", 2)), 1)
    rate = float(variables.get("MBIT", MEGABITS)) * 1e6 / 8
    methods = {
        "ddp": ("ddp", UNLIMITED, variables | {"STEP_MS": "0", "PAUSE": "0"}),
        "lasgd": (variables.get("METHOD", "lasgd"), Link(rate, rate), variables),
    }
    record = {}
    for name, (method, link, own) in methods.items():
        with tempfile.TemporaryDirectory() as folder:
            command = [Path(program).resolve()]
            outcome = run_on_hosts(method, command, Path(folder), link, layout, own, False)
        record[name] = list(map(float, re.findall(r"FINAL .*?(\d+\.\d+)", outcome.logs[0])))
    record["messages"] = [re.findall("lasgd: (.*)", log) for log in outcome.logs]
    return record | {"exit_codes": outcome.exit_codes, "command_s": outcome.command_s}


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        if any(run["exit_codes"]):
            has_remedy = all("LASGD_DDP=exact" in " ".join(lines) for lines in run["messages"])
            is_clear = has_remedy and all(run["exit_codes"]) and run["command_s"] < 60
            yield Bar(f"{name}: a clear error on all ranks within a minute", is_clear)
        else:
            choices = re.findall("exact DDP|averaging in", " ".join(run["messages"][0]))
            choice = "exact" if choices[-1] == "exact DDP" else "averaged"
            pairs = zip(run["lasgd"], run["ddp"], strict=True)
            worst = max(1.0 if ours == ddp else ours / (ddp or 1e-9) for ours, ddp in pairs)
            yield Bar(f"{name}, {choice}: loss / DDP's", worst, at_most=1.05)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("cases", nargs="+")
    arguments = parser.parse_args()
    stored = StoredRuns(NAME, arguments, run_card({"megabits": MEGABITS}, [0]), bars)
    stored.measure({Path(case).name: functools.partial(measure, case) for case in arguments.cases})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

"""Compares small DDP programs under lasgd at 6 Mbit/s with plain DDP on an unlimited link.

Each argument is a program, optionally with variables, as in control.py,SGD=1. It runs on two
hosts, or on HOSTS, and must print lines that begin with FINAL, and whose first number is a held-out
loss. MBIT is another link, RANKS the ranks of each host, and METHOD=run uses `lasgd run`.
BACKWARD=thread runs the backward passes on another thread, as on a GPU. Needs root.
Programs of the same kinds are in tests/support/ddp_programs.py and plain_value_programs.py.
"""

import functools
import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import PROGRAMS, UNLIMITED, Outcome, run_on_hosts
from lasgd.lab.emulation.cluster.spec import Link
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_cases"
MEGABITS = 6
CHOICES = {"averaging in": "averaged", "with gradients of": "compressed", "as exact": "exact"}


def measure(case: str) -> dict:
    program, *settings = case.split(",")
    variables = dict(setting.split("=") for setting in settings)
    method = variables.pop("METHOD", "lasgd")
    rate = float(variables.pop("MBIT", MEGABITS)) * 1e6 / 8
    outcome = run(program, method, Link(rate, rate), variables)
    return {
        "ddp": run_plain(program, tuple(sorted(variables.items()))),
        "lasgd": read_results(outcome),
        "messages": [re.findall("lasgd: (.*)", log) for log in outcome.logs],
        "exit_codes": outcome.exit_codes,
        "command_s": outcome.command_s,
    }


def run(program: str, method: str, link: Link, variables: dict[str, str]) -> Outcome:
    layout = int(variables.get("HOSTS", 2)), int(variables.get("RANKS", 1))
    with tempfile.TemporaryDirectory() as folder:
        command = [Path(program).resolve()]
        if variables.get("BACKWARD") == "thread":
            command.insert(0, PROGRAMS / "backward_thread.py")
        start = {"uses_torchrun": layout[1] > 1, "is_warm": True}
        return run_on_hosts(method, command, Path(folder), link, layout, variables, **start)


@functools.cache
def run_plain(program: str, variables: tuple[tuple[str, str], ...]) -> list[str]:
    unpadded = dict(variables) | {"STEP_MS": "0", "PAUSE": "0"}
    return read_results(run(program, "ddp", UNLIMITED, unpadded))


def read_results(outcome: Outcome) -> list[str]:
    """Returns the text after each FINAL. The lines of a host's ranks may run into each other."""
    return re.findall(r"FINAL (.*?)(?=FINAL|$)", "\n".join(outcome.logs), re.MULTILINE)


def read_losses(results: list[str]) -> list[float]:
    return sorted(map(float, re.findall(r"^.*?(\d+\.\d+)", "\n".join(results), re.MULTILINE)))


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        if any(run["exit_codes"]):
            has_remedy = all("LASGD_DDP=" in " ".join(lines) for lines in run["messages"])
            is_clear = has_remedy and all(run["exit_codes"]) and run["command_s"] < 60
            yield Bar(f"{name}: a clear error on all ranks within a minute", is_clear)
        elif losses := read_losses(run["ddp"]):
            choices = re.findall("|".join(CHOICES), " ".join(run["messages"][0]))
            choice = CHOICES[choices[-1]] if choices else "exact"
            pairs = zip(read_losses(run["lasgd"]), losses, strict=True)
            worst = max(1.0 if ours == ddp else ours / (ddp or 1e-9) for ours, ddp in pairs)
            yield Bar(f"{name}, {choice}: loss / DDP's", worst, at_most=1.05)
            if len(run["ddp"]) > len(set(run["ddp"])) == 1:
                yield Bar(f"{name}: one result on all ranks", len(set(run["lasgd"])) == 1)
        else:
            yield Bar(f"{name}: the plain results", sorted(run["lasgd"]) == sorted(run["ddp"]))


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

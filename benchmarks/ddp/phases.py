"""Times each phase of a program on two hosts, beside its limit. Needs root.

    python benchmarks/ddp/phases.py
    python benchmarks/ddp/phases.py --interfaces fsdp --models large --all

    start    from the command to the first step, with the launcher
    switch   the first four steps, in which the drop-in begins to average
    step     a later step
    pause    an evaluation
    save     a checkpoint
    exit     from the last step to the end of the command

The limit is the time of the plain program, alone on one host and without a launcher. Where the
program gets the mean, it includes one round trip and sending the model once with eight bits. Steps
are padded, and an fp32 all-reduce takes ten of the plain program's. Without --all, each interface
and model runs with only one of the four combinations of launcher and round trip.
"""

import itertools
import json
import re
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import PROGRAMS, UNLIMITED, link_for, run_on_hosts
from lasgd.lab.emulation.cluster.spec import Link
from shared.markdown import table
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_phases"
INTERFACES = ("ddp", "fsdp", "zero", "attach")
PHASES = ("start", "switch", "step", "pause", "save", "exit")
SETTINGS = (("torchrun", 0), ("lasgd run", 80), ("lasgd run", 0), ("torchrun", 80))
"""The launchers, each with a round trip in milliseconds."""
DELAY = 10
MAX_STEP_RATIO = 1.25


class Model(NamedTuple):
    width: int
    layers: int
    padding_s: float

    @property
    def n_bytes(self) -> int:
        return 4 * self.layers * self.width * (self.width + 1)


MODELS = {
    "small": Model(100, 10, 0.05),  # 0.1 M parameters
    "5,000 tensors": Model(32, 2500, 0.2),  # 2.6 M
    "large": Model(3162, 10, 1.0),  # 100 M
}


def time_phases(interface: str, model: Model, launcher: str | None, link: Link) -> dict:
    """Returns the seconds of each phase on the first host. Without a launcher, it runs alone."""
    method = {None: "unpatched", "torchrun": "lasgd", "lasgd run": "run"}[launcher]
    options = []
    if interface == "attach":
        method = "run" if method == "run" else "unpatched"
        options = ["--elastic"]
    with tempfile.TemporaryDirectory() as folder:
        command = [PROGRAMS / "phases.py", interface, *model]
        outcome = run_on_hosts(
            method,
            command,
            Path(folder),
            link,
            (2 if launcher else 1, 1),
            {"SHARED": f"{folder}/shared", "HAS_LAUNCHER": launcher or ""},
            uses_torchrun=launcher is not None,
            launcher_options=options,
        )
    messages = outcome.timing()["messages"]
    marks = json.loads(re.findall(r"PHASES (.*)", outcome.logs[0])[0])
    marks["start"] = marks.pop("started_at") - outcome.begun_at_s
    marks["exit"] = outcome.begun_at_s + outcome.command_s - marks.pop("ended_at")
    return marks | {"messages": messages}


def measure(interface: str, model: Model, launcher: str, round_trip_ms: int, alone: dict) -> dict:
    link = link_for(DELAY, alone["step"], model.n_bytes)
    link = replace(link, latency_s=round_trip_ms / 2000)
    limits = {phase: alone[phase] for phase in PHASES}
    mean_s = round_trip_ms / 1000 + model.n_bytes / 4 / link.up_bytes_per_s
    for phase in ("exit",) if interface == "attach" else ("pause", "save", "exit"):
        limits[phase] += mean_s
    return time_phases(interface, model, launcher, link) | {"limits": limits}


def tabulate(runs: Runs) -> str:
    """Returns a row for each run, with the seconds of each phase and its limit."""
    rows = [["program", *PHASES]]
    for name, run in runs.items():
        if "limits" in run:
            cells = [f"{run[phase]:.2f} ({run['limits'][phase]:.2f})" for phase in PHASES]
            rows.append([name, *cells])
    return table(rows)


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        if "limits" in run:
            yield Bar(f"{name}: step", run["step"] / run["limits"]["step"], at_most=MAX_STEP_RATIO)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("--interfaces", nargs="+", choices=INTERFACES, default=INTERFACES)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--all", action="store_true", help="both launchers and both round trips")
    arguments = parser.parse_args()
    if arguments.quick:
        arguments.interfaces, arguments.models = ["ddp"], ["small"]
    stored = StoredRuns(NAME, arguments, run_card({"delay": DELAY}, [0]), bars)

    for size, interface in itertools.product(arguments.models, arguments.interfaces):
        model = MODELS[size]
        program = f"{interface}, {size}"
        stored.measure({program: partial(time_phases, interface, model, None, UNLIMITED)})
        turn = (INTERFACES.index(interface) + list(MODELS).index(size)) % len(SETTINGS)
        for launcher, round_trip_ms in SETTINGS if arguments.all else [SETTINGS[turn]]:
            run = partial(measure, interface, model, launcher, round_trip_ms, stored.runs[program])
            stored.measure({f"{program}, {launcher}, {round_trip_ms} ms": run})
    print(tabulate(stored.runs))
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

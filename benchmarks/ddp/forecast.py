"""Compares the forecast of `lasgd selftest --link` with three public trainers. Needs root.

Each trainer takes its steps on one host, and then with the same batch per host under `lasgd run` on
two, at D = 10. The forecast gets the size, the step time on one host, the link,
and the number of collectives that the run has printed. Both are batches per second relative to one
host, without the statistical efficiency. public_trainers.py says how to set up the folder WORK.

Emulated hosts share a processor, and slow each other as real ones do not. So the step on one host
is timed while a second, unconnected host runs the same program. A shared machine's
speed also drifts, so each figure is the median of several such pairs.

The process that delays the packets takes as much CPU time as TRL itself, on the same cores. So TRL
also runs with padded steps, in which the cores are idle, as they are while a GPU computes.
"""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ddp.hosts import UNLIMITED, link_for, run_on_hosts
from ddp.public_trainers import COMMITS, TRAINERS, Trainer
from lasgd.lab.emulation.cluster.spec import Link
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_forecast"
REPETITIONS = 3
STEPS = 50
SKIPPED_STEPS = 10
"""The forecast is for a long run. The first two steps are exact, and take as long as twenty."""
DELAY = 10
MAX_ERROR = 0.25


class Case(NamedTuple):
    trainer: str
    round_trip_ms: int = 0
    padding_s: float = 0.0


CASES = {
    "lightning": Case("lightning"),
    "diffusers": Case("diffusers"),
    "trl": Case("trl", 80),
    "trl, padded": Case("trl", 80, padding_s=0.5),
}


def time_steps(trainer: Trainer, link: Link, hosts: int) -> tuple[float, list[str]]:
    """Returns the seconds per step, and lasgd's lines."""
    command = trainer.command(trainer.rates[1], seed=0, ranks=2, is_half=False)
    variables = trainer.variables | {"MAX_STEPS": str(STEPS), "SKIPPED_STEPS": str(SKIPPED_STEPS)}
    method = "run" if hosts > 1 else "unpatched"
    with tempfile.TemporaryDirectory() as folder:
        timing = run_on_hosts(method, command, Path(folder), link, (hosts, 1), variables).timing()
    return timing["training_s"] / timing["steps"], timing["messages"]


def time_alone(trainer: Trainer, core: int) -> float:
    os.sched_setaffinity(0, {core})  # of this thread, whose first core the host gets
    return time_steps(trainer, UNLIMITED, hosts=1)[0]


def measure(case: Case, work: Path) -> dict:
    trainer = TRAINERS[case.trainer](work)
    if not trainer.assets.exists():
        trainer.assets.mkdir(parents=True)
        trainer.prepare()
    trainer.variables["PADDING_S"] = str(case.padding_s)
    pairs = [measure_pair(trainer, case.round_trip_ms) for _ in range(REPETITIONS)]
    medians = {key: median(pair[key] for pair in pairs) for key in ("forecast", "measured")}
    return case._asdict() | pairs[-1] | medians | {"all": [pair["measured"] for pair in pairs]}


def measure_pair(trainer: Trainer, round_trip_ms: int) -> dict:
    with ThreadPoolExecutor(2) as pool:
        cores = sorted(os.sched_getaffinity(0))[:2]
        alone_s = fmean(pool.map(partial(time_alone, trainer), cores))
    link = replace(link_for(DELAY, alone_s, trainer.trained_bytes), latency_s=round_trip_ms / 2000)
    step_s, messages = time_steps(trainer, link, hosts=2)
    (collectives,) = re.findall(r"own collectives \(([\d.]+) per step", "\n".join(messages))

    options = (
        f"--parameters={trainer.trained_bytes // 4} --step-time={alone_s:.4f} "
        f"--link={link.up_bytes_per_s / 125:.0f}kbit --round-trip={round_trip_ms}ms "
        f"--collectives={collectives}"
    )
    command = [sys.executable, "-m", "lasgd", "selftest", *options.split()]
    table = subprocess.check_output(command, text=True)
    speed, efficiency = re.findall(r"(?m)^ +2 +\S+ +(\S+) +\S+ m?s +(\S+)", table)[0]
    return {
        "collectives": float(collectives),
        "forecast": float(speed) / float(efficiency),
        "measured": 2 * alone_s / step_s,
        "messages": messages,
    }


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        error = abs(run["forecast"] / run["measured"] - 1)
        yield Bar(f"{name}: error of the forecast", error, at_most=MAX_ERROR)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parser.add_argument("work", type=Path)
    arguments = parser.parse_args()
    stored = StoredRuns(NAME, arguments, run_card({"commits": COMMITS, "steps": STEPS}, [0]), bars)
    work = arguments.work.resolve()
    stored.measure({name: partial(measure, case, work) for name, case in CASES.items()})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

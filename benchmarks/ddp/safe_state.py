"""Times compressed gradients on real hosts with shaped links. It needs root and an idle machine.

    python benchmarks/ddp/safe_state.py --data cifar10 --cache images

    speed   programs/own_optimizer.py at D = 10, against the plain program on an unlimited link.
            Its steps are padded, and lasgd makes its own choice
    losses  the tasks of peers.py with real compute, beside PyTorch's fp16 and PowerSGD hooks
    steps   the durations of their steps at D = 3, 10 and 30

None of these methods learns differently on another link. So each loss comes from one whole
run on the unlimited link, and each step's duration from a short run on the shaped one.
"""

import json
import math
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from census.runs import efficiency
from ddp import peers
from ddp.hosts import PROGRAMS, UNLIMITED, Outcome, link_for, run_on_hosts
from lasgd.lab.emulation.cluster.spec import Link
from shared.markdown import table
from shared.reporting import Bar, Result, make_parser, read_results, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_safe_state"
DELAY = 10
MAX_SLOWDOWN = 1.6
UNTIMED_STEPS = 5


class Program(NamedTuple):
    """The settings of own_optimizer.py, and its hosts."""

    layers: int
    width: int
    step_s: float
    is_spread: bool = True
    is_sharded: bool = False
    bucket_mb: int = 25
    hosts: int = 2


PADDED = {
    "one bucket, all padding before the backward pass": Program(1, 276, 0.04, is_spread=False),
    "DDP, 12 buckets": Program(12, 512, 0.6, bucket_mb=1),
    "DDP, 12 buckets, four hosts": Program(12, 512, 0.6, bucket_mb=1, hosts=4),
    "FSDP2, 12 layers": Program(12, 512, 0.6, is_sharded=True),
}

DELAYS = (3, 10, 30)
HOOKS = ("lasgd", "fp16", "powersgd:1", "powersgd:4", "powersgd:16")
COMPRESSED = {"LASGD_DDP": "compressed", "LASGD_GRADIENT_BITS": "4"}
TIMED_STEPS = 25
"""side_by_side.py does not time the first ten."""


def run(method: str, command: list, link: Link, variables: dict, hosts: int = 2) -> Outcome:
    with tempfile.TemporaryDirectory() as folder:
        place = Path(folder), link, (hosts, 1), variables
        return run_on_hosts(method, command, *place, uses_torchrun=False, is_warm=True)


def measure_speed(program: Program) -> dict[str, Any]:
    def time_step(method: str, link: Link, steps: int, skipped: int, **variables: str) -> dict:
        settings = json.dumps(program._asdict() | {"steps": skipped + steps})
        variables["SKIPPED_STEPS"] = str(skipped)
        command = [PROGRAMS / "own_optimizer.py", settings]
        timing = run(method, command, link, variables, program.hosts).timing()
        return timing | {"step_s": timing["training_s"] / timing["steps"]}

    steps = round(6 / program.step_s)
    plain_s = time_step("unpatched", UNLIMITED, steps, 2)["step_s"]
    n_bytes = 4 * program.layers * program.width * (program.width + 1)
    link = link_for(DELAY, plain_s, n_bytes, program.hosts)
    exact = time_step("lasgd", link, max(1, steps // 20), 1, LASGD_DDP="exact")
    own = time_step("lasgd", link, steps, UNTIMED_STEPS)
    times = {"plain_s": plain_s, "exact_s": exact["step_s"], "step_s": own["step_s"]}
    return times | {"messages": own["messages"]}


def train(task: str, data_file: Path, method: str, link: Link, steps: int) -> dict[str, Any]:
    """Returns the record of side_by_side.py, with the learning rate that is best for DDP."""
    stored = read_results()[peers.NAME]["figures"]["runs"]
    tuned = peers.find_results(stored, task, "ddp")[0]["settings"]
    settings = json.dumps(tuned | {"steps": steps, "seed": peers.TUNING_SEED})
    command = [PROGRAMS / "side_by_side.py", task, data_file, settings]
    outcome = run(method, command, link, COMPRESSED)
    outcome.check()
    records = [json.loads(re.findall(r"RESULT (.*)", log)[0]) for log in outcome.logs]
    loss = fmean(each["loss"] for each in records)
    return records[0] | {"loss": loss if math.isfinite(loss) else None}


def measure_losses(stored: StoredRuns, task: str, data_file: Path) -> None:
    whole = partial(train, task, data_file, link=UNLIMITED, steps=peers.STEPS)
    runs = {f"{task} | {method}": partial(whole, method) for method in ("ddp", *HOOKS)}
    stored.measure(runs | {f"{task} | half": partial(whole, "ddp", steps=peers.STEPS // 2)})


def measure_steps(task: str, data_file: Path) -> dict[str, Any]:
    """Returns the duration of a step by method and D, as a multiple of DDP's without a limit."""
    plain = train(task, data_file, "ddp", UNLIMITED, 3 * TIMED_STEPS)
    slowdowns = {}
    for delay in DELAYS:
        link = link_for(delay, plain["step_s"], 4 * plain["parameters"])
        for method in HOOKS:
            step_s = train(task, data_file, method, link, TIMED_STEPS)["step_s"]
            slowdowns[f"{method} | D = {delay}"] = step_s / plain["step_s"]
    return {"plain_s": plain["step_s"], "slowdowns": slowdowns}


def find_times(runs: Runs, task: str, delay: int) -> dict[str, float]:
    """Returns each method's time to DDP's loss, as a multiple of DDP's on an unlimited link."""
    times = {}
    for method in HOOKS:
        losses = (
            [runs[f"{task} | {each}"]["loss"] or math.inf] for each in (method, "ddp", "half")
        )
        slowdown = runs[f"{task} | steps"]["slowdowns"][f"{method} | D = {delay}"]
        times[method] = slowdown / max(efficiency(*losses), 1e-9)
    return times


def bars(runs: Runs) -> Iterator[Bar]:
    for name in PADDED.keys() & runs.keys():
        slowdown = runs[name]["step_s"] / runs[name]["plain_s"]
        yield Bar(f"{name}: time against an unlimited link", slowdown, at_most=MAX_SLOWDOWN)


def speed_table(results: Mapping[str, Result]) -> str:
    """Tabulates the duration of a padded step, as a multiple of that on an unlimited link."""
    runs = results[NAME]["figures"]["runs"]
    rows = [["program", "exact", "compressed"]]
    for name in PADDED:
        ratios = (runs[name][key] / runs[name]["plain_s"] for key in ("exact_s", "step_s"))
        rows.append([name, *(f"{ratio:.2f}" for ratio in ratios)])
    return table(rows)


def hooks_table(results: Mapping[str, Result]) -> str:
    """Tabulates the time to DDP's loss, with PowerSGD's best rank."""
    runs = results[NAME]["figures"]["runs"]
    rows = [["task", "D", "4.5 bits", "fp16 hook", "PowerSGD hook"]]
    for task in peers.TASKS:
        for delay in DELAYS:
            times = find_times(runs, task, delay)
            best = min(HOOKS[2:], key=times.__getitem__)
            cells = [f"{times[method]:.1f}" for method in ("lasgd", "fp16", best)]
            cells[-1] += f" (rank {best.partition(':')[2]})"
            rows.append([task, str(delay), *cells])
    return table(rows)


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    parts = ("speed", "losses", "steps")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10")
    parser.add_argument("--cache", type=Path, required=True, help="a folder for decoded images")
    arguments = parser.parse_args()
    stored = StoredRuns(NAME, arguments, run_card({"steps": peers.STEPS}, [0]), bars)
    if "speed" in arguments.parts:
        stored.measure({name: partial(measure_speed, each) for name, each in PADDED.items()})
    data_file = arguments.cache.resolve() / "side_by_side.pt"
    peers.write_data(arguments.data, arguments.cache, data_file)
    for task in peers.TASKS:
        if "losses" in arguments.parts:
            measure_losses(stored, task, data_file)
        if "steps" in arguments.parts:
            stored.measure({f"{task} | steps": partial(measure_steps, task, data_file)})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

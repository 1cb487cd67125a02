"""Checks the census's virtual time against the DDP class on real hosts with shaped links.

    python benchmarks/census/on_hosts.py --data cifar10 --cache images --hosts 8

It needs root, an idle machine, and the references that run.py has stored. Steps are padded.
"""

import re
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from census import data
from census.runs import SEEDS, Case, geometric_mean
from ddp.hosts import link_for, run_on_hosts
from lasgd.averaging.tensors.flat_layout import FlatLayout
from shared import stored_runs
from shared.reporting import Bar, make_parser, read_results, run_card
from shared.stored_runs import Runs, StoredRuns

PROGRAM = Path(__file__).with_name("program.py")
HOSTS = (2, 4, 8)
TASKS = ("gpt", "lstm_clipped", "conv", "flow", "ratings", "experts")
CASES = [Case(task, hosts) for hosts in HOSTS for task in TASKS]
STEP_S_PER_HOST = 0.014
MIN_MEAN_OF_EIGHT = 0.9
MIN_WORST_OF_EIGHT = 0.8
MAX_DIFFERENCE = 0.15


def measure(case: Case, seed: int) -> dict:
    """Returns the loss on real hosts."""
    task = case.scaled_task()
    step_s = STEP_S_PER_HOST * case.ranks
    link = link_for(case.delay, step_s, 4 * FlatLayout(task.model()).size, case.ranks)
    with tempfile.TemporaryDirectory() as folder:
        command = [PROGRAM, case.task, seed, step_s]
        outcome = run_on_hosts(
            "lasgd", command, Path(folder), link, (case.ranks, 1), uses_torchrun=False
        )
    messages = outcome.timing()["messages"]
    [loss] = re.findall(r"FINAL (\S+)", outcome.logs[0])
    return {"loss": float(loss), "messages": messages}


def efficiencies(runs: Runs, census: Runs) -> dict[Case, tuple[float, float | None]]:
    """Returns the efficiencies on real hosts and in virtual time, if the census has that case."""
    by_case = {}
    for case in CASES:
        # Seeds differ by more than the two do, so only those of the real runs are used.
        endings = tuple(f"seed {seed}" for seed in SEEDS if case.name(seed) in runs)
        paired = {name: run for name, run in census.items() if name.endswith(endings)}
        if real := case.efficiency({**paired, **runs}):
            by_case[case] = real, case.efficiency(paired)
    return by_case


def bars(census: Runs, runs: Runs) -> Iterator[Bar]:
    by_case = efficiencies(runs, census)
    for case, (real, virtual) in by_case.items():
        if virtual is not None:
            what = f"{case.task}, {case.ranks} hosts: {real:.2f}, and {virtual:.2f} in virtual time"
            yield Bar(what, virtual - real, at_most=MAX_DIFFERENCE)
    if eight := [real for case, (real, _) in by_case.items() if case.ranks == 8]:
        yield Bar("eight hosts: mean", geometric_mean(eight), at_least=MIN_MEAN_OF_EIGHT)
        yield Bar("eight hosts: worst task", min(eight), at_least=MIN_WORST_OF_EIGHT)


def main() -> int:
    parser = make_parser("census_hosts", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=SEEDS)
    parser.add_argument("--hosts", nargs="+", type=int, choices=HOSTS, default=HOSTS)
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10")
    parser.add_argument("--cache", type=Path, required=True, help="a folder for decoded images")
    arguments = parser.parse_args()
    data.use_images(arguments.data, arguments.cache)
    census = read_results()["census"]["figures"]["runs"]
    card = run_card({"step_s_per_host": STEP_S_PER_HOST}, SEEDS)
    stored = StoredRuns("census_hosts", arguments, card, partial(bars, census))
    cases = [case for case in CASES if case.ranks in arguments.hosts]
    if arguments.quick:
        cases = CASES[:1]
    for seed in arguments.seeds:
        stored.measure({case.name(seed): partial(measure, case, seed) for case in cases})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

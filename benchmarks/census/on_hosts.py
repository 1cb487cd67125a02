"""Checks the census's virtual time against the DDP class on real hosts with shaped links.

    python benchmarks/census/on_hosts.py

It needs root, an idle machine, and the references that run.py has stored. Steps are padded.
"""

import re
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from census import training
from census.runs import SEEDS, Case, efficiency
from ddp.hosts import link_for, run_on_hosts
from lasgd.averaging.tensors.flat_layout import FlatLayout
from shared import stored_runs
from shared.reporting import Bar, make_parser, read_results, run_card
from shared.stored_runs import Runs, StoredRuns

PROGRAM = Path(__file__).with_name("program.py")
CASES = [
    Case(task, hosts)
    for task in ("gpt", "lstm_clipped", "experts", "fine_tuning")
    for hosts in (2, 4)
]
STEP_S_PER_HOST = 0.012
MAX_DIFFERENCE = 0.15


def measure(case: Case, seed: int) -> dict:
    """Returns the loss on real hosts, and that of the same case in virtual time."""
    task = case.scaled_task()
    step_s = STEP_S_PER_HOST * case.ranks
    link = link_for(case.delay, step_s, 4 * FlatLayout(task.model()).size, case.ranks)
    with tempfile.TemporaryDirectory() as folder:
        command = [PROGRAM, case.task, seed, step_s]
        outcome = run_on_hosts("lasgd", command, Path(folder), link, (case.ranks, 1))
    messages = outcome.timing()["messages"]
    [loss] = re.findall(r"FINAL (\S+)", outcome.logs[0])
    virtual = training.train_lasgd(task, case.ranks, case.delay, seed)
    return {"loss": float(loss), "virtual": virtual, "messages": messages}


def efficiencies(runs: Runs, census: Runs) -> dict[Case, tuple[float, float]]:
    """Returns the efficiencies on real hosts and in virtual time."""
    by_case = {}
    for case in CASES:
        records = [runs[case.name(seed)] for seed in SEEDS if case.name(seed) in runs]
        if records:
            references = [each.losses(census) for each in case.references()]
            real = efficiency([record["loss"] for record in records], *references)
            virtual = efficiency([record["virtual"] for record in records], *references)
            by_case[case] = real, virtual
    return by_case


def bars(census: Runs, runs: Runs) -> Iterator[Bar]:
    for case, (real, virtual) in efficiencies(runs, census).items():
        what = f"{case.task}, {case.ranks} hosts: {real:.2f} against {virtual:.2f} in virtual time"
        yield Bar(what, abs(real - virtual), at_most=MAX_DIFFERENCE)


def main() -> int:
    parser = make_parser("census_hosts", __doc__)
    stored_runs.add_options(parser)
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=SEEDS)
    arguments = parser.parse_args()
    census = read_results()["census"]["figures"]["runs"]
    card = run_card({"step_s_per_host": STEP_S_PER_HOST}, SEEDS)
    stored = StoredRuns("census_hosts", arguments, card, partial(bars, census))
    cases = CASES[-2:-1] if arguments.quick else CASES
    for seed in arguments.seeds:
        stored.measure({case.name(seed): partial(measure, case, seed) for case in cases})
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

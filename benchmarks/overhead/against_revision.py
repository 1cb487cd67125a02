"""Has a change made lasgd worse? Compares this checkout with an earlier revision. Needs root.

Both run the same script with default settings, one after the other and in alternating order:

    loss, retention   four ranks train a character transformer on links with a delay D of 10 and 400
    memory            two ranks average ResNet-50

Retention is the steps per second with averaging, relative to those without. A bar holds if the mean
of this checkout is at least as good as the worst seed of the revision.

    python benchmarks/overhead/against_revision.py REVISION            three seeds, 25 minutes
    python benchmarks/overhead/against_revision.py REVISION --quick    smoke test
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared.char_lm import CharTask
from shared.emulated_runs import emulated_run
from shared.paced_runs import RANKS, link_bytes_per_s
from shared.rank_processes import fork_server, launch
from shared.reporting import FOLDER, Bar, Report, make_parser, result_path, run_card

RANK_SCRIPT = Path(__file__).with_name("against_revision_rank.py")
QUICK_STEPS = 20

Figures = Mapping[str, float]


class Job(NamedTuple):
    """A job of the rank script, and the conditions under which it runs."""

    name: str
    ranks: int
    steps: int
    delay: int | None  # in local steps per fp32 all-reduce, or None for loopback


JOBS = {
    "D = 400": Job("language_model", RANKS, steps=800, delay=400),
    "D = 10": Job("language_model", RANKS, steps=800, delay=10),
    "ResNet-50": Job("resnet50", ranks=2, steps=60, delay=None),
}


def export_source(revision: str, folder: Path) -> Path:
    """Writes the revision's `src` into `folder`, and returns its path."""
    git = ["git", "-C", str(FOLDER.parent), "archive", revision, "src"]
    archive = subprocess.run(git, capture_output=True, timeout=60, check=False)
    if archive.returncode:
        raise SystemExit(f"cannot export {revision!r}: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, timeout=60, check=True)
    return folder / "src"


def become_rank(source: Path, arguments: Sequence[str]) -> None:
    """Replaces this process, which has imported this checkout, by one that imports `source`."""
    environment = os.environ | {"PYTHONPATH": str(source)}
    os.execve(sys.executable, [sys.executable, str(RANK_SCRIPT), *arguments], environment)


def measure(job: Job, source: Path, seed: int) -> Figures:
    """Runs a job with the package in `source`, and returns each figure's mean over the ranks."""
    if job.delay is None:
        network = launch(fork_server(), job.ranks, is_elastic=False)
    else:
        kbit_per_s = round(8e-3 * link_bytes_per_s(CharTask(), job.delay), 1)
        network = emulated_run(f"link={kbit_per_s}kbit", job.ranks, is_elastic=False)
    with tempfile.TemporaryDirectory() as folder, network as run:
        files = [Path(folder, f"{rank}.json") for rank in range(job.ranks)]
        for file in files:
            run.start(become_rank, source, [job.name, str(seed), str(job.steps), str(file)])
        run.wait_finished()
        records = [json.loads(file.read_text()) for file in files]

    # An installed package could take precedence, and the checkout would be compared with itself.
    for record in records:
        package = Path(record.pop("package"))
        if not package.is_relative_to(source):
            raise SystemExit(f"a rank has imported {package}, and not the package in {source}")
    return {key: statistics.fmean(record[key] for record in records) for key in records[0]}


def bars(label: str, current: Sequence[Figures], earlier: Sequence[Figures]) -> list[Bar]:
    """Compares the runs of one job, of which both sequences have one for each seed."""
    result = []
    for key, what in (("loss", "loss"), ("retention", "retention"), ("extra_mb", "extra MB")):
        if key not in current[0]:
            continue
        values = [run[key] for run in current]
        references = [round(run[key], 4) for run in earlier]
        bound = {"at_most": max(references)}
        if key == "retention":
            bound = {"at_least": min(references)}
        value_range = (min(values), max(values))
        mean = statistics.fmean(values)
        result.append(Bar(f"{label}: {what}", mean, value_range=value_range, **bound))
    return result


def main() -> int:
    parser = make_parser("against_revision", __doc__)
    parser.add_argument("revision", help="a Git revision")
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    arguments = parser.parse_args()
    seeds = range(arguments.seed, arguments.seed + (1 if arguments.quick else 3))
    settings = {"revision": arguments.revision, "quick": arguments.quick}
    report = Report("against_revision", run_card(settings, seeds))

    with tempfile.TemporaryDirectory() as folder:
        sources = {
            "current": FOLDER.parent / "src",
            "earlier": export_source(arguments.revision, Path(folder)),
        }
        for label in arguments.jobs:
            job = JOBS[label]
            if arguments.quick:
                job = job._replace(steps=QUICK_STEPS)
            runs: dict[str, list[Figures]] = {side: [] for side in sources}
            for seed in seeds:
                for side in sorted(sources, reverse=seed % 2 == 1):
                    runs[side].append(measure(job, sources[side], seed))
                    print(f"{label}, seed {seed}, {side}: {runs[side][-1]}", flush=True)
            report.figures[label] = runs
            for bar in bars(label, runs["current"], runs["earlier"]):
                report.add(bar)
    is_complete = len(arguments.jobs) == len(JOBS)
    return report.finish(result_path("against_revision", arguments, is_complete))


if __name__ == "__main__":
    sys.exit(main())

"""Checks the top-1 accuracy that `lasgd train` reaches with its default settings.

    digits     4 ranks, default settings                                    top-1 >= 0.95
    cifar10    4 ranks, resnet20, 400,000 samples; needs --cifar10 ARCHIVE  top-1 >= 0.70

Usage:
    python benchmarks/accuracy/default_settings.py                           digits, one minute
    python benchmarks/accuracy/default_settings.py --cifar10 cifar10.tar.xz  both, about 15 minutes on two cores
    python benchmarks/accuracy/default_settings.py --reuse cifar10=RUN       evaluate a finished run
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lasgd.errors import LasgdError
from lasgd.run_folder.records import RunRecord, read_run
from shared.reporting import Bar, Report, make_parser, result_path, run_card

MIN_TOP1 = {"digits": 0.95, "cifar10": 0.70}
RANKS = 4
CIFAR10 = {"model": "resnet20", "samples": 400_000}


def train(name: str, out: Path, options: dict) -> RunRecord:
    """Runs `lasgd train` and returns its record. Raises SystemExit with its output on failure."""
    flags = [f"--{key}={value}" for key, value in options.items()]
    command = [sys.executable, "-m", "lasgd", "train", f"--ranks={RANKS}", f"--out={out}", *flags]
    process = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=7200)
    if process.returncode != 0:
        raise SystemExit(f"{name} ended with {process.returncode}:\n{process.stdout[-4000:]}")
    return read_run(out)


def add_run(report: Report, name: str, run: RunRecord) -> None:
    """Adds the measurements and bars of one run to the report."""
    top1 = run.final.top1 if run.final else None
    report.figures[name] = {
        "top1": top1,
        "loss": run.final.loss if run.final else None,
        "samples": run.samples,
        "wall_s": run.wall_s,
        "model": run.settings["model"],
        "batch_size": run.settings["batch_size"],
        "lr": run.settings["lr"],
        "seed": run.settings["seed"],
        "local_steps": [rank.local_steps for rank in run.ranks],
        "staleness_steps": [rank.staleness_steps.mean for rank in run.ranks],
        "rounds": run.ranks[0].rounds,
        "fragments": run.fragments,
    }
    wait_fraction = max(rank.waited_s for rank in run.ranks) / run.wall_s
    report.add(Bar(f"{name}: top-1 of the final average", top1, at_least=MIN_TOP1[name]))
    report.add(Bar(f"{name}: replicas identical at the end", run.replicas_identical))
    report.add(Bar(f"{name}: waited_s / wall_s, worst rank", wait_fraction, at_most=0.005))


def main() -> int:
    """Runs the benchmark and returns the exit code."""
    parser = make_parser("default_settings", __doc__)
    parser.add_argument("--cifar10", type=Path, help="the data set, a folder or an archive in ImageNet layout")
    parser.add_argument("--reuse", action="append", default=[], metavar="NAME=RUN", help="a finished run to reuse")
    arguments = parser.parse_args()
    finished = dict(entry.split("=", 1) for entry in arguments.reuse)
    datasets: dict[str, dict] = {"digits": {"samples": 4000} if arguments.quick else {}}
    if arguments.cifar10 or "cifar10" in finished:
        datasets["cifar10"] = CIFAR10 | {"data": arguments.cifar10}
    report = Report("default_settings", run_card({"ranks": RANKS, "otherwise": "default settings"}, [arguments.seed]))
    with tempfile.TemporaryDirectory(prefix="lasgd-learns-") as folder:
        for name, options in datasets.items():
            try:
                if name in finished:
                    run = read_run(Path(finished[name]))
                else:
                    run = train(name, Path(folder) / name, options | {"seed": arguments.seed})
            except LasgdError as error:
                raise SystemExit(f"{name}: {error}") from error
            add_run(report, name, run)
    return report.finish(result_path("default_settings", arguments, len(datasets) == len(MIN_TOP1)))


if __name__ == "__main__":
    sys.exit(main())

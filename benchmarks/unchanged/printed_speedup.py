"""Compares the two speed-ups that `lasgd run` prints with those of a stopwatch.

One is that of the steps, and the other that of the whole command. Each program runs alone, and
then with a helper. With the folders of same_command.py, public programs are measured too.

    python benchmarks/unchanged/printed_speedup.py [--checkouts DIR --cache DIR --images DIR]
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from public_programs import PADDING, PROGRAMS, Folders

from program_runs import Cluster
from shared.reporting import Bar, Report, make_parser, result_path, run_card

NAME = "printed_speedup"
CLASSIFIER = [sys.executable, str(Path(__file__).with_name("programs") / "classifier.py")]
PUBLIC_PROGRAMS = ("timm", "ultralytics-classify", "distilgpt2")
MAX_ERROR_PERCENT = 10
WARM_UP_STEPS = 25


class Case(NamedTuple):
    """A command, and the milliseconds per sample of each machine."""

    command: Sequence[str]
    samples_ms: Sequence[float]
    environment: Mapping[str, str] = {}


CASES = {
    "two equal machines": Case([*CLASSIFIER, "--epochs=2"], (1.5, 1.5)),
    "a helper at a third of the speed": Case([*CLASSIFIER, "--epochs=2"], (1.5, 4.5)),
    "slow first steps, long evaluations": Case(
        [*CLASSIFIER, "--epochs=2", "--warm-up-s=0.05", "--evaluation-s=4"], (1.5, 1.5)
    ),
    "steps with a large fixed cost": Case(
        [*CLASSIFIER, "--epochs=2", "--fixed-s=0.05"], (0.2, 0.2)
    ),
    "steps of a millisecond": Case([*CLASSIFIER, "--epochs=40"], (0, 0)),
}


def run(case: Case, machines: int) -> dict[str, Any]:
    """Returns the seconds of the command and of a step in the middle, and the output of lasgd."""
    environment = dict(case.environment) | {"MICRO_BATCH_LOG": "batches"}
    python_path = [str(PADDING), environment.get("PYTHONPATH"), os.environ.get("PYTHONPATH")]
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, python_path))
    environment["HF_HOME"] = os.environ.get("HF_HOME", str(Path.home() / ".cache/huggingface"))
    with tempfile.TemporaryDirectory() as name, Cluster(Path(name), environment) as cluster:
        invitation = Path(name, "invitation")

        def start(index: int, *options: str) -> Any:
            # Each machine has a core of its own.
            prefix = ["taskset", "--cpu-list", str(index), "env"]
            prefix.append(f"SAMPLE_MS={case.samples_ms[index]}")
            if machines > 1:
                prefix += [sys.executable, "-m", "lasgd", "run", *options, "--"]
            return cluster.start(str(index), [*prefix, *case.command])

        begin_s = time.perf_counter()
        options = "--machines=2", "--host=127.0.0.1", "--port=0", f"--invitation-file={invitation}"
        main = start(0, *options)
        if machines > 1:
            main.wait_until(invitation.exists)
            start(1, f"--join={invitation}")
        main.wait_succeeded()
        command_s = time.perf_counter() - begin_s
        notices = re.findall("lasgd: (.*)", main.output)
        starts_s, _, samples = np.loadtxt(main.folder / "batches").T
    intervals_s = np.diff(starts_s)
    is_counted = intervals_s < 5 * np.median(intervals_s)  # the others include an evaluation
    is_counted[:WARM_UP_STEPS] = False
    if machines > 1:  # a helper that is hardly faster is dropped, and tried again later
        is_divided = samples < samples.max()
        is_counted &= np.convolve(is_divided, np.ones(5), "same")[:-1] > 0
    step_s = float(intervals_s[is_counted].mean()) if is_counted.any() else None
    return {"command_s": command_s, "step_s": step_s, "notices": notices}


def compare(report: Report, name: str, case: Case) -> None:
    """Measures a case, and adds a bar for each figure that was printed."""
    alone, helped = run(case, 1), run(case, 2)
    report.figures[name] = {"alone": alone, "helped": helped}
    output = "\n".join(helped["notices"])
    for what, key, pattern in (
        ("steps", "step_s", r"steps are ([\d.]+) times as fast"),
        ("command", "command_s", r"command took .*?\(([\d.]+) times as fast"),
    ):
        printed = re.search(pattern, output)
        if what == "steps" and not (printed and helped[key]):  # the run was too short
            continue
        stopwatch = alone[key] / helped[key]
        error = printed and abs(100 * (float(printed[1]) / stopwatch - 1))
        text = f"{name}, {what}: error of {printed and printed[1]} against {stopwatch:.2f}"
        report.add(Bar(text, error, at_most=MAX_ERROR_PERCENT, unit=" %"))


def main() -> int:
    parser = make_parser(NAME, __doc__)
    for name in ("checkouts", "cache", "images"):
        parser.add_argument(f"--{name}", type=lambda text: Path(text).resolve())
    parser.add_argument("--cases", nargs="+", help="the beginnings of their names")
    arguments = parser.parse_args()
    cases = dict(CASES)
    if arguments.checkouts:
        folders = Folders(arguments.checkouts, arguments.cache, arguments.images)
        for program in map(PROGRAMS.__getitem__, PUBLIC_PROGRAMS):
            program.prepare(folders)
            command = program.command(folders, arguments.seed, 1.0)
            samples_ms = [program.sample_ms] * 2
            cases[program.title] = Case(command, samples_ms, program.environment(folders))
    report = Report(NAME, run_card({}, [arguments.seed]))
    for name, case in cases.items():
        if name.startswith(tuple(arguments.cases or [""])):
            compare(report, name, case)
    return report.finish(result_path(NAME, arguments, not arguments.cases))


if __name__ == "__main__":
    sys.exit(main())

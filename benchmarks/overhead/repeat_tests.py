"""Runs a test command many times in a row, to measure how long it takes and whether it always
passes.

Every second run of `make test` shares the machine with a process that keeps one core busy. No run
is retried. Install the command's dependencies first, by running it once. With --busy-pid, a long
single-threaded job that is running anyway serves as that process, and is suspended during the other
runs.

    python benchmarks/overhead/repeat_tests.py                      `make test`, 20 times
    python benchmarks/overhead/repeat_tests.py --target test-all    `make test-all`, 3 times
    python benchmarks/overhead/repeat_tests.py --quick              two runs
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared.reporting import FOLDER, Bar, Report, make_parser, result_path, run_card

RUNS = {"test": 20, "test-all": 3}
"""The number of runs of each Makefile target."""
MAX_TEST_S = 240.0
"""The bar for `make test` on an idle machine."""
TIMEOUT_S = 5400.0

# It ends when its standard input is closed, so it cannot outlive this process.
BUSY_PROGRAM = """
import select, sys
while not select.select([sys.stdin], [], [], 0)[0]:
    sum(range(1_000_000))
"""


@dataclass(frozen=True)
class Outcome:
    """The result of one run of the command."""

    is_busy: bool
    duration_s: float
    exit_code: int
    """Negative if the run was killed after the time-out."""
    passed: int
    failed: list[str]
    """The IDs of the tests that failed or had an error."""


@contextlib.contextmanager
def busy_process() -> Iterator[None]:
    """Keeps one core busy until the end of the block."""
    # Linux shares the cores between sessions first, so in this session it would get only a part of
    # one.
    with subprocess.Popen(
        [sys.executable, "-c", BUSY_PROGRAM], stdin=subprocess.PIPE, start_new_session=True
    ):
        yield


@contextlib.contextmanager
def machine_load(is_busy: bool, job: psutil.Process | None) -> Iterator[None]:
    """Keeps one core busy, or none, until the end of the block.

    The `job` is the load for as long as it runs.
    """
    with contextlib.ExitStack() as stack:
        if job is None or not job.is_running() or job.status() == psutil.STATUS_ZOMBIE:
            if is_busy:
                stack.enter_context(busy_process())
        elif not is_busy:
            job.suspend()
            stack.callback(job.resume)
        yield


def wait_run(
    command: Sequence[str],
    is_busy: bool,
    log: Path,
    timeout_s: float,
    job: psutil.Process | None = None,
) -> Outcome:
    """Runs `command` in the repository's root, and writes its output to `log`."""
    with machine_load(is_busy, job), log.open("w") as output:
        begin_s = time.monotonic()
        process = subprocess.Popen(
            command,
            cwd=FOLDER.parent,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=0,
        )
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(timeout_s)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        duration_s = time.monotonic() - begin_s

    text = log.read_text(errors="replace")
    passed = sum(map(int, re.findall(r"^=+ .*?(\d+) passed.* in [\d.]+s", text, re.MULTILINE)))
    failed = re.findall(
        r"^(?:FAILED|ERROR) (\S+\.py[:\w]*(?:\[.*?\])?)(?: - |$)", text, re.MULTILINE
    )
    return Outcome(is_busy, duration_s, process.returncode, passed, failed)


def bars(target: str, outcomes: Sequence[Outcome]) -> list[Bar]:
    """Returns the bars for the runs of `make TARGET`."""
    failures = sum(outcome.exit_code != 0 for outcome in outcomes)
    result = [Bar(f"failed runs of `make {target}`, out of {len(outcomes)}", failures, at_most=0)]
    if target == "test":
        idle_s = [outcome.duration_s for outcome in outcomes if not outcome.is_busy]
        value_range = (min(idle_s), max(idle_s))
        what = "longest run on an idle machine"
        result.append(
            Bar(what, max(idle_s), at_most=MAX_TEST_S, unit=" s", value_range=value_range)
        )
    return result


def main() -> int:
    parser = make_parser("repeat_TARGET", __doc__)
    parser.add_argument("--target", choices=RUNS, default="test", help="the Makefile target to run")
    parser.add_argument("--runs", type=int, help="the number of runs")
    parser.add_argument("--busy-pid", type=int, help="a running job to use as the busy process")
    arguments = parser.parse_args()
    job = None
    if arguments.busy_pid is not None:
        if not psutil.pid_exists(arguments.busy_pid):
            parser.error(
                f"--busy-pid should be the ID of a running process, got {arguments.busy_pid}"
            )
        job = psutil.Process(arguments.busy_pid)
    runs = arguments.runs
    if runs is None:
        runs = 2 if arguments.quick else RUNS[arguments.target]
    if runs < 1:
        parser.error(f"--runs should be at least 1, got {runs}")

    name = f"repeat_{arguments.target.replace('-', '_')}"
    report = Report(name, run_card({"target": arguments.target, "runs": runs}, []))
    logs = Path(tempfile.mkdtemp(prefix=f"lasgd-{name}-"))
    print(f"the output of each run goes to {logs}", flush=True)
    outcomes = []
    for number in range(1, runs + 1):
        is_busy = arguments.target == "test" and number % 2 == 0
        outcome = wait_run(
            ["make", arguments.target], is_busy, logs / f"{number}.log", TIMEOUT_S, job
        )
        outcomes.append(outcome)
        print(f"run {number} of {runs}: {outcome}", flush=True)

    report.figures["runs"] = [asdict(outcome) for outcome in outcomes]
    for bar in bars(arguments.target, outcomes):
        report.add(bar)
    return report.finish(result_path(name, arguments))


if __name__ == "__main__":
    sys.exit(main())

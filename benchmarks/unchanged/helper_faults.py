"""Trains an unchanged program on three machines whose helpers and links fail at random. Needs root.

Each machine is a network namespace with a link of 100 Mbit/s, and its steps are padded per sample.
A seed chooses the optimizer, each helper's speed, and a fault for each helper: one of those in
programs/faults.py, a kill, a freeze, a partition, a loop of restarts, or an edited copy.

    python benchmarks/unchanged/helper_faults.py [--runs 50] [--jobs 2]
"""

from __future__ import annotations

import contextlib
import functools
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from programs.faults import KINDS

from lasgd.emulation.network_namespaces import ShapedNetwork
from partitions import disconnect, reconnect
from program_runs import Cluster, Machine
from shared.reporting import Bar, Report, make_parser, result_path, run_card

NAME = "helper_faults"
PROGRAMS = Path(__file__).with_name("programs")
PADDING = Path(__file__).with_name("padding")
SAMPLE_MS = 1.0
LINK_BYTES_PER_S = 12.5e6
WAIT_S = 3
"""The helpers' --wait."""
END_TIMEOUT_S = 45.0
"""All processes must be gone this long after the main program."""
OUTAGES = ("freeze", "partition")
FAULTS = (*KINDS, *OUTAGES, "kill", "restarts", "edited_loss", "edited_rate", "none")
EDITS = {
    "edited_loss": ("model(inputs), labels)", "model(inputs), labels.roll(1))"),
    "edited_rate": ("lr=0.", "lr=9."),
}


class Fault(NamedTuple):
    """What happens to one helper."""

    kind: str
    step: int
    """That of the helper in which it begins."""
    strength: float
    """From 0 to 1. An outage lasts from 1 to 30 s."""
    speed: float


class Run:
    """One run, in a folder of its own."""

    def __init__(self, seed: int, folder: Path, cluster: Cluster, network: ShapedNetwork):
        generator = random.Random(seed)
        # The first helper goes through all kinds, so that each occurs.
        kinds = FAULTS[seed % len(FAULTS)], generator.choice(FAULTS)
        self.faults = [
            Fault(kind, generator.randint(5, 200), generator.random(), generator.choice([1, 0.5]))
            for kind in kinds
        ]
        self._command = _command(seed)
        self._folder = folder
        self._cluster = cluster
        self._network = network
        self._invitation = folder / "invitation"

    def measure(self) -> dict[str, Any]:
        """Returns the figures of the run, once all its processes have ended."""
        begin_s = time.perf_counter()
        main = self._start(0, [f"--invitation-file={self._invitation}"], {})
        main.wait_until(self._invitation.exists)
        with ThreadPoolExecutor() as pool:
            futures = [pool.submit(self._run_helper, index, main) for index in (1, 2)]
            code = main.process.wait(300)
            command_s = time.perf_counter() - begin_s
            helpers = [future.result() for future in futures]
        return (main.result if code == 0 else {}) | {
            "exit_code": code,
            "command_seconds": command_s,
            "helpers": helpers,
            "leftovers": _count_processes(self._folder),
            "notices": re.findall("lasgd: (.*)", main.output),
        }

    def _start(self, index: int, options: Sequence[str], variables: dict[str, Any]) -> Machine:
        _copy_program(self._folder / str(index), self.faults[index - 1].kind if index else "")
        variables = {"SAMPLE_MS": SAMPLE_MS, "MICRO_BATCH_LOG": "batches"} | variables
        prefix = [*self._network.command_prefix(index), "env"]
        prefix += [f"{name}={value}" for name, value in variables.items()]
        lasgd = [sys.executable, "-m", "lasgd", "run", *options, "--"]
        return self._cluster.start(str(index), [*prefix, *lasgd, *self._command])

    def _run_helper(self, index: int, main: Machine) -> dict[str, Any]:
        fault = self.faults[index - 1]
        variables: dict[str, Any] = {"SAMPLE_MS": SAMPLE_MS / fault.speed}
        if fault.kind in KINDS:
            variables["FAULT"] = f"{fault.kind} {fault.step} {fault.strength}"
        options = [f"--join={self._invitation}", f"--wait={WAIT_S}"]
        helper = self._start(index, options, variables)
        has_fired = fault.kind in (*EDITS, "none")
        if fault.kind in (*OUTAGES, "kill", "restarts"):
            has_fired = _wait_steps(helper, fault.step, main)
        if fault.kind == "kill":
            helper.kill()
        elif fault.kind in OUTAGES:
            self._interrupt(index, fault, helper, main)
        elif fault.kind == "restarts":
            while _wait_steps(helper, 10 + 20 * fault.strength, main):
                helper.kill()
                (helper.folder / "batches").unlink()
                helper = self._start(index, options, variables)
        main.process.wait(300)
        with contextlib.suppress(subprocess.TimeoutExpired):
            helper.process.wait(END_TIMEOUT_S)
        code = helper.process.poll()
        return fault._asdict() | {
            "has_fired": has_fired or (helper.folder / "fired").exists(),
            "exit_code": code,
            "is_truthful": _is_truthful(fault.kind, code, helper.output),
            "last_line": helper.output.splitlines()[-1].replace(str(self._folder), ""),
        }

    def _interrupt(self, index: int, fault: Fault, helper: Machine, main: Machine) -> None:
        """Freezes or disconnects a helper for a time, but at most until the main program ends."""
        launcher = psutil.Process(helper.process.pid)
        processes = [launcher, *launcher.children(recursive=True)]
        with contextlib.ExitStack() as stack, contextlib.suppress(subprocess.TimeoutExpired):
            if fault.kind == "partition":
                disconnect(self._network, index)
                stack.callback(reconnect, self._network, index)
            else:
                for process in processes:
                    process.suspend()
                    stack.callback(process.resume)
            main.process.wait(1 + 29 * fault.strength)


def _command(seed: int) -> list[str]:
    optimizer = random.Random(f"optimizer {seed}").choice(["adamw", "sgd"])
    return [sys.executable, "classifier.py", f"--seed={seed}", f"--optimizer={optimizer}"]


def _copy_program(folder: Path, kind: str) -> None:
    folder.mkdir(exist_ok=True)
    shutil.copy(PROGRAMS / "faults.py", folder)
    text = (PROGRAMS / "classifier.py").read_text()
    (folder / "classifier.py").write_text(text.replace(*EDITS[kind]) if kind in EDITS else text)


def _wait_steps(helper: Machine, steps: float, main: Machine) -> bool:
    """Returns whether the helper takes this many steps before the main program ends."""
    log = helper.folder / "batches"
    while main.process.poll() is None:
        if log.exists() and log.read_bytes().count(b"\n") >= steps:
            return True
        time.sleep(0.05)
    return False


def _is_truthful(kind: str, code: int | None, output: str) -> bool:
    """Returns whether a helper's exit code is 0 exactly if nothing has gone wrong on it."""
    if kind == "kill":
        return code == -signal.SIGKILL
    if kind in ("exception", "edited_loss"):
        return code == 1
    may_fail = {
        "cannot help": kind in ("nan", "huge_update", "divergence") or "malformed" in kind,
        "has not returned": kind in OUTAGES,  # it cannot know how the run has ended
        "cannot be reached": kind == "restarts",  # it has come too late
    }
    for words, is_expected in may_fail.items():
        if words in output:
            return is_expected and code == 1
    return code == 0 and ("has finished" in output or "has ended before" in output)


def _count_processes(folder: Path) -> int:
    """Returns how many processes are still running in the folders of a run."""
    time.sleep(0.5)  # the children of a killed launcher end by themselves
    directories = (process.info["cwd"] or "" for process in psutil.process_iter(["cwd"]))
    return sum(directory.startswith(str(folder)) for directory in directories)


def run_alone(seed: int, sample_ms: float, *options: str) -> dict[str, float]:
    """Returns the result of the program without lasgd."""
    environment = {"PYTHONPATH": str(PADDING), "SAMPLE_MS": str(sample_ms)}
    with tempfile.TemporaryDirectory() as name, Cluster(Path(name), environment) as cluster:
        _copy_program(Path(name, "alone"), "")
        begin_s = time.perf_counter()
        machine = cluster.start("alone", [*_command(seed), *options])
        machine.wait_succeeded()
        return machine.result | {"command_seconds": time.perf_counter() - begin_s}


def run_with_faults(seed: int, alone: dict[str, float]) -> dict[str, Any]:
    """Returns the figures of one seed. `alone` has the times of one machine."""
    with (
        tempfile.TemporaryDirectory() as name,
        ShapedNetwork(3, LINK_BYTES_PER_S) as network,
        Cluster(Path(name), {"PYTHONPATH": _python_path()}) as cluster,
    ):
        run = Run(seed, Path(name), cluster, network).measure()
    # Padding does not change the result.
    run["loss_percent"] = 100 * (run.get("loss", 1e9) / run_alone(seed, 0)["loss"] - 1)
    run["time_ratio"] = run.get("seconds", 1e9) / alone["seconds"]
    run["command_ratio"] = run["command_seconds"] / alone["command_seconds"]
    helpers = [
        f"{each['kind']} {each['exit_code']} {each['is_truthful']}" for each in run["helpers"]
    ]
    print(
        seed,
        f"loss {run['loss_percent']:+.1f} %, time {run['time_ratio']:.2f}",
        helpers,
        flush=True,
    )
    return run


def _python_path() -> str:
    import lasgd

    return f"{PADDING}:{Path(lasgd.__file__).parents[1]}"


def add_bars(report: Report, runs: Sequence[dict[str, Any]]) -> None:
    """Adds the checks over all runs."""
    helpers = [helper for run in runs for helper in run["helpers"]]
    counts = {
        "main programs that fail": sum(run["exit_code"] != 0 for run in runs),
        "processes that do not end": sum(run["leftovers"] for run in runs),
        "helpers with an untrue exit code": sum(not each["is_truthful"] for each in helpers),
        "faults that have not occurred": sum(not each["has_fired"] for each in helpers),
    }
    for what, count in counts.items():
        report.add(Bar(f"{what}, in {len(runs)} runs", count, at_most=0))
    for what, key, limit, unit in (
        ("validation loss above that of one machine", "loss_percent", 3, " %"),
        ("time of the training, relative to one machine", "time_ratio", 1.05, ""),
    ):
        values = [run[key] for run in runs]
        extremes = min(values), max(values)
        report.add(Bar(what, max(values), at_most=limit, unit=unit, value_range=extremes))


def main() -> int:
    parser = make_parser(NAME, __doc__)
    parser.add_argument("--runs", type=int, default=50)
    parser.add_argument("--jobs", type=int, default=1, help="runs at the same time")
    arguments = parser.parse_args()
    seeds = range(arguments.seed, arguments.seed + (1 if arguments.quick else arguments.runs))
    report = Report(NAME, run_card({"jobs": arguments.jobs, "quick": arguments.quick}, seeds))
    alone = report.figures["alone"] = run_alone(0, SAMPLE_MS)
    # This shows how much lost training the bar for the loss would notice.
    report.figures["alone, three of four epochs"] = run_alone(0, 0, "--epochs=3")["loss"]
    with ProcessPoolExecutor(arguments.jobs) as pool:
        runs = list(pool.map(functools.partial(run_with_faults, alone=alone), seeds))
    report.figures["runs"] = runs
    add_bars(report, runs)
    return report.finish(result_path(NAME, arguments, arguments.runs >= 50))


if __name__ == "__main__":
    sys.exit(main())

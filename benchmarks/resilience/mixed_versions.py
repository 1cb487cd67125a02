"""Do machines with different versions of Python and PyTorch train one model together?

    python benchmarks/resilience/mixed_versions.py --python OTHER_ENVIRONMENT/bin/python

The other interpreter needs lasgd's dependencies and those of the extra `record`. It imports lasgd
itself from this repository. Each machine is a `lasgd run` with a folder of its own.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from shared.reporting import FOLDER, Bar, Report, make_parser, result_path, run_card

PROGRAMS = Path(__file__).resolve().parent / "programs"
EPOCHS = 6
TIMEOUT_S = 300.0
MAX_LOSS_RATIO = 1.5
"""The final loss of these short runs varies with the timing of the rounds."""


class Machine(NamedTuple):
    python: str
    folder: Path
    arguments: Sequence[object]


def train(machines: Sequence[Machine]) -> list[dict[str, Any]]:
    """Runs `lasgd run` on each machine, of which the first hosts the run.

    Returns the results that they have stored.
    """
    invitation = machines[0].folder / "invitation"
    options = ["--machines", len(machines), "--host", "127.0.0.1", "--port", 0]
    options += ["--invitation-file", invitation]
    deadline_s = time.monotonic() + TIMEOUT_S
    with ExitStack() as stack:
        processes = []
        for machine in machines:
            processes.append(_start(machine, options, stack))
            options = ["--join", invitation]
            while not invitation.exists() and processes[0].poll() is None:
                time.sleep(0.1)
        for machine, process in zip(machines, processes, strict=True):
            if process.wait(deadline_s - time.monotonic()) != 0:
                raise RuntimeError((machine.folder / "output.txt").read_text(encoding="utf-8"))
    paths = [machine.folder / "result.json" for machine in machines]
    return [json.loads(path.read_bytes()) for path in paths]


def _start(machine: Machine, options: Sequence[object], stack: ExitStack) -> subprocess.Popen:
    machine.folder.mkdir(parents=True, exist_ok=True)
    environment = os.environ | {
        "PYTHONPATH": str(FOLDER.parent / "src"),
        "OMP_NUM_THREADS": "1",
        "XDG_CACHE_HOME": str(machine.folder / "cache"),
    }
    command = [machine.python, "-m", "lasgd", "run", "--elastic", *options, *machine.arguments]
    with open(machine.folder / "output.txt", "wb") as output:
        process = subprocess.Popen(
            list(map(str, command)),
            cwd=machine.folder,
            env=environment,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    stack.callback(process.wait)
    stack.callback(process.kill)  # its ranks exit with it
    return process


def compare(report: Report, name: str, mixed: list[Machine], folder: Path) -> list[dict[str, Any]]:
    """Adds the bars of a `mixed` run, whose reference has this interpreter on all machines."""
    results = train(mixed)
    alike = [
        Machine(sys.executable, folder / f"{name} reference {index}", machine.arguments)
        for index, machine in enumerate(mixed)
    ]
    reference = train(alike)[0]
    report.figures[name] = {"machines": results, "reference": reference}
    is_identical = len({result["digest"] for result in results}) == 1
    has_trained = all(result["steps"] for result in results)
    report.add(Bar(f"{name}: all train, and end with equal weights", is_identical and has_trained))
    ratio = results[0]["loss"] / reference["loss"]
    report.add(Bar(f"{name}: loss relative to equal versions", ratio, at_most=MAX_LOSS_RATIO))
    return results


def check_resumed(
    report: Report, name: str, machines: list[Machine], saved: dict[str, Any]
) -> None:
    """Adds the bar of a run that continues from the final weights in `saved`."""
    results = train(machines)
    report.figures[name] = results
    is_restored = all(result["initial"]["digest"] == saved["digest"] for result in results)
    report.add(Bar(name, is_restored and results[0]["loss"] < saved["loss"]))


def measure_attached(report: Report, wire: str, pythons: Sequence[str], folder: Path) -> None:
    """Trains with `pythons`, of which the second uses autocast, and resumes with each."""

    def machine(python: str, name: str, epochs: int, precision: str = "fp32") -> Machine:
        arguments = [PROGRAMS / "attached.py", wire, epochs, precision]
        return Machine(python, folder / f"{wire} {name}", arguments)

    mixed = [
        machine(pythons[0], "first", EPOCHS),
        machine(pythons[1], "second", EPOCHS, "autocast"),
    ]
    saved = compare(report, f"{wire} rounds", mixed, folder)[0]
    own, other = sorted(mixed, key=lambda each: each.python != sys.executable)

    # Both have the checkpoint that the run has ended with, and a new machine has none.
    for sender, receiver, what in (
        (own, other, "the other version resumes what this one sends"),
        (other, own, "this version resumes what the other sends"),
    ):
        empty = machine(receiver.python, f"empty {receiver.folder.name}", EPOCHS + 2)
        together = [sender._replace(arguments=empty.arguments), empty]
        check_resumed(report, f"{wire}: {what}", together, saved)


def main() -> int:
    parser = make_parser("mixed_versions", __doc__)
    parser.add_argument("--python", required=True, help="the interpreter of the other machines")
    arguments = parser.parse_args()
    other = os.path.abspath(shutil.which(arguments.python) or arguments.python)
    settings = {"quick": arguments.quick, "epochs": EPOCHS}
    report = Report("mixed_versions", run_card(settings, [0]))

    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        if not arguments.quick:
            measure_attached(report, "fp32", [sys.executable, other], folder)
            measure_attached(report, "sparse", [other, sys.executable], folder)

    if not arguments.quick:
        own, theirs = (each["versions"] for each in report.figures["fp32 rounds"]["machines"])
        report.notes.append(
            f"This version is {own}, and the other {theirs}. In fp32 and sparse rounds, the second "
            "machine uses autocast with bfloat16."
        )
    return report.finish(result_path("mixed_versions", arguments))


if __name__ == "__main__":
    sys.exit(main())

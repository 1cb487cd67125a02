"""Compares public training programs under `lasgd run` with the same command on one machine.

Machines are processes of one host, whose steps are padded per sample. A program whose batches
cannot be divided is shortened as `lasgd run` advises. public_programs.py says how to set them up.

Every run is stored when it ends, and is not repeated unless you pass --again.

    python benchmarks/unchanged/same_command.py --checkouts DIR --cache DIR --images DIR
"""

from __future__ import annotations

import json
import os
import re
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

from public_programs import PADDING, PROGRAMS, Folders, Program

from lasgd.emulation.network_namespaces import ShapedNetwork
from program_runs import Cluster, Machine
from shared.reporting import RESULTS, Report, make_parser, run_card
from shared.same_command_results import ALONE, CONDITIONS, VISIT, Condition, bars

NAME = "same_command"
LOG = "micro_batches.txt"


class Run:
    """One run of a program under a condition, in a folder of its own."""

    def __init__(self, program: Program, folders: Folders, condition: Condition, folder: Path):
        self._program = program
        self._folders = folders
        self._condition = condition
        self._folder = folder
        environment = program.environment(folders)
        python_path = [str(PADDING), environment["PYTHONPATH"], os.environ.get("PYTHONPATH")]
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, python_path))
        environment["HF_HOME"] = os.environ.get("HF_HOME", str(Path.home() / ".cache/huggingface"))
        self._cluster = Cluster(folder, environment | {"MICRO_BATCH_LOG": LOG})
        self._network: ShapedNetwork | None = None

    def measure(self, seed: int, alone: dict[str, Any] | None) -> dict[str, Any]:
        """Returns the figures of the run. `alone` has those of one machine."""
        condition = self._condition
        fraction = 1.0 if self._program.is_divisible else 1 / sum(condition.speeds)
        command = self._program.command(self._folders, seed, fraction)
        with ExitStack() as stack:
            if condition.link_steps:
                step_s = alone["seconds"] / alone["batches"]
                bytes_per_s = self._program.trained_bytes / (condition.link_steps * step_s)
                self._network = stack.enter_context(ShapedNetwork(2, bytes_per_s))
            stack.enter_context(self._cluster)
            begin_s = time.perf_counter()
            machines = self._start(command, alone)
            machines[0].wait_succeeded()
            command_s = time.perf_counter() - begin_s
        figures = _read_logs(machines, is_visit=condition is CONDITIONS[VISIT])
        return figures | {
            "command_seconds": round(command_s, 1),
            "metric": self._program.evaluate(self._folders, machines[0].folder),
            "notices": re.findall("lasgd: (.*)", machines[0].output),
        }

    def _start(self, command: Sequence[str], alone: dict[str, Any] | None) -> list[Machine]:
        speeds = self._condition.speeds
        if len(speeds) == 1:
            return [self._start_machine(0, command)]
        is_visit = self._condition is CONDITIONS[VISIT]
        invitation = self._folder / "invitation"
        lasgd = [sys.executable, "-m", "lasgd", "run"]
        options = [
            f"--machines={1 if is_visit else len(speeds)}",
            f"--invitation-file={invitation}",
        ]
        if self._network is None:
            options += ["--host=127.0.0.1", "--port=0"]
        if not self._program.is_divisible:
            options.append("--shortened")
        main = self._start_machine(0, [*lasgd, *options, "--", *command])
        main.wait_until(invitation.exists)

        joining = [*lasgd, f"--join={invitation}", "--", *command]
        if not is_visit:
            return [main, *(self._start_machine(index, joining) for index in range(1, len(speeds)))]
        # Loading takes as long as a third of the training, so the helper does that in advance.
        start_file = self._folder / "start"
        helper = self._start_machine(1, ["env", f"START_FILE={start_file}", *joining])
        main.wait_until(lambda: len(_read_log(main)) >= 0.3 * alone["batches"])
        start_file.touch()
        main.wait_until(lambda: len(_read_log(main)) >= 0.7 * alone["batches"])
        helper.kill()
        return [main, helper]

    def _start_machine(self, index: int, command: Sequence[str]) -> Machine:
        sample_ms = self._program.sample_ms * self._condition.padding_factor
        prefix = ["env", f"SAMPLE_MS={sample_ms / self._condition.speeds[index]}"]
        if self._network is not None:
            prefix = [*self._network.command_prefix(index), *prefix]
        if not self._program.sample_ms:  # the steps are real work, so each machine gets one core
            prefix += ["taskset", "--cpu-list", str(index)]
        return self._cluster.start(str(index), [*prefix, *command])


def _read_log(machine: Machine) -> np.ndarray:
    """Returns the start, the end and the samples of each micro-batch, (N, 3)."""
    path = machine.folder / LOG
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return np.array([line.split() for line in lines], dtype=float).reshape(-1, 3)


def _read_logs(machines: Sequence[Machine], is_visit: bool) -> dict[str, Any]:
    main, *helpers = logs = list(map(_read_log, machines))
    # The programs load at the same time on a few cores, so the clock starts when the last has.
    begin_s = main[0, 0] if is_visit else max(log[0, 0] for log in logs if len(log))
    figures = {
        "seconds": round(float(main[-1, 1] - begin_s), 2),
        "padded_seconds": round(float((main[:, 1] - main[:, 0]).sum()), 2),
        "batches": len(main),
        "samples": int(sum(log[:, 2].sum() for log in logs)),
        "own_samples": int(main[:, 2].sum()),
    }
    if is_visit:
        is_helped = (main[:, 0] > helpers[0][0, 0]) & (main[:, 0] < helpers[0][-1, 1])
        intervals_s = np.diff(main[:, 0])
        figures["joined_at"] = round(is_helped.argmax() / len(main), 2)
        figures["middle_speedup"] = round(
            intervals_s[~is_helped[:-1]].mean() / intervals_s[is_helped[:-1]].mean(), 2
        )
    return figures


def main() -> int:
    parser = make_parser(NAME, __doc__)
    for name in ("checkouts", "cache", "images"):
        parser.add_argument(f"--{name}", type=lambda text: Path(text).resolve(), required=True)
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    parser.add_argument("--conditions", nargs="+", choices=CONDITIONS, default=list(CONDITIONS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--again", action="store_true", help="repeat runs that are stored")
    arguments = parser.parse_args()
    folders = Folders(arguments.checkouts, arguments.cache, arguments.images)
    out = arguments.out or RESULTS / f"{NAME}.json"
    figures = json.loads(out.read_text())["figures"] if out.exists() else {}
    card = run_card({}, [])

    for seed in arguments.seeds:
        for program in map(PROGRAMS.__getitem__, arguments.programs):
            program.prepare(folders)
            entry = figures.setdefault(program.name, {"runs": {}})
            entry |= program.describe()
            for name in filter(arguments.conditions.__contains__, [ALONE, *program.conditions]):
                runs = entry["runs"].setdefault(name, {})
                if str(seed) in runs and not arguments.again:
                    continue
                alone = next(iter(entry["runs"].get(ALONE, {}).values()), None)
                folder = Path(tempfile.mkdtemp(prefix=f"run-{program.name}-", dir=folders.cache))
                run = Run(program, folders, CONDITIONS[name], folder).measure(seed, alone)
                runs[str(seed)] = run | {"commit": card["commit"]}
                print(program.name, name, seed, folder.name, run, flush=True)
                Report(NAME, card, figures, bars(figures)).store(out)

    seeds = {int(seed) for entry in figures.values() for seed in entry["runs"].get(ALONE, ())}
    report = Report(NAME, card | {"seeds": sorted(seeds)}, figures)
    for bar in bars(figures):
        report.add(bar)
    return report.finish(out)


if __name__ == "__main__":
    sys.exit(main())

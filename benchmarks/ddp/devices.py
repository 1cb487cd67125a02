"""Measures the memory and the copies of DDP programs on the simulated GPU, and their exit.

    python benchmarks/ddp/devices.py

The model has 17 M parameters and is trained with AdamW, in int8 rounds. The GPU has 60 bytes per
parameter, as one of 24 GB has for 400 M parameters. Nothing here is a time, and steps sleep.
"""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import device_programs
from shared.reporting import Bar, make_parser, run_card
from shared.stored_runs import Runs, StoredRuns, add_options

NAME = "ddp_devices"
INT8 = {"LASGD_WIRE": "int8"}
WIDTH = 2048
MAX_BYTES_PER_PARAMETER = 10
MAX_COPIED_SHARE = 1.2
ROUND_S = 30
LAUNCHERS = {
    "torchrun": ["torch.distributed.run", "--standalone", "--nproc-per-node=2"],
    "lasgd run": ["lasgd", "run", "--ranks=2"],
}


def measure_memory(used_share: float) -> dict:
    options = {"width": WIDTH, "bytes_per_parameter": 60, "used_share": used_share}
    return device_programs.run("shares_memory", variables=INT8, **options)[0].result


def measure_copies(machines: tuple[int, ...], round_s: float) -> dict:
    variables = INT8 | {"LASGD_AVERAGES_ON": "host"}
    options = {"step_s": 0.2, "round_s": round_s, "rounds": 24, "width": WIDTH // 2}
    return device_programs.run("copies", machines, variables, **options)[0].result


def measure_exit(launcher: str) -> dict:
    with tempfile.TemporaryDirectory() as folder:
        program = [
            Path(device_programs.__file__).with_name("exit_in_round.py"),
            str(ROUND_S),
            "model.pt",
        ]
        command = [sys.executable, "-m", *LAUNCHERS[launcher], *program]
        code = subprocess.run(command, cwd=folder, capture_output=True, timeout=300).returncode
        return {"code": code, "is_saved": Path(folder, "model.pt").exists()}


def bars(runs: Runs) -> Iterator[Bar]:
    for name, run in runs.items():
        if name.startswith("memory"):
            place = "host" if "97" in name else "device"
            yield Bar(f"{name}: on the {place}", run["is_on_host"] == (place == "host"))
            own_bytes = run[f"{place}_bytes_per_parameter"]
            yield Bar(f"{name}: bytes per parameter", own_bytes, at_most=MAX_BYTES_PER_PARAMETER)
        elif name.startswith("copies"):
            share = run["fragments_share"] + run["checks_share"]
            yield Bar(f"{name}: copied per sent byte", share, at_most=MAX_COPIED_SHARE)
        else:
            yield Bar(f"{name}: exit code 0, model saved", run["code"] == 0 and run["is_saved"])


def main() -> int:
    parser = make_parser(NAME, __doc__)
    add_options(parser)
    arguments = parser.parse_args()
    runs = {f"memory, {share:.0%} in use": partial(measure_memory, share) for share in (0.5, 0.97)}
    for role, machines in (("a lone rank", (0, 1)), ("a leader", (0, 0, 1))):
        for round_s in (0.0, 2.0):
            name = f"copies of {role}, {'slow' if round_s else 'fast'} rounds"
            runs[name] = partial(measure_copies, machines, round_s)
    for launcher in LAUNCHERS:
        runs[f"exit in a round of {ROUND_S} s, {launcher}"] = partial(measure_exit, launcher)
    stored = StoredRuns(NAME, arguments, run_card({"width": WIDTH}, [0]), bars)
    stored.measure(dict(list(runs.items())[:1]) if arguments.quick else runs)
    return stored.finish()


if __name__ == "__main__":
    sys.exit(main())

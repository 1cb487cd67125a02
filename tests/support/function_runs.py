"""Runs a function of ddp_programs.py or sharded_programs.py on ranks that share this machine."""

import contextlib
import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import simulated_device
from simulated_devices import describe, needs_simulated_device
from warm_python import Python

TIMEOUT_S = 600
"""Only against hangs. Beside other tests, a program takes minutes, most of all if it compiles."""
SLOW = "4e5"  # bytes per second, so that an all-reduce takes about ten steps
MODERATE = "2e8"  # steps wait little, but a sharded program is not left as it is
FAST = "1e10"


def on_simulated_cuda(machines: Sequence[int], **variables: str) -> Any:
    """Returns a case of `machines` and `variables` that CI runs on the simulated device."""
    marks = [pytest.mark.smoke, needs_simulated_device]
    return pytest.param(machines, variables | {"DEVICE": "cuda"}, marks=marks)


class Rank(NamedTuple):
    code: int | None
    output: str

    @property
    def result(self) -> dict:
        assert self.code == 0, self.output
        return json.loads(re.findall("RESULT (.*)", self.output)[0])


def run_program(
    programs: str | Path,
    name: str,
    folder: Path,
    link: str | None,
    machines: Sequence[int],
    awaited: int | None = None,
    **variables: str,
) -> list[Rank]:
    """Runs a program on ranks with these `machines`. A `link` of None means the plain program.

    With the variable DEVICE, it runs on a simulated device of that kind, and must leave no hazard.
    """
    log_file = folder / "hazards"
    if "DEVICE" in variables:
        variables |= simulated_device.environment(variables["DEVICE"], log_file=log_file)
    (folder / "store").unlink(missing_ok=True)
    variables |= {"WORLD_SIZE": str(len(machines)), "INIT_METHOD": f"file://{folder}/store"}
    variables |= {"LINK_BYTES_PER_S": link} if link else {"STEP_S": "0"}
    variables |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    command = ["-m", "lasgd.ddp", str(programs), name] if link else [str(programs), name]
    with contextlib.ExitStack() as cleanup:
        processes = []
        for rank, machine in enumerate(machines):
            own = os.environ | variables | {"RANK": str(rank), "GROUP_RANK": str(machine)}
            own["LOCAL_RANK"] = str(machines[:rank].count(machine))
            (folder / str(rank)).unlink(missing_ok=True)
            processes.append(Python(*command, cwd=folder, environment=own, out=folder / str(rank)))
            cleanup.callback(processes[-1].close)
        codes = [process.wait(TIMEOUT_S) for process in processes[:awaited]]
    hazards = simulated_device.read_log(log_file).hazards
    assert not hazards, describe(hazards)
    return [Rank(code, (folder / str(rank)).read_text()) for rank, code in enumerate(codes)]

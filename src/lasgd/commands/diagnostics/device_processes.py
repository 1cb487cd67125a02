"""Runs the checks of each device in two child processes, whose crash or hang is a result too."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import torch

from lasgd.commands.diagnostics import device_rank
from lasgd.commands.diagnostics.device_checks import CHECKS
from lasgd.commands.diagnostics.device_trials import Measurements
from lasgd.commands.diagnostics.host_checks import DiagnosticResult, failure
from lasgd.launcher.processes.child import POLL_INTERVAL_S, describe_exit
from lasgd.library.common import devices
from lasgd.library.common.errors import LasgdError
from lasgd.library.communication.network.interfaces import LOOPBACK
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.store_server import StoreServer

TIMEOUT_S = 180.0
"""The time for one check. The first also imports PyTorch and initializes the device."""
MAX_ABORTED_CHECKS = 2
"""After so many exceptions, crashes and timeouts, the other checks of a device are left out."""

REMEDY = "Please open an issue with the report below. Until it is solved, train on another device."


class _CheckAborted(Exception):
    """A check has ended without measurements."""


def check_devices(checks: Sequence[str] = tuple(CHECKS)) -> Iterator[DiagnosticResult]:
    """Checks one GPU of each model, or else the CPU. It yields each result when that is known."""
    for device in _distinct_devices():
        yield from _check_device(device, list(checks))


def _distinct_devices() -> list[torch.device]:
    device_type = devices.accelerator_type()
    if device_type is None:
        return [devices.CPU]
    by_name = {}
    for index in range(devices.count_accelerators()):
        device = torch.device(device_type, index)
        by_name.setdefault(devices.device_name(device), device)
    return list(by_name.values())


def _check_device(device: torch.device, remaining: list[str]) -> Iterator[DiagnosticResult]:
    aborted_checks = 0
    while remaining and aborted_checks < MAX_ABORTED_CHECKS:
        try:
            with contextlib.ExitStack() as cleanup:
                ranks = _RankProcesses(device, remaining, cleanup)
                while remaining:
                    measurements = ranks.wait_measurements(remaining[0])
                    check = remaining.pop(0)
                    is_correct, detail = CHECKS[check].judge(*measurements)
                    remedy = "" if is_correct else REMEDY
                    yield DiagnosticResult(f"{device}, {check}", detail, remedy, not is_correct)
        except (_CheckAborted, LasgdError, OSError) as error:
            aborted_checks += 1
            yield failure(f"{device}, {remaining.pop(0)}", str(error), REMEDY)
    if remaining:
        yield failure(str(device), f"not checked: {', '.join(remaining)}", REMEDY)


class _RankProcesses:
    """Two ranks that run `checks` one after the other, until `cleanup` kills them."""

    def __init__(self, device: torch.device, checks: Sequence[str], cleanup: contextlib.ExitStack):
        folder = tempfile.TemporaryDirectory(prefix="lasgd-doctor-", ignore_cleanup_errors=True)
        self._folder = Path(cleanup.enter_context(folder))
        secret = Secret.generate()
        server = StoreServer(LOOPBACK, 0, secret)
        cleanup.callback(server.close)

        # The user's variables may describe another run.
        environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("LASGD_", "TORCHELASTIC_", "MASTER_", "LOCAL_", "GROUP_"))
        }
        environment |= secret.environment()
        environment |= {"LASGD_STORE": server.address, "WORLD_SIZE": "2"}
        command = [sys.executable, "-P", "-m", device_rank.__name__]
        command += [str(device), str(self._folder), str(TIMEOUT_S), *checks]
        self._processes = []
        for rank in range(2):
            with open(self._log_path(rank), "wb") as log:
                process = subprocess.Popen(
                    command,
                    env=environment | {"RANK": str(rank)},
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
            cleanup.callback(_kill, process)
            self._processes.append(process)

    def wait_measurements(self, check: str) -> list[Measurements]:
        """Returns the measurements of both ranks. Raises _CheckAborted."""
        deadline_s = time.perf_counter() + TIMEOUT_S
        while time.perf_counter() < deadline_s:
            measurements = [self._poll(check, rank) for rank in range(2)]
            if None not in measurements:
                return measurements  # type: ignore[return-value]
            time.sleep(POLL_INTERVAL_S)
        raise _CheckAborted(f"no result after {TIMEOUT_S:g} s: it hangs, or the machine is busy")

    def _poll(self, check: str, rank: int) -> Measurements | None:
        exit_code = self._processes[rank].poll()  # first, since it may exit right after saving
        path = device_rank.outcome_path(self._folder, check, rank)
        if path.exists():
            outcome = json.loads(path.read_text(encoding="utf-8"))
            if "error" in outcome:
                raise _CheckAborted(f"rank {rank} has raised {outcome['error']}")
            return outcome["measurements"]
        if exit_code is None:
            return None
        problem = f"rank {rank} {describe_exit(exit_code)}"
        output = self._log_path(rank).read_text(encoding="utf-8", errors="replace")
        if output.strip():
            problem += f" after printing: {output.strip().splitlines()[-1]}"
        raise _CheckAborted(problem)

    def _log_path(self, rank: int) -> Path:
        return self._folder / f"rank-{rank}.log"


def _kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    with contextlib.suppress(subprocess.TimeoutExpired):  # a process can be stuck in a driver
        process.wait(10)

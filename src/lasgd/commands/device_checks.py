"""Tests training on each device in two child processes, so that crashes and hangs are reported."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from lasgd.commands.host_checks import DiagnosticResult, failure
from lasgd.common import devices
from lasgd.common.errors import LasgdError
from lasgd.communication.network.interfaces import LOOPBACK
from lasgd.communication.network.secret import Secret
from lasgd.communication.network.store_server import StoreServer
from lasgd.core.agreement.timeouts import POLL_INTERVAL_S
from lasgd.launcher.processes.child import describe_exit

TRIAL = ("-P", "-m", "lasgd.commands.device_trial")
TIMEOUT_S = 180.0
"""The time limit of one trial, which also imports PyTorch and initializes the device."""
MAX_LOSS_RATIO = 0.7
"""The largest ratio of the final to the initial loss that passes. It is usually below 0.1."""

REMEDY = "Please open an issue with this output. Until it is solved, train on another device."


def check_devices() -> list[DiagnosticResult]:
    """Checks one GPU of each hardware model, or the CPU if there is no GPU."""
    device_type = devices.accelerator_type()
    if device_type is None:
        return [check_device(devices.CPU)]
    by_name = {}
    for index in range(devices.count_accelerators()):
        device = torch.device(device_type, index)
        by_name.setdefault(devices.device_name(device), device)
    return [check_device(device) for device in by_name.values()]


def check_device(device: torch.device) -> DiagnosticResult:
    """Checks that a rank on `device` and a rank on the CPU learn and end with identical weights."""
    topic = f"training on {device}"
    try:
        first, second = _wait_trial([device, devices.CPU])
    except (LasgdError, OSError) as error:
        return failure(topic, str(error), REMEDY)
    if first["digest"] != second["digest"]:
        return failure(topic, "the final weights of two ranks differ", REMEDY)
    before, after = first["losses"]
    detail = f"two ranks end with identical weights; the loss went from {before:.2f} to {after:.2f}"
    if after <= MAX_LOSS_RATIO * before:  # false for NaN
        return DiagnosticResult(topic, detail)
    return failure(topic, detail, REMEDY)


def _wait_trial(rank_devices: Sequence[torch.device]) -> list[dict[str, Any]]:
    """Runs one rank on each device, and returns their results. Raises LasgdError."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        secret = Secret.generate()
        server = stack.enter_context(StoreServer(LOOPBACK, 0, secret))
        # The user's variables may describe another run.
        environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("LASGD_", "TORCHELASTIC_", "MASTER_", "LOCAL_", "GROUP_"))
        }
        environment |= secret.environment()
        environment |= {"LASGD_STORE": server.address, "WORLD_SIZE": str(len(rank_devices))}
        paths = [folder / f"{rank}.json" for rank in range(len(rank_devices))]
        processes = []
        for rank, device in enumerate(rank_devices):
            with open(folder / f"{rank}.log", "wb") as log:
                process = subprocess.Popen(
                    [sys.executable, *TRIAL, str(device), paths[rank]],
                    env=environment | {"RANK": str(rank)},
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
            stack.callback(_kill, process)
            processes.append(process)
        _wait_succeeded(processes, folder)
        return [json.loads(path.read_text(encoding="utf-8")) for path in paths]


def _wait_succeeded(processes: Sequence[subprocess.Popen[bytes]], folder: Path) -> None:
    """Waits until all ranks have exited. Raises LasgdError on the first failure or a timeout."""
    deadline_s = time.perf_counter() + TIMEOUT_S
    while time.perf_counter() < deadline_s:
        codes = [process.poll() for process in processes]
        for rank, code in enumerate(codes):
            if code:
                output = (folder / f"{rank}.log").read_text(encoding="utf-8", errors="replace")
                last_line = output.strip().rpartition("\n")[2]
                raise LasgdError(f"rank {rank} {describe_exit(code)}: {last_line or 'no output'}")
        if None not in codes:
            return
        time.sleep(POLL_INTERVAL_S)
    raise LasgdError(f"no result after {TIMEOUT_S:g} s: training hangs, or the machine is busy")


def _kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    with contextlib.suppress(subprocess.TimeoutExpired):  # a process can be stuck in a driver
        process.wait(10)

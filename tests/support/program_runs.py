"""Runs commands as the machines of a run, each in a folder of its own."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import torch

TIMEOUT_S = 1200.0
OFFLINE = {
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "YOLO_OFFLINE": "1",
    "YOLO_AUTOINSTALL": "false",
}


@dataclass
class Machine:
    """A command that runs in its own folder, and writes its output to the file `log` there."""

    folder: Path
    process: subprocess.Popen[bytes]

    @property
    def output(self) -> str:
        """What the command has printed so far."""
        return (self.folder / "log").read_text(errors="replace")

    @property
    def result(self) -> dict[str, Any]:
        """The values that the program has stored at its end."""
        return json.loads((self.folder / "result.json").read_text())

    def wait_until(self, is_true: Callable[[], object]) -> None:
        """Waits for a condition.

        Raises RuntimeError if the command ends first, or after a timeout.
        """
        deadline_s = time.monotonic() + TIMEOUT_S
        while not is_true():
            if self.process.poll() is not None or time.monotonic() > deadline_s:
                raise RuntimeError(
                    f"{self.process.args} has not come far enough:\n{self.output[-3000:]}"
                )
            time.sleep(0.02)

    def wait_succeeded(self) -> None:
        """Waits for the end of the command. Raises RuntimeError unless its exit code is 0."""
        if code := self.process.wait(TIMEOUT_S):
            raise RuntimeError(
                f"{self.process.args} has exited with code {code}:\n{self.output[-3000:]}"
            )

    def kill(self) -> None:
        """Kills the command and all its processes at once, like a power failure."""
        if self.process.poll() is None:
            processes = [
                psutil.Process(self.process.pid),
                *psutil.Process(self.process.pid).children(recursive=True),
            ]
            for each in processes:
                if each.is_running():
                    each.send_signal(signal.SIGKILL)
            self.process.wait()


class Cluster:
    """Starts commands in subfolders of `folder`, and kills them on exit."""

    def __init__(self, folder: Path, environment: Mapping[str, str] | None = None):
        self._folder = folder
        self._machines: list[Machine] = []
        cache = {"XDG_CACHE_HOME": str(folder / "cache"), "OMP_NUM_THREADS": "1"}
        self._environment = {**os.environ, **OFFLINE, **cache, **(environment or {})}

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        for machine in self._machines:
            machine.kill()

    def start(self, name: str, command: Sequence[str]) -> Machine:
        """Starts `command` as it is."""
        folder = self._folder / name
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / "log").open("w") as log:
            process = subprocess.Popen(
                command,
                cwd=folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._machines.append(Machine(folder, process))
        return self._machines[-1]


def have_same_weights(machines: Sequence[Machine]) -> bool:
    """Returns whether the programs have saved bitwise equal state dicts."""
    first, *others = (torch.load(machine.folder / "model.pt") for machine in machines)
    return all(
        first.keys() == other.keys()
        and all(torch.equal(first[name], other[name]) for name in first)
        for other in others
    )

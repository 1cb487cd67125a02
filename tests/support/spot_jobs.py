"""Runs a job under `lasgd run` on machines with private folders, and takes machines away."""

from __future__ import annotations

import contextlib
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil

from lasgd.system.tcp import reserve_port

PROGRAM = str(Path(__file__).with_name("spot_program.py"))
TIMEOUT_S = 180.0
FAULTS = ("kill a rank", "kill the command", "lose the disk", "notice")
MOMENTS = ("SAVING", "SAVED", "STEP", "LOADED", "LAUNCHED")


class Job:
    """Host 0 is the first machine. Each command has a log of its own."""

    def __init__(
        self,
        folder: Path,
        options: str,
        command: Sequence[str],
        network=None,
        sync: str = "--sync=out",
    ):
        """Without a `ShapedNetwork`, all hosts are on loopback."""
        self.folder = folder
        self.environment = os.environ | {
            "LASGD_SECRET": os.urandom(16).hex(),
            "SPOT_CONTROL": str(folder),
            "XDG_CACHE_HOME": str(folder / "cache"),
            "OMP_NUM_THREADS": "1",
        }
        self.processes: dict[int, subprocess.Popen] = {}
        self.timeout_s = TIMEOUT_S
        self._logs: list[tuple[int, Path]] = []
        self._options = options.split()
        if re.search(r"--machines=\d+:", options) and "/ranks}" not in " ".join(command):
            self._options.append("--any-world-size")  # these programs count steps, not epochs
        self._common = [*sync.split(), "--ranks=1", "--", *command]
        self.network = network
        self._address = network.rank_address(0) if network else "127.0.0.1"
        with reserve_port() as self._port:
            pass

    def __enter__(self) -> Job:
        return self

    def __exit__(self, *_) -> None:
        for host in self.processes:
            self.kill(host)

    def disk(self, host: int) -> Path:
        """Returns the working directory of a host."""
        (self.folder / f"host{host}").mkdir(exist_ok=True)
        return self.folder / f"host{host}"

    def start(self, *hosts: int) -> None:
        for host in hosts:
            own = [f"--join={self._address}:{self._port}"]
            if host == 0:
                own = [f"--bind={self._address}", f"--port={self._port}", *self._options]
            prefix = self.network.command_prefix(host) if self.network else []
            # A test that runs in the background would pass on that it ignores Ctrl-C.
            python = ["env", "--default-signal=INT", sys.executable]
            words = [*prefix, *python, "-m", "lasgd", "run", *own, *self._common]
            self.start_command(host, words, self.disk(host))

    def start_command(self, host: int, words: Sequence[str], folder: Path) -> None:
        self._logs.append((host, self.folder / f"log{len(self._logs)}-host{host}"))
        with open(self._logs[-1][1], "wb") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            place = {"cwd": folder, "env": self.environment}
            self.processes[host] = subprocess.Popen(words, **place, **streams)

    def output(self, host: int | None = 0) -> str:
        """Returns what all commands of a host have printed, or with None those of all hosts."""
        logs = [log for each, log in self._logs if host in (each, None)]
        return "".join(log.read_text(errors="replace") for log in logs)

    def find(self, pattern: str, host: int | None = 0) -> list:
        return re.findall(pattern, self.output(host))

    def wait_until(self, is_true: Callable[[], object]) -> None:
        deadline_s = time.perf_counter() + self.timeout_s
        while True:
            has_ended = all(each.poll() is not None for each in self.processes.values())
            if is_true():
                return
            assert not has_ended and time.perf_counter() < deadline_s, self.describe()
            time.sleep(0.02)

    def wait_next(self, pattern: str, host: int = 0, count: int = 1) -> object:
        """Waits until a host prints `pattern` `count` more times, and returns the last match."""
        earlier = len(self.find(pattern, host))
        self.wait_until(lambda: len(self.find(pattern, host)) >= earlier + count)
        return self.find(pattern, host)[earlier + count - 1]

    def wait_exit(self, host: int) -> int:
        self.wait_until(lambda: self.processes[host].poll() is not None)
        return self.processes[host].returncode

    def describe(self) -> str:
        texts = (re.sub("STEP.*\n", "", log.read_text(errors="replace")) for _, log in self._logs)
        pairs = zip(self._logs, texts, strict=True)
        return "\n".join(f"--- {log.name}\n{text[-3000:]}" for (_, log), text in pairs)

    def kill(self, host: int) -> None:
        """Ends all processes of a host at once, like a power failure."""
        if self.processes[host].poll() is None:
            with contextlib.suppress(psutil.Error):
                parent = psutil.Process(self.processes[host].pid)
                parent.suspend()
                _kill_all([*parent.children(recursive=True), parent])
        self.processes[host].wait()

    def kill_ranks(self, host: int) -> None:
        _kill_all(psutil.Process(self.processes[host].pid).children(recursive=True))

    def lose(self, host: int) -> None:
        self.kill(host)
        shutil.rmtree(self.disk(host))

    def notice(self, host: int) -> None:
        self.processes[host].send_signal(signal.SIGTERM)

    def finish(self) -> None:
        """Lets the program finish, and checks that all machines succeed with the same files."""
        (self.folder / "finish").touch()
        running = [host for host, each in self.processes.items() if each.poll() is None]
        assert [self.wait_exit(host) for host in running] == [0] * len(running), self.describe()
        assert not self.find("DAMAGED|Traceback", None), self.describe()


def _kill_all(processes: Sequence[psutil.Process]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.kill()


def files_of(folder: Path) -> dict[str, bytes]:
    """Returns the files that a program sees."""
    paths = (path for path in folder.rglob("*") if path.is_file())
    return {
        path.relative_to(folder).as_posix(): path.read_bytes()
        for path in paths
        if ".lasgd-sync" not in path.parts
    }


def run_schedule(seed: int, folder: Path, is_light: bool, network=None, faults: int = 3) -> dict:
    """Runs a job on three hosts with random faults, and returns what they have cost.

    Raises AssertionError if a damaged checkpoint is loaded, a file is lost, or the job hangs.
    """
    choices = random.Random(seed)
    style = choices.choice(["folders", "in-place", "thread"])
    interval = 60
    command = [PROGRAM, f"--style={style}", f"--interval={interval}"]
    command += ["--light"] * is_light + ["--saves-on-signal"] * choices.randrange(2)
    machines = choices.choice(["3", "2:3", "1:3"])
    events = []
    with Job(folder, f"--machines={machines} --max-restarts=20", command, network) as job:
        for host in range(3):
            (job.disk(host) / "out").mkdir()
            (job.disk(host) / "out" / f"notes-{host}").write_text(f"only on {host}")
        job.start(0, 1, 2)
        job.wait_next("LOADED . on 3")
        for _ in range(faults):
            fault, host, moment = (choices.choice(each) for each in (FAULTS, range(3), MOMENTS))
            job.wait_next("SAVED", count=choices.randint(1, 2))
            if moment in ("LOADED", "LAUNCHED"):  # a second fault, during the restart of the first
                job.kill_ranks(choices.randrange(3))
            job.wait_next(moment)
            time.sleep(choices.uniform(0, 0.4))
            events.append(_inject(job, fault, host, choices.uniform(0, 3)) | {"moment": moment})
            job.wait_until(lambda: job.find(r"LOADED \d+ on (\d)")[-1] == "3")
        job.wait_next("SAVED")
        job.finish()

    first, *others = (files_of(job.disk(host) / "out") for host in range(3))
    assert all(first == other for other in others), job.describe()
    assert all(first[f"notes-{host}"] == f"only on {host}".encode() for host in range(3))
    assert len({path.split("/")[0] for path in first if "checkpoint" in path}) <= 2, sorted(first)
    return {"style": style, "machines": machines, "interval": interval, "events": events}


def _inject(job: Job, fault: str, host: int, absence_s: float) -> dict:
    """Returns after the restart, with the steps of the complete checkpoints that it has lost."""
    loads = len(job.find("LOADED"))
    saved = int(job.find(r"SAVED (\d+)")[-1])
    if fault == "kill a rank":
        job.kill_ranks(host)
    else:
        if fault == "notice":
            job.notice(host)
            assert job.wait_exit(host) == 128 + signal.SIGTERM, job.describe()
        if fault == "kill the command":
            job.kill(host)
        else:
            job.lose(host)
        time.sleep(absence_s)
        job.start(host)
    job.wait_until(lambda: len(job.find("LOADED")) > loads)
    loaded = int(job.find(r"LOADED (\d+)")[loads])
    return {"fault": fault, "host": host, "lost_steps": max(0, saved - loaded)}

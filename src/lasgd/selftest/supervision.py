"""Watches the worker of one rank, and exchanges its results with the other ranks.

The supervisors use only the launcher's store, so they can still report if the process group fails.
"""

from __future__ import annotations

import contextlib
import getpass
import os
import platform
import signal
import socket
import sys
import tempfile
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from msgspec.structs import replace

from lasgd.errors import ConfigurationError, LasgdError
from lasgd.launcher.processes.child import ChildProcess, describe_exit, wait_stopped
from lasgd.network.backend.initialization import EncryptedStore
from lasgd.network.backend.rank_environment import Launch
from lasgd.network.messaging.protocol import PROTOCOL_VERSION
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_client import StoreClient
from lasgd.selftest import reporting
from lasgd.selftest.reporting import RankResults
from lasgd.system import devices
from lasgd.system.interrupts import signal_handler
from lasgd.system.output import print_line
from lasgd.version import __version__

WORKER = ("-P", "-m", "lasgd.selftest.worker")
DEFAULT_PORT = 29500
POLL_INTERVAL_S = 0.25
GRACE_S = 3.0
"""How long a worker may continue after another one has failed, and take to write its stacks."""
ANSWER_S = 30.0
"""How long the other supervisors may take to answer, once the workers have ended."""
MAX_OUTPUT_CHARACTERS = 20_000
SLURM_VARIABLES = {
    "RANK": "SLURM_PROCID",
    "WORLD_SIZE": "SLURM_NTASKS",
    "LOCAL_RANK": "SLURM_LOCALID",
}

CPU_PARAMETERS = 1_000_000
GPU_PARAMETERS = 100_000_000

UNFINISHED = "the self-test is still running, or was killed here"
STOPPED = "it was stopped, because another rank has failed"
ONE_RANK = (
    "the self-test needs at least two ranks. Start it like a DDP program, as in `lasgd run "
    "--machines 2 -- lasgd selftest` or `torchrun --nnodes 2 ... -m lasgd selftest`"
)
ONE_MACHINE = (
    "All ranks are on one machine, where lasgd is exact DDP, so there will be no forecast. To get "
    "one here, use `lasgd selftest --link`, or examples/launch/slow_link.sh."
)


class Introduction(msgspec.Struct):
    """What each supervisor tells the others before it starts its worker."""

    versions: dict[str, str]
    options: tuple[int, float]
    gpu: str
    """The identifier of the rank's GPU, or "" without one."""
    names: list[str]
    """The names of the machine and the user, which another rank's error may quote."""


class Supervisor:
    """Runs the self-test of one rank."""

    def __init__(
        self, parameters: int, step_s: float, collectives: float, timeout_s: float, out: Path
    ):
        """0 `parameters` mean the default. A worker hangs if it is silent for `timeout_s`."""
        for name, slurm_name in SLURM_VARIABLES.items():
            if slurm_name in os.environ:
                os.environ.setdefault(name, os.environ[slurm_name])
        self._rank = int(os.environ.get("RANK", 0))
        self._world_size = int(os.environ.get("WORLD_SIZE", 1))
        self._is_speaker = os.environ.get("LOCAL_RANK", "0") == "0"
        self._options = parameters, step_s
        self._collectives = collectives
        self._timeout_s = timeout_s
        self._out = out
        self._versions = {
            "lasgd": f"{__version__} (protocol {PROTOCOL_VERSION})",
            "torch": str(torch.__version__),
            "Python": platform.python_version(),
            "on": platform.platform(),
        }
        self._names = [socket.gethostname(), socket.getfqdn(), os.environ.get("MASTER_ADDR", "")]
        with contextlib.suppress(OSError, KeyError):  # a container's user may have no name
            self._names.append(getpass.getuser())
        self._results = RankResults()
        self._printed: list[str] = []  # the lines of the progress
        self._store: Any = None
        self._is_interrupted = False

    def run(self) -> int:
        """Runs all checks, writes the report, and returns the exit code."""
        # Connecting cannot be interrupted, so Ctrl-C kills this process meanwhile.
        self._write_unfinished("it has not connected to the other ranks")
        try:
            arguments = _choose_arguments(self._wait_introduced())
            self._write_unfinished(UNFINISHED)
            if self._is_speaker and int(os.environ["LOCAL_WORLD_SIZE"]) == self._world_size:
                print_line(ONE_MACHINE)
            with signal_handler(self._interrupt, [signal.SIGINT, signal.SIGTERM]):
                self._wait_worker(arguments)
        except (LasgdError, dist.DistError, OSError) as error:
            self._results.problem = str(error)
            self._results.is_bad_input = isinstance(error, ConfigurationError)

        # A launcher that has seen another rank fail must not end this one before it has reported.
        with signal_handler(lambda *_: None, [signal.SIGTERM]):
            self._results.versions = self._versions
            self._results.problem = self._redact(self._results.problem)
            self._results.output = self._redact(self._results.output)
            silent = RankResults(current="its report", problem="it has not answered")
            rows = self._wait_gathered("results", self._results, self._answer_s)
            ranks = [each or silent for each in rows]
            self._write(ranks)
            if self._is_speaker:
                print_line(f"\n{reporting.describe_result(ranks)}")
                print_line(f"The report is in {self._out}. It has no secret, user name or address.")
            self._wait_gathered("written", True, GRACE_S)  # the store may end with rank 0
        if any(each.is_bad_input for each in ranks):
            return 2
        return int(any(each.problem for each in ranks))

    @property
    def _answer_s(self) -> float:
        if self._is_interrupted:
            return GRACE_S
        # After a success here, another rank may still hang at its exit.
        return ANSWER_S if self._results.problem else ANSWER_S + self._timeout_s

    def _write(self, ranks: list[RankResults]) -> None:
        if self._is_speaker:
            self._out.write_text(reporting.describe_report(ranks), encoding="utf-8")

    def _write_unfinished(self, problem: str) -> None:
        """Writes a report that stays true if this process is killed."""
        problem = self._redact(self._results.problem) or problem
        own = replace(self._results, versions=self._versions, problem=problem)
        self._write([RankResults()] * self._rank + [own])

    def _interrupt(self, *_: Any) -> None:
        self._is_interrupted = True

    def _redact(self, text: str) -> str:
        return reporting.redact(text, [*self._names, os.environ.get("LASGD_SECRET", "")])

    # The other ranks

    def _wait_introduced(self) -> list[Introduction]:
        """Connects to the store. Raises ConfigurationError if the ranks are not alike."""
        if self._world_size < 2:
            raise ConfigurationError(ONE_RANK)
        self._store = _wait_store(timedelta(seconds=self._timeout_s))
        own = Introduction(self._versions, self._options, devices.local_gpu_id(), self._names)
        ranks = []
        for rank, other in enumerate(self._wait_gathered("introduction", own, self._timeout_s)):
            if other is None:
                raise LasgdError(
                    f"rank {rank} has not started. Start the self-test on all machines"
                )
            self._names = [*self._names, *other.names]
            if other.versions.get("lasgd") != self._versions["lasgd"]:
                raise ConfigurationError(
                    "the machines have different versions of lasgd. Install the same on all of them"
                )
            if other.options != self._options:
                raise ConfigurationError("the ranks have different options. Give all the same")
            ranks.append(other)
        # Slurm does not set this variable.
        local_ranks = sum(other.names[0] == own.names[0] for other in ranks)
        os.environ.setdefault("LOCAL_WORLD_SIZE", str(local_ranks))
        return ranks

    def _wait_gathered[T](self, name: str, value: T, timeout_s: float) -> list[T | None]:
        """Returns the `value` of each rank, or None for a rank that has not sent it in time."""
        values: list[T | None] = [None] * self._world_size
        values[self._rank] = value
        deadline_s = time.perf_counter() + timeout_s
        # The store may have ended with its machine, and another version may send anything.
        with contextlib.suppress(LasgdError, dist.DistError, msgspec.DecodeError):
            if self._store is not None:
                self._store.set(f"{name}/{self._rank}", msgspec.json.encode(value))
            while self._store is not None and None in values and time.perf_counter() < deadline_s:
                for rank, known in enumerate(values):
                    if known is None and self._store.check([key := f"{name}/{rank}"]):
                        values[rank] = msgspec.json.decode(self._store.get(key), type=type(value))
                time.sleep(POLL_INTERVAL_S)
        return values

    # The worker

    def _wait_worker(self, arguments: list[str]) -> None:
        with tempfile.TemporaryDirectory(prefix="lasgd-", ignore_cleanup_errors=True) as name:
            folder = Path(name)
            (folder / reporting.HEARTBEAT_FILE).touch()
            # The store exists already, also if rank 0 would otherwise create it.
            variables = {"TORCHELASTIC_USE_AGENT_STORE": "True", "LASGD_RUN": ""}
            argv = [sys.executable, *WORKER, name, *arguments]
            worker = ChildProcess(argv, folder / "output", env=os.environ | variables)
            try:
                problem = self._wait_ended(worker, folder)
            finally:
                wait_stopped([worker], signal.SIGTERM, GRACE_S)
                worker.wait_killed()
            self._read_results(folder)
            output = (folder / "output").read_text(encoding="utf-8", errors="replace")

        if problem == STOPPED and not self._results.problem:
            self._results.blame = reporting.Blame.CONSEQUENCE
        if problem:
            self._results.problem = self._results.problem or problem
            self._results.output = output[-MAX_OUTPUT_CHARACTERS:]
        else:
            self._results.finished[reporting.EXIT_CHECK] = ""
            self._print_progress()

    def _wait_ended(self, worker: ChildProcess, folder: Path) -> str:
        """Waits until the worker has exited or must be stopped. Returns the problem, if any."""
        stop_s = float("inf")
        while True:
            time.sleep(POLL_INTERVAL_S)
            code = worker.poll()
            self._read_results(folder)
            silent_s = time.time() - (folder / reporting.HEARTBEAT_FILE).stat().st_mtime
            if code == 0:
                return ""
            if self._is_interrupted:
                return "it was interrupted"
            if code is not None or silent_s > self._timeout_s:
                break
            if time.perf_counter() > stop_s:
                return STOPPED
            if self._count_failures(0):
                stop_s = min(stop_s, time.perf_counter() + GRACE_S)

        self._count_failures(1)
        if code is None:
            return f"no progress for {self._timeout_s:g} s. The report has the stacks of all ranks"
        return f"the process {describe_exit(code)}"

    def _count_failures(self, added: int) -> int:
        try:
            return self._store.add("failures", added)
        except (LasgdError, dist.DistError):  # the store has ended with its machine
            return 1

    def _read_results(self, folder: Path) -> None:
        previous = self._results
        with contextlib.suppress(OSError):  # the worker is still starting
            content = (folder / reporting.RESULTS_FILE).read_bytes()
            self._results = msgspec.json.decode(content, type=RankResults)
        if self._results.forecast:
            self._results.forecast.collectives = self._collectives
        if self._results != previous:
            self._write_unfinished(UNFINISHED)
            self._print_progress()

    def _print_progress(self) -> None:
        stages = [f"Measuring the forecast, part {each}." for each in self._results.stages]
        for line in reporting.describe_checks(self._results) + stages:
            if self._is_speaker and line not in self._printed:
                self._printed.append(line)
                print_line(line)


def _choose_arguments(ranks: list[Introduction]) -> list[str]:
    """Returns the backend, the parameters and the step time, which are equal for all workers."""
    gpus = [each.gpu for each in ranks]
    backend = "gloo"
    if all(gpus) and len(set(gpus)) == len(gpus):  # NCCL refuses two ranks on one GPU
        backend = devices.distributed_backend(torch.device(devices.accelerator_type() or "cpu"))
    parameters, step_s = ranks[0].options
    default = GPU_PARAMETERS if all(gpus) else CPU_PARAMETERS
    return [backend, str(parameters or default), str(step_s)]


def _wait_store(timeout: timedelta) -> Any:
    """Connects to the store of the launcher, or creates one on rank 0."""
    prefix = f"selftest-{os.environ.get('TORCHELASTIC_RESTART_COUNT', 0)}"
    launch = Launch.from_environment()
    if launch and launch.relay:
        client = StoreClient(launch.relay, Secret(os.environ["LASGD_SECRET"]))
        return EncryptedStore(client, prefix, timeout)
    if not os.environ.get("MASTER_ADDR"):
        raise ConfigurationError("MASTER_ADDR is not set. Set it to the host name of rank 0")
    os.environ.setdefault("MASTER_PORT", str(DEFAULT_PORT))
    store, _, _ = next(dist.rendezvous("env://", timeout=timeout))
    return dist.PrefixStore(prefix, store)

"""Runs a command on emulated hosts, each with one core and its own folder."""

import functools
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests" / "support"))

import warm_python
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.lab.emulation.network_namespaces import ShapedNetwork

PROGRAMS = Path(__file__).resolve().parent / "programs"
UNLIMITED = Link(12.5e9, 12.5e9)
"""100 Gbit/s, which is more than these hosts can send."""
TIMEOUT_S = 3600.0
AFTER_FAILURE_S = 10.0
PORT = 29600
NOT_AVERAGED = "exact DDP|with gradients of"
"""Matches the lines that announce the safe state."""
SECRET = {"LASGD_SECRET": os.urandom(16).hex()}
_FIREWALL = """table ip firewall {
    chain inbound {
        type filter hook input priority 0; iifname != lo ct state new tcp dport != %d drop;
    }
}"""


@dataclass(frozen=True)
class Outcome:
    """The output and the exit code of each host, and the duration of the whole command."""

    logs: list[str]
    exit_codes: list[int | None]
    """None for a host that has not ended in time."""
    command_s: float
    begun_at_s: float
    """The `time.time()` at which the commands were started."""

    def check(self) -> None:
        """Raises RuntimeError if a host has failed."""
        if any(code != 0 for code in self.exit_codes):
            logs = "\n".join(log[-6000:] for log in self.logs)
            raise RuntimeError(f"the hosts have ended with {self.exit_codes}\n{logs}")

    def timing(self) -> dict:
        """Returns what programs/timed.py and lasgd have printed. Raises if a host has failed."""
        self.check()
        found = re.findall(r"STEPS (\d+) in ([\d.]+) s", "".join(self.logs))
        return {
            "steps": int(found[0][0]),
            "training_s": max(float(seconds) for _, seconds in found),
            "command_s": self.command_s,
            "messages": re.findall(r"lasgd: (.*)", self.logs[0]),
        }


def link_for(delay_steps: float, step_s: float, trained_bytes: int, ranks: int = 2) -> Link:
    """Returns the link on which a ring all-reduce of `trained_bytes` takes `delay_steps`."""
    rate = 2 * (ranks - 1) / ranks * trained_bytes / (delay_steps * step_s)
    return Link(rate, rate)


def links_with_nat(hosts: int, link: Link) -> list[Link]:
    """Returns the links of hosts of which only the first accepts connections."""
    return [link] + [replace(link, has_nat=True)] * (hosts - 1)


@contextmanager
def behind_nat(hosts: int, link: Link, port: int = PORT) -> Iterator[ShapedNetwork]:
    """Yields hosts of which the first accepts connections only on `port`, and the others none."""
    with ShapedNetwork(links_with_nat(hosts, link)) as network:
        subprocess.run([*network.command_prefix(0), "nft", _FIREWALL % port], check=True)
        yield network


def lasgd_run(network: ShapedNetwork, host: int) -> list[str]:
    """Returns Python's arguments for the launcher of one host, which also needs `SECRET`."""
    if host == 0:
        return ["-m", "lasgd", "run", f"--machines={network.world_size}"]
    return ["-m", "lasgd", "run", f"--join={network.rank_address(0)}:{PORT}"]


def run_on_hosts(
    method: str,
    command: Sequence[object],
    folder: Path,
    link: Link = UNLIMITED,
    layout: tuple[int, int] = (2, 1),
    variables: Mapping[str, str] | None = None,
    uses_torchrun: bool = True,
    is_warm: bool = False,
    launcher_options: Sequence[str] = (),
    python: str = sys.executable,
    has_nat: bool = True,
    timeout_s: float = TIMEOUT_S,
) -> Outcome:
    """Runs `command` through programs/timed.py. `layout` has the hosts and the ranks of each.

    The method "run" uses `lasgd run`, on `links_with_nat` if `has_nat`, and the others use
    torchrun. Without `uses_torchrun`, each host has one rank, which starts sooner. With `is_warm`,
    the processes are forked from one that has imported PyTorch, and may use any core.
    """
    hosts, local_ranks = layout
    cores = sorted(os.sched_getaffinity(0))
    folders = [folder / str(host) for host in range(hosts)]
    links = links_with_nat(hosts, link) if method == "run" and has_nat else [link] * hosts
    with ShapedNetwork(links) as network, ExitStack() as cleanup:
        begin_s = time.time()
        processes = []
        for host, own_folder in enumerate(folders):
            own_folder.mkdir(parents=True)
            words = []
            if method == "run":
                words += [*lasgd_run(network, host), "--ranks", local_ranks, *launcher_options]
            elif uses_torchrun and layout != (1, 1):
                words += ["-m", "torch.distributed.run", "--nnodes", hosts, "--node-rank", host]
                words += ["--nproc-per-node", local_ranks, "--master-addr", network.rank_address(0)]
            words += [PROGRAMS / "timed.py", method, *command]
            environment = {**os.environ, **network.environment(host), **(variables or {})}
            environment.update(SECRET, OMP_NUM_THREADS="1", PYTHONDONTWRITEBYTECODE="")
            if method != "run" and not uses_torchrun:
                environment.update(RANK=str(host), WORLD_SIZE=str(hosts), LOCAL_RANK="0")
                environment.update(MASTER_ADDR=network.rank_address(0), MASTER_PORT=str(PORT))
            prefix = network.command_prefix(host)
            if is_warm:
                enter = functools.partial(warm_python.enter_network, prefix[-1])
                place = {"cwd": own_folder, "out": own_folder / "log", "enter": enter}
                process = warm_python.Python(*map(str, words), environment=environment, **place)
                cleanup.callback(process.close)
            else:
                words[:0] = [*prefix, "taskset", "-c", cores[host % len(cores)], python]
                log = cleanup.enter_context((own_folder / "log").open("w"))
                process = subprocess.Popen(
                    list(map(str, words)), cwd=own_folder, env=environment, stdout=log, stderr=log
                )
                cleanup.callback(process.terminate)
            processes.append(process)
        if is_warm:
            exit_codes = _wait_warm(processes, timeout_s)
        else:
            exit_codes = [process.wait(timeout_s) for process in processes]
        command_s = time.time() - begin_s
    logs = [(each / "log").read_text() for each in folders]
    return Outcome(logs, exit_codes, command_s, begin_s)


def _wait_warm(processes: Sequence[warm_python.Python], timeout_s: float) -> list[int | None]:
    """Returns the exit codes. A host that takes too long, as after a failure, logs its stacks."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        exit_codes = [process.wait(0.05) for process in processes]
        if any(exit_codes):  # NCCL would wait for the failed rank for many minutes
            deadline_s = min(deadline_s, time.monotonic() + AFTER_FAILURE_S)
        if None not in exit_codes or time.monotonic() > deadline_s:
            break
    for process, code in zip(processes, exit_codes, strict=True):
        if code is None:
            process.print_stacks()
    return exit_codes

"""Injects one fault into a real `lasgd run` on two hosts, of which the second is behind NAT."""

import contextlib
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from ddp.hosts import PROGRAMS, SECRET, behind_nat, lasgd_run
from lasgd.lab.emulation.cluster.spec import Link
from lasgd.lab.emulation.network_namespaces import ShapedNetwork
from program_runs import Cluster, Machine

PROGRAM = str(PROGRAMS / "controlled.py")
NAMES = ("desktop", "lab")
LINK = Link(1e6, 1e6)
TIMEOUT_S = 15
"""The --timeout, or else the process group's timeout, for faults that only a timeout reveals."""
REACTION_S = 12
"""The time to notice a fault, and to end the ranks with their grace period."""
OUTAGE_S = 10
FAULTS = {  # the exit code, and whether the fault is noticed only after the timeout
    "kill rank": (137, False),
    "exception": (1, False),
    "Ctrl-C": (130, False),
    "kill launcher": (1, True),
    "freeze rank": (1, True),
    "freeze host": (1, True),
    "partition": (1, True),
    "outage": (0, False),
}


def start_hosts(cluster: Cluster, network: ShapedNetwork, *options: str) -> list[Machine]:
    machines = []
    for host, name in enumerate(NAMES):
        rename = ["unshare", "--uts", "sh", "-c", f'hostname {name} && exec "$@"', "sh"]
        # A benchmark that runs in the background would pass on that it ignores Ctrl-C.
        python = ["env", "--default-signal=INT", sys.executable]
        words = [*network.command_prefix(host), *rename, *python, *lasgd_run(network, host)]
        machines.append(cluster.start(name, [*words, *options, PROGRAM]))
    return machines


def pids_on(network: ShapedNetwork, host: int) -> list[int]:
    command = ["ip", "netns", "pids", network.namespace(f"r{host}")]
    return list(map(int, subprocess.check_output(command).split()))


@contextlib.contextmanager
def partition(network: ShapedNetwork) -> Iterator[None]:
    """Drops all packets of the second host."""
    command = ["bridge", "-n", network.namespace("hub"), "link", "set", "dev", "r1", "state"]
    subprocess.run([*command, "0"], check=True)
    yield
    subprocess.run([*command, "3"], check=True)


@contextlib.contextmanager
def _inject(fault: str, machine: Machine, network: ShapedNetwork, host: int) -> Iterator[None]:
    """A partition and a frozen host last until the block ends."""
    pid = int(re.findall(r"in process (\d+)", machine.output)[0])
    with contextlib.ExitStack() as stack:
        if fault in ("partition", "outage"):
            stack.enter_context(partition(network))
        elif fault == "freeze host":
            for pid in pids_on(network, host):
                os.kill(pid, signal.SIGSTOP)
                stack.callback(subprocess.run, ["kill", "-CONT", str(pid)], capture_output=True)
        elif fault == "exception":
            (machine.folder / "raise").touch()
        else:
            signals = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP, "Ctrl-C": signal.SIGINT}
            os.kill(pid if "rank" in fault else machine.process.pid, signals[fault.split()[0]])
        yield


def run_fault(fault: str, seed: int, folder: Path) -> dict:
    """Returns what has happened. The seed chooses the host, the restarts and the moment."""
    choices = random.Random(f"{fault} {seed}")
    host, restarts = seed % 2, seed // 2 % 2
    mode = choices.choice(["averaging", "averaging", "exact"])
    variables = SECRET | {"LASGD_DDP": mode, "CHECK_EVERY": choices.choice(["1", "20"])}
    code, takes_timeout = FAULTS[fault]
    options = [f"--max-restarts={restarts}", "--wait=40"]
    if takes_timeout and host == restarts:
        options.append(f"--timeout={TIMEOUT_S}")
    elif takes_timeout and fault != "kill launcher":  # whose closed connections must suffice
        variables["GROUP_TIMEOUT_S"] = str(TIMEOUT_S)
    with behind_nat(2, LINK) as network, Cluster(folder, variables) as cluster:
        machines = start_hosts(cluster, network, *options)
        victim, other = machines[host], machines[1 - host]
        victim.wait_until(lambda: "STEP 0" in victim.output)
        time.sleep(choices.uniform(0, 4))
        begin_s = time.perf_counter()
        with _inject(fault, victim, network, host):
            if fault == "outage":
                time.sleep(OUTAGE_S)
            elif fault == "freeze host":
                _wait_reaction([other])
            else:
                _wait_reaction(machines)
            reaction_s = time.perf_counter() - begin_s
        if fault == "outage":
            time.sleep(OUTAGE_S)
            (victim.folder / "stop").touch()
        codes = [machine.process.wait(120) for machine in machines]
        survivors = pids_on(network, 0) + pids_on(network, 1)

    recovers = bool(restarts and code) and fault not in ("Ctrl-C", "kill launcher")
    expected = [0 if recovers else code] * 2
    if fault == "kill launcher":
        expected[host] = -signal.SIGKILL
    messages = re.findall("lasgd: (?!starting|waiting)(.*)", other.output)
    said = " ".join(messages)
    checks = {
        "in time": reaction_s < REACTION_S + TIMEOUT_S * takes_timeout,
        "exit codes": codes == expected and ("FINISHED" in other.output) == (codes == [0, 0]),
        "no survivor": not survivors,
        "message": NAMES[host] in said if code else not re.search("restart|continuing", said),
    }
    return {"checks": checks, "reaction_s": reaction_s, "mode": mode, "messages": messages}


def _wait_reaction(machines: list[Machine]) -> None:
    """Waits until each launcher has exited, or has ended its ranks for a restart."""
    deadline_s = time.perf_counter() + 120
    while time.perf_counter() < deadline_s:
        if all(each.process.poll() is not None or "restarting" in each.output for each in machines):
            return
        time.sleep(0.1)

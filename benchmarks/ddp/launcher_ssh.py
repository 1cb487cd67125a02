"""Runs `lasgd run --hosts` against two hosts, each with a real sshd in its network namespace."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from ddp.launcher_faults import LINK, NAMES, PROGRAM, REACTION_S, TIMEOUT_S, partition, pids_on
from lasgd.lab.emulation.network_namespaces import ShapedNetwork
from program_runs import Cluster

ENDINGS = {"finish": 0, "Ctrl-C": 130, "kill ssh": 1, "partition": 1, "kill launcher": -9}
"""The ways in which a run ends, and their exit codes."""


@contextlib.contextmanager
def ssh_hosts(folder: Path, hidden: Path | None = None) -> Iterator[tuple[ShapedNetwork, dict]]:
    """Yields the network, and the variables with which `ssh` knows its hosts.

    The second host sees the folder `hidden` empty. The alias "locked" asks for a password.
    """
    key = folder / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    os.makedirs("/run/sshd", exist_ok=True)
    sshd = f"{shutil.which('sshd')} -De -f /dev/null -h {key} -oAuthorizedKeysFile={key}.pub"
    sshd += " -oStrictModes=no -oPidFile=none -oUsePAM=yes"
    with ShapedNetwork([LINK] * 2) as network, Cluster(folder / "sshd") as cluster:
        config = ["StrictHostKeyChecking no", "UserKnownHostsFile /dev/null", f"IdentityFile {key}"]
        config += ["Host locked", f"HostName {network.rank_address(1)}", "PubkeyAuthentication no"]
        for host, name in enumerate(NAMES):
            mount = f"mount -t tmpfs none {hidden} &&" if hidden and host else ""
            command = [*network.command_prefix(host), "sh", "-c", f"{mount} exec {sshd}"]
            server = cluster.start(name, command)
            server.wait_until(lambda server=server: "listening" in server.output)
            config += [f"Host {name}", f"HostName {network.rank_address(host)}"]
        (folder / "config").write_text("\n".join(config))
        (folder / "ssh").write_text(
            f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/config "$@"'
        )
        (folder / "ssh").chmod(0o755)
        yield network, {"PATH": f"{folder}:{os.environ['PATH']}"}


def run_ssh(ending: str, folder: Path) -> dict:
    """Trains on both hosts, and ends the run in one of the `ENDINGS`."""
    with contextlib.ExitStack() as stack:
        network, variables = stack.enter_context(ssh_hosts(folder))
        cluster = stack.enter_context(Cluster(folder, variables | {"LASGD_DDP": "averaging"}))
        command = ["env", "--default-signal=INT", sys.executable, "-m", "lasgd", "run"]
        options = ["--hosts", ",".join(NAMES), f"--timeout={TIMEOUT_S}"]
        run = cluster.start("work", [*command, *options, PROGRAM])
        run.wait_until(lambda: "[lab] STEP 30" in run.output)

        rank = psutil.Process(int(re.findall(r"in process (\d+)", run.output)[0])).environ()
        command_lines = str([each.info for each in psutil.process_iter(["cmdline"])])
        is_exposed = re.search(f"{rank['LASGD_SECRET']}|lasgd-[A-Z2-7]{{40}}", command_lines)
        local = psutil.Process(run.process.pid).children(recursive=True)
        remote = map(psutil.Process, pids_on(network, 0) + pids_on(network, 1))
        processes = local + [each for each in remote if not each.name().startswith("sshd")]

        deadline_s = time.perf_counter() + REACTION_S + TIMEOUT_S * (ending == "partition")
        if ending == "finish":
            (run.folder / "stop").touch()
        elif ending == "partition":
            stack.enter_context(partition(network))
        elif ending == "kill ssh":
            next(each for each in local if each.name() == "ssh" and "lab" in each.cmdline()).kill()
        else:
            run.process.send_signal(signal.SIGINT if ending == "Ctrl-C" else signal.SIGKILL)
        code = run.process.wait(120)
        while any(map(_is_running, processes)) and time.perf_counter() < deadline_s:
            time.sleep(0.1)
        checks = {
            "averages": "averaging in the background" in run.output,
            "exit code": code == ENDINGS[ending],
            "no survivor": not any(map(_is_running, processes)),
            "no folder left": not Path(rank["LASGD_STATE_FILE"]).parent.exists(),
            "the secret is on no command line": not is_exposed,
        }
    return {"checks": checks, "messages": re.findall("lasgd: (.*)", run.output)}


def _is_running(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False

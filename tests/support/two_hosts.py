"""Two hosts on one machine: network namespaces with a link, and a host name and /etc/hosts of their
own.

Each is set up as Debian does it: its own name stands for 127.0.1.1, and the other's name for the
other's address.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from lasgd.lab.emulation.cluster.spec import Link
from lasgd.lab.emulation.network_namespaces import (
    ShapedNetwork,
    _ip,
    _run,
    namespaces_unavailable_reason,
)
from warm_python import Python, enter_network

NAMES = ("first-host", "second-host")
LIMIT_S = 240.0
_BEGIN = (
    'echo "$1" > /proc/sys/kernel/hostname && mount --bind "$2" /etc/hosts && shift 2 && exec "$@"'
)


def _enter(namespace: str, name: str, hosts: str) -> None:
    """Makes this process one of a host's, as `_BEGIN` does it for a command."""
    enter_network(namespace)
    libc = ctypes.CDLL(None, use_errno=True)
    private, bind = 0x44000, 0x1000  # MS_REC | MS_PRIVATE, MS_BIND
    for done in (
        libc.unshare(0x04020000),  # CLONE_NEWUTS | CLONE_NEWNS
        libc.mount(b"none", b"/", None, ctypes.c_ulong(private), None),
        libc.mount(hosts.encode(), b"/etc/hosts", None, ctypes.c_ulong(bind), None),
    ):
        if done:
            raise OSError(ctypes.get_errno(), f"a process of {name}")
    socket.sethostname(name)


class Host:
    """One of the two. What is started here runs until the end of the test at most."""

    def __init__(self, network: ShapedNetwork, number: int, folder: Path):
        self.name, self.address, self.folder = NAMES[number], network.rank_address(number), folder
        self._hosts = folder / "hosts"
        prefix = network.command_prefix(number)
        self._namespace = prefix[-1]
        self._enter = (*prefix, "unshare", "--uts", "--mount", "sh", "-c", _BEGIN, "sh")
        self.processes: list[Python] = []
        folder.mkdir()

    def knows(self, *others: Host) -> None:
        """Writes its /etc/hosts."""
        own = ["127.0.0.1 localhost", f"127.0.1.1 {self.name}"]
        lines = [*own, *(f"{other.address} {other.name}" for other in others)]
        self._hosts.write_text("\n".join(lines) + "\n")

    def start(self, *arguments: str, **environment: str) -> Python:
        """Starts Python with these arguments, in the host's folder, as the first process of a
        session.
        """
        foreign = ("RANK", "WORLD_SIZE", "LOCAL_", "MASTER_", "LASGD", "TORCHELASTIC", "GLOO_")
        own = {name: value for name, value in os.environ.items() if not name.startswith(foreign)}
        process = Python(
            *arguments,
            cwd=self.folder,
            environment=own | {"OMP_NUM_THREADS": "1"} | environment,
            out=self.folder / "said.txt",
            enter=partial(_enter, self._namespace, self.name, str(self._hosts)),
        )
        self.processes.append(process)
        return process

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        """Runs a shell script in the host's folder, and stops at the first command that fails."""
        return subprocess.run(
            [*self._enter, self.name, str(self._hosts), "sh", "-ec", script],
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
        )

    def pids(self) -> list[int]:
        """All processes that run on this host."""
        return [int(pid) for pid in _ip(f"netns pids {self._namespace}").split()]

    @property
    def said(self) -> str:
        """What its processes have printed so far."""
        return (self.folder / "said.txt").read_text(errors="replace")


class TwoHosts:
    """The hosts, and the link between them."""

    def __init__(self, network: ShapedNetwork, folder: Path):
        self._network = network
        self.hosts = [Host(network, number, folder / NAMES[number]) for number in range(2)]
        self.hosts[0].knows(self.hosts[1])
        self.hosts[1].knows(self.hosts[0])

    def cut(self) -> None:
        """Drops from now on whatever the hosts send each other; neither of them is told."""
        assert self._network._names is not None
        _run(
            "bridge",
            "-n",
            self._network._names.namespace("hub"),
            "link",
            "set",
            "dev",
            "r1",
            "state",
            "0",
        )


@contextlib.contextmanager
def two_hosts(folder: Path) -> Iterator[TwoHosts]:
    """Skips the test where namespaces cannot be made.

    Kills all that was started on the hosts at the end.
    """
    if why_not := namespaces_unavailable_reason():
        pytest.skip(f"two hosts on one machine: {why_not}")
    with ShapedNetwork([Link(125e6, 125e6)] * 2) as network:
        both = TwoHosts(network, folder)
        try:
            yield both
        finally:
            for host in both.hosts:
                for pid in host.pids():
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                for process in host.processes:
                    process.wait(LIMIT_S)

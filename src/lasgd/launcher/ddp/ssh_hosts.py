"""Starts an agent on each of the --hosts with the system's `ssh`.

The registry runs in this process, on loopback. Each SSH connection carries a tunnel to it, so no
further port needs to be open. Ranks still connect to each other directly where they can.
"""

from __future__ import annotations

import contextlib
import os
import random
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any

import msgspec

from lasgd.errors import ConfigurationError
from lasgd.launcher.ddp import ssh_agent
from lasgd.launcher.ddp.attempts import AttemptRegistry
from lasgd.launcher.ddp.job import Job
from lasgd.launcher.ddp.offers import REFUSED, Outcome
from lasgd.launcher.ddp.stopping import MAX_WAIT_S
from lasgd.launcher.ddp.worker_group import STOP_RULES, stopped
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.processes.child import describe_exit
from lasgd.launcher.processes.command_main import SHELL_SIGNAL_OFFSET
from lasgd.launcher.processes.program_command import ProgramCommand
from lasgd.launcher.processes.supervisor import GRACE_S, RankCommand, start_rank
from lasgd.network.messaging.interfaces import LOOPBACK
from lasgd.network.messaging.protocol import encode
from lasgd.system.host import host_name
from lasgd.system.output import report
from lasgd.system.terminal import read_input
from lasgd.system.timeouts import MAX_TIMEOUT_S, POLL_INTERVAL_S
from lasgd.system.user_input import trim

SSH_OPTIONS = ("-T", "-oBatchMode=yes", "-oConnectTimeout=15", "-oRemoteCommand=none")
SSH_FAILED = 255
NOT_STARTED = (1, 126, 127)
"""The exit codes of a Python without lasgd, and of a shell that cannot start that Python."""
TUNNEL_PORTS = range(10_000, 29_000)
"""No system uses these ports for outgoing connections, so a random port is almost always free."""

_MACHINE_VARIABLE = re.compile(
    r"(SSH|XDG|DBUS|SLURM|LASGD_PEER)_.*|.*_(VISIBLE_DEVICES|SOCKET_IFNAME|AFFINITY_MASK)"
    r"|HOME|HOSTNAME|USER|LOGNAME|SHELL|DISPLAY|XAUTHORITY|TMPDIR|KRB5CCNAME"
)
"""Matches the environment variables of a machine or a login, which are not sent to the hosts."""
_DESTINATION = re.compile(
    r"""
    ssh://\S+
    | (\S+@)? (                                       # the user
        [^\s:;/*\[\]{}]+                              # a name, an alias or an IPv4 address
        | \[? [\da-fA-F]* : [\da-fA-F]* : [\w:.%-]* \]?  # an IPv6 address
    )
    """,
    re.VERBOSE,
)
"""Matches what ssh takes for one host."""
_TERMINAL_CODE = re.compile(r"\x1b\[[\d;?]*[A-Za-z]")


def parse_hosts(text: str | None) -> list[str]:
    """Returns the names in the value of --hosts. Raises ConfigurationError."""
    if text is None:
        return []
    hosts = [trim(name) for name in text.split(",")]
    for name in hosts:
        if len(name.split()) != 1 or not _DESTINATION.fullmatch(name):
            raise ConfigurationError(
                "--hosts should be names with commas between them, as in node01,user@node02, but "
                f"has {name!r}. Write out every host. The number of processes belongs in --ranks, "
                "and a port in ssh://HOST:PORT or ~/.ssh/config"
            )
    if not all(map(_is_local, hosts)) and not shutil.which("ssh"):
        raise ConfigurationError("--hosts needs the command ssh. Install OpenSSH's client")
    return hosts


def wait_ended(
    names: Sequence[str], job: Job, invitation: Invitation, registry: AttemptRegistry
) -> Outcome:
    """Runs `job` on the hosts `names`, and returns the outcome. The first host has rank 0.

    `invitation` has the address and the secret of `registry`.
    """
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lasgd-")))
        hosts = []
        for name, ticket in zip(names, registry.tickets, strict=True):
            hosts.append(_Host(name, len(hosts), ticket, job, invitation, folder))
            stack.callback(hosts[-1].close)
        while registry.outcome is None:
            try:
                for host in hosts:
                    if failure := host.poll():
                        registry.stop(failure)
                time.sleep(POLL_INTERVAL_S)
            except SystemExit as request:
                registry.stop(stopped(request.args[0] - SHELL_SIGNAL_OFFSET, host_name()))
        # Hosts that miss the outcome end their ranks when the tunnel closes, or after the timeout.
        exit_s = MAX_WAIT_S + max(STOP_RULES.grace_s, job.shutdown_timeout_s or 0) + GRACE_S
        if job.sync and registry.outcome == Outcome():
            exit_s = MAX_TIMEOUT_S  # the agents copy the last checkpoint, and notice a lost host
        for position in registry.wait_informed():
            with contextlib.suppress(subprocess.TimeoutExpired):
                hosts[position].process.wait(exit_s)
    return registry.outcome


class _Host:
    """The connection to one agent. The first host has the terminal's input and output."""

    def __init__(
        self, name: str, position: int, ticket: str, job: Job, invitation: Invitation, folder: Path
    ):
        self._name = name
        self._log = folder / f"{position}.log"  # the messages of ssh itself
        self._tunnel: list[str] = []
        words = [sys.executable, "-P", "-m", ssh_agent.__name__]
        if not _is_local(name):
            address = f"{LOOPBACK}:{random.choice(TUNNEL_PORTS)}"
            self._tunnel = ["-R", f"{address}:{invitation.address}", "--", name]
            invitation = invitation._replace(address=address)
            remote = ["exec", _quote_path(Path(sys.executable)), *words[1:]]
            words = ["ssh", *SSH_OPTIONS, "-E", str(self._log), *self._tunnel, *remote]

        streams = {"stdin": subprocess.PIPE}
        if position > 0:
            streams |= {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        argv = ProgramCommand(words).argv(is_elastic=False)
        self.process = start_rank(RankCommand(argv, {}, folder / "error", None, streams))
        request = ssh_agent.Request(
            invitation.encode(),
            ticket,
            position == 0,
            name,
            home=str(Path.home()),
            folder=os.getcwd(),
            environment=_shared_environment(),
            job=msgspec.to_builtins(job),
        )
        threading.Thread(target=_write, args=(self.process.stdin, request), daemon=True).start()
        self._reader = threading.Thread(target=self._print_output, daemon=True)
        self._reader.start()

    def poll(self) -> Outcome | None:
        """Returns why the run cannot continue, if the agent or its connection has ended."""
        code = self.process.poll()
        name = self._name
        if code is None:
            return None
        if code == ssh_agent.EXPLAINED:
            return Outcome(REFUSED)
        if code in NOT_STARTED:
            remedy = "Install it there in a Python environment at that path"
            return Outcome(REFUSED, f"{name} cannot start lasgd with {sys.executable}. {remedy}")
        if code != SSH_FAILED:
            return Outcome(1, f"the connection to {name} has ended: it {describe_exit(code)}")
        log = self._log.read_text(encoding="utf-8", errors="replace")
        reason = log.strip().rpartition("\n")[2].rstrip(".") or "it was closed"
        return Outcome(
            1,
            f"the SSH connection to {name} has failed ({reason}). Check that `ssh {name}` works "
            f"without a question or a password, for which `ssh-copy-id {name}` installs your key",
        )

    def close(self) -> None:
        """Ends the connection and its tunnel."""
        self.process.wait_killed()
        self._reader.join(1.0)
        if self._tunnel:  # a shared connection (ControlMaster) would keep the tunnel
            with contextlib.suppress(subprocess.TimeoutExpired):
                cancel = ["ssh", "-O", "cancel", *self._tunnel]
                subprocess.run(cancel, input=b"", capture_output=True, timeout=2)

    def _print_output(self) -> None:
        for line in self.process.stdout or ():
            # Of a progress bar, only the final state is shown.
            text = line.decode(errors="replace").rstrip().rpartition("\r")[2]
            if text := _TERMINAL_CODE.sub("", text):
                report(text, prefix=f"[{self._name}]")


def _write(pipe: IO[Any], request: ssh_agent.Request) -> None:
    with contextlib.suppress(OSError), pipe:
        pipe.write(encode(request) + b"\n")
        pipe.flush()
        for content in read_input() if request.is_first else ():
            pipe.write(content)
            pipe.flush()


def _shared_environment() -> dict[str, str]:
    items = os.environ.items()
    return {name: value for name, value in items if not _MACHINE_VARIABLE.fullmatch(name)}


def _is_local(name: str) -> bool:
    return name.lower() in ("localhost", host_name().lower())


def _quote_path(path: Path) -> str:
    """Returns `path` for the shell of a host whose home folder may differ from the local one."""
    if path.is_relative_to(Path.home()):
        return "~/" + shlex.quote(path.relative_to(Path.home()).as_posix())
    return shlex.quote(str(path))

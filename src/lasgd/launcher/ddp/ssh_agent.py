"""The entry point on each of the --hosts. The first line of its input is a `Request`."""

from __future__ import annotations

import json
import os
import re
import sys
from typing import Any, NamedTuple

import msgspec

from lasgd.errors import ConfigurationError, LasgdError
from lasgd.launcher.ddp.job import Job, JobRunner, exit_on_signal
from lasgd.launcher.network.invitation import Invitation
from lasgd.launcher.network.listener import default_address
from lasgd.network.messaging.interfaces import configured_interface
from lasgd.network.messaging.protocol import check_protocol
from lasgd.system.host import raise_open_file_limit
from lasgd.system.interrupts import signal_handler
from lasgd.system.output import fail_safe_output, print_error
from lasgd.system.signals import STOP_SIGNALS

EXPLAINED = 3
"""The exit code of an agent that has printed why it cannot take part."""


class Request(NamedTuple):
    """The job and environment for one host. It contains the secret, so it is sent through stdin."""

    invitation: str
    ticket: str
    is_first: bool
    name: str
    home: str
    """The user's home folder on the launcher's machine. This host substitutes its own."""
    folder: str
    environment: dict[str, str]
    job: Any


def main() -> int:
    """Runs the agent. The launcher prints the outcome, so a failed run also returns 0."""
    # Without a buffer, the rest of the input is left for rank 0.
    with open(0, "rb", buffering=0, closefd=False) as stream:
        request = Request(*json.loads(stream.readline()))
    raise_open_file_limit()
    with fail_safe_output(), signal_handler(exit_on_signal, STOP_SIGNALS):
        try:
            _run(request)
            return 0
        except ConnectionError:
            problem = (
                "the SSH tunnel to the launcher is closed. Allow TCP forwarding in sshd, or use "
                "--machines and --join"
            )
        except (LasgdError, OSError) as error:
            problem = error
        print_error(f"lasgd: on {request.name}, {problem}")
    return EXPLAINED


def _run(request: Request) -> None:
    invitation = Invitation.read(request.invitation)
    check_protocol(invitation.version, "the launcher")

    def localize(text: str) -> str:
        return re.sub(rf"(?<![^:=]){re.escape(request.home)}(?![^:/])", lambda _: home, text)

    home = os.path.expanduser("~")
    folder = localize(request.folder)
    if not os.path.isdir(folder):
        raise ConfigurationError(f"the folder {folder} does not exist. Copy your project there")
    os.chdir(folder)
    own_path = os.environ.get("PATH", "")
    os.environ.update({name: localize(value) for name, value in request.environment.items()})
    os.environ["PATH"] = os.pathsep.join([os.environ.get("PATH", ""), own_path])
    os.environ["PWD"] = folder

    # The address at which SSH has reached this host is the most likely to work for its peers.
    connection = os.environ.get("SSH_CONNECTION", "").split()
    has_ipv4 = len(connection) > 2 and "." in connection[2]
    address = connection[2] if has_ipv4 and not configured_interface() else default_address()
    job = msgspec.convert(request.job, Job)
    job = job._replace(sync=job.sync and localize(job.sync))
    runner = JobRunner(
        job,
        invitation,
        request.ticket,
        ssh_name=request.name,
        address=address,
        is_quiet=not request.is_first,  # all hosts print to one terminal
    )
    runner.wait_ended()


if __name__ == "__main__":
    sys.exit(main())

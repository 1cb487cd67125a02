"""The `lasgd lighthouse` command, which runs the rendezvous and membership server of an elastic run."""

from __future__ import annotations

import shlex
import sys
import tempfile
import time
from typing import Annotated

from lasgd.commands.option_groups import FLATTEN
from lasgd.launcher.lighthouse import POLL_INTERVAL_S, Lighthouse, LighthouseOptions
from lasgd.launcher.processes.safe_output import print_line
from lasgd.library.common.errors import LasgdError
from lasgd.library.common.signals import raise_on_sigint
from lasgd.library.communication.network.secret import Secret

HELP = (
    "Run the rendezvous server of a multi-host run on a machine that does not train.\n\nStart it "
    "on a host that all others can reach. It prints an invitation, and exits when the run ends. "
    "Training continues if it fails; repeat the command in the same folder, and the invitation "
    "works again."
)


def lighthouse(
    *, options: Annotated[LighthouseOptions | None, FLATTEN] = None, ranks: int = 1
) -> int:
    """Runs `lasgd lighthouse` and returns its exit code.

    Args:
        ranks: Number of ranks to wait for, at most 30 seconds, before the run starts.
    """
    command = "lasgd run --join {} train.py    # or: lasgd train --join ..."
    with (
        raise_on_sigint(),
        Lighthouse(options or LighthouseOptions(), command, ranks=ranks) as server,
    ):
        try:
            while (
                not server.service.has_ended or server.service.present or server.machines.is_needed
            ):
                server.report()
                time.sleep(POLL_INTERVAL_S)
        except KeyboardInterrupt:
            return 0
    if failure := server.machines.status.failure:
        raise LasgdError(failure)
    print_line("the run has ended")
    return 0


def print_remote_command(command: str, secret: Secret) -> None:
    """Prints a command for the user to run on other hosts, and how to pass `secret` to it.

    A secret from the environment is never printed. A generated one is printed only to a terminal.
    Otherwise it is written to a file with mode 0600, which keeps it out of logs.
    """
    if secret == Secret.from_environment():
        print_line(f"Run on each host, with the same LASGD_SECRET:\n\n    {command}\n")
    elif sys.stdout is not None and sys.stdout.isatty():
        print_line(f"Run on each host:\n\n    {secret.shell_prefix()}{command}\n")
    else:
        with tempfile.NamedTemporaryFile("w", prefix="lasgd-secret-", delete=False) as file:
            file.write(secret.environment()["LASGD_SECRET"])
        print_line(f"Copy the generated secret in {file.name} to each host, and run there:\n")
        print_line(f"    LASGD_SECRET_FILE={shlex.quote(file.name)} {command}\n")

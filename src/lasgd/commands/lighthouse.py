"""The `lasgd lighthouse` command, which runs the rendezvous server of an elastic run."""

from __future__ import annotations

import time
from typing import Annotated

from lasgd.commands.options import FLATTEN
from lasgd.errors import LasgdError
from lasgd.launcher.elastic.hosting import Lighthouse
from lasgd.launcher.network.listener import LighthouseOptions
from lasgd.system.interrupts import raise_on_sigint
from lasgd.system.output import print_line
from lasgd.system.timeouts import POLL_INTERVAL_S

HELP = (
    "Run the rendezvous server of a multi-host run on a machine that does not train.\n\nStart it "
    "on a host that all others can reach. It prints an invitation, and exits when the run ends. "
    "Training continues if the server fails; repeat the command in the same folder, and the "
    "invitation works again."
)


def lighthouse(
    *, options: Annotated[LighthouseOptions | None, FLATTEN] = None, ranks: int = 1
) -> int:
    """Runs `lasgd lighthouse` and returns its exit code.

    Args:
        ranks: Number of ranks to wait for, at most 30 seconds, before the run starts.
    """
    command = "lasgd run --elastic --join {} train.py    # or: lasgd train --join ..."
    with (
        raise_on_sigint(),
        Lighthouse(options or LighthouseOptions(), command, ranks=ranks) as server,
    ):
        try:
            while not server.service.has_ended or server.is_needed:
                server.report()
                time.sleep(POLL_INTERVAL_S)
        except KeyboardInterrupt:
            return 0
    status = server.machines.status
    if status.exit_code:
        raise LasgdError(status.summary)
    print_line("the run has ended")
    return 0

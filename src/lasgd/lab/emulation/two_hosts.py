"""Keeps two emulated hosts while a command runs, for examples/launch/slow_link.sh.

    python -m lasgd.lab.emulation.two_hosts MBIT ROUND_TRIP_MS COMMAND [ARGUMENTS]

The command gets the words that run a program on each host, and the address of the first.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys

from lasgd.errors import ConfigurationError
from lasgd.lab.emulation.cluster.spec import parse_link
from lasgd.lab.emulation.network_namespaces import ShapedNetwork, namespaces_unavailable_reason


def main(mbit: str, round_trip_ms: str, *command: str) -> int:
    """Returns the exit code of the command. Raises ConfigurationError."""
    links = [parse_link(f"{mbit}mbit,latency={int(round_trip_ms) / 2}ms")] * 2
    if reason := namespaces_unavailable_reason(links):
        raise ConfigurationError(reason)
    signal.signal(signal.SIGINT, lambda *_: None)  # the command needs its link to end in order
    with ShapedNetwork(links) as network:
        variables = {
            "LASGD_ON_FIRST": " ".join(network.command_prefix(0)),
            "LASGD_ON_SECOND": " ".join(network.command_prefix(1)),
            "LASGD_FIRST_ADDRESS": network.rank_address(0),
        }
        return subprocess.call(command, env=os.environ | network.environment(0) | variables)


if __name__ == "__main__":
    try:
        sys.exit(main(*sys.argv[1:]))
    except ConfigurationError as error:
        sys.exit(f"lasgd: the link cannot be emulated: {error}")

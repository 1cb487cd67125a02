"""Allocates TCP ports for servers that the tests start later."""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import tempfile
from pathlib import Path

PORTS = range(12_000, 29_000)


def free_port() -> int:
    """Returns a port that stays free until the caller binds it.

    The kernel may give a port that it has chosen to any other socket in the meantime. These ports
    are below its range, and all test processes take them in turn from a shared counter.
    """
    with open(Path(tempfile.gettempdir()) / f"lasgd-tests-ports-{os.getuid()}", "ab") as counter:
        fcntl.flock(counter, fcntl.LOCK_EX)
        for _ in PORTS:
            counter.write(b".")
            counter.flush()
            port = PORTS[os.fstat(counter.fileno()).st_size % len(PORTS)]
            with contextlib.suppress(OSError), socket.socket() as probe:
                probe.bind(("", port))
                return port
    raise OSError(f"no port in {PORTS} is free")

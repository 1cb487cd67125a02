"""Allocates TCP ports for servers that the tests start later."""

import contextlib
import getpass
import os
import socket
import tempfile
from pathlib import Path

import filelock

PORTS = range(12_000, 29_000)


def free_port() -> int:
    """Returns a port that stays free until the caller binds it.

    The kernel may give a port that it has chosen to any other socket in the meantime. These ports
    are below its range, and all test processes take them in turn from a shared counter.
    """
    path = Path(tempfile.gettempdir(), f"lasgd-tests-ports-{getpass.getuser()}")
    with filelock.FileLock(f"{path}.lock"), open(path, "ab") as counter:
        for _ in PORTS:
            counter.write(b".")
            counter.flush()
            port = PORTS[os.fstat(counter.fileno()).st_size % len(PORTS)]
            with contextlib.suppress(OSError), socket.socket() as probe:
                probe.bind(("", port))
                return port
    raise OSError(f"no port in {PORTS} is free")

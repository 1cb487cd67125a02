"""Identifies the processes that share a loopback interface, and so need no encryption."""

from __future__ import annotations

import contextlib
import hashlib
import os
import socket
import tempfile
from pathlib import Path

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
NETWORK_NAMESPACE = Path("/proc/self/ns/net")


def machine_id(ip_address: str) -> str:
    """Returns an ID that is equal for processes with one machine, network namespace and address.

    Its basis is a random value, because host names and addresses behind NAT repeat. A cloned disk
    or a restored snapshot can repeat that value too, so the address is part of the ID. Ranks with
    equal IDs thus have equal addresses, and then Gloo connects over loopback. If they are on
    different machines after all, they fail to connect, but they never send unencrypted data over a
    network.
    """
    parts = [_random_value(), socket.gethostname(), ip_address]
    return hashlib.blake2b(" ".join(parts).encode(errors="replace"), digest_size=8).hexdigest()


def _random_value() -> str:
    # Linux draws a value at each boot, which its containers share
    with contextlib.suppress(OSError):
        return BOOT_ID.read_text() + os.readlink(NETWORK_NAMESPACE)
    with contextlib.suppress(OSError, ValueError):
        # Not in the home folder, which machines often share.
        return _stored_value(Path(tempfile.gettempdir(), "lasgd-machine-id"))
    # this process counts as a machine of its own, so its traffic is encrypted
    return os.urandom(16).hex()


def _stored_value(folder: Path) -> str:
    """Returns the name of the only entry of `folder`, which the first caller chooses at random."""
    if not folder.exists():
        with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
            draft = Path(scratch, "draft")
            (draft / os.urandom(16).hex()).mkdir(parents=True)
            # renaming is atomic, and fails if another process was first
            with contextlib.suppress(OSError):
                draft.rename(folder)
    [name] = os.listdir(folder)
    return name

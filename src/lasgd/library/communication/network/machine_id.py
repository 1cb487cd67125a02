"""Identifies the processes that share a loopback interface, and so need no encryption."""

from __future__ import annotations

import hashlib
import os
import socket

from lasgd.library.system import host


def machine_id(ip_address: str) -> str:
    """Returns an ID that is equal for processes with one machine, network namespace and address.

    Its basis is a random value, because host names and addresses behind NAT repeat. A cloned disk
    or a restored snapshot can repeat that value too, so the address is part of the ID. Ranks with
    equal IDs thus have equal addresses, and then Gloo connects over loopback. If they are on
    different machines after all, they fail to connect, but they never send unencrypted data over a
    network.

    On a system without such a value, every call returns another ID, so all traffic is encrypted.
    """
    random_value = host.loopback_id() or os.urandom(16).hex()
    parts = [random_value, socket.gethostname(), ip_address]
    return hashlib.blake2b(" ".join(parts).encode(errors="replace"), digest_size=8).hexdigest()

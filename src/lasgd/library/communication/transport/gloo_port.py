"""Creates Gloo devices and blocks their listening ports once all ranks have connected (Linux only).

Gloo accepts and keeps unauthenticated connections for as long as its process group exists. A few
hundred of them exhaust the file descriptors, and Gloo then aborts the process.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from lasgd.library.system import listeners

_creation_lock = threading.Lock()


def listen(address: str, retries: int = 3) -> tuple[Any, Callable[[], None]]:
    """Creates a Gloo device on `address`.

    Returns the device and a function that blocks new connections to its port, or logs a warning if
    it cannot.
    """
    # Gloo does not expose its sockets, so they are identified as the listeners that appear during
    # this block.
    with _creation_lock:
        existing = listeners.find_listeners()
        device = dist.ProcessGroupGloo.create_device(hostname=address)
        opened = listeners.find_listeners().items() - existing.items()
    # Another thread has opened a port at the same time, and that one must not be blocked.
    if len(opened) > 1 and retries:
        return listen(address, retries - 1)

    def block_ports() -> None:
        try:
            if len(opened) != 1 and listeners.CAN_BLOCK:
                raise OSError(f"found {len(opened)} new listening sockets, expected one")
            for descriptor, _ in opened:
                with listeners.borrow(descriptor) as listener:
                    listeners.block_connections(listener)
        except OSError as error:
            logging.getLogger("lasgd").warning(
                f"Gloo's ports stay open to any client ({error}); use a firewall"
            )

    return device, block_ports

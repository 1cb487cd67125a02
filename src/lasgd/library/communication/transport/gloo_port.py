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


def listen(
    address: str | None, interfaces: list[str], count: int = 1, retries: int = 3
) -> tuple[list[Any], Callable[[], None]]:
    """Creates `count` Gloo devices on `address` or, if it is None, on each of the `interfaces`.

    Returns the devices and a function that blocks new connections to their ports, or logs a warning
    if it cannot.
    """
    if address is None:
        bindings = [{"interface": name} for name in interfaces]
    else:
        bindings = [{"hostname": address}]
    # Gloo does not expose its sockets, so they are identified as the listeners that appear during
    # this block.
    with _creation_lock:
        existing = listeners.find_listeners()
        devices = []
        for binding in bindings:
            devices += [dist.ProcessGroupGloo.create_device(**binding) for _ in range(count)]
        opened = listeners.find_listeners().items() - existing.items()
    # Another thread has opened a port at the same time, and that one must not be blocked.
    if len(opened) > len(devices) and retries:
        return listen(address, interfaces, count, retries - 1)

    def block_ports() -> None:
        try:
            if len(opened) != len(devices) and listeners.CAN_BLOCK:
                raise OSError(f"found {len(opened)} new listening sockets, expected {len(devices)}")
            for descriptor, _ in opened:
                with listeners.borrow(descriptor) as listener:
                    listeners.block_connections(listener)
        except OSError as error:
            logging.getLogger("lasgd").warning(
                f"Gloo's ports stay open to any client ({error}); use a firewall"
            )

    return devices, block_ports

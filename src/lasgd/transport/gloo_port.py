"""The port at which Gloo listens, and how it is shut once all ranks have connected.

Gloo lets everybody connect, for as long as its group exists, and keeps every connection: a few hundred of them take all
of a process's files, and then Gloo ends the process.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from lasgd.network import sockets as port

_making = threading.Lock()


def listen(address: str | None, interfaces: list[str], each: int = 1) -> tuple[list[Any], Callable[[], None]]:
    """Gloo's devices, which listen at the address or else on the interfaces, and a function that shuts their ports.

    There are `each` devices for the address, or for each interface.
    """
    with _making:  # or a port of another thread's device would be taken for one of these
        before = port.find_listeners()
        places = [{"interface": name} for name in interfaces] if address is None else [{"hostname": address}]
        devices = [dist.ProcessGroupGloo.create_device(**place) for place in places for _ in range(each)]
        made = port.find_listeners().items() - before.items()

    def shut() -> None:
        if len(made) == len(devices):  # else somebody else has begun to listen meanwhile, and nobody knows who
            for number, place in made:
                _shut(number, place)

    return devices, shut


def _shut(number: int, place: tuple) -> None:
    with contextlib.suppress(OSError), port.borrow(number) as listener:
        if listener.getsockname() == place:
            port.block_connections(listener)

"""Which ranks cannot connect to each other, though all reach the store. Asked before Gloo connects them.

Gloo must not find out by itself: it takes long, and if a connection is made when nobody waits for it any more, the
process crashes.
"""

from __future__ import annotations

import errno
import json
import selectors
import socket
import time
from collections.abc import Callable, Sequence

CONNECT_S = 2.5
"""Longest wait for a connection. The system sends what is lost again after a second."""


def wait_unreachable_pairs(
    exchange: Callable[[str, bytes], list[bytes]], rank: int, address: str
) -> list[tuple[int, int]]:
    """The pairs of ranks of which one cannot connect to the other; the same on all ranks, which all call this.

    `exchange` takes a topic and a value, and returns every rank's value. The others reach this rank at `address`.
    """
    with socket.create_server((address, 0), family=_family(address), backlog=1024) as port:
        places = exchange("open", f"{address} {port.getsockname()[1]}".encode())
        told = exchange("unreached", json.dumps(_unreached(places, rank)).encode())
    return sorted({(min(one, other), max(one, other)) for one, text in enumerate(told) for other in json.loads(text)})


def _unreached(places: Sequence[bytes], rank: int) -> list[int]:
    end_s, left = time.monotonic() + CONNECT_S, {other for other in range(len(places)) if other != rank}
    with selectors.DefaultSelector() as selector:
        for other in left:
            host, port = places[other].decode().split()
            visitor = socket.socket(_family(host), socket.SOCK_STREAM)
            visitor.setblocking(False)
            if visitor.connect_ex((host, int(port))) in (0, errno.EINPROGRESS):
                selector.register(visitor, selectors.EVENT_WRITE, other)
            else:  # there is no way to that host
                visitor.close()
        waiting = {key.data for key in selector.get_map().values()}
        while waiting and (ready := selector.select(max(0.0, end_s - time.monotonic()))):
            for key, _ in ready:
                assert isinstance(key.fileobj, socket.socket)
                waiting.remove(key.data)
                if not key.fileobj.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    left.remove(key.data)
                selector.unregister(key.fileobj)
                key.fileobj.close()
        for key in list(selector.get_map().values()):
            assert isinstance(key.fileobj, socket.socket)
            key.fileobj.close()
    return sorted(left)


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET

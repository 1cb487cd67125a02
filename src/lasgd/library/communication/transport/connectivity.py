"""Checks that every pair of ranks can open a TCP connection, before Gloo tries to connect them.

Gloo itself takes a long time to detect an unreachable peer, and it crashes the process if a
connection completes after the wait for it has timed out.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import selectors
import socket
import time
from collections.abc import Callable, Sequence

from lasgd.library.common.protocol import Address, Rank, decode_all, encode, require
from lasgd.library.communication.network.sockets import format_address, parse_address

CONNECT_TIMEOUT_S = 2.5
"""Timeout of a connection attempt. It allows for the kernel's retransmission of a lost packet after
one second."""


def wait_unreachable_pairs(
    exchange: Callable[[str, bytes], list[bytes]], rank: int, address: str
) -> list[tuple[int, int]]:
    """Returns the pairs of ranks that cannot connect to each other. This is a collective call.

    `exchange(topic, value)` all-gathers a value through the store. `address` is this rank's IP
    address.
    """
    with socket.create_server((address, 0), family=_family(address), backlog=1024) as listener:
        payloads = exchange("open", encode(format_address(address, listener.getsockname()[1])))
        ranks = range(len(payloads))
        endpoints = decode_all(payloads, ranks, "its address", schema=Address)
        # This exchange also keeps the listener open until all ranks have probed it. Nothing needs
        # to accept the connections, because the kernel completes them.
        payloads = exchange("unreached", encode(_probe_peers(endpoints, rank)))
    reports = decode_all(payloads, ranks, "unreachable ranks", schema=list[Rank])
    pairs = set()
    for source, peers in enumerate(reports):
        require(
            all(peer in ranks for peer in peers),
            f"rank {source}",
            "unreachable ranks",
            "one does not exist",
        )
        pairs |= {(min(source, peer), max(source, peer)) for peer in peers}
    return sorted(pairs)


def _probe_peers(endpoints: Sequence[str], rank: int) -> list[int]:
    """Connects to all other ranks concurrently, and returns those that fail or time out."""
    deadline_s = time.perf_counter() + CONNECT_TIMEOUT_S
    unreachable = set(range(len(endpoints))) - {rank}
    with selectors.DefaultSelector() as selector, contextlib.ExitStack() as stack:
        for peer in unreachable:
            host, port = parse_address(endpoints[peer])
            probe = stack.enter_context(socket.socket(_family(host), socket.SOCK_STREAM))
            probe.setblocking(False)
            # a peer without a valid IP address stays unreachable
            with contextlib.suppress(OSError, ValueError):
                status = probe.connect_ex((str(ipaddress.ip_address(host)), port))
                if status in (0, errno.EINPROGRESS, errno.EWOULDBLOCK):
                    selector.register(probe, selectors.EVENT_WRITE, (peer, probe))
        while selector.get_map():
            ready = selector.select(max(0.0, deadline_s - time.perf_counter()))
            if not ready:
                break
            for key, _ in ready:
                peer, probe = key.data
                selector.unregister(probe)
                if not probe.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    unreachable.remove(peer)
    return sorted(unreachable)


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET

"""The transport within a host or cluster, which runs PyTorch's Gloo backend on CPU memory.

Each transport has its own Gloo process group and key prefix in the store. Gloo matches collectives
by their order, so the background thread must never share a process group with the user's code.
"""

from __future__ import annotations

import functools
import logging
import os
import secrets
import time
from collections.abc import Callable
from typing import Annotated, Any

import torch
import torch.distributed as dist
from msgspec import Meta
from torch import Tensor

from lasgd.library.common.errors import PeerError
from lasgd.library.common.protocol import Label, PositiveCount, decode_all, decode_text, encode
from lasgd.library.communication.network import interfaces
from lasgd.library.communication.network.messenger import Contact, LinkStatus, Messenger
from lasgd.library.communication.network.secret import Secret
from lasgd.library.communication.network.store import Store
from lasgd.library.communication.transport.base import P2PTransport, Rows, TransportOptions
from lasgd.library.communication.transport.connectivity import wait_unreachable_pairs
from lasgd.library.communication.transport.cost import ring_bytes_sent
from lasgd.library.communication.transport.gloo_process_group import (
    GlooDDPProcessGroup,
    GlooProcessGroup,
    connections_per_peer,
    first_line,
    megabytes,
    with_timeout,
)
from lasgd.library.communication.transport.store_exchange import StoreExchange
from lasgd.library.communication.transport.zmq_p2p import ZmqP2PTransport
from lasgd.library.system.cpu_cores import usable_cores

MAX_CONNECT_ATTEMPTS = 5
"""How often the ranks try to connect when an unauthenticated client takes a peer's connection."""
AUTHENTICATION_TIMEOUT_S = 10.0

_Key = Annotated[str, Meta(pattern=r"\A[0-9a-f]{32}\Z")]


class GlooTransport:
    """Implements `Transport` with a dedicated Gloo process group.

    The class itself is a `TransportFactory`.
    """

    def __init__(
        self,
        store: Store,
        rank: int,
        world_size: int,
        timeout_s: float,
        options: TransportOptions | None = None,
        registered: StoreExchange | None = None,
    ):
        """Connects to all other ranks.

        Pass `registered` if this rank has already registered in the store. Raises PeerError, or
        ConfigurationError if the ranks or their world sizes conflict.
        """
        options = options or TransportOptions()
        self.rank = rank
        self.world_size = world_size
        exchange = registered or StoreExchange(store, rank, world_size, options)
        self.failure_reports = exchange.failure_reports
        self.wait_exchange = exchange.wait_exchange
        self.publish = exchange.publish
        self.address = interfaces.LOOPBACK
        """The IP address at which the other ranks reach this one."""
        self.is_local = True
        """Whether all ranks are connected over loopback."""
        self._store = store
        self._torch_stores: list[dist.Store] = []
        self._context = f"rank {rank} of {world_size}"
        self._bytes_sent = 0
        self._num_connections = 1
        self._has_left = False
        self._gradient_group: GlooDDPProcessGroup | None = None
        with exchange.reporting_errors():
            if registered is None:
                exchange.wait_registered(timeout_s)
            if world_size > 1:
                self._wait_addresses(options, timeout_s)
                if options.fail_fast:
                    self._wait_connectivity(timeout_s)
            self._process_group = self._wait_process_group("gloo", timeout_s)

    def _wait_addresses(self, options: TransportOptions, timeout_s: float) -> None:
        """Exchanges addresses, keys and core counts, and chooses the address to listen on."""
        interface = interfaces.configured_interface()
        local = interfaces.local_address(
            options.route_to or os.environ.get("MASTER_ADDR", ""), interface
        )
        payload = encode([local, secrets.token_hex(16), options.cores or usable_cores()])
        payloads = self.wait_exchange("joined", payload, timeout_s)
        rows = decode_all(
            payloads,
            range(self.world_size),
            "its address",
            schema=tuple[Label, _Key, PositiveCount],
        )
        hosts, keys, cores = zip(*rows, strict=True)
        self._keys = [bytes.fromhex(key) for key in keys]
        self.is_local = all(map(interfaces.is_loopback, hosts))
        self._num_connections = connections_per_peer(hosts, list(cores))
        if interface:
            self.address = local
        else:
            self.address = interfaces.advertised_address(local, hosts)
        if len(set(hosts)) > 1:
            summary = self._wait_address_summary(timeout_s)
            if self.rank == 0 and not interface:
                logging.getLogger("lasgd").warning(f"the ranks run on several hosts: {summary}")

    def _wait_address_summary(self, timeout_s: float) -> str:
        """Returns the address and the interface of every rank, for a log line. Collective."""
        interface = interfaces.interface_of(self.address) or "unknown interface"
        label = f"{self.address} ({interface})"
        payloads = self.wait_exchange("address", label.encode(), timeout_s)
        return interfaces.format_rank_addresses([decode_text(payload) for payload in payloads])

    def _wait_connectivity(self, timeout_s: float) -> None:
        """Raises PeerError on all ranks if any two of them cannot connect. Collective."""
        exchange = functools.partial(self.wait_exchange, timeout_s=timeout_s)
        pairs = wait_unreachable_pairs(exchange, self.rank, self.address)
        if not pairs:
            return
        peers = []
        for first, second in pairs:
            if first == self.rank:
                peers.append(second)
            elif second == self.rank:
                peers.append(first)
        summary = ", ".join(f"{first} and {second}" for first, second in pairs)
        error = PeerError(f"{self._context}: ranks cannot connect to each other: {summary}")
        error.unreachable_ranks = tuple(peers)
        raise error

    def _wait_process_group(self, name: str, timeout_s: float) -> GlooProcessGroup:
        """Creates a Gloo process group, and retries if a connection belongs to an unknown client.

        Gloo does not authenticate, so any client that reaches its port first can take a rank's
        place.
        """
        address = None if interfaces.configured_interface() else self.address
        for attempt in range(MAX_CONNECT_ATTEMPTS):
            store = self._torch_store(f"{name}/{attempt}")
            try:
                group = GlooProcessGroup(
                    store,
                    self.rank,
                    self.world_size,
                    timeout_s,
                    self.failure_reports,
                    address,
                    self._num_connections,
                )
            except (RuntimeError, TimeoutError) as error:
                raise PeerError(
                    f"{self._context}: no Gloo connection to the other ranks: {first_line(error)}. "
                    f"{self.failure_reports.diagnose()} Ranks on several hosts must reach each "
                    "other; GLOO_SOCKET_IFNAME names the interface to use"
                ) from error
            if self.world_size == 1:
                return group
            is_authentic = group.authenticate_peers(
                self._keys, self.rank, min(timeout_s, AUTHENTICATION_TIMEOUT_S)
            )
            # All ranks must try again together, so they share their verdicts through the store.
            verdict = b"1" if is_authentic else b""
            verdicts = self.wait_exchange(f"authenticated/{name}/{attempt}", verdict, timeout_s)
            if all(verdicts):
                return group
            group.leave()
        raise PeerError(
            f"{self._context}: a client without this run's secret connected instead of a rank, "
            f"{MAX_CONNECT_ATTEMPTS} times. See docs/security.md"
        )

    def _torch_store(self, prefix: str) -> dist.Store:
        """Returns a part of the store for torch, which stays valid as long as this transport."""
        from lasgd.library.communication.transport.torch_store import TorchStore

        self._torch_stores.append(TorchStore(prefix, self._store))
        return self._torch_stores[-1]

    def wait_all_reduce(
        self, header: Tensor, vector: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """Sums the status header and the vector over all ranks, in place.

        Returns the completion time of each.
        """
        if vector.numel():
            chunks = self._process_group.split(vector)
            operation = f"all-reduce of {megabytes(vector)}"
        else:
            chunks = ()
            operation = "all-reduce of a header"
        options = with_timeout(dist.AllreduceOptions(), timeout_s)

        def start(gloo: Any) -> list[dist.Work]:
            works = [self._start_header(gloo, header, timeout_s)]
            for chunk in chunks:
                works.append(gloo.allreduce([chunk], options))
            return works

        times_s = self._wait_collectives(start, operation, timeout_s)
        self._bytes_sent += ring_bytes_sent(vector.nbytes + header.nbytes, self.world_size)
        return times_s[0], times_s[-1]

    def wait_all_to_all(
        self, header: Tensor, chunks: Rows, received: Rows, timeout_s: float
    ) -> tuple[float, float]:
        """Sends one chunk to each rank, receives one from each, and sums the status header."""
        header_s, arrived_s = self._wait_rows(header, chunks, received, timeout_s)
        self._bytes_sent += ring_bytes_sent(header.nbytes, self.world_size)
        return header_s, arrived_s

    def _wait_rows(
        self, header: Tensor | None, chunks: Rows, received: Rows, timeout_s: float
    ) -> list[float]:
        """Runs an all-to-all. Gloo needs contiguous buffers, so lists of rows are copied."""
        options = with_timeout(dist.AllToAllOptions(), timeout_s)
        output, output_sizes = _flatten(received)
        sent, sent_sizes = _flatten(chunks)

        def start(gloo: Any) -> list[dist.Work]:
            works = []
            if header is not None:
                works.append(self._start_header(gloo, header, timeout_s))
            works.append(gloo.alltoall_base(output, sent, output_sizes, sent_sizes, options))
            return works

        times_s = self._wait_collectives(start, f"all-to-all of {megabytes(sent)}", timeout_s)
        if output_sizes:  # `output` is a copy
            torch._foreach_copy_(list(received), output.split(output_sizes))
        self._bytes_sent += sent.nbytes - chunks[self.rank].nbytes
        return times_s

    def _start_header(self, gloo: Any, header: Tensor, timeout_s: float) -> dist.Work:
        """Starts summing the header, which has one row of status values per rank, over all ranks.

        If each rank fills only its own row, an all-to-all computes the sum in one step instead of
        2(n-1).
        """
        if header.dim() != 2 or len(header) != self.world_size:
            return gloo.allreduce([header], with_timeout(dist.AllreduceOptions(), timeout_s))
        local_rows = header[self.rank].expand_as(header).contiguous()
        return gloo.alltoall_base(
            header, local_rows, [], [], with_timeout(dist.AllToAllOptions(), timeout_s)
        )

    def wait_all_gather(self, chunk: Tensor, received: Rows, timeout_s: float) -> float:
        """Gathers every rank's chunk into `received` on all ranks. Returns the completion time."""
        if not isinstance(received, Tensor):
            # The rows may differ in size, which Gloo supports only in an all-to-all.
            return self._wait_rows(None, [chunk] * self.world_size, received, timeout_s)[0]
        options = with_timeout(dist.distributed_c10d.AllgatherOptions(), timeout_s)
        [arrived_s] = self._wait_collectives(
            lambda gloo: [gloo._allgather_base(received.view(-1), chunk, options)],
            f"all-gather of {megabytes(received)}",
            timeout_s,
        )
        self._bytes_sent += (self.world_size - 1) * chunk.nbytes
        return arrived_s

    def wait_broadcast(self, tensor: Tensor, source: int, timeout_s: float) -> None:
        """Copies the tensor of rank `source` to all ranks."""
        options = with_timeout(dist.BroadcastOptions(), timeout_s)
        options.rootRank = source
        options.rootTensor = 0
        operation = f"broadcast of {megabytes(tensor)}"
        self._wait_collectives(
            lambda gloo: [gloo.broadcast([tensor], options)], operation, timeout_s
        )

    def _wait_collectives(
        self, start: Callable[[Any], list[dist.Work]], name: str, timeout_s: float
    ) -> list[float]:
        """Starts collectives with `start(gloo)`, and returns the completion time of each."""
        begin_s = time.perf_counter()
        works = self._process_group.start(start, name, timeout_s)
        return self._process_group.wait_all(works, name, begin_s, timeout_s)

    def wait_gradient_group(self, timeout_s: float) -> GlooDDPProcessGroup:
        """Opens a second process group for DDP's gradient all-reduces."""
        store = self._torch_store("gradients")
        group = self._wait_process_group("gradients", timeout_s)
        self._gradient_group = GlooDDPProcessGroup(
            group, store, self.rank, self.world_size, timeout_s
        )
        return self._gradient_group

    def wait_p2p(self, timeout_s: float) -> P2PTransport:
        """Opens encrypted point-to-point channels."""
        # The store is authenticated and encrypted, so rank 0 can distribute a secret through it.
        payloads = self.wait_exchange("p2p secret", secrets.token_hex(32).encode(), timeout_s)
        secret = Secret(decode_text(payloads[0]), "the secret of rank 0")
        messenger = Messenger(secret, self.address)
        try:
            rows = self.wait_exchange("p2p", encode(messenger.contact), timeout_s)
            contacts = decode_all(rows, range(self.world_size), "its contact", schema=Contact)
        except BaseException:
            messenger.close(flush=False)
            raise
        return ZmqP2PTransport(messenger, contacts, "p2p", owns_messenger=True)

    def links(self) -> dict[int, LinkStatus]:
        """Returns an empty dict, because Gloo does not measure its connections."""
        return {}

    @property
    def bytes_sent(self) -> int:
        """The payload bytes that this rank has sent for averaging, including DDP's gradients."""
        if self._gradient_group is None:
            return self._bytes_sent
        return self._bytes_sent + self._gradient_group.bytes_sent

    def abort(self) -> None:
        """Makes a blocked collective raise PeerError at its next poll. Thread-safe."""
        self.failure_reports.abort()

    def leave(self, reason: str | None = None) -> None:
        """Closes the connections.

        The rank that hosts the store waits up to two seconds for the others to finish.
        """
        if self._has_left:
            return
        self._has_left = True
        if self._gradient_group is not None:
            self._gradient_group.leave()
        self._process_group.leave()
        self.failure_reports.leave(reason)


def _flatten(rows: Rows) -> tuple[Tensor, list[int]]:
    """Returns the rows as one flat tensor, and their sizes.

    A matrix yields a view and no sizes, which Gloo takes to mean equal rows. A list is copied.
    """
    if isinstance(rows, Tensor):
        return rows.view(-1), []
    return torch.cat(list(rows)), [len(row) for row in rows]

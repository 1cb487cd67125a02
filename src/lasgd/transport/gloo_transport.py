"""A group over torch.distributed, with Gloo over CPU memory.

Each group has its own Gloo process group, in its own part of the store. Gloo matches collectives by their order, so the
communicator must never share a process group with the user's thread.
"""

from __future__ import annotations

import logging
import os
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import Tensor

from lasgd.errors import ConfigurationError, PeerError, format_ranks
from lasgd.extras import require
from lasgd.network.interfaces import (
    LOOPBACK,
    advertised_address,
    configured_interface,
    format_rank_addresses,
    interface_of,
    local_address,
)
from lasgd.processes.cores import usable_cores
from lasgd.rendezvous.torchrun import wait_rendezvous
from lasgd.transport.base import P2PTransport
from lasgd.transport.connectivity import wait_unreachable_pairs
from lasgd.transport.cost import pieces_bytes_sent, ring_bytes_sent
from lasgd.transport.failure_reports import PATIENCE_S, SILENCE_S, STORE_ERRORS, FailureReports, call_with_timeout
from lasgd.transport.gloo_process_group import (
    POLL_INTERVAL_S,
    GlooProcessGroup,
    connections_per_peer,
    first_line,
    megabytes,
)
from lasgd.transport.gradient_group import GlooGradientGroup

ATTEMPTS = 5
"""How often ranks connect if strangers come in between."""
AT_ONCE = 16
"""Values that a rank asks the store for at once."""
PROOF_S = 10.0
"""Longest wait for the proof that the others are ranks."""


def connect(start_timeout_s: float) -> GlooTransport:
    """Joins the other ranks, as `rendezvous.wait_rendezvous` finds them.

    Raises ConfigurationError if the environment cannot be right, and a PeerError that names the ranks that are missing.
    """
    rank, world_size, store, hosts_store = wait_rendezvous(start_timeout_s)
    return GlooTransport(store, rank, world_size, start_timeout_s, hosts_store)


class GlooTransport:
    """All ranks, from the start of the run to its end. If one rank is lost, the group ends."""

    def __init__(
        self,
        store: dist.Store,
        rank: int,
        world_size: int,
        start_timeout_s: float,
        hosts_store: bool = False,
        patience_s: float = PATIENCE_S,
        tries_ways: bool = False,
        num_connections: int | None = None,
        cores: int | None = None,
        towards: str | None = None,
    ):
        """With `hosts_store`, the store lives in this rank's process and ends with it. `patience_s`: see Notices.

        `tries_ways`: finds out first whether all ranks can connect to each other. Else the PeerError has `unreached`.
        `num_connections`: connections to each rank, the same number on all; None: as many as the ranks' cores make use of.
        `cores`: those that this group's ranks on this host share; None: all on which this process may run.
        `towards`: a host that leads to the others; None: MASTER_ADDR.
        """
        self.rank = rank
        self.world_size = world_size
        self.members = tuple(range(world_size))
        self._bytes_sent = 0
        self._store = store
        self._num_connections, self._cores = num_connections, cores or usable_cores()
        self._towards = os.environ.get("MASTER_ADDR", "") if towards is None else towards
        self.failure_reports = FailureReports(store, rank, world_size, hosts_store, patience_s)
        self._has_left = False
        self._gradient_group: GlooGradientGroup | None = None
        try:
            self._wait_place(start_timeout_s)
            self.address = self._wait_address(start_timeout_s)
            """At which the other ranks reach this one."""
            if tries_ways and world_size > 1:
                self._wait_ways(start_timeout_s)
            self._connections = self._wait_connected("gloo", start_timeout_s)
        except (PeerError, ConfigurationError) as error:
            if not self._has_left:
                self.failure_reports.leave(str(error))
            raise

    def _wait_address(self, timeout_s: float) -> str:
        """The address at which the other ranks reach this one. If they run on several hosts, rank 0 logs where.

        Learns about the others what connecting to them takes: their keys, and how many connections their cores allow.
        """
        if self.world_size == 1:
            return LOOPBACK
        interface = configured_interface()
        own = local_address(self._towards, interface)
        own_words = f"{own} {secrets.token_hex(16)} {self._cores}".encode()
        words = [word.decode().split() for word in self.wait_exchange("joined", own_words, timeout_s)]
        told, self._keys = [word[0] for word in words], [bytes.fromhex(word[1]) for word in words]
        if self._num_connections is None:
            self._num_connections = connections_per_peer(told, [int(word[2]) for word in words])
        address = own if interface else advertised_address(own, told)
        if len(set(told)) > 1:
            where = f"{address} ({interface_of(address) or 'unknown interface'})"
            of_all = [found.decode() for found in self.wait_exchange("address", where.encode(), timeout_s)]
            if self.rank == 0 and not interface:
                logging.getLogger("lasgd").warning(f"the ranks run on several hosts: {format_rank_addresses(of_all)}")
        return address

    def _wait_ways(self, timeout_s: float) -> None:
        apart = wait_unreachable_pairs(
            lambda topic, value: self.wait_exchange(topic, value, timeout_s), self.rank, self.address
        )
        if apart:
            pairs = ", ".join(f"{one} and {other}" for one, other in apart)
            error = PeerError(f"rank {self.rank} of {self.world_size}: ranks cannot connect to each other: {pairs}")
            error.unreachable_ranks = tuple(
                other for pair in apart if self.rank in pair for other in pair if other != self.rank
            )
            raise error

    def _wait_connected(self, name: str, timeout_s: float) -> GlooProcessGroup:
        """Connects to the other ranks; again if a stranger has taken the place of one of them, which Gloo allows."""
        for attempt in range(ATTEMPTS):
            part = f"{name}/{attempt}"
            connections = self._wait_gloo(dist.PrefixStore(part, self._store), timeout_s)
            if self.world_size == 1:
                return connections
            is_sound = connections.is_among_ranks(self._keys, self.rank, min(timeout_s, PROOF_S))
            words = self.wait_exchange(f"sound/{part}", b"yes" if is_sound else b"no", timeout_s)
            if set(words) == {b"yes"}:
                return connections
            connections.leave()
        raise PeerError(
            f"rank {self.rank} of {self.world_size}: somebody without this run's secret was connected to a rank in the "
            f"place of another one, {ATTEMPTS} times. See docs/security.md"
        )

    def _wait_gloo(self, store: dist.Store, timeout_s: float) -> GlooProcessGroup:
        try:
            address = None if configured_interface() else self.address
            num_connections = self._num_connections or 1
            return GlooProcessGroup(
                store, self.rank, self.world_size, timeout_s, self.failure_reports, address, num_connections
            )
        except (RuntimeError, TimeoutError) as error:
            raise PeerError(
                f"rank {self.rank} of {self.world_size}: no Gloo connection to the other ranks: {first_line(error)}. "
                f"{self.failure_reports.account()} "
                "Ranks on several hosts must reach each other; GLOO_SOCKET_IFNAME names the interface to use"
            ) from error

    def _wait_place(self, timeout_s: float) -> None:
        """Registers this rank in the store.

        Raises ConfigurationError if another process has the same rank, or if ranks disagree on WORLD_SIZE. A process
        that has no place in the group leaves no notice: the others may be complete and at work already.
        """
        own = f"process {os.getpid()} on {socket.gethostname()} {os.urandom(8).hex()}"
        begin_s = time.monotonic()

        def take() -> tuple[str, str]:
            holder = self._store.compare_set(f"place/{self.rank}", "", own)
            first = self._store.compare_set("world_size", "", f"{self.world_size} {self.rank}")
            return holder.decode(), first.decode()

        try:
            holder, first = call_with_timeout(take, timeout_s)
        except STORE_ERRORS as error:
            places = [f"place/{rank}" for rank in self.members]
            raise self._missing("joining", places, time.monotonic() - begin_s) from error
        if holder != own:
            self._has_left = True
            raise ConfigurationError(
                f"rank {self.rank} of {self.world_size}: RANK={self.rank} is taken by {holder.rsplit(' ', 1)[0]}. "
                "Each process needs a RANK of its own, and each run a MASTER_PORT of its own"
            )
        world_size, first_rank = map(int, first.split())
        if world_size != self.world_size:
            self._has_left = self.rank >= world_size
            raise ConfigurationError(
                f"ranks disagree on WORLD_SIZE: rank {first_rank} has {world_size}, rank {self.rank} has "
                f"{self.world_size}. Start all ranks with the same WORLD_SIZE"
            )

    def wait_all_reduce(self, header: Tensor, vector: Tensor, timeout_s: float) -> tuple[float, float]:
        """Sums header and vector over all ranks, in place."""

        def start(gloo: Any) -> list[dist.Work]:
            works = [self._start_header(gloo, header, timeout_s)]
            if vector.numel():
                for part in self._connections.parts(vector):
                    works.append(gloo.allreduce([part], _timed(dist.AllreduceOptions(), timeout_s)))
            return works

        what = megabytes(vector) if vector.numel() else "a header"
        times_s = self._wait_done(start, f"all-reduce of {what}", timeout_s)
        self._bytes_sent += ring_bytes_sent(vector.nbytes + header.nbytes, self.world_size)
        return times_s[0], times_s[-1]

    def wait_all_to_all(
        self, header: Tensor, pieces: Tensor, received: Tensor, timeout_s: float
    ) -> tuple[float, float]:
        """Sends one piece to each rank, receives one from each, and sums the header."""

        def start(gloo: Any) -> list[dist.Work]:
            options = _timed(dist.AllToAllOptions(), timeout_s)
            told = self._start_header(gloo, header, timeout_s)
            return [told, gloo.alltoall_base(received.view(-1), pieces.view(-1), [], [], options)]

        joined_s, arrived_s = self._wait_done(start, f"all-to-all of {megabytes(pieces)}", timeout_s)
        self._bytes_sent += ring_bytes_sent(header.nbytes, self.world_size)
        self._bytes_sent += pieces_bytes_sent(pieces.nbytes, self.world_size)
        return joined_s, arrived_s

    def _start_header(self, gloo: Any, header: Tensor, timeout_s: float) -> dist.Work:
        """Begins to sum the header.

        If the header has a row per rank, the sum consists of each rank's own row. An all-to-all brings these in one
        step, where Gloo's all-reduce takes 2(n-1) steps, each of which has to wake threads on every rank.
        """
        if header.dim() != 2 or len(header) != self.world_size:
            return gloo.allreduce([header], _timed(dist.AllreduceOptions(), timeout_s))
        own_rows = header[self.rank].expand_as(header).contiguous()
        return gloo.alltoall_base(header, own_rows, [], [], _timed(dist.AllToAllOptions(), timeout_s))

    def wait_all_gather(self, piece: Tensor, received: Tensor, timeout_s: float) -> float:
        """Brings every rank's piece to all ranks."""
        options = _timed(dist.distributed_c10d.AllgatherOptions(), timeout_s)
        [arrived_s] = self._wait_done(
            lambda gloo: [gloo._allgather_base(received.view(-1), piece, options)],
            f"all-gather of {megabytes(received)}",
            timeout_s,
        )
        self._bytes_sent += pieces_bytes_sent(received.nbytes, self.world_size)
        return arrived_s

    def wait_broadcast(self, tensor: Tensor, source: int, timeout_s: float) -> None:
        """Copies the tensor of rank `source` to all ranks."""
        options = _timed(dist.BroadcastOptions(), timeout_s)
        options.rootRank, options.rootTensor = source, 0
        what = f"broadcast of {megabytes(tensor)}"
        self._wait_done(lambda gloo: [gloo.broadcast([tensor], options)], what, timeout_s)

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        """Tells every rank's value to all ranks, through the store."""
        keys = self._keys_of(topic)
        begin_s = time.monotonic()
        pause_s = 0.002

        def left_s() -> float:
            return begin_s + timeout_s - time.monotonic()

        answered_s = begin_s
        try:
            self._put(topic, value, timeout_s)
            while not (is_complete := self.failure_reports.holds(*keys, within_s=left_s())):
                # Asks again and again, because torch's own wait prints a warning when it ends in a time-out.
                if is_complete is not None:
                    answered_s = time.monotonic()
                is_silent = time.monotonic() - answered_s > SILENCE_S
                if is_silent or left_s() < 0 or self.failure_reports.is_there_trouble():
                    raise self._missing(topic, keys, time.monotonic() - begin_s)
                time.sleep(pause_s)
                pause_s = min(POLL_INTERVAL_S / 2, 1.5 * pause_s)
            values = call_with_timeout(lambda: self._values(keys), left_s())
        except STORE_ERRORS as error:
            raise self._missing(topic, keys, time.monotonic() - begin_s) from error
        return [b"" if found == b"-" else found for found in values]

    def _values(self, keys: Sequence[str]) -> list[bytes]:
        """Asks for several at once, because each question goes there and back; not for all, as they may be long."""
        parts = (keys[first : first + AT_ONCE] for first in range(0, len(keys), AT_ONCE))
        return [value for part in parts for value in self._store.multi_get(list(part))]

    def tell(self, topic: str, value: bytes, timeout_s: float) -> None:
        """Tells this rank's value as `wait_exchange` does, but does not wait for the others'. Raises PeerError."""
        begin_s = time.monotonic()
        try:
            self._put(topic, value, timeout_s)
        except STORE_ERRORS as error:
            raise self._missing(topic, self._keys_of(topic), time.monotonic() - begin_s) from error

    def _keys_of(self, topic: str) -> list[str]:
        return [f"{topic}/{rank}" for rank in self.members]

    def _put(self, topic: str, value: bytes, timeout_s: float) -> None:
        key, found = self._keys_of(topic)[self.rank], value or b"-"
        call_with_timeout(lambda: self._store.set(key, found), timeout_s)  # pyright: ignore[reportArgumentType]  bytes are taken

    def _missing(self, topic: str, keys: list[str], after_s: float) -> PeerError:
        where, after = f"rank {self.rank} of {self.world_size}: {topic}", f"after {after_s:.3g} s"
        missing = self.failure_reports.missing(keys)
        if missing is None:
            return PeerError(
                f"{where}: the host of the store, rank 0 or its launcher, does not answer {after}; silent: 0. "
                "Is its process stopped, or its machine gone?"
            )
        if self.rank in missing:  # the store does not even hold what this rank has written
            return PeerError(
                f"{where}: the host of the store, rank 0 or its launcher, has ended; its own message may say why"
            )
        return PeerError(
            f"{where}: nothing from {format_ranks(missing)} {after}.{self.failure_reports.reasons()} "
            "Start all ranks, with the same WORLD_SIZE and MASTER_ADDR, within the time-out"
        )

    def wait_gradient_group(self, timeout_s: float) -> GlooGradientGroup:
        """Opens a second process group for averaging gradients."""
        store = dist.PrefixStore("lane", self._store)
        connections = self._wait_connected("lane", timeout_s)
        self._gradient_group = GlooGradientGroup(connections, store, self.rank, self.world_size, timeout_s)
        return self._gradient_group

    def wait_p2p(self, timeout_s: float) -> P2PTransport:
        """Opens boxes for letters over ZeroMQ. Raises ConfigurationError if ZeroMQ is not installed."""
        require("gossip", "an algorithm whose ranks write to each other")
        from lasgd.transport.zmq_p2p import ZmqP2PTransport

        return ZmqP2PTransport(
            self.rank, self.world_size, self.address, exchange=lambda own: self.wait_exchange("mail", own, timeout_s)
        )

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has sent to average vectors, over the lane too."""
        return self._bytes_sent + (self._gradient_group.bytes_sent if self._gradient_group is not None else 0)

    def leave(self, reason: str | None = None) -> None:
        """Leaves the group. A rank that hosts the store waits up to two seconds for the others' last questions.

        Its process may end right after this call, and the store with it.
        """
        if self._has_left:
            return
        self._has_left = True
        if self._gradient_group is not None:
            self._gradient_group.leave()
        self._connections.leave()
        self.failure_reports.leave(reason)

    def _wait_done(self, start: Callable[[Any], list[dist.Work]], what: str, timeout_s: float) -> list[float]:
        """Starts collectives, and returns when each was complete, in seconds of time.monotonic()."""
        begin_s = time.monotonic()
        works = self._connections.start(start, what, timeout_s)
        return self._connections.wait_all_done(works, what, begin_s, timeout_s)


def _timed(options: Any, timeout_s: float) -> Any:
    options.timeout = timedelta(seconds=timeout_s)
    return options

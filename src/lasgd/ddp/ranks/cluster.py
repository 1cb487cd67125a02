"""The ranks of a DDP program: their machines, their link, and lasgd's connections between them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.ddp.ranks.handshake import Handshake
from lasgd.errors import PeerError
from lasgd.network.backend.process_group import LoneGroup
from lasgd.network.backend.rank_environment import Launch
from lasgd.network.messaging import interfaces
from lasgd.network.messaging.messenger import Contact, Messenger
from lasgd.network.messaging.secret import Secret
from lasgd.network.rendezvous.broadcast import wait_broadcast
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.peers import Peers
from lasgd.network.transport.selection import create_messenger
from lasgd.network.transport.zeromq import ZmqTransport
from lasgd.system.timeouts import MAX_TIMEOUT_S
from lasgd.system.torch_distributed import gloo_build, group_timeout_s

CONNECT_TIMEOUT_S = 10.0
LAUNCHED_TIMEOUT_S = 60.0
"""Under `lasgd run`, the ranks are known to reach each other, so they wait longer."""
FAST_BYTES_PER_S = 250e6
"""Above this bandwidth, hashing and encrypting tensors would take longer than sending them."""


class Cluster:
    """Connects all ranks without any setting beyond those of the program's process group.

    The collectives wait for as long as a rank takes. `Lockstep` aborts them if a rank is lost.
    """

    def __init__(self, handshake: Handshake):
        """Measures the link and connects. Collective."""
        self.rank = dist.get_rank()
        self._channels = 0
        self.cost = handshake.wait_cost()
        launch = Launch.from_environment()
        self.relay = launch.relay if launch else ""
        """The relay's address if all traffic between machines uses lasgd's connections, else ""."""
        proposed = handshake.wait_gathered(os.urandom(16).hex(), str)
        self._secret = Secret.from_environment() or Secret(proposed[0])
        self._timeout_s = LAUNCHED_TIMEOUT_S if launch else CONNECT_TIMEOUT_S

        # Rounds replace NCCL's traffic, so they prefer its interface if that connects the ranks.
        address = launch.address if launch else _wait_address(handshake)
        preferred = address if self.relay else interfaces.nccl_address(address)
        has_choice = any(handshake.wait_gathered(preferred != address, bool))
        self.is_connected = self._wait_connected(handshake, preferred)
        if has_choice and not self.is_connected:
            self.peers.leave()
            self.is_connected = self._wait_connected(handshake, address)

        machines: dict[str, list[int]] = {}
        own_machine = f"{self.peers.messenger.contact.host} {os.environ.get('GROUP_RANK')}"
        for rank, machine in enumerate(handshake.wait_gathered(own_machine, str)):
            machines.setdefault(machine, []).append(rank)
        self.is_first_on_machine = machines[own_machine][0] == self.rank
        self.is_one_machine = len(machines) == 1
        self.nodes = list(machines.values())
        """The groups of ranks that all-reduce their gradients. A node's first rank leads it."""
        if self.is_one_machine:  # so that averaging can be tried on a single machine
            self.nodes = [[rank] for rank in range(self.peers.world_size)]
        self.own_node = next(node for node in self.nodes if self.rank in node)
        self.leaders = [node[0] for node in self.nodes]
        self.node_group: Any = None
        """The process group of this rank's node, after `wait_node_group`."""
        self._column: RankGroup | None = None

    @property
    def is_fast(self) -> bool:
        """Whether tensors should be sent as they are, and at any rate."""
        return self.cost.bytes_per_s > FAST_BYTES_PER_S and not self.relay

    @property
    def ring_size(self) -> int:
        """The ranks that send in an all-reduce. In lasgd's backend, only the leaders do."""
        return len(self.nodes) if self.relay else self.peers.world_size

    def describe_limit(self) -> list[str]:
        """Returns a sentence if lasgd's own backend is slower than the link."""
        if not (self.relay and self.cost.is_cpu_bound):
            return []
        return [
            f"Encryption limits lasgd's backend to {8e-9 * self.cost.bytes_per_s:.1f} Gbit/s, and "
            "the link may be faster. On a trusted network, try `lasgd run --keep-backend`"
        ]

    def _create_messenger(self) -> Messenger:
        if self.relay:
            messenger = create_messenger(self.relay, self._secret, self._address)
        else:
            messenger = Messenger(self._secret, self._address, gloo_build=gloo_build())
        messenger.forgets_peers = False
        return messenger

    def _wait_connected(self, handshake: Handshake, address: str) -> bool:
        """Creates `peers` at the IP `address`, and returns whether all ranks reach each other."""
        self._address = address
        messenger = self._create_messenger()
        contacts = handshake.wait_gathered(messenger.contact, Contact)
        self.peers = Peers(messenger, contacts, "control", owns_messenger=True)
        self._group = RankGroup.from_transport(ZmqTransport(self.peers))
        is_connected = True
        try:
            self.peers.wait_exchange("connecting", b"", self._timeout_s)
        except PeerError:
            is_connected = False
        return all(handshake.wait_gathered(is_connected, bool))

    def wait_node_group(self, device: torch.device) -> None:
        """Creates `node_group` on the program's backend, unless that has been done. Collective."""
        if self.node_group is not None:
            return
        timeout = timedelta(seconds=group_timeout_s(dist.group.WORLD))
        own = None
        if shared := [node for node in self.nodes if len(node) > 1]:
            own, _ = dist.new_subgroups_by_enumeration(shared, timeout)
        self.node_group = own or LoneGroup()
        # NCCL allocates at the first use, outside PyTorch's cache, which may later hold all memory.
        values = torch.zeros(1, device=device)
        self.node_group.allreduce([values]).wait()
        self.node_group.broadcast([values], dist.BroadcastOptions()).wait()

    def wait_gathered(self, name: str, value: Any, schema: Any) -> list[Any]:
        """Returns every rank's JSON-serializable `value`."""
        return self._group.wait_gather(name, value, MAX_TIMEOUT_S, schema=schema)

    def wait_broadcast(
        self,
        tensors: Sequence[Tensor],
        what: str,
        ranks: Sequence[int] | None = None,
        source: int = 0,
    ) -> None:
        """Broadcasts `tensors` from `ranks[source]`, or over all ranks, if they differ."""
        group = self._group
        if ranks is not None:
            if self._column is None:
                peers = self.peers.subgroup(ranks, "column")
                self._column = RankGroup.from_transport(ZmqTransport(peers))
            group = self._column
        # Writes to `data` do not make autograd reject a backward pass that is in progress.
        wait_broadcast(group, [tensor.data for tensor in tensors], MAX_TIMEOUT_S, source, what)

    def new_channel(self) -> Peers:
        """Returns all ranks on an unused channel. All ranks must call this in the same order."""
        self._channels += 1
        return self.peers.subgroup(range(self.peers.world_size), str(self._channels))

    def wait_new_peers(self, ranks: Sequence[int] | None) -> Peers:
        """Returns new connections to `ranks` or else all, which do not delay those of `peers`."""
        messenger = self._create_messenger()
        contacts = self.wait_gathered("contacts", messenger.contact, Contact)
        contacts = [contacts[rank] for rank in ranks] if ranks else contacts
        return Peers(messenger, contacts, "rounds", owns_messenger=True)


def _wait_address(handshake: Handshake) -> str:
    """Returns the IP address at which the other ranks can reach this one."""
    store: Any = dist.distributed_c10d._get_default_store()
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    # A store in a file has no host, and the default route is used then.
    own = interfaces.local_address(getattr(store, "host", ""), interfaces.configured_interface())
    for other in handshake.wait_gathered(own, str):
        # On the store's own machine, the store's host name may resolve to a loopback address.
        if interfaces.is_loopback(own) and not interfaces.is_loopback(other):
            return interfaces.local_address(other)
    return own

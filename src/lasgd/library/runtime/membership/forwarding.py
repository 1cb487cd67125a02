"""Sends bytes from one member to several, so that no link has to carry them more than once.

For large data, the source and the receivers form a chain, in which each member forwards a chunk
while it receives the next one. Every step is one all-to-all:

    step k   the receiver at position p, from 0 on, gets chunk k - p from its predecessor

A member with a thin uplink is skipped: the nearest member before it sends in its place.

Small data is scattered and all-gathered, which takes two steps for any number of receivers. That
does not suit large data, because every step waits for the slowest of many competing streams.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from lasgd.library.communication.rendezvous.group import RankGroup

THIN_RATIO = 3.0
"""A member is skipped if it sends more slowly than it receives by this factor. Smaller differences
may be errors of measurement."""


def wait_scattered(
    group: RankGroup, data: Tensor, source: int, receivers: Sequence[int], timeout_s: float
) -> None:
    """Overwrites the small uint8 `data` of the `receivers` with that of rank `source`.

    All members call it, with tensors of one size on the CPU.
    """
    parts = dict(zip(receivers, data.tensor_split(len(receivers)), strict=True))
    empty = data[:0]

    def wait_exchanged(sent: Mapping[int, Tensor], received: Mapping[int, Tensor]) -> None:
        header = torch.zeros(group.world_size, 1, device="cpu")
        outgoing = [sent.get(rank, empty) for rank in group.members]
        incoming = [received.get(rank, empty) for rank in group.members]
        group.wait_all_to_all(header, outgoing, incoming, timeout_s)

    own_part = parts.get(group.rank, empty)
    wait_exchanged(parts if group.rank == source else {}, {source: own_part})
    if len(receivers) > 1:
        others = {}
        if group.rank in parts:
            others = {rank: part for rank, part in parts.items() if rank != group.rank}
        wait_exchanged(dict.fromkeys(others, own_part), others)


def wait_forwarded(
    group: RankGroup,
    chain: Sequence[int],
    sizes: Sequence[int],
    read: Callable[[int], Tensor],
    timeout_s: float,
) -> Iterator[tuple[int, Tensor]]:
    """Copies chunks from the first member of `chain` to the others. Collective.

    Members outside the chain take part too, or they would time out in their next collective.

    Args:
        group: The members.
        chain: The indices of the source and of the receivers among the members.
        sizes: The bytes of each chunk. They should be equal, since a step waits for its largest.
        read: Returns a chunk that this member has, by its number, as uint8 on the CPU.
        timeout_s: The timeout of one step.

    Yields:
        The number and the content of each chunk that the source has sent or a receiver has got. A
        receiver must store it for `read` before it continues.
    """
    own = group.members.index(group.rank)
    empty = torch.empty(0, dtype=torch.uint8, device="cpu")
    thin: set[int] = set()
    own_rate = 0.0
    for step in range(len(sizes) + len(chain) - 2):
        senders = _choose_senders(chain, thin)
        sent = [empty] * group.world_size
        received = [empty] * group.world_size
        completed = None
        for position, (receiver, sender) in enumerate(senders.items()):
            number = step - position
            if not 0 <= number < len(sizes):
                continue
            if sender == own:
                sent[receiver] = read(number)
                if position == 0:
                    completed = number, sent[receiver]
            elif receiver == own:
                received[sender] = empty.new_empty(sizes[number])
                completed = number, received[sender]

        # A member that sends nothing repeats its latest rate, by which it may have been skipped.
        rates = _current_rates(group, sent)
        own_rate = min(rates, default=own_rate)
        header = torch.zeros(group.world_size, 1, device="cpu")
        header[own] = own_rate
        group.wait_all_to_all(header, sent, received, timeout_s)
        group.record_progress(time.perf_counter())
        thin = _find_thin(senders, header.view(-1).tolist(), thin)
        if completed is not None:
            yield completed


def _choose_senders(chain: Sequence[int], thin: set[int]) -> dict[int, int]:
    """Returns the member from which each receiver gets its chunks, in the order of the chain."""
    senders = {}
    sender = chain[0]
    for receiver in chain[1:]:
        senders[receiver] = sender
        if receiver not in thin:
            sender = receiver
    return senders


def _current_rates(group: RankGroup, sent: Sequence[Tensor]) -> list[float]:
    """Returns the bytes per second of the links that carry a row of `sent`; 0 where unknown."""
    links = group.links()  # Gloo reports none
    ranks = [rank for rank, row in zip(group.members, sent, strict=True) if len(row)]
    return [links[rank].bytes_per_s for rank in ranks if rank in links]


def _find_thin(senders: dict[int, int], rates: Sequence[float], previous: set[int]) -> set[int]:
    """Returns the members to skip, given the rate of the slowest link on which each one sends."""
    thin = set()
    for member, sender in senders.items():
        if rates[member] > 0 and rates[sender] > 0:
            is_thin = THIN_RATIO * rates[member] < rates[sender]
        else:
            is_thin = member in previous
        if is_thin:
            thin.add(member)
    return thin

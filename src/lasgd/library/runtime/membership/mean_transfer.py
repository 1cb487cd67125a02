"""Sends the latest mean to ranks that have missed rounds, while all rounds stay compressed.

A compressed round transmits an update of the latest mean, the reference, so a rank without the
reference learns nothing from it. Such a rank takes part with weight 0, and applies every update to
its outdated reference. A piece of it that equals that of another member therefore stays equal:

 1. After each update, the two exchange the digests of some pieces, to find those that differ.
 2. The member sends a few of the pieces that have differed. Both messages travel beside the next
    round, and their sizes bound the time for which that round waits.
 3. The rank writes the pieces just before its next update, and they are compared again after it.
 4. Only when the digests of all pieces have matched does the rank use the means.

A returning rank does this with a copy, because it measures its progress from its old reference. The
pieces outlive a membership change, so step 1 lets another member continue.

On a link that needs sparse rounds, those pieces would take hundreds of steps. So every member keeps
the latest few sparse updates, and sends a rank those that it has missed before step 1. Usually no
piece differs afterwards.
"""

from __future__ import annotations

import functools
import logging
import math
import struct
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NoReturn

import torch
from torch import Tensor

from lasgd.library.common.errors import PeerError
from lasgd.library.common.protocol import malformed, require
from lasgd.library.common.transfer_progress import TransferProgress
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.core.codecs import MAX_INDEX_BITS, MIN_INDEX_BITS, find_codec
from lasgd.library.core.compressed_all_reduce import CompressedAllReduce, add_update, scales_within
from lasgd.library.core.replica import Replica
from lasgd.library.core.replica_health import Health
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.core.update_scales import scaled_ranges
from lasgd.library.runtime.membership.broadcast import Pieces, split_digests

MIN_PIECE_BYTES = 2**14
MAX_PIECES = 1024
"""The reference is cut into about this many pieces, unless they would be smaller than that."""

MIN_COMPARED_BYTES = 2**23
COMPARISON_ROUNDS = 16
"""The first comparison of all pieces is spread over this many rounds, unless that leaves fewer
bytes for each."""

SHARE_OF_ROUND = 0.5
SHARE_OF_LINK = 0.3
"""The bytes sent beside a round: this part of its encoded fragment, or of the link's capacity if
that is more."""

POLL_INTERVAL_S = 0.1

MAX_REPLAYED_ROUNDS = 8
"""Every member keeps this many of the latest sparse updates."""

# This precedes the codes of a sparse update: its offset, its elements and its index bits.
_UPDATE = struct.Struct("<3q")


@dataclass
class _Exchange:
    """The progress of the transfer between two ranks. Pieces are given by their indices.

    Both ranks compute the same lists, so digests and pieces can travel without their indices.
    """

    unseen: list[int]
    """The pieces that have not been compared yet."""
    digests: dict[int, bytes] = field(default_factory=dict)
    """This rank's digests of the pieces that are being compared."""
    missing: list[int] = field(default_factory=list)
    """The pieces that have differed."""
    transferred: list[int] = field(default_factory=list)
    """The pieces of the latest message, which are compared after the next update."""
    repeated: set[int] = field(default_factory=set)
    """The pieces whose comparison is not their first."""
    sent_s: float | None = None
    """When pieces were last sent."""

    @property
    def is_complete(self) -> bool:
        """Whether the digests of all pieces have matched."""
        return not (self.unseen or self.digests or self.missing or self.transferred)


class MeanTransfer:
    """One rank's part in sending or receiving the reference of `all_reduce`.

    Used by the communicator thread.
    """

    def __init__(
        self,
        all_reduce: CompressedAllReduce,
        group: RankGroup,
        replica: Replica,
        run_state: SharedRunState,
    ):
        self._all_reduce = all_reduce
        self._group = group
        self._replica = replica
        self._run_state = run_state
        self._is_receiving = False
        self._awaits_replay = False
        # On a returning rank, the replica's latest mean, while `all_reduce` updates a copy.
        self._replica_mean: Tensor | None = None
        self._exchanges: dict[int, _Exchange] = {}  # by peer
        # The latest sparse updates, each with the number of its round.
        self._updates: deque[tuple[int, bytes]] = deque(maxlen=MAX_REPLAYED_ROUNDS)
        self._pieces = Pieces([])
        self._scales: list[tuple[int, int, float]] = []  # see `replay_update`
        self._channel = ""
        self._progress = TransferProgress("", 0)

    def begin(self, senders: Sequence[int], receivers: Mapping[int, int]) -> None:
        """Starts the transfers of a new generation. All members pass the same arguments.

        `receivers` has the number of rounds that each of them has completed. Without `senders`,
        they get the mean from fp32 rounds.
        """
        group = self._group
        has_messenger = group.rendezvous.messenger is not None
        has_senders = bool(senders) and has_messenger
        has_ended = self._run_state.end is not None
        self._run_state.round_format.plan_mean_transfer(has_senders, has_ended)
        peers = []
        if self._run_state.round_format.transfers_mean:
            peers = _assigned_peers(group.rank, senders, list(receivers))
        receives = bool(peers) and group.rank in receivers
        self.end(keeps_copy=receives)
        if not peers:
            return

        self._is_receiving = receives
        self._awaits_replay = receives
        # No rounds are replayed if one of them has changed the scales.
        layout = self._replica.layout
        exponents = self._run_state.scales.exponents
        self._scales = scaled_ranges(layout.rows_within(0, layout.size), exponents, begin=0)
        self._channel = f"mean/{group.rendezvous.generation}"
        with self._replica.fences.side_stream():
            is_returning = receives and self._replica.health is Health.RETURNING
            if is_returning and self._replica_mean is None:
                self._replica_mean = self._all_reduce.latest
                self._all_reduce.replace_mean(self._replica_mean.clone())
            latest = self._all_reduce.latest
            self._pieces = Pieces([latest], max(MIN_PIECE_BYTES, latest.nbytes // MAX_PIECES))
            for peer in peers:
                self._exchanges[peer] = _Exchange(unseen=list(range(len(self._pieces.views))))
                if not receives:
                    self._send_missed_updates(peer, completed_rounds=receivers[peer])
            if receives:
                label = f"rank {group.rank} receives the averaged weights from rank {peers[0]}"
                self._progress = TransferProgress(label, latest.nbytes)
            else:
                self._send_digests()

    def remember(self, begin: int, elements: int, codes: Tensor) -> None:
        """Keeps the gathered `codes` of the current sparse round, for ranks that may miss it."""
        if not self._group.is_elastic:
            return
        prefix = _UPDATE.pack(begin, elements, self._run_state.round_format.controller.index_bits)
        number = self._run_state.round + 1  # the run state has not counted this round yet
        self._updates.append((number, prefix + codes.numpy().tobytes()))

    def end(self, keeps_copy: bool = False) -> None:
        """Abandons the transfers, and lets `all_reduce` update the replica's latest mean again.

        With `keeps_copy`, a returning rank continues to update its copy instead.
        """
        if self._channel and self._group.rendezvous.messenger:
            self._group.rendezvous.messenger.close_channel(self._channel)
        if self._replica_mean is not None and not keeps_copy:
            self._all_reduce.replace_mean(self._replica_mean)
            self._replica_mean = None
        self._is_receiving = False
        self._awaits_replay = False
        self._exchanges = {}
        self._pieces = Pieces([])
        self._channel = ""

    def wait_updated(
        self, update: Callable[[], Tensor], begin: int, round_bytes: int, timeout_s: float
    ) -> Tensor | None:
        """Applies a round to the reference, and advances the transfers before and after that.

        `update` applies the round and returns the mean of the elements from `begin`. This returns
        that mean, or None while this rank lacks the reference. It raises PeerError before `update`,
        if at all.
        """
        if self._is_receiving and not self._replica.health.is_joining:
            self.end()  # it has received the mean of every fragment, so both references are equal

        # The messages describe the reference after the previous update, so they come first.
        for peer, exchange in self._exchanges.items():
            if self._awaits_replay:
                self._wait_replayed(peer, timeout_s)
                self._send_digests()  # the sender has sent its first ones in `begin`
            if self._is_receiving and exchange.missing:
                self._wait_pieces(peer, exchange, timeout_s)
            if exchange.digests:
                self._wait_compared(peer, exchange, timeout_s)
        mean = update()

        # Only pieces that were sent before this update are compared after it.
        for exchange in self._exchanges.values():
            exchange.repeated = set(exchange.transferred)
            exchange.transferred = []
        for peer, exchange in self._exchanges.items():
            if exchange.missing and not self._is_receiving:
                self._send_pieces(peer, exchange, round_bytes // len(self._exchanges))
        self._send_digests()

        if self._is_receiving and not self._is_complete:
            return None
        if self._replica_mean is None:
            return mean
        # The replica's latest mean changes only now, because a returning rank measures its progress
        # from it.
        return self._replica_mean[begin : begin + mean.numel()].copy_(mean)

    @property
    def _is_complete(self) -> bool:
        return all(exchange.is_complete for exchange in self._exchanges.values())

    # Before step 1: missed sparse updates

    def _send_missed_updates(self, peer: int, completed_rounds: int) -> None:
        missed = [update for number, update in self._updates if number > completed_rounds]
        # The updates only reproduce the reference if there is one for every missed round.
        if len(missed) == self._run_state.round - completed_rounds:
            for update in missed:
                self._send(peer, update)
        self._send(peer, b"")  # marks the end

    def _wait_replayed(self, peer: int, timeout_s: float) -> None:
        """Applies the sparse updates that this rank has missed to its reference."""
        self._awaits_replay = False
        self._updates.clear()
        sender = f"rank {peer}"
        for _ in range(MAX_REPLAYED_ROUNDS + 1):
            message = self._wait_message(peer, timeout_s)
            if not message:
                return
            replay_update(message, self._all_reduce.latest, self._scales, sender)
        raise malformed(sender, "missed updates", f"there are more than {MAX_REPLAYED_ROUNDS}")

    # Step 1

    def _send_digests(self) -> None:
        """Sends each peer the digests of the pieces that are compared next."""
        # Peers are usually at the same pieces, which are then hashed once.
        digest_of = functools.cache(self._pieces.current_digest)
        for peer, exchange in self._exchanges.items():
            views = self._pieces.views
            count = max(MIN_COMPARED_BYTES // views[0].nbytes, len(views) / COMPARISON_ROUNDS)
            indices = [*sorted(exchange.repeated), *exchange.unseen[: math.ceil(count)]]
            del exchange.unseen[: math.ceil(count)]
            exchange.digests = {index: digest_of(index) for index in indices}
            if indices:
                self._send(peer, b"".join(exchange.digests.values()))

    def _wait_compared(self, peer: int, exchange: _Exchange, timeout_s: float) -> None:
        """Finds the pieces whose digests differ between this rank and `peer`."""
        digests = split_digests(self._wait_message(peer, timeout_s))
        is_valid = len(digests) == len(exchange.digests)
        require(is_valid, f"rank {peer}", "digests of the mean", "their number is wrong")
        pairs = zip(exchange.digests.items(), digests, strict=True)
        differing = [index for (index, own), other in pairs if own != other]
        if self._is_receiving:
            # A piece is done when its digests match, whether or not it had to travel.
            equal = exchange.digests.keys() - differing
            self._progress.advance(sum(self._pieces.views[index].nbytes for index in equal))
            if exchange.repeated.intersection(differing):
                logging.getLogger("lasgd").warning(
                    f"rank {self._group.rank}: the mean that it has assembled differs from that of "
                    f"rank {peer}. Those pieces are sent again. If this recurs, test both "
                    "machines' memory"
                )
        exchange.missing += differing
        exchange.digests = {}

    # Steps 2 and 3

    def _send_pieces(self, peer: int, exchange: _Exchange, round_bytes: int) -> None:
        rendezvous = self._group.rendezvous
        views = self._pieces.views
        now_s = time.perf_counter()
        assert rendezvous.messenger is not None
        bytes_per_s = rendezvous.messenger.link(rendezvous.contacts[peer].name).bytes_per_s
        capacity_bytes = bytes_per_s * (now_s - (exchange.sent_s or now_s))
        exchange.sent_s = now_s

        # The next round waits for these pieces, so their size bounds the delay of all ranks.
        allowed_bytes = max(SHARE_OF_ROUND * round_bytes, SHARE_OF_LINK * capacity_bytes)
        count = max(1, round(allowed_bytes / views[0].nbytes))
        exchange.transferred = exchange.missing[:count]
        del exchange.missing[:count]
        values = torch.cat([views[index].cpu() for index in exchange.transferred])
        self._send(peer, values.numpy().data)

    def _wait_pieces(self, peer: int, exchange: _Exchange, timeout_s: float) -> None:
        message = self._wait_message(peer, timeout_s)
        exchange.transferred = write_pieces(message, self._pieces, exchange.missing, f"rank {peer}")

    # Messages

    def _send(self, peer: int, data: bytes | memoryview) -> None:
        rendezvous = self._group.rendezvous
        assert rendezvous.messenger is not None
        rendezvous.messenger.send(rendezvous.contacts[peer].name, self._channel, "", data)

    def _wait_message(self, peer: int, timeout_s: float) -> bytes:
        messenger = self._group.rendezvous.messenger
        name = self._group.rendezvous.contacts[peer].name
        assert messenger is not None
        while True:
            message = messenger.wait_receive(self._channel, "", POLL_INTERVAL_S, name)
            if message is not None:
                return bytes(message)
            # A message may take long on a slow link, so only silence counts toward the timeout.
            if not self._group.is_connected or messenger.link(name).silent_s > timeout_s:
                self._fail(
                    f"rank {self._group.rank}: rank {peer} was lost during the transfer of the "
                    "latest mean"
                )

    def _fail(self, problem: str) -> NoReturn:
        """Ends the generation, so that the transfer starts again after the membership change."""
        self._group.abort()
        raise PeerError(problem)


def _assigned_peers(rank: int, senders: Sequence[int], receivers: Sequence[int]) -> list[int]:
    """Assigns the senders to the receivers in turn, and returns the partners of `rank`."""
    peers = []
    for index, receiver in enumerate(receivers):
        sender = senders[index % len(senders)]
        if rank == receiver:
            peers.append(sender)
        elif rank == sender:
            peers.append(receiver)
    return peers


def replay_update(
    message: bytes, mean: Tensor, scales: Sequence[tuple[int, int, float]], sender: str
) -> None:
    """Adds the sparse update in `message` to the flat `mean`, in place.

    `scales` has the offsets in `mean` and the factor of each tensor that was rescaled for
    compression. Raises MalformedMessageError.
    """
    what = "a missed update"
    require(len(message) >= _UPDATE.size, sender, what, "it is truncated")
    begin, elements, index_bits = _UPDATE.unpack_from(message)
    end = begin + elements
    is_valid = 0 <= begin <= end <= len(mean) and MIN_INDEX_BITS <= index_bits <= MAX_INDEX_BITS
    require(is_valid, sender, what, "its position or its sparsity is out of range")

    codec = find_codec("sparse", index_bits)
    assert codec is not None
    blocks, remainder = divmod(len(message) - _UPDATE.size, codec.block_bytes)
    is_complete = blocks >= math.ceil(elements / codec.block) and not remainder
    require(is_complete, sender, what, "it is truncated")

    codes = torch.frombuffer(bytearray(message), dtype=torch.uint8)[_UPDATE.size :].to(mean.device)
    if elements:  # a fragment may consist of buffers only
        rows = codes.view(1, blocks, codec.block_bytes)
        add_update(codec, rows, mean[begin:end], scales_within(scales, begin, elements))


def write_pieces(message: bytes, pieces: Pieces, missing: list[int], sender: str) -> list[int]:
    """Fills the first `missing` pieces from `message`, and moves them to the returned list.

    Raises MalformedMessageError.
    """
    require(message, sender, "pieces of the mean", "it is empty")
    values = torch.frombuffer(bytearray(message), dtype=torch.uint8)
    written = []
    while len(values):
        is_valid = missing and len(values) >= len(pieces.views[missing[0]])
        require(is_valid, sender, "pieces of the mean", "it does not end with a requested piece")
        written.append(missing.pop(0))
        view = pieces.views[written[-1]]
        view.copy_(values[: len(view)])
        values = values[len(view) :]
    return written

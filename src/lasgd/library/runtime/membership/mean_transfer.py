"""Sends the latest mean to ranks that have missed rounds, while all rounds stay compressed.

A compressed round transmits an update of the latest mean, the reference, so a rank without the
reference learns nothing from it. Such a rank takes part with weight 0, and applies every update to
a copy of its outdated reference:

 1. At the membership change, it and one other member compare the digests of their references, piece
    by piece.
 2. After each update, the member sends a few of the pieces that differed. They travel beside the
    next round.
 3. The rank writes them into its copy just before its next update, so from then on they equal the
    member's.
 4. The last pieces come with the digest of the whole reference. Only if it matches does the rank
    use the means.

The copy outlives a membership change, so step 1 lets another member continue.

On a link that needs sparse rounds, those pieces would take hundreds of steps. So every member keeps
the latest few sparse updates, and sends a rank those that it has missed before step 1. Usually no
piece differs afterwards.
"""

from __future__ import annotations

import logging
import math
import struct
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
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
from lasgd.library.core.run_state import SharedRunState
from lasgd.library.runtime.membership.broadcast import Pieces, split_digests

MIN_PIECE_BYTES = 2**14
MAX_PIECES = 1024
"""The reference is cut into about this many pieces, unless they would be smaller than that."""

SHARE_OF_ROUND = 0.5
SHARE_OF_LINK = 0.3
"""The bytes sent beside a round: this part of its encoded fragment, or of the link's capacity if
that is more."""

POLL_INTERVAL_S = 0.1

MAX_REPLAYED_ROUNDS = 8
"""Every member keeps this many of the latest sparse updates."""

# This precedes the codes of a sparse update: its offset, its elements and its index bits.
_UPDATE = struct.Struct("<3q")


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
        # On a receiver, the replica's latest mean, while `all_reduce` updates a copy. Else None.
        self._replica_mean: Tensor | None = None
        # The pieces that are left to transfer to or from each peer, or None before step 1.
        self._missing: dict[int, list[int] | None] = {}
        self._sent_s: dict[int, float] = {}  # when pieces were last sent to each peer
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

        self._missing = dict.fromkeys(peers)
        self._scales = self._current_scales()
        self._channel = f"mean/{group.rendezvous.generation}"
        with self._replica.fences.side_stream():
            if receives and self._replica_mean is None:
                self._replica_mean = self._all_reduce.latest
                self._all_reduce.replace_mean(self._replica_mean.clone())
            latest = self._all_reduce.latest
            self._pieces = Pieces([latest], max(MIN_PIECE_BYTES, latest.nbytes // MAX_PIECES))
            if not receives:
                for peer in peers:
                    self._send_missed_updates(peer, completed_rounds=receivers[peer])
                    self._send(peer, b"".join(self._pieces.digests))

    def _current_scales(self) -> list[tuple[int, int, float]]:
        # Only a survey changes the scales, and no rounds are replayed if one of them was a survey.
        exponents = self._run_state.surveys.treatment.exponents
        scales = []
        for slot in self._replica.layout.slots:
            if slot.name in exponents:
                scales.append((slot.begin, slot.end, 2.0 ** exponents[slot.name]))
        return scales

    def remember(self, begin: int, elements: int, codes: Tensor) -> None:
        """Keeps the gathered `codes` of the current sparse round, for ranks that may miss it."""
        if not self._group.policy.survives_lost_rank:
            return
        prefix = _UPDATE.pack(begin, elements, self._run_state.round_format.controller.index_bits)
        number = self._run_state.round + 1  # the run state has not counted this round yet
        self._updates.append((number, prefix + codes.numpy().tobytes()))

    def end(self, keeps_copy: bool = False) -> None:
        """Abandons the transfers, and lets `all_reduce` update the replica's latest mean again.

        With `keeps_copy`, a receiver continues to update its copy instead.
        """
        if self._channel and self._group.rendezvous.messenger:
            self._group.rendezvous.messenger.close_channel(self._channel)
        if self._replica_mean is not None and not keeps_copy:
            self._all_reduce.replace_mean(self._replica_mean)
            self._replica_mean = None
        self._progress.close()
        self._missing = {}
        self._sent_s = {}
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

        # Pieces were sent after the previous update, so they must be written before this one.
        for peer, missing in self._missing.items():
            if missing is None:
                self._wait_compared(peer, timeout_s)
            elif missing and self._is_receiving:
                self._wait_pieces(peer, missing, timeout_s)
        mean = update()

        if self._replica_mean is None:
            for peer, missing in self._missing.items():
                if missing:
                    self._send_pieces(peer, missing, round_bytes // len(self._missing))
            return mean
        if any(self._missing.values()):
            return None
        # The replica's latest mean changes only now, because a returning rank measures its progress
        # from it.
        return self._replica_mean[begin : begin + mean.numel()].copy_(mean)

    @property
    def is_active(self) -> bool:
        """Whether pieces of the reference may still be sent or received."""
        has_pieces = any(missing is None or missing for missing in self._missing.values())
        return has_pieces or self._is_receiving

    @property
    def _is_receiving(self) -> bool:
        return self._replica_mean is not None

    # Before step 1: missed sparse updates

    def _send_missed_updates(self, peer: int, completed_rounds: int) -> None:
        missed = [update for number, update in self._updates if number > completed_rounds]
        # The updates only reproduce the reference if there is one for every missed round.
        if len(missed) == self._run_state.round - completed_rounds:
            for update in missed:
                self._send(peer, update)
        self._send(peer, b"")  # marks the end

    def _wait_replayed(self, peer: int, timeout_s: float) -> None:
        """Applies the sparse updates that this rank has missed to its copy."""
        self._updates.clear()
        sender = f"rank {peer}"
        for _ in range(MAX_REPLAYED_ROUNDS + 1):
            message = self._wait_message(peer, timeout_s)
            if not message:
                return
            replay_update(message, self._all_reduce.latest, self._scales, sender)
        raise malformed(sender, "missed updates", f"there are more than {MAX_REPLAYED_ROUNDS}")

    # Step 1

    def _wait_compared(self, peer: int, timeout_s: float) -> None:
        """Finds the pieces in which the references of this rank and `peer` differ."""
        if self._is_receiving:  # the sender has sent its digests in `begin`
            self._wait_replayed(peer, timeout_s)
            self._send(peer, b"".join(self._pieces.digests))
        digests = split_digests(self._wait_message(peer, timeout_s))
        is_valid = len(digests) == len(self._pieces.views)
        require(is_valid, f"rank {peer}", "digests of the mean", "their number is wrong")

        # Both ranks compute the same list, so the pieces can travel without their indices.
        missing = [index for index, own in enumerate(self._pieces.digests) if own != digests[index]]
        self._missing[peer] = missing
        if self._is_receiving:
            label = f"rank {self._group.rank} receives the averaged weights from rank {peer}"
            total_bytes = sum(self._pieces.views[index].nbytes for index in missing)
            self._progress = TransferProgress(label, total_bytes)

    # Steps 2 to 4

    def _send_pieces(self, peer: int, missing: list[int], round_bytes: int) -> None:
        rendezvous = self._group.rendezvous
        views = self._pieces.views
        now_s = time.perf_counter()
        assert rendezvous.messenger is not None
        bytes_per_s = rendezvous.messenger.link(rendezvous.contacts[peer].name).bytes_per_s
        capacity_bytes = bytes_per_s * (now_s - self._sent_s.get(peer, now_s))
        self._sent_s[peer] = now_s

        # The next round waits for these pieces, so their size bounds the delay of all ranks.
        allowed_bytes = max(SHARE_OF_ROUND * round_bytes, SHARE_OF_LINK * capacity_bytes)
        count = max(1, round(allowed_bytes / views[0].nbytes))
        values = torch.cat([views[index] for index in missing[:count]])
        self._send(peer, values.cpu().numpy().data)
        del missing[:count]
        if not missing:
            self._send(peer, self._reference_digest())

    def _wait_pieces(self, peer: int, missing: list[int], timeout_s: float) -> None:
        message = self._wait_message(peer, timeout_s)
        write_pieces(message, self._pieces, missing, f"rank {peer}")
        self._progress.advance(len(message))
        if missing:
            return
        if self._wait_message(peer, timeout_s) != self._reference_digest():
            problem = (
                f"rank {self._group.rank}: the mean that it has assembled differs from that of "
                f"rank {peer}"
            )
            logging.getLogger("lasgd").warning(
                f"{problem}. It starts again. If this recurs, test both machines' memory"
            )
            self._fail(problem)

    def _reference_digest(self) -> bytes:
        # `self._pieces` caches the digests from step 1, which later rounds have made outdated.
        return Pieces([self._all_reduce.latest]).summary.encode()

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


def write_pieces(message: bytes, pieces: Pieces, missing: list[int], sender: str) -> None:
    """Fills the first `missing` pieces from `message`, and removes them from the list.

    Raises MalformedMessageError.
    """
    require(message, sender, "pieces of the mean", "it is empty")
    values = torch.frombuffer(bytearray(message), dtype=torch.uint8)
    while len(values):
        is_valid = missing and len(values) >= len(pieces.views[missing[0]])
        require(is_valid, sender, "pieces of the mean", "it does not end with a requested piece")
        view = pieces.views[missing.pop(0)]
        view.copy_(values[: len(view)])
        values = values[len(view) :]

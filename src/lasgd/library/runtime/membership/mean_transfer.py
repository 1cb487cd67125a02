"""Sends the latest mean to ranks that have missed rounds, while the rounds of all ranks stay compressed.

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
SHARE_OF_ROUND = 0.5
SHARE_OF_LINK = 0.3
"""The bytes sent beside a round: this part of its encoded fragment, or of the link's capacity if
that is more."""
POLL_INTERVAL_S = 0.1
MAX_REPLAYED_ROUNDS = 8
# precedes the codes of a sparse update: its offset, its elements and its index bits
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
        # the replica's latest mean, while `all_reduce` updates the copy
        self._own: Tensor | None = None
        # the pieces left to transfer, by peer; None before step 1
        self._missing: dict[int, list[int] | None] = {}
        self._sent_s: dict[int, float] = {}
        # with the number of their round
        self._updates: deque[tuple[int, bytes]] = deque(maxlen=MAX_REPLAYED_ROUNDS)
        # those of the missed rounds, with offsets in the whole mean
        self._scales: list[tuple[int, int, float]] = []
        self._pieces = Pieces([])
        self._channel = ""
        self._progress = TransferProgress("", 0)

    def begin(self, senders: Sequence[int], receivers: Mapping[int, int]) -> None:
        """Starts the transfers of a new generation.

        Without `senders`, joining ranks get the mean from fp32 rounds.

        `receivers` has the number of rounds that each of them has completed.
        """
        group = self._group
        run_state = self._run_state
        messenger = self._group.rendezvous.messenger
        run_state.transfers_mean = bool(senders) and messenger is not None and run_state.end is None
        run_state.transfers_mean &= run_state.wire != "fp32"
        pairs = [
            (senders[k % len(senders)], rank)
            for k, rank in enumerate(receivers)
            if run_state.transfers_mean
        ]
        receives = bool(pairs) and group.rank in receivers
        self.end(keeps_copy=receives)
        self._missing = {
            (a if b == group.rank else b): None for a, b in pairs if group.rank in (a, b)
        }
        if messenger is None or not self._missing:
            return
        # Only a survey changes the scales, and no rounds are replayed if one of them was a survey.
        exponents = run_state.treatment.exponents
        slots = self._replica.layout.slots
        self._scales = [
            (slot.begin, slot.end, 2.0 ** exponents[slot.name])
            for slot in slots
            if slot.name in exponents
        ]
        with self._replica.fences.side_stream():
            if receives and self._own is None:
                self._own, self._all_reduce.latest = (
                    self._all_reduce.latest,
                    self._all_reduce.latest.clone(),
                )
            latest = self._all_reduce.latest
            self._channel = f"mean/{group.rendezvous.generation}"
            self._pieces = Pieces([latest], max(MIN_PIECE_BYTES, latest.nbytes // MAX_PIECES))
            for peer in self._missing if not receives else ():
                missed = [update for number, update in self._updates if number > receivers[peer]]
                for update in missed if len(missed) == run_state.round - receivers[peer] else ():
                    self._send(peer, update)
                self._send(peer, b"")
                self._send(peer, b"".join(self._pieces.digests))

    def remember(self, begin: int, elements: int, rows: Sequence[Tensor]) -> None:
        """Keeps the gathered `rows` of the sparse round that is being completed, if a rank could ever ask for them."""
        if self._group.policy.survives_lost_rank:
            prefix = _UPDATE.pack(begin, elements, self._run_state.controller.index_bits)
            self._updates.append(
                (
                    self._run_state.round + 1,
                    prefix + b"".join(row.cpu().numpy().data for row in rows),
                )
            )

    def end(self, keeps_copy: bool = False) -> None:
        """Abandons the transfers, and lets `all_reduce` update the replica's latest mean again."""
        if self._channel and self._group.rendezvous.messenger:
            self._group.rendezvous.messenger.close_channel(self._channel)
        if self._own is not None and not keeps_copy:
            self._own, self._all_reduce.latest = None, self._own
        self._progress.close()
        self._missing, self._sent_s, self._pieces, self._channel = {}, {}, Pieces([]), ""

    def wait_updated(
        self, update: Callable[[], Tensor], begin: int, round_bytes: int, timeout_s: float
    ) -> Tensor | None:
        """Calls `update`, which applies a round to the reference and returns the mean of the elements from `begin`.

        Returns that mean, or None while this rank lacks the reference. Raises PeerError before
        `update`, if at all.
        """
        if self._own is not None and not self._replica.health.is_joining:
            self.end()  # it has received the mean of every fragment, so both references are equal
        for peer, missing in self._missing.items():
            if missing is None:
                self._wait_compared(peer, timeout_s)
            elif missing and self._own is not None:
                self._wait_pieces(peer, missing, timeout_s)
        mean = update()
        if self._own is not None:
            # The replica's latest mean changes only now, because a returning rank measures its
            # progress from it.
            return (
                None
                if any(self._missing.values())
                else self._own[begin : begin + mean.numel()].copy_(mean)
            )
        for peer, missing in self._missing.items():
            if missing:
                self._send_pieces(peer, missing, round_bytes // len(self._missing))
        return mean

    def _wait_replayed(self, peer: int, timeout_s: float) -> None:
        """Applies the sparse updates that this rank has missed to its copy, and answers with the copy's digests."""
        self._updates.clear()
        for _ in range(MAX_REPLAYED_ROUNDS + 1):
            if not (message := self._wait_message(peer, timeout_s)):
                break
            replay_update(message, self._all_reduce.latest, self._scales, f"rank {peer}")
        else:
            raise malformed(
                f"rank {peer}", "missed updates", f"there are more than {MAX_REPLAYED_ROUNDS}"
            )
        self._send(peer, b"".join(self._pieces.digests))

    def _wait_compared(self, peer: int, timeout_s: float) -> None:
        if self._own is not None:
            self._wait_replayed(peer, timeout_s)
        digests = split_digests(self._wait_message(peer, timeout_s))
        require(
            len(digests) == len(self._pieces.views),
            f"rank {peer}",
            "digests of the mean",
            "their number is wrong",
        )
        pairs = zip(self._pieces.digests, digests, strict=True)
        missing = self._missing[peer] = [
            index for index, (own, other) in enumerate(pairs) if own != other
        ]
        if self._own is not None:
            label = f"rank {self._group.rank} receives the averaged weights from rank {peer}"
            self._progress = TransferProgress(
                label, sum(self._pieces.views[index].nbytes for index in missing)
            )

    def _send_pieces(self, peer: int, missing: list[int], round_bytes: int) -> None:
        rendezvous = self._group.rendezvous
        views = self._pieces.views
        now_s = time.monotonic()
        assert rendezvous.messenger is not None
        bytes_per_s = rendezvous.messenger.link(rendezvous.contacts[peer].name).bytes_per_s
        capacity_bytes = bytes_per_s * (now_s - self._sent_s.get(peer, now_s))
        count = max(
            1,
            round(
                max(SHARE_OF_ROUND * round_bytes, SHARE_OF_LINK * capacity_bytes) / views[0].nbytes
            ),
        )
        self._sent_s[peer] = now_s
        self._send(peer, torch.cat([views[index] for index in missing[:count]]).cpu().numpy().data)
        del missing[:count]
        if not missing:
            self._send(peer, Pieces([self._all_reduce.latest]).summary.encode())

    def _wait_pieces(self, peer: int, missing: list[int], timeout_s: float) -> None:
        message = self._wait_message(peer, timeout_s)
        write_pieces(message, self._pieces, missing, f"rank {peer}")
        self._progress.advance(len(message))
        if (
            not missing
            and self._wait_message(peer, timeout_s)
            != Pieces([self._all_reduce.latest]).summary.encode()
        ):
            problem = (
                f"rank {self._group.rank}: the mean that it has assembled differs from that of "
                f"rank {peer}"
            )
            logging.getLogger("lasgd").warning(
                f"{problem}. It starts again. If this recurs, test both machines' memory"
            )
            self._fail(problem)

    def _send(self, peer: int, data: bytes | memoryview) -> None:
        rendezvous = self._group.rendezvous
        assert rendezvous.messenger is not None
        rendezvous.messenger.send(rendezvous.contacts[peer].name, self._channel, "", data)

    def _wait_message(self, peer: int, timeout_s: float) -> bytes:
        messenger = self._group.rendezvous.messenger
        name = self._group.rendezvous.contacts[peer].name
        assert messenger is not None
        while (message := messenger.wait_receive(self._channel, "", POLL_INTERVAL_S, name)) is None:
            if not self._group.is_connected or messenger.link(name).silent_s > timeout_s:
                self._fail(
                    f"rank {self._group.rank}: rank {peer} was lost during the transfer of the "
                    "latest mean"
                )
        return bytes(message)

    def _fail(self, problem: str) -> NoReturn:
        self._group.abort()
        raise PeerError(problem)


def replay_update(
    message: bytes, mean: Tensor, scales: Sequence[tuple[int, int, float]], sender: str
) -> None:
    """Adds the sparse update in `message` to the flat `mean`, in place.

    Raises MalformedMessageError.

    `scales` has the offsets in `mean` and the factor of each tensor that was rescaled for
    compression.
    """
    require(len(message) >= _UPDATE.size, sender, "a missed update", "it is truncated")
    begin, elements, index_bits = _UPDATE.unpack_from(message)
    is_valid = (
        0 <= begin <= begin + elements <= len(mean)
        and MIN_INDEX_BITS <= index_bits <= MAX_INDEX_BITS
    )
    require(is_valid, sender, "a missed update", "its position or its sparsity is out of range")
    codec = find_codec("sparse", index_bits)
    assert codec is not None
    blocks, remainder = divmod(len(message) - _UPDATE.size, codec.block_bytes)
    require(
        blocks >= math.ceil(elements / codec.block) and not remainder,
        sender,
        "a missed update",
        "it is truncated",
    )
    codes = torch.frombuffer(bytearray(message), dtype=torch.uint8)[_UPDATE.size :].to(mean.device)
    if elements:  # a fragment may consist of buffers only
        rows = codes.view(1, blocks, codec.block_bytes)
        add_update(
            codec, rows, mean[begin : begin + elements], scales_within(scales, begin, elements)
        )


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

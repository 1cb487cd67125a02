"""Fuzz targets for what ranks exchange around rounds: status, run state, codes and tensors."""

import contextlib
import math
from collections.abc import Iterator
from dataclasses import asdict
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import torch

from decoders.network import OWN, PEER, Process
from decoders.target import EndOfInput, Target, assert_printable, messages_of, sequence
from lasgd.averaging.compression.codecs import MAX_INDEX_BITS, MIN_INDEX_BITS, find_codec
from lasgd.averaging.interface.requests import AllReduceResult
from lasgd.averaging.interface.status import (
    HEADER_COLUMNS,
    OWNER_COLUMN,
    RankStatusField,
    check_header,
)
from lasgd.elastic.membership.manager import MemberReport, decode_reports, decode_run_state
from lasgd.elastic.monitoring.stats import _rank_stats
from lasgd.elastic.progress import schedule as sample_schedule
from lasgd.elastic.progress.members import MemberSyncState, plan_transition
from lasgd.elastic.progress.schedule import SamplerReport, SampleSchedule
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.elastic.progress.weighting import ShardWeighting
from lasgd.errors import PeerError
from lasgd.network.messaging.message_stream import Message
from lasgd.network.messaging.messenger import LinkStatus
from lasgd.network.messaging.protocol import decode, encode, require
from lasgd.network.transport import p2p
from lasgd.network.transport.peers import Peers
from lasgd.network.transport.zeromq import ZmqTransport

DATASET = (100, 7)


def few_windows() -> Any:
    """Lowers a limit whose real value allows an input to take seconds."""
    return mock.patch.object(sample_schedule, "MAX_EPOCHS_AHEAD", 8)


def new_run_state(has_schedule: bool) -> SharedRunState:
    run_state = SharedRunState(2, 10_000, fragments=4, wire="auto", model_size=(10**6, 4))
    if has_schedule:
        schedule = SampleSchedule(DATASET, (100, 1), 10_000, {0: (4, 1.0), 1: (4, 1.0)})
        run_state.share_dataset(schedule)
    else:
        run_state.shard_weighting = ShardWeighting()
    return run_state


def honest_row(number: int, has_schedule: bool) -> list[float]:
    """Returns the status of a rank that takes one step in each round."""
    row = [0.0] * HEADER_COLUMNS
    row[RankStatusField.SAMPLES], row[RankStatusField.LOCAL_STEPS] = 4 * number, number
    row[RankStatusField.STEP_S], row[RankStatusField.ROUND_S] = 0.1, 0.25
    row[RankStatusField.IS_TYPICAL], row[RankStatusField.WEIGHT] = 1, 1
    row[RankStatusField.ELAPSED_S] = number / 8
    if has_schedule:
        report = SamplerReport(trained=4, reserved=12, batch_size=4, step_s=0.1)
        row[OWNER_COLUMN:] = *DATASET, *report
    return row


def run_round(run_state: SharedRunState, table: np.ndarray) -> None:
    """Applies a status table, and reads what a rank derives from the result."""
    run_state.agree(AllReduceResult(None, torch.from_numpy(table)))
    assert run_state.pause_s >= 0
    assert any(run_state.round_format.owners)
    if run_state.sample_schedule is not None:
        run_state.sample_schedule.extended(0, 8)


@contextlib.contextmanager
def status_header() -> Process:
    """Each message is the other rank's row in one round, as JSON, in which numbers are easier to
    mutate.
    """

    def process(data: bytes) -> None:
        rows = [decode(row, "rank 1", "a row", schema=list[float]) for row in messages_of(data)]
        require(
            all(len(row) == HEADER_COLUMNS for row in rows),
            "rank 1",
            "a row",
            "the transport checks its size",
        )
        has_schedule = bool(rows[0][OWNER_COLUMN])
        run_state = new_run_state(has_schedule)
        for number, row in enumerate(rows, start=1):
            table = np.array([honest_row(number, has_schedule), row], dtype=np.float64)
            check_header(table, (0, 1))
            run_round(run_state, table)
            _rank_stats(1, rows[0], row, False)

    with few_windows():
        yield process


def status_header_seeds() -> list[bytes]:
    return [
        sequence(*(honest_row(number, has_schedule) for number in range(1, rounds + 1)))
        for has_schedule, rounds in ((False, 1), (False, 5), (True, 2))
    ]


@contextlib.contextmanager
def member_status() -> Process:
    """The messages are the report and the run state of the source of a membership change."""
    table = np.array([honest_row(9, has_schedule=False)] * 2)
    with_sampler = np.array([honest_row(9, has_schedule=True)] * 2)

    def process(data: bytes) -> None:
        content, *states = messages_of(data)
        [report] = decode_reports([content], [1])
        plan_transition([report.status])
        run_state = new_run_state(has_schedule=False)
        run_state.load_state_dict(decode_run_state(b"".join(states), "rank 1"))
        run_state.set_members((0, 1), some_lack_mean=False)
        for _ in range(2):  # the duration of a round counts in the next one
            run_round(run_state, with_sampler if run_state.sample_schedule else table)

    with few_windows():
        yield process


def member_status_seeds() -> list[bytes]:
    seeds = []
    for has_schedule, rounds in ((False, 5), (True, 1)):
        run_state = new_run_state(has_schedule)
        for number in range(1, rounds + 1):
            run_round(run_state, np.array([honest_row(number, has_schedule)] * 2))
        run_state.set_members((1, 2), some_lack_mean=True)
        status = asdict(MemberSyncState(rank=1, generation="g", round=rounds))
        state = encode(run_state.state_dict())
        report = MemberReport(status, 1, 0, ["bias"], False)
        seeds.append(sequence(encode(report), state))
    return seeds


class _ScriptedMessenger:
    """Answers every read with the next message of the input.

    Notices of departure begin with "!".
    """

    contact = OWN
    host = "10.0.0.1"
    forgets_peers = True

    def __init__(self, data: bytes):
        self._messages: Iterator[bytes] = iter(messages_of(data))
        self._notices: list[Message] = []

    def wait_receive(
        self, channel: str, key: str, timeout_s: float, source: str | None = None
    ) -> Message | None:
        if "notices" in channel:
            return self._notices.pop() if self._notices else None
        if (content := next(self._messages, None)) is None:
            raise EndOfInput
        if content.startswith(b"!"):
            sender = PEER.name if len(content) % 2 else "no member"
            self._notices.append(Message(sender, channel, key, len(content), [content]))
            return None
        return Message(PEER.name, channel, key, len(content), [content])

    def send(self, *_: Any) -> Any:
        return SimpleNamespace(wait=lambda timeout_s: True)

    def link(self, name: str) -> Any:
        return LinkStatus()

    def add(self, contact: Any) -> None:
        pass

    def close_channel(self, channel: str) -> None:
        pass


@contextlib.contextmanager
def collectives() -> Process:
    """The messages are the other rank's part of an all-to-all with a status header, and of an
    all-gather.
    """
    header, chunks, received = (
        torch.zeros(2, 2, dtype=torch.float64),
        *torch.zeros(2, 2, 4, dtype=torch.uint8),
    )
    chunks, received = list(chunks), list(received)

    def process(data: bytes) -> None:
        transport = ZmqTransport(Peers(_ScriptedMessenger(data), (OWN, PEER), ""))
        transport.wait_all_to_all(header, chunks, received, math.inf)
        transport.wait_all_gather(chunks[0], received, math.inf)

    yield process


def collective_seeds() -> list[bytes]:
    row = bytes(range(16))
    return [sequence(row + b"data", b"more"), sequence(b"!of a non-member", row + b"data", b"more")]


@contextlib.contextmanager
def point_to_point() -> Process:
    """The input is a message of a gossip algorithm or a parameter server."""

    def process(data: bytes) -> None:
        transport = p2p.ZmqP2PTransport(Peers(_ScriptedMessenger(data), (OWN, PEER), ""))
        if (received := transport.wait_receive(0, 1, 0.0)) is not None:
            assert math.isfinite(received.weight) and math.isfinite(received.due_s)

    yield process


def point_to_point_seeds() -> list[bytes]:
    return [p2p._HEADER.pack(0, 1.0, 3, 0.0), p2p._HEADER.pack(1, 0.5, 0, 0.0) + bytes(12)]


CODECS = [
    find_codec("int8"),
    *(find_codec("sparse", bits) for bits in range(MIN_INDEX_BITS, MAX_INDEX_BITS + 1)),
]


@contextlib.contextmanager
def codecs() -> Process:
    """One byte selects the codec and one the number of elements.

    The rest is padded to the size of their codes.
    """

    def process(data: bytes) -> None:
        choice, size = data.ljust(2, b"\0")[:2]
        codec, elements = CODECS[choice % len(CODECS)], 1 + 2 * size
        n_bytes = math.ceil(elements / codec.block) * codec.block_bytes
        content = bytearray(data[2:].ljust(n_bytes, b"\0")[:n_bytes])
        codes = torch.frombuffer(content, dtype=torch.uint8).view(1, -1, codec.block_bytes)
        if defect := codec.find_defect(codes, elements):
            assert_printable(defect)
            raise PeerError(defect)
        codec.add_decoded(codes, torch.zeros(elements))

    yield process


def encoded(codec: Any, elements: int) -> bytes:
    values = (torch.arange(elements) % 7 - 3) * 127.0  # exact in every format
    codes = torch.zeros(math.ceil(elements / codec.block), codec.block_bytes, dtype=torch.uint8)
    codec.encode(values, codes)
    return codes.numpy().tobytes()


def codec_seeds() -> list[bytes]:
    return [bytes([index, 120]) + encoded(codec, 241) for index, codec in enumerate(CODECS)]


TARGETS = [
    Target("status_header", status_header, status_header_seeds),
    Target("member_status", member_status, member_status_seeds),
    Target("collectives", collectives, collective_seeds),
    Target("point_to_point", point_to_point, point_to_point_seeds),
    Target("codecs", codecs, codec_seeds),
]

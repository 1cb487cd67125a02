"""Fuzz targets for the exchanges at the start and the end of a run, including the transfers of
files.
"""

import contextlib
import json
import tempfile
import zlib
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import torch

from decoders.network import Process
from decoders.target import EndOfInput, Target, assert_printable, messages_of, sequence
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.update_rule.scales import MAX_EXPONENT, AgreedScales
from lasgd.ddp.checks.unlike_data import GradientComparison
from lasgd.ddp.clipping.norm_ratios import NormRatios
from lasgd.ddp.ranks.call_log import Position, find_conflict
from lasgd.ddp.ranks.reports import IterationTimes, Resumed, Status, find_disagreement
from lasgd.elastic.checkpoint import transfer
from lasgd.elastic.membership.initial_sync import compare_details
from lasgd.elastic.recording.rank_reports import RankReport, rank_record
from lasgd.launcher.ddp.attempts import AttemptRegistry
from lasgd.launcher.ddp.offers import AttemptReport, Offer, Outcome, RunSettings
from lasgd.network.messaging.key_value_service import RequestRejected
from lasgd.network.messaging.protocol import PROTOCOL_VERSION, decode, encode
from lasgd.network.rendezvous.broadcast import (
    MAX_RESIZED_ELEMENTS,
    digest,
    wait_broadcast,
    wait_resized,
)
from lasgd.network.rendezvous.group import RankGroup
from lasgd.records.folder import timeline

FREE_BYTES = 2**16


class _ScriptedTransport:
    """Rank 0 of two, whose peer contributes the next message of the input to each exchange."""

    rank, world_size, bytes_sent = 0, 2, 0

    def __init__(self, data: bytes):
        self._messages = iter(messages_of(data))

    def wait_exchange(self, topic: str, value: bytes, timeout_s: float) -> list[bytes]:
        if (content := next(self._messages, None)) is None:
            raise EndOfInput
        return [value, content]

    def wait_all_to_all(self, header: Any, sent: Any, received: Any, timeout_s: float) -> None:
        assert sum(row.nbytes for row in received) <= FREE_BYTES

    def links(self) -> dict[int, Any]:
        return {}


def group_of(data: bytes) -> RankGroup:
    return RankGroup.from_transport(_ScriptedTransport(data))


DETAILS = [
    8,
    {"algorithm": "lasgd", "samples": 100},
    [["weight", [2, 3], "float32"]],
    [["mask", [3], "bool"]],
]


@contextlib.contextmanager
def settings() -> Process:
    """The input has the other rank's settings and model.

    It is compressed here, unless it begins like zlib's output.
    """
    group, own = group_of(b""), zlib.compress(encode(DETAILS))

    def process(data: bytes) -> None:
        batch_sizes = compare_details(
            group, [own, data if data.startswith(b"x") else zlib.compress(data, level=0)]
        )
        assert batch_sizes[1] >= 1

    yield process


def settings_seeds() -> list[bytes]:
    return [encode(DETAILS), zlib.compress(encode(DETAILS), level=0)]


@contextlib.contextmanager
def weights() -> Process:
    """The first message is the rank that has the weights, and the others are the exchanges of a
    broadcast.
    """
    tensors = [torch.zeros(3), torch.zeros(2)]

    def process(data: bytes) -> None:
        source, *exchanges = messages_of(data)
        wait_broadcast(group_of(sequence(*exchanges)), tensors, 0.0, source=int(source == b"1"))

    yield process


def weights_seeds() -> list[bytes]:
    listing = [("torch.float32", each.nbytes, digest(each)) for each in map(torch.ones, (3, 2))]
    return [sequence(1, listing, []), sequence(0, [], [0])]


@contextlib.contextmanager
def buffer_shapes() -> Process:
    """The input has the shapes of the other rank's frozen parameter and buffer."""

    def process(data: bytes) -> None:
        frozen, buffer = torch.nn.Parameter(torch.zeros(2)), torch.zeros(1)
        wait_resized(group_of(data), [frozen, buffer], may_be_source=False, timeout_s=0.0)
        assert frozen.shape == (2,) and buffer.numel() <= MAX_RESIZED_ELEMENTS

    yield process


def buffer_shape_seeds() -> list[bytes]:
    return [sequence([[2], [3, 4]]), sequence([[2], [1]])]


@contextlib.contextmanager
def scales() -> Process:
    """The input has the bytes of the mean of two tensors' scales, which a peer can set freely."""

    def process(data: bytes) -> None:
        mean = torch.frombuffer(bytearray(data[:16].ljust(16, b"\0")), dtype=torch.float32)
        agreed = AgreedScales()
        agreed.record(mean, ("weight", "bias"))
        assert all(abs(exponent) <= MAX_EXPONENT for exponent in agreed.exponents.values())

    yield process


def scale_seeds() -> list[bytes]:
    return [torch.tensor([0.0, 0.0, 1.0, 9.5]).numpy().tobytes()]


@contextlib.contextmanager
def checkpoint_files() -> Process:
    """The messages are the exchanges in which the other rank sends a checkpoint.

    Files are really created.
    """

    def process(data: bytes) -> None:
        try:
            transfer.wait_newest(group_of(data), Path(folder), (), 0.0, assert_printable)
        finally:
            for path in Path(folder).iterdir():
                assert path.name.startswith(".received-") and path.stat().st_size <= FREE_BYTES
                path.unlink()

    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(transfer, "available_memory_bytes", lambda: FREE_BYTES),
        mock.patch.object(transfer, "read_checkpoint"),  # which has a target of its own
    ):
        yield process


def checkpoint_file_seeds() -> list[bytes]:
    pieces = [("torch.uint8", 3, "abc"), ("torch.uint8", 2, "de")]
    return [sequence([[100, False, 7], ["a problem"]], [3, 2], pieces, [])]


@contextlib.contextmanager
def rank_reports() -> Process:
    """The messages are a rank's report for run.json, and its timeline before compression."""

    def process(data: bytes) -> None:
        payload, *timelines = messages_of(data)
        report = RankReport.from_bytes(payload, "rank 1")
        assert_printable("".join(report.notes))
        RankReport.model_validate_json(report.model_dump_json())  # run.json must remain readable
        for content in timelines:
            received = timeline.Timeline.from_bytes(zlib.compress(content, level=0), "rank 1")
            json.dumps(received.intervals, allow_nan=False)

    yield process


def rank_report_seeds() -> list[bytes]:
    counters, intervals = RankCounters(batch_size=4), timeline.Timeline(1, capacity=1)
    counters.staleness.add(2)
    for kind in ("compute", "round"):
        intervals.add(kind, 1.0, 1.5)
    report = RankReport(record=rank_record(1, counters, 3, 0.5, 100), notes=["a note"])
    return [sequence(report.model_dump_json().encode(), zlib.decompress(intervals.to_bytes()))]


@contextlib.contextmanager
def agent_requests() -> Process:
    """Each message is the report of an agent of a DDP program."""

    def process(data: bytes) -> None:
        registry = AttemptRegistry(RunSettings(1, 1, 60.0, extra_machines=1, totals=(4,)))
        registry.tickets[0] = "first"
        for payload in messages_of(data):
            with contextlib.suppress(RequestRejected):
                registry.handle_request("attempt", [b"%d" % PROTOCOL_VERSION, payload], len)
        registry.tick(float("inf"))
        assert_printable((registry.outcome or Outcome()).message)

    yield process


def agent_request_seeds() -> list[bytes]:
    offer = Offer("first", 2, "10.0.0.1:1", {"--lr": "1"}, False, "a", totals=(4,), has_saved=True)
    other = offer._replace(ticket="", agent="b", has_saved=False, successor_address="10.0.0.2:1")
    reports = [
        AttemptReport("a" * 16, "a", offer=offer),
        AttemptReport("b" * 16, "b", offer=other),
        AttemptReport("c" * 16, "c", inquiry=other),
        AttemptReport("b" * 16, state="failed", reason="failed", exit_code=1, timeout_s=600.0),
    ]
    return [sequence(*map(msgspec.json.encode, reports))]


@contextlib.contextmanager
def pass_statuses() -> Process:
    """Each message is the status of a backward pass of a DDP program."""

    def process(data: bytes) -> None:
        comparison = GradientComparison([torch.zeros(1, 1)], [0, 1])
        norms = NormRatios([1], is_leader=False)
        for payload in messages_of(data):
            other = decode(payload, "rank 1", "its status", schema=Status)
            if other.position:
                positions = {0: Position(1, 1, {"0": (2, "barrier")}), 1: other.position}
                assert_printable(find_conflict(positions, ["0"]))
            if other.event in ("stall", "failure"):  # the watchdog takes these, and queues the rest
                continue
            statuses = {
                0: Status("pass", resumed=Resumed(0, False, 1.0), signs=[(0, "f0" * 64)]),
                1: other,
            }
            assert_printable(find_disagreement(statuses, 0) + other.problem)
            comparison.compare(statuses)
            norms.compare(statuses)

    yield process


def pass_status_seeds() -> list[bytes]:
    times = [IterationTimes(0.1, 0.05, "exact")]
    status = Status("pass", "", 2, False, Resumed(5, True, 0.1), times, [(0, "0f" * 64)])
    status = status._replace(projections=[(0, 4, "803f" * 251)], hyperparameters={"lr": 0.1})
    status = status._replace(checksums=[[(0, 7)]], wait_ratio=0.5)
    stall = Status("stall", position=Position(1, 1, {"0": (2, "allreduce")}))
    return [sequence(encode(status), encode(stall), encode(Status("end")))]


TARGETS = [
    Target("agent_requests", agent_requests, agent_request_seeds),
    Target("pass_statuses", pass_statuses, pass_status_seeds),
    Target("settings", settings, settings_seeds),
    Target("weights", weights, weights_seeds),
    Target("buffer_shapes", buffer_shapes, buffer_shape_seeds),
    Target("scales", scales, scale_seeds),
    Target("checkpoint_files", checkpoint_files, checkpoint_file_seeds),
    Target("rank_reports", rank_reports, rank_report_seeds),
]

"""What another process sends is checked where it enters: bad input is dropped, or raises an error
that names it.
"""

import ast
import math
import time
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import lasgd
from lasgd.averaging.compression.controller import CommunicationController
from lasgd.averaging.interface.status import (
    HEADER_COLUMNS,
    STATISTIC_COLUMNS,
    RankStatusField,
    check_header,
)
from lasgd.elastic.progress.schedule import SamplerReport, SampleSchedule
from lasgd.errors import MalformedMessageError, PeerError
from lasgd.network.messaging.key_value_service import KeyValueService, RequestRejected
from lasgd.network.messaging.message_stream import MessageStream, OutgoingMessage, Priority
from lasgd.network.messaging.protocol import (
    MAX_JSON_BYTES,
    Address,
    Count,
    Seconds,
    decode,
    decode_text,
    decompress,
    encode,
)

SOURCES = Path(lasgd.__file__).parent


@pytest.mark.parametrize(
    ("payload", "schema"),
    [
        (b"", Any),
        (b'"\xff"', str),
        (b"true", Count),
        (b"-1", Count),
        (b"NaN", Seconds),
        (b"Infinity", Seconds),
        (b"1" + b"0" * 400, int),
        (b"[" * 100 + b"]" * 100, Any),
        (b"[" * 100_000, Any),
        (b'"host:65536"', Address),
        (b'"host:1\\n"', Address),
        (b'"10.0.0.1:1;10.0.0.2:2"', Address),
    ],
    ids=lambda value: repr(value)[:20],
)
def test_a_malformed_message_raises_an_error_that_names_its_sender(payload, schema):
    with pytest.raises(
        MalformedMessageError, match=r"rank 3 has sent a malformed message \(its status\)"
    ):
        decode(payload, "rank 3", "its status", schema=schema)


@pytest.mark.parametrize(
    "address", ["10.0.0.1:29600", "[fd00::1]:1", "[::ffff:10.0.0.1]:65535", "gpu_1.example.:80"]
)
def test_ordinary_addresses_are_accepted(address):
    assert decode(encode(address), "rank 3", "its address", schema=Address) == address


def test_text_from_a_peer_cannot_control_a_terminal():
    assert decode(encode({"\x1b[2J": ["\ud800\x07"]}), "", "", schema=Any) == {
        "\\x1b[2J": ["\\ud800\\x07"]
    }
    assert decode_text(b"\x1b]0;title\xff") == "\\x1b]0;title\ufffd"
    assert len(decode_text(b"x" * 10**6)) < 10**4


def test_a_short_message_cannot_inflate_without_limit():
    with pytest.raises(MalformedMessageError, match="too large"):
        decompress(zlib.compress(bytes(MAX_JSON_BYTES + 1), level=1), "rank 3", "its settings")


@pytest.mark.parametrize(
    ("column", "value"),
    [
        ("SAMPLES", math.nan),
        ("STEP_S", 5e-324),
        ("IS_TYPICAL", 1e9),
        ("UNHEALTHY", 9),
        ("ELAPSED_S", math.inf),
    ],
)
def test_a_status_header_that_is_out_of_range_names_the_rank_and_the_column(column, value):
    table = np.zeros((2, HEADER_COLUMNS))
    table[:, STATISTIC_COLUMNS["loss"]] = math.nan
    check_header(table, (4, 7))
    table[1, RankStatusField[column]] = value
    with pytest.raises(MalformedMessageError, match=f"rank 7 .* {column} is"):
        check_header(table, (4, 7))


def test_a_false_reservation_does_not_divide_epochs_for_ever(monkeypatch):
    monkeypatch.setattr("lasgd.elastic.progress.schedule.MAX_EPOCHS_AHEAD", 10)
    schedule = SampleSchedule.create((100, 0), (100, 1), None, {0: 4, 1: 4})
    with pytest.raises(PeerError, match="rank 1 needs"):
        schedule.updated({0: SamplerReport(0, 4, 4, 0.1), 1: SamplerReport(0, 2**50, 4, 0.1)})


def test_the_state_of_a_controller_cannot_replace_settings_or_methods():
    controller = CommunicationController("auto", 4, 1000, 4)
    before = set(vars(controller))
    controller.load_state_dict(
        controller.state_dict() | {"record": 0, "_elements": 0, "index_bits": 5}
    )
    assert (set(vars(controller)), controller._elements, controller.index_bits) == (before, 1000, 5)


def test_the_store_does_not_multiply_a_value_in_one_reply():
    service = KeyValueService()
    service.handle_request("set", [b"key", bytes(1000)], lambda _: None)
    with pytest.raises(RequestRejected, match="get does not take 1001 arguments"):
        service.handle_request("get", [b"1000", *[b"key"] * 1000], lambda _: None)


def test_a_chunk_for_which_the_receiver_had_no_room_arrives_later():
    sender, receiver, now_s = (
        MessageStream("receiver"),
        MessageStream("sender"),
        time.perf_counter(),
    )
    sender.queues[Priority.NORMAL].append(OutgoingMessage("channel", "key", memoryview(b"content")))
    received = []
    for has_room in (False, False, False, True, True, True):
        for header, content in sender.packets(now_s, False, is_probe=True):
            received += [
                (has_room, each)
                for each in [receiver.receive(header, [content], now_s, has_room)]
                if each
            ]
        for header, content in receiver.packets(now_s, False, is_probe=False):
            sender.receive(header, [content], now_s)
    assert [(has_room, bytes(message)) for has_room, message in received] == [(True, b"content")]


def test_the_packages_that_talk_to_peers_parse_json_only_with_a_schema():
    unchecked = []
    for package in ("network", "averaging", "elastic", "algorithms"):
        assert (SOURCES / package).is_dir()
        for path in (SOURCES / package).rglob("*.py"):
            if path.name == "protocol.py":  # which applies the schemas
                continue
            text = path.read_text().replace("msgspec.convert(json.loads(", "msgspec.convert((")
            if not any(word in text for word in ("json.loads", "zlib.decompress", "wait_gather(")):
                continue
            for call in (node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call)):
                name = ast.unparse(call.func)
                has_schema = any(keyword.arg == "schema" for keyword in call.keywords)
                if name in ("json.loads", "zlib.decompress") or (
                    name.endswith(".wait_gather") and not has_schema
                ):
                    unchecked.append(f"{path.name}: {name}")
    # Its input comes from the same script on the same node.
    assert set(unchecked) <= {"node_group.py: json.loads"}

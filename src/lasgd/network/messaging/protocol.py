"""The version of the wire format, and the validation of everything that another process sends.

A message is JSON, and its schema is a type annotation, which msgspec checks. The types below add
the ranges that most fields need. Conditions that relate several fields are checked with `require`.
See docs/explanation/network.md#input-from-peers.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Iterable
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from lasgd.errors import ConfigurationError, MalformedMessageError, escape_controls

PROTOCOL_VERSION = 39
"""The version of the wire format, which must be equal in all processes of a run.
tests/test_wire_format.py fails when the version has to be raised."""

# These limits keep a peer from exhausting the memory or the stack, or from overflowing a float.
MAX_JSON_BYTES = 2**24
MAX_JSON_DEPTH = 32
MAX_INTEGER_BITS = 256
MAX_TEXT_BYTES = 2000
"""The size at which free text from a peer, such as the reason for a failure, is truncated."""
MAX_PROBLEM_CHARACTERS = 200
"""The length at which the description of a malformed message is truncated, since it may quote the
message."""
MAX_TEXT_LENGTH = 1000
MAX_RANK = 2**31 - 1
MAX_COUNT = 2**63 - 1
MAX_SECONDS = 1e10

_HOST_NAME = r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}(\.[A-Za-z0-9_-]{1,63}){0,16}\.?"
_IPV6_ADDRESS = r"\[[0-9A-Fa-f:]{2,39}([0-9]{0,3}(\.[0-9]{1,3}){3})?(%[A-Za-z0-9_-]{1,15})?\]"
_PORT = r"[1-5]?[0-9]{1,4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]"
ADDRESS = re.compile(f"({_HOST_NAME}|{_IPV6_ADDRESS}):({_PORT})")
"""The form of a `HOST:PORT` that both ZeroMQ and Python's sockets accept."""

Rank = Annotated[int, Meta(ge=0, le=MAX_RANK)]
OptionalRank = Annotated[int, Meta(ge=-1, le=MAX_RANK)]  # -1 until a rank is assigned
Count = Annotated[int, Meta(ge=0, le=MAX_COUNT)]
PositiveCount = Annotated[int, Meta(ge=1, le=MAX_COUNT)]
Seconds = Annotated[float, Meta(ge=0, le=MAX_SECONDS)]
Amount = Annotated[float, Meta(ge=0, le=1e40)]  # the product of two amounts is still finite
Label = Annotated[str, Meta(max_length=64)]  # a digest or an ID, which is only compared
Text = Annotated[str, Meta(max_length=MAX_TEXT_LENGTH)]
RandomId = Annotated[str, Meta(pattern=r"\A[0-9a-f]{16}\Z")]
Address = Annotated[str, Meta(pattern=rf"\A{ADDRESS.pattern}\Z")]
OptionalAddress = Annotated[str, Meta(pattern=rf"\A({ADDRESS.pattern})?\Z")]


def encode(value: Any) -> bytes:
    """Returns `value` as compact JSON."""
    return json.dumps(value, separators=(",", ":")).encode()


def decode(payload: bytes, sender: str, what: str, *, schema: Any) -> Any:
    """Returns the JSON `payload` as a value of the type `schema`. Its strings are safe to print.

    Raises MalformedMessageError, which says that `sender` ("rank 3") has sent `what` ("its status")
    in a wrong form.
    """
    require(len(payload) <= MAX_JSON_BYTES, sender, what, f"it has {len(payload):,} bytes")
    try:
        # Python's parser is used because losses and deadlines may be NaN or infinite, which strict
        # JSON lacks.
        value = _sanitized(json.loads(payload.decode()), MAX_JSON_DEPTH)
        return msgspec.convert(value, schema)
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise malformed(sender, what, str(error)) from None


def decode_all(
    payloads: Iterable[bytes], ranks: Iterable[int], what: str, *, schema: Any
) -> list[Any]:
    """Decodes the result of an all-gather, which has one payload from each of `ranks`."""
    pairs = zip(ranks, payloads, strict=True)
    return [decode(payload, f"rank {rank}", what, schema=schema) for rank, payload in pairs]


def decode_text(payload: bytes) -> str:
    """Returns the beginning of free text from a peer in a form that is safe to print.

    `payload` may contain any bytes.
    """
    return escape_controls(payload[:MAX_TEXT_BYTES].decode(errors="replace"))


def decompress(payload: bytes, sender: str, what: str) -> bytes:
    """Undoes `zlib.compress`.

    Raises MalformedMessageError if the result would exceed `MAX_JSON_BYTES`.
    """
    inflater = zlib.decompressobj()
    try:
        content = inflater.decompress(payload, MAX_JSON_BYTES)
    except zlib.error as error:
        raise malformed(sender, what, str(error)) from None
    require(inflater.eof, sender, what, "it is truncated or too large")
    return content


def require(condition: object, sender: str, what: str, problem: str) -> None:
    """Raises the error of `malformed` unless `condition` is true."""
    if not condition:
        raise malformed(sender, what, problem)


def malformed(sender: str, what: str, problem: str) -> MalformedMessageError:
    """Returns the error for a malformed message `what` from `sender`."""
    printable = escape_controls(problem[:MAX_PROBLEM_CHARACTERS])
    error = MalformedMessageError(
        f"{sender} has sent a malformed message ({what}): {printable}. "
        "Install the same version of lasgd on all machines. If they have it, do not trust that "
        "machine; see docs/security.md"
    )
    if rank := re.fullmatch(r"rank (\d+)", sender):
        error.culprit = int(rank[1])
    return error


def check_protocol(version: int | str, subject: str) -> None:
    """Raises ConfigurationError unless the protocol `version` of `subject` ("rank 2") is ours."""
    if str(version) != str(PROTOCOL_VERSION):
        raise ConfigurationError(
            f"{subject} has version {version} of the lasgd protocol, but this machine has version "
            f"{PROTOCOL_VERSION}. Install the same version of lasgd on all machines"
        )


def _escaped(text: str) -> str:
    return text if text.isprintable() else escape_controls(text)  # which is rarely needed


def _sanitized(value: Any, depth: int) -> Any:
    """Escapes the strings in parsed JSON.

    Raises ValueError for a value that would overflow the stack or a float later.
    """
    if depth == 0:
        raise ValueError("it is nested too deeply")
    if isinstance(value, str):
        return _escaped(value)
    if isinstance(value, list):
        return [_sanitized(item, depth - 1) for item in value]
    if isinstance(value, dict):
        return {_escaped(key): _sanitized(item, depth - 1) for key, item in value.items()}
    if isinstance(value, int) and value.bit_length() > MAX_INTEGER_BITS:
        raise ValueError("an integer is too large")
    return value

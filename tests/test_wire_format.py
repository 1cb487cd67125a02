"""Pins the wire format to PROTOCOL_VERSION.

Running this file as a script rewrites wire_format.txt.
"""

import ast
import dataclasses
import hashlib
import importlib
import sys
import types
import typing
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from typing import Any

import msgspec

import lasgd
from lasgd.averaging.agreement.run_state import EndReason
from lasgd.averaging.interface import status as header
from lasgd.averaging.interface.status import SHARED_STATISTICS, Health, RankRequestFlags
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.elastic.recording.rank_reports import RankReport
from lasgd.launcher.ddp.offers import AttemptReport, AttemptStatus
from lasgd.launcher.elastic.run_outcome import ElasticReport, ElasticStatus
from lasgd.network.messaging.key_value_service import KeyValueService
from lasgd.network.messaging.protocol import PROTOCOL_VERSION
from lasgd.records.folder.run_info import RankSummary

SOURCES, PINNED = Path(lasgd.__file__).parent, Path(__file__).with_name("wire_format.txt")
HOW_TO_RAISE = (
    "raise PROTOCOL_VERSION in src/lasgd/network/messaging/protocol.py by one, then run `python "
    "tests/test_wire_format.py`"
)
ENCODED_SAMPLES = ("packets", "codecs", "point_to_point", "weights")
"""The fuzz targets whose seeds are binary, and come from the real encoders."""


def describe(schema: Any) -> str:
    """Returns the structure of a schema, without class names, which may change freely."""
    origin, arguments = typing.get_origin(schema), typing.get_args(schema)
    if origin is typing.Annotated:
        limits = {
            name: getattr(arguments[1], name) for name in ("ge", "le", "max_length", "pattern")
        }
        return f"{describe(arguments[0])}<{short_hash(repr(limits).encode())[:4]}>"
    if origin in (typing.Union, types.UnionType):
        return " | ".join(map(describe, arguments))
    if origin is not None:
        return f"{origin.__name__}[{', '.join(map(describe, arguments))}]"
    if not isinstance(schema, type):
        return repr(schema)
    if issubclass(schema, Enum):
        return repr({member.name: member.value for member in schema})
    if dataclasses.is_dataclass(schema) or issubclass(schema, dict | tuple | msgspec.Struct):
        hints = typing.get_type_hints(schema, include_extras=True)
        fields = ", ".join(f"{name}: {describe(hint)}" for name, hint in hints.items())
        if issubclass(schema, msgspec.Struct):  # its name is sent as a tag
            return f"{schema.__name__}{{{fields}}}"
        return f"({fields})" if issubclass(schema, tuple) else f"{{{fields}}}"
    return schema.__name__


def short_hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]


def formats_in(path: Path) -> Iterator[str]:
    """Describes every `schema=` argument of a module, and its binary layouts unless they are those
    of files.
    """
    parts = path.relative_to(SOURCES.parent).with_suffix("").parts
    text = path.read_text(encoding="utf-8")
    # The schemas in `commands` describe options. The Ray trainer needs Ray, and defines no message
    # of its own.
    if parts[-2] == "commands" or parts[-1] == "ray":
        return
    if "schema=" not in text and "struct.Struct(" not in text:
        return
    for node in ast.walk(ast.parse(text)):
        if (
            isinstance(node, ast.keyword)
            and node.arg == "schema"
            and ast.unparse(node.value) != "schema"
        ):
            names = vars(importlib.import_module(".".join(parts)))
            yield f"schema {describe(eval(ast.unparse(node.value), names))}"
        if (
            isinstance(node, ast.Call)
            and ast.unparse(node.func) == "struct.Struct"
            and parts[-2] not in ("run_folder", "checkpoint")
        ):
            yield f"layout {ast.unparse(node.args[0])}"


def wire_format() -> list[str]:
    """Returns one line for each part of the wire format."""
    from decoders import TARGETS

    lines = {line for path in SOURCES.rglob("*.py") for line in formats_in(path)}
    # The ranks compare the names of the shared statistics by themselves.
    columns = [name for name in header._RANGES if name not in SHARED_STATISTICS]
    lines.add(f"status header {', '.join(columns)}")
    lines.add(
        "operations "
        f"{', '.join(sorted([*KeyValueService.operations, *MembershipService.operations]))}"
    )
    lines.add(f"ends {', '.join(EndReason.__members__)}")
    lines.add(f"report {', '.join([*RankReport.model_fields, *RankSummary.model_fields])}")
    for schema in (AttemptReport, AttemptStatus, ElasticReport, ElasticStatus):
        lines.add(f"schema {describe(schema)}")
    for values in (header.RankStatusField, RankRequestFlags, Health):
        lines.add(f"values {describe(values)}")
    lines |= {
        f"samples {name} {short_hash(b''.join(TARGETS[name].seeds()))}" for name in ENCODED_SAMPLES
    }
    return sorted(lines)


def test_the_wire_format_changes_only_together_with_the_protocol_version():
    version, *pinned = PINNED.read_text(encoding="utf-8").splitlines()
    assert wire_format() == pinned, f"The wire format has changed: {HOW_TO_RAISE}"
    assert version == f"protocol {PROTOCOL_VERSION}", "run `python tests/test_wire_format.py`"


def test_the_status_header_has_a_range_for_every_column_in_its_order():
    named = [
        *header.RankStatusField.__members__,
        *SHARED_STATISTICS,
        *header.RankMetricField.__members__,
    ]
    assert list(header._RANGES)[: len(named)] == named
    assert len(header._RANGES) == header.HEADER_COLUMNS


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parent / "support"))
    old_version, *old_format = PINNED.read_text(encoding="utf-8").splitlines()
    if old_version == f"protocol {PROTOCOL_VERSION}" and old_format != wire_format():
        sys.exit(f"The wire format has changed: {HOW_TO_RAISE}")
    PINNED.write_text(
        "\n".join([f"protocol {PROTOCOL_VERSION}", *wire_format(), ""]), encoding="utf-8"
    )

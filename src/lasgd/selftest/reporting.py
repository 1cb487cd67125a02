"""The results of the self-test, and the text that is printed and saved."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from enum import IntEnum
from pathlib import Path

import msgspec
import torch

from lasgd.errors import escape_controls, format_bytes, format_ranks
from lasgd.launcher.network.invitation import INVITATION
from lasgd.system.output import format_duration

RESULTS_FILE = "results.json"
HEARTBEAT_FILE = "heartbeat"
FORECAST_CHECK = "the forecast"
EXIT_CHECK = "an exit within a round"

_QUOTED_FOLDER = re.compile(r"""(?<=["'])(?:[A-Za-z]:)?[/\\][^"'\n]*[/\\]""")
_FOLDER = re.compile(r"(?<![\w.])(?:[A-Za-z]:)?[/\\][^\s:]*[/\\]")
_IPV4 = re.compile(r"\b\d{1,3}(\.\d{1,3}){3}\b")
_IPV6 = re.compile(r"\b([\da-f]{1,4}:){7}[\da-f]{1,4}|\b[\da-f:]*[\da-f]::[\da-f:]*\b")


class Measurement(msgspec.Struct):
    """One row of the forecast's table."""

    step_s: float
    device_bytes: int
    host_bytes: int
    loss: float | None  # JSON has no NaN


class Forecast(msgspec.Struct):
    """What one rank has measured under DDP and under lasgd."""

    parameters: int
    steps: int
    compute_s: float
    """The time of a step without any communication."""
    latency_s: float
    bytes_per_s: float
    ddp: Measurement
    is_ddp_estimated: bool
    lasgd: Measurement
    is_averaging: bool
    notes: list[str]


class Blame(IntEnum):
    """Whether a rank's problem is its own, or follows from that of another rank."""

    CONSEQUENCE = 0
    UNCLEAR = 1
    CAUSE = 2


class RankResults(msgspec.Struct):
    """How far one rank has come."""

    versions: dict[str, str] = {}
    device: str = "unknown device"
    finished: dict[str, str] = {}
    """The checks that have ended without a failure, each with any reason why it was skipped."""
    current: str = "the start"
    forecast: Forecast | None = None
    problem: str = ""
    is_bad_input: bool = False
    blame: Blame = Blame.CAUSE
    output: str = ""
    """The end of the rank's output after a failure, which has the stacks."""


def describe_check(name: str, skipped: str) -> str:
    """Returns the line of a check that has not failed."""
    return f"skipped  {name}: {skipped}" if skipped else f"ok       {name}"


def describe_result(ranks: Sequence[RankResults]) -> str:
    """Returns the forecast, the failures and the verdict."""
    paragraphs = []
    if forecast := ranks[0].forecast:
        paragraphs += _describe_forecast(forecast)
    if len({each.versions.get("torch") for each in ranks if each.versions}) > 1:
        paragraphs.append(
            "The machines have different versions of PyTorch, which its own backends may not "
            "support. Install the same on all of them, or use `lasgd run`."
        )

    failures: dict[str, list[int]] = {}
    blame = max((each.blame for each in ranks if each.problem), default=None)
    for rank, each in enumerate(ranks):
        if each.problem and each.blame == blame:
            what = f"({each.current}): {each.problem.rstrip('.')}."
            failures.setdefault(what, []).append(rank)
    lines = [f"FAILED on {format_ranks(where)} {what}" for what, where in failures.items()]
    return "\n\n".join([*paragraphs, "\n".join(lines) or "The self-test has passed."])


def _describe_forecast(forecast: Forecast) -> list[str]:
    link = (
        f"The link all-reduces {8e-6 * forecast.bytes_per_s:,.1f} Mbit/s, with a latency of "
        f"{format_duration(forecast.latency_s)}. The model has {forecast.parameters:,} parameters, "
        f"and a step takes {format_duration(forecast.compute_s)} without communication."
    )
    row = "{:<26}{:>14}{:>12}{:>13}{:>22}".format
    loss_title = f"loss after {forecast.steps} steps"
    table = [row("", "time per step", "GPU memory", "host memory", loss_title)]
    ddp_name = "DDP (time estimated)" if forecast.is_ddp_estimated else "DDP"
    own_name = f"lasgd (auto: {'averaging' if forecast.is_averaging else 'exact'})"
    for name, each in ((ddp_name, forecast.ddp), (own_name, forecast.lasgd)):
        on_device = format_bytes(each.device_bytes) if each.device_bytes else "-"
        loss = "not finite" if each.loss is None else f"{each.loss:.4f}"
        memory = on_device, format_bytes(each.host_bytes)
        table.append(row(name, format_duration(each.step_s), *memory, loss))

    speed_up = forecast.ddp.step_s / forecast.lasgd.step_s
    verdict = f"Forecast: lasgd takes {speed_up:.2f} times as many steps per second as DDP."
    if not forecast.is_averaging:
        verdict += " It would stay exact here, so it would not help."
    return [link, "\n".join(table), "\n".join([verdict, *(f"lasgd: {n}" for n in forecast.notes)])]


def describe_report(ranks: Sequence[RankResults]) -> str:
    """Returns the whole report."""
    machines: dict[str, list[int]] = {}
    for rank, each in enumerate(ranks):
        versions = [f"{name} {version}" for name, version in each.versions.items()]
        machines.setdefault(", ".join([*versions, each.device]), []).append(rank)
    paragraphs = [
        "Report of lasgd selftest",
        "\n".join(f"{format_ranks(where)}: {what}" for what, where in machines.items()),
        "\n".join(describe_check(*check) for check in ranks[0].finished.items()),
        describe_result(ranks),
    ]
    for rank, each in enumerate(ranks):
        if each.output:
            paragraphs.append(f"Rank {rank} ({each.current}): {each.problem}\n{each.output}")
    return "\n\n".join(filter(None, paragraphs)) + "\n"


def redact(text: str, names: Iterable[str]) -> str:
    """Removes folders, addresses, invitations and the `names` of users, hosts and secrets.

    >>> redact('File "/home/ann/x.py" on GPU7 (10.0.0.7, fe80::7)', ["gpu7.example.org"])
    'File "x.py" on REDACTED (REDACTED, REDACTED)'
    """
    text = escape_controls(text)
    # The paths within these two packages are public, and say where a rank has been.
    for package in (Path(__file__).parents[1], Path(torch.__file__).parent):
        text = text.replace(str(package), package.name)
    text = _FOLDER.sub("", _QUOTED_FOLDER.sub("", text))
    for pattern in (INVITATION, _IPV4, _IPV6):
        text = pattern.sub("REDACTED", text)
    words = {word for name in names for word in (name, name.partition(".")[0])}
    for word in sorted(words - {"", "lasgd"}, key=len, reverse=True):
        if not word.isdigit():  # the first part of an address
            text = re.sub(rf"(?i)(?<![^\W_]){re.escape(word)}(?![^\W_])", "REDACTED", text)
    return text

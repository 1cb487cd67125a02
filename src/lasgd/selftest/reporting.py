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
from lasgd.selftest.scaling import Scenario, describe_scaling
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
    machines: int
    latency_s: float
    """The time of a packet in one direction."""
    bytes_per_s: float
    """The payload that a machine can send."""
    ddp: Measurement
    is_ddp_estimated: bool
    lasgd: Measurement
    is_averaging: bool
    notes: list[str]
    collectives: float = 0.0
    """Those that the user's program calls in a step. The measured steps have none."""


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
    checks: int = 0
    """The number of all checks."""
    current: str = "the start"
    stages: list[str] = []
    """The parts of the forecast that have begun."""
    forecast: Forecast | None = None
    problem: str = ""
    is_bad_input: bool = False
    blame: Blame = Blame.CAUSE
    output: str = ""
    """The end of the rank's output after a failure, which has the stacks."""


def describe_checks(results: RankResults) -> list[str]:
    """Returns a line for each check that has ended without a failure."""
    lines = []
    for number, (name, skipped) in enumerate(results.finished.items(), start=1):
        check = f"{number:>2} of {results.checks}: {name}"
        lines.append(f"skipped  {check}: {skipped}" if skipped else f"ok       {check}")
    return lines


def describe_result(ranks: Sequence[RankResults]) -> str:
    """Returns the forecast, the failures and the verdict."""
    paragraphs = []
    if forecast := _find_first(ranks).forecast:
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


def _find_first(ranks: Sequence[RankResults]) -> RankResults:
    """Returns the first rank that has reported. Until the end, a machine knows only its own."""
    return next((each for each in ranks if each.versions), ranks[0])


def _describe_forecast(forecast: Forecast) -> list[str]:
    link = (
        f"The link carries {8e-6 * forecast.bytes_per_s:,.1f} Mbit/s, with a round trip of "
        f"{format_duration(2 * forecast.latency_s)}. The model has {forecast.parameters:,} "
        f"parameters, and a step takes {format_duration(forecast.compute_s)} without communication."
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

    paragraphs = [link, "\n".join(table), "\n".join(f"lasgd: {each}" for each in forecast.notes)]
    if forecast.machines > 1:  # or no link has been measured
        scenario = Scenario(
            4 * forecast.parameters,
            forecast.compute_s,
            forecast.bytes_per_s,
            forecast.latency_s,
            forecast.collectives,
            # If lasgd has stayed exact, averaged steps would be no faster than these.
            rounds_s=max(0.0, forecast.lasgd.step_s - forecast.compute_s),
        )
        paragraphs.append(describe_scaling(scenario))
    return list(filter(None, paragraphs))


def describe_report(ranks: Sequence[RankResults]) -> str:
    """Returns the whole report."""
    machines: dict[str, list[int]] = {}
    for rank, each in enumerate(ranks):
        if versions := [f"{name} {version}" for name, version in each.versions.items()]:
            machines.setdefault(", ".join([*versions, each.device]), []).append(rank)
    paragraphs = [
        "Report of lasgd selftest",
        "\n".join(f"{format_ranks(where)}: {what}" for what, where in machines.items()),
        "\n".join(describe_checks(_find_first(ranks))),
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

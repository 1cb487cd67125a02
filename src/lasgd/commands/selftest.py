"""The `lasgd selftest` command, which checks DDP training and forecasts its speed."""

from __future__ import annotations

import os
import re
from pathlib import Path

from lasgd.errors import ConfigurationError
from lasgd.lab.emulation.cluster.spec import BANDWIDTH, DURATION, Quantity
from lasgd.selftest.scaling import PAYLOAD_SHARE, Scenario, describe_scaling

EXAMPLE = "lasgd selftest --parameters 350M --step-time 0.5 --link 100Mbit --round-trip 80ms"
HELP = (
    "Check that DDP training works, and forecast what more machines achieve.\n\nStart it like a "
    "DDP program: `lasgd run --machines 2 -- lasgd selftest`, `torchrun ... -m lasgd selftest` or "
    "`srun lasgd selftest`. It needs no data, and takes up to five minutes. It writes one report, "
    "also after a crash or a hang. The exit code is 0 if all checks pass.\n\nWith --link, it only "
    f"computes the forecast, at once and on one machine: `{EXAMPLE}`."
)

DEFAULT_STEP_S = 0.2
MAX_STEP_S = 5.0
"""Longer steps would make the measurement too long."""
MIN_PARAMETERS = 1000
MAX_PARAMETERS = 10**13
MAX_COLLECTIVES = 10**5
UNITS = {"": 1, "k": 1e3, "m": 1e6, "b": 1e9}


def selftest(
    *,
    parameters: str | None = None,
    step_time: str | None = None,
    collectives: float = 0.0,
    link: str | None = None,
    round_trip: str | None = None,
    out: Path = Path("lasgd-selftest.txt"),
    timeout: float = 90.0,
) -> int:
    """Runs `lasgd selftest` and returns its exit code.

    Args:
        parameters: The number of trained float32 parameters, such as 350M or 1.5B. Give half the
            number if they have 16 bits. Default: 100M on a GPU, and 1M on a CPU.
        step_time: The time of a step of your program on one machine, such as 0.5 (seconds) or
            80ms. Default: 0.2.
        collectives: The collectives that your program itself calls in a step, as for its metrics.
            An averaged run prints their number at its end.
        link: The rate at which a machine can send, such as 100Mbit or 1Gbit. With this option,
            nothing is measured or checked.
        round_trip: The time that `ping` shows for that link, such as 80ms. Default: none.
        out: The file of the report, which the first rank of each machine writes.
        timeout: The seconds without progress after which a rank counts as hung.
    """
    count = _parse_parameters(parameters) if parameters is not None else 0
    step_s = DEFAULT_STEP_S
    if step_time is not None:
        with_unit = re.sub(r"(?<=[\d.])$", "s", step_time.strip())
        step_s = _parse("--step-time", with_unit, DURATION, "0.5 or 80ms", step_time)
    if not 0 <= collectives <= MAX_COLLECTIVES:
        raise ConfigurationError(
            f"--collectives should be a count, such as 33, got {collectives:g}"
        )

    if link is not None or round_trip is not None:
        if link is None or parameters is None or step_time is None:
            raise ConfigurationError(f"a forecast needs a size, a step and a link, as in {EXAMPLE}")
        bytes_per_s = PAYLOAD_SHARE * _parse_rate(link)
        latency_s = _parse_round_trip(round_trip or "0") / 2
        print(describe_scaling(Scenario(4 * count, step_s, bytes_per_s, latency_s, collectives)))
        return 0

    if step_s > MAX_STEP_S:
        raise ConfigurationError(
            f"--step-time should be at most {MAX_STEP_S:g} s, got {step_s:g}. Divide it and "
            "--parameters by the same factor, which keeps the speed-up"
        )
    if not 0 < timeout <= 86_400:
        raise ConfigurationError(f"--timeout should be above 0 and at most a day, got {timeout:g}")
    if out.is_dir() or not os.access(out.parent, os.W_OK):
        raise ConfigurationError(f"the report cannot be written to {out}. Choose a file with --out")

    from lasgd.selftest.supervision import Supervisor  # imports torch

    return Supervisor(count, step_s, collectives, timeout, out).run()


def _parse_parameters(text: str) -> int:
    size = re.fullmatch(r"(\d{1,20}(?:\.\d+)?(?:e\d\d?)?) *([kmb]?)", text.strip().lower())
    count = round(float(size[1]) * UNITS[size[2]]) if size else 0
    if not MIN_PARAMETERS <= count <= MAX_PARAMETERS:
        raise ConfigurationError(
            f"--parameters should be from 1K to 10000B, such as 350M or 1.5B, got {text!r}"
        )
    return count


def _parse_rate(text: str) -> float:
    # A capital B would mean bytes, so the case of "bps" matters.
    in_bits = re.sub(r"(bps|b/s|(?i:bits?(/s)?))$", "bit", text.strip())
    return _parse("--link", in_bits, BANDWIDTH, "100Mbit or 1Gbit", text)


def _parse_round_trip(text: str) -> float:
    if re.fullmatch(r"0+ *(m?s)?", text.strip()):
        return 0.0
    return _parse("--round-trip", text, DURATION, "80ms", text)


def _parse(option: str, text: str, quantity: Quantity, example: str, typed: str) -> float:
    try:
        return quantity.parse("".join(text.lower().split()))
    except ConfigurationError:
        raise ConfigurationError(
            f"{option} should be {quantity.description}, such as {example}, got {typed!r}"
        ) from None

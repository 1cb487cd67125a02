"""The advanced options of `lasgd.attach`, and range checks for numeric options."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from lasgd.averaging.compression.codecs import check_wire
from lasgd.errors import ConfigurationError, format_count
from lasgd.network.messaging.sockets import parse_address
from lasgd.network.transport.base import TransportFactory
from lasgd.network.transport.selection import TRANSPORTS, TransportSelector
from lasgd.system.user_input import read_choice, read_variable


def check_integers(minimum: int, **values: int) -> None:
    """Raises ConfigurationError unless each of `values` is an integer of at least `minimum`."""
    for name, value in values.items():
        is_integer = isinstance(value, int) and not isinstance(value, bool)
        if not is_integer or value < minimum:
            raise ConfigurationError(
                f"{name} should be an integer of at least {minimum}, got {value!r}"
            )


def check_range(minimum: float, maximum: float, **values: float) -> None:
    """Raises ConfigurationError unless each of `values` is a number from `minimum` to `maximum`."""
    for name, value in values.items():
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        if not is_number or not minimum <= value <= maximum:  # this form also rejects NaN
            raise ConfigurationError(
                f"{name} should be a number from {minimum:g} to {maximum:,.0f}, got {value!r}"
            )


def check_budget(subject: str, samples: int, world_size: int, batch_size: int) -> None:
    """Raises ConfigurationError if `samples` is less than one batch per rank.

    The message starts with `subject`.
    """
    minimum = world_size * batch_size
    if samples < minimum:
        raise ConfigurationError(
            f"{subject} is less than one batch on every rank: {format_count(world_size, 'rank')} "
            f"times a batch of {batch_size} need at least {minimum:,}."
        )


MAX_FRAGMENTS = 2**12

MIN_TIMEOUT_S = 1e-3
MAX_TIMEOUT_S = 30 * 24 * 3600.0
"""The longest accepted duration, thirty days. Much larger timeouts overflow in system calls."""


@dataclass(frozen=True, kw_only=True)
class AveragingConfig:
    """The advanced options of `lasgd.attach`.

    Creating one with an invalid value raises ConfigurationError.
    """

    algorithm_settings: Mapping[str, Any] | None = None
    """Overrides for the algorithm's hyperparameters, such as {"topology": "ring"} for "sgp"."""
    wire: str = field(default_factory=lambda: read_choice("LASGD_WIRE", "auto"))
    """The format in which "lasgd" sends averages: "fp32", "int8" or "sparse". The default is
    LASGD_WIRE, or else "auto", which adapts the format to the speed of the link."""
    fragments: int | Literal["auto"] = "auto"
    """The number of slices that the model is split into. Each round averages one slice. "auto"
    means 4, or 1 for a tiny model without outer momentum."""
    steps_per_round: float | Literal["auto"] = "auto"
    """The minimum number of local steps of the fastest ranks between two rounds. Rounds are at most
    30 s apart. "auto" means 1, and for "lasgd" 0.5 to 3, by the CPU time of a round and the
    number of ranks."""
    averages_on: str = field(default_factory=lambda: read_choice("LASGD_AVERAGES_ON", "auto"))
    """Where to keep the averaging buffers of a GPU model: "device" or "host". They take about ten
    bytes per parameter. The default is LASGD_AVERAGES_ON, or else "auto", which uses the GPU if it
    has room after the first two steps."""
    ddp: bool = False
    """Whether "sync_sgd" uses DistributedDataParallel. The training loop must then call
    `averaging.model(x)`."""

    checkpoints: int = 10
    """The number of checkpoints that `attach(run=...)` saves at equal intervals of the budget. Even
    with 0, a run saves a checkpoint when it finishes or is stopped."""
    checkpoint_every_s: float = 300.0
    """The maximum time between checkpoints; 0 means no limit. The first checkpoints are due sooner,
    at 15 s, 30 s and 60 s."""

    start_timeout_s: float = 120.0
    """The time in which all ranks must start and complete their first round."""
    must_match: Mapping[str, Any] | None = None
    """Settings of your script that `attach` checks for equality on all ranks."""
    lighthouse: str | None = field(
        default_factory=lambda: read_variable("LASGD_LIGHTHOUSE") or None
    )
    """The HOST:PORT of the membership server, by default LASGD_LIGHTHOUSE. Setting it makes the run
    elastic, so that ranks may fail and join."""
    transport: str | TransportFactory = field(
        default_factory=lambda: read_choice("LASGD_TRANSPORT", "auto")
    )
    """How the ranks communicate: "zeromq" (encrypted, works through NAT), "gloo" (for a trusted
    cluster), or a factory. The default is LASGD_TRANSPORT, or else "auto": Gloo between Linux
    processes on one host or in a static run inside a cluster, and otherwise ZeroMQ."""

    def __post_init__(self) -> None:
        check_integers(0, checkpoints=self.checkpoints)
        if self.steps_per_round != "auto":
            check_range(1e-9, 1e6, steps_per_round=self.steps_per_round)
        check_range(0, MAX_TIMEOUT_S, checkpoint_every_s=self.checkpoint_every_s)
        check_range(MIN_TIMEOUT_S, MAX_TIMEOUT_S, start_timeout_s=self.start_timeout_s)
        check_wire(self.wire)

        is_count = type(self.fragments) is int and 1 <= self.fragments <= MAX_FRAGMENTS
        expected = f"'auto' or an integer from 1 to {MAX_FRAGMENTS:,}"
        self._check("fragments", is_count or self.fragments == "auto", expected)

        is_place = self.averages_on in ("auto", "device", "host")
        self._check("averages_on", is_place, "'auto', 'device' or 'host'")

        is_known = callable(self.transport) or self.transport in TRANSPORTS
        expected = "'auto', 'gloo', 'zeromq' or a function that creates a transport"
        self._check("transport", is_known, expected)

        self._check("ddp", isinstance(self.ddp, bool), "True or False")
        for name in ("algorithm_settings", "must_match"):
            value = getattr(self, name) or {}
            is_named = isinstance(value, Mapping) and all(isinstance(key, str) for key in value)
            self._check(name, is_named, "a dict with names of settings as keys")
        if self.lighthouse:
            try:
                parse_address(str(self.lighthouse))
            except ValueError:
                raise ConfigurationError(
                    f"lighthouse should be HOST:PORT, got {self.lighthouse!r}"
                ) from None

    @property
    def transport_factory(self) -> TransportFactory:
        """The function that connects the ranks, at the start and after each membership change."""
        if not isinstance(self.transport, str):
            return self.transport
        if self.ddp and self.transport == "auto":  # DDP needs a torch.distributed process group
            return TransportSelector("gloo")
        return TransportSelector(self.transport)

    def _check(self, name: str, is_valid: bool, expected: str) -> None:
        if not is_valid:
            raise ConfigurationError(f"{name} should be {expected}, got {getattr(self, name)!r}")

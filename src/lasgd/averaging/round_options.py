"""The options of an `Averager`. Those of the rounds have their defaults in the environment."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

from torch.optim import Optimizer

from lasgd.averaging.compression.codecs import check_wire
from lasgd.averaging.compression.controller import MIN_SPARSE_ELEMENTS
from lasgd.averaging.optimizer.override import has_low_precision
from lasgd.errors import ConfigurationError
from lasgd.network.messaging.protocol import decode, decode_all, encode
from lasgd.network.rendezvous.group import RankGroup
from lasgd.network.transport.base import TransportFactory
from lasgd.network.transport.selection import TRANSPORTS, TransportSelector
from lasgd.system.user_input import check_range, read_choice

DEFAULT_FRAGMENTS = 4
MAX_FRAGMENTS = 2**12


@dataclass(frozen=True, kw_only=True)
class RoundOptions:
    """What the rounds send, how often, and over which transport. Raises ConfigurationError."""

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
    transport: str | TransportFactory = field(
        default_factory=lambda: read_choice("LASGD_TRANSPORT", "auto")
    )
    """How the ranks communicate: "zeromq" (encrypted, works through NAT), "gloo" (for a trusted
    cluster), or a factory. The default is LASGD_TRANSPORT, or else "auto": Gloo between Linux
    processes on one host or in a static run inside a cluster, and otherwise ZeroMQ."""

    def __post_init__(self) -> None:
        if self.steps_per_round != "auto":
            check_range(1e-9, 1e6, steps_per_round=self.steps_per_round)
        check_wire(self.wire)

        is_count = type(self.fragments) is int and 1 <= self.fragments <= MAX_FRAGMENTS
        expected = f"'auto' or an integer from 1 to {MAX_FRAGMENTS:,}"
        self._check("fragments", is_count or self.fragments == "auto", expected)

        is_place = self.averages_on in ("auto", "device", "host")
        self._check("averages_on", is_place, "'auto', 'device' or 'host'")

        is_known = callable(self.transport) or self.transport in TRANSPORTS
        expected = "'auto', 'gloo', 'zeromq' or a function that creates a transport"
        self._check("transport", is_known, expected)

    @property
    def transport_factory(self) -> TransportFactory:
        """The function that connects the ranks, at the start and after each membership change."""
        if not isinstance(self.transport, str):
            return self.transport
        return TransportSelector(self.transport)

    def _check(self, name: str, is_valid: bool, expected: str) -> None:
        if not is_valid:
            raise ConfigurationError(f"{name} should be {expected}, got {getattr(self, name)!r}")


def count_fragments(requested: int | Literal["auto"], elements: int, has_momentum: bool) -> int:
    """Returns the number of fragments for a model with `elements` averaged values."""
    if requested != "auto":
        return requested
    # Fragments save memory, make sparse rounds cheaper, and keep outer momentum stable. A tiny
    # model without outer momentum needs none of that.
    return DEFAULT_FRAGMENTS if has_momentum or elements >= MIN_SPARSE_ELEMENTS else 1


@dataclass(frozen=True, kw_only=True)
class RuleOptions:
    """The choices for the update rule. They must be equal on all ranks."""

    adapts_steps: bool = True
    """Whether local hyperparameters replace the user's values during optimizer steps."""
    outer_momentum: float | None = None
    """The outer momentum, unless the rule derives it."""
    low_precision: Sequence[bool] = ()
    """The result of `wait_precisions`, if the ranks may train in different precisions."""


def wait_precisions(
    optimizers: Sequence[Optimizer], group: RankGroup, timeout_s: float
) -> list[bool]:
    """Returns for each parameter group whether it has 16 bits on any initial rank. Collective."""
    own = [has_low_precision(each) for optimizer in optimizers for each in optimizer.param_groups]

    def exchange() -> list[list[bool]]:
        if group.is_joining:
            return [own]
        payloads = group.wait_exchange("precisions", encode(own), timeout_s)
        return decode_all(payloads, group.members, "its precisions", schema=list[bool])

    rows = group.wait_retrying(exchange, timeout_s)
    low_precision = [any(column) for column in itertools.zip_longest(*rows)]
    # A joining rank takes the values of the initial members.
    if initial := group.rendezvous.share_startup_value("precisions", encode(low_precision)):
        return decode(initial, "the lighthouse", "the precisions", schema=list[bool])
    return low_precision

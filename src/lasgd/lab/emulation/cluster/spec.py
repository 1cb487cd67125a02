"""The description of a cluster's speed, for emulated and simulated runs, and its parser.

A condition, the value of --condition, is a list of terms joined by `+`. A term has the form
`name=value,option=value`, and its values are ranks or numbers with units, such as 20mbit, 100ms, 1%
or 4x. docs/reference/commands.md defines the terms.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal

from lasgd.errors import ConfigurationError, unknown_name_error
from lasgd.lab.emulation.cluster.compute_models import StepTimes
from lasgd.lab.emulation.cluster.network_model import NetworkModel, mtu_bytes, payload_fraction

# Values and options


@dataclass(frozen=True)
class Quantity:
    """A kind of value, such as a duration, with its units and its range."""

    description: str
    units: Mapping[str, str]
    """The size of each unit as a decimal string, which avoids the rounding errors of floats."""
    minimum: float
    maximum: float

    def parse(self, text: str) -> float:
        """Parses a number with a unit, such as `100ms` into 0.1. Raises ConfigurationError."""
        match = re.fullmatch(r"(\d+\.?\d*|\.\d+)([a-z%]*)", text, re.ASCII)
        if match is not None and match[2] in self.units:
            value = float(Decimal(match[1]) * Decimal(self.units[match[2]]))
            if self.minimum <= value <= self.maximum:
                return value
        raise ConfigurationError(f"{text!r} is not {self.description}.")


BANDWIDTH = Quantity(
    "a bandwidth from 1kbit to 1000gbit",
    {"gbit": "125e6", "mbit": "125e3", "kbit": "125"},  # in bytes/s
    125.0,
    1.25e11,
)
DURATION = Quantity(
    "a duration from 1us to 3600s", {"s": "1", "ms": "1e-3", "us": "1e-6"}, 1e-6, 3600.0
)
PROBABILITY = Quantity("a percentage from 0% to 100%", {"%": "0.01"}, 0.0, 1.0)
SLOWDOWN = Quantity("a factor from 1x to 1000x", {"x": "1"}, 1.0, 1000.0)
SIGMA = Quantity("a number from 0 to 10", {"": "1"}, 0.0, 10.0)


def parse_rank(text: str) -> int:
    """Parses the number of a rank, or `last` into -1. Raises ConfigurationError."""
    if text == "last":
        return -1
    if not re.fullmatch(r"\d{1,9}", text, re.ASCII):
        raise ConfigurationError(f"{text!r} is not a rank.")
    return int(text)


def parse_options(text: str, known: Collection[str]) -> dict[str, str]:
    """Parses `1gbit,latency=2ms,nat` into {"": "1gbit", "latency": "2ms", "nat": "yes"}.

    Raises ConfigurationError for an unknown or repeated option.
    """
    options = {}
    for item in text.split(","):
        name, _, value = item.rpartition("=")
        if item in known:
            name, value = item, "yes"
        if name and name not in known:
            raise unknown_name_error("option", name, known)
        if name in options:
            raise ConfigurationError(f"{item!r} repeats an earlier value.")
        options[name] = value
    return options


# Links


_QUANTITIES = {
    "up": ("up_bytes_per_s", BANDWIDTH),
    "down": ("down_bytes_per_s", BANDWIDTH),
    "latency": ("latency_s", DURATION),
    "loss": ("loss", PROBABILITY),
    "buffer": ("buffer_s", DURATION),
}


@dataclass(frozen=True)
class Link:
    """The link of one rank.

    Latency and loss are one-way values between two ranks with this link. Each link causes half.
    """

    up_bytes_per_s: float
    down_bytes_per_s: float
    latency_s: float = 0.0
    loss: float = 0.0
    """The probability that a packet is lost."""
    buffer_s: float | None = None
    """The time for which the router's queue holds packets, in each direction. Defaults to 200 ms.
    """
    has_nat: bool = False
    """Whether the rank has a private address behind a router that accepts no inbound connection."""

    @property
    def needs_packets(self) -> bool:
        """Whether the link has loss, a buffer size or NAT, whose emulation needs real packets."""
        return bool(self.loss or self.buffer_s or self.has_nat)


def parse_link(text: str, default: Link | None = None) -> Link:
    """Parses a link such as `20mbit,up=2mbit,latency=5ms`. Raises ConfigurationError.

    Omitted options come from `default`. Without a `default`, both directions need a bandwidth.
    """
    options = parse_options(text, (*_QUANTITIES, "nat"))
    if "" in options:
        # The unnamed value is the bandwidth of each direction that is not given by name.
        options = {"up": options[""], "down": options[""]} | options
    if default is None and not {"up", "down"} <= options.keys():
        raise ConfigurationError("the link needs a bandwidth for both directions.")
    fields = {}
    for name, (attribute, quantity) in _QUANTITIES.items():
        if name in options:
            fields[attribute] = quantity.parse(options[name])
    if "nat" in options:
        if options["nat"] not in ("yes", "no"):
            raise ConfigurationError("`nat` must be yes or no.")
        fields["has_nat"] = options["nat"] == "yes"
    return replace(default or Link(0.0, 0.0), **fields)


# Clusters


PRESETS = {
    "slow": "link=20mbit+step=100ms",
    "straggler": "straggler=last:4x+step=100ms",
    "jitter": "stall=1s@1%+step=55ms",
    "both": "link=20mbit+straggler=last:4x+step=100ms",
}
"""Names that --condition accepts for common specs."""

FLOW_WEIGHT_SIGMA = 0.2
"""How unevenly concurrent messages share a simulated link. Calibrated against measured runs of a
parameter server."""
INITIAL_WINDOW_FRAMES = 10
"""The number of frames that TCP sends before the first acknowledgement. Source: RFC 6928, Chu et
al. (2013)."""

_EXAMPLES = {
    "link": "link=20mbit or link=100mbit,latency=20ms",
    "rank": "link=20mbit+rank=3:up=1mbit",
    "straggler": "straggler=3:4x or straggler=last:4x",
    "stall": "stall=1s@1%",
    "step": "step=100ms or step=100ms,sigma=0.2",
}


@dataclass(frozen=True)
class ClusterSpec:
    """The step times and link speeds of a cluster that is to be emulated or simulated.

    The default spec adds no delays, and `parse_condition` creates all other specs. A condition is
    parsed before the world size is known, so rank -1 stands for the last rank.
    """

    link: Link | None = None
    """The link of every rank that is not in `rank_links`, or None if links are not slowed."""
    rank_links: tuple[tuple[int, Link], ...] = ()
    """The (rank, link) pairs of the ranks whose link differs from `link`."""
    step_s: float | None = None
    """The median duration of the forward and backward passes together, except on a straggler."""
    step_sigma: float = 0.0
    """The standard deviation of the logarithm of a step's duration."""
    stall_s: float = 0.0
    stall_probability: float = 0.0
    """The probability that a local step is delayed by `stall_s`."""
    stragglers: tuple[tuple[int, float], ...] = ()
    """The ranks that compute more slowly, and their slowdown factors."""
    text: str = field(default="fast", compare=False, repr=False)
    """The value of --condition as the user wrote it."""

    def __str__(self) -> str:
        return self.text

    @property
    def needs_namespaces(self) -> bool:
        """Whether the links need more than `DelayedTransport`'s one bandwidth and one latency."""
        link = self.link
        if link is None:
            return False
        is_asymmetric = link.up_bytes_per_s != link.down_bytes_per_s
        return is_asymmetric or link.needs_packets or bool(self.rank_links)

    def check(self, world_size: int) -> None:
        """Raises ConfigurationError if a straggler is not among the ranks or has two factors."""
        self._by_rank("straggler", self.stragglers, world_size)

    def links(self, world_size: int) -> list[Link]:
        """Returns the link of each rank, or [] if links are not slowed.

        Raises ConfigurationError if a rank with its own link does not exist.
        """
        if self.link is None:
            return []
        by_rank = self._by_rank("rank", self.rank_links, world_size)
        return [by_rank.get(rank, self.link) for rank in range(world_size)]

    def step_times(self, world_size: int, seed: int) -> StepTimes:
        """Returns the ranks' step times, whose `step_s` is 0 if the condition lacks `step=`."""
        return StepTimes(
            self.step_s or 0.0,
            self._by_rank("straggler", self.stragglers, world_size),
            self.step_sigma,
            self.stall_s,
            self.stall_probability,
            seed,
        )

    def network_model(self, world_size: int) -> NetworkModel:
        """Returns the simulator's model of the links, with TCP's slow start and packet headers.

        Raises ConfigurationError for links with loss, a buffer size or NAT, because the simulator
        has no packets.
        """
        if self.link is None:
            return NetworkModel(world_size, math.inf)
        links = self.links(world_size)
        if any(link.needs_packets for link in links):
            raise ConfigurationError(
                f"condition '{self}': the simulator does not model `loss=`, `buffer=` and `nat`. "
                "Leave them out, or emulate them with `lasgd train` as root."
            )
        bandwidth = self.link.down_bytes_per_s
        payload = payload_fraction(bandwidth)
        return NetworkModel(
            world_size,
            [payload * link.up_bytes_per_s for link in links],
            [payload * link.down_bytes_per_s for link in links],
            [link.latency_s for link in links],
            flow_weight_sigma=FLOW_WEIGHT_SIGMA,
            initial_window_bytes=INITIAL_WINDOW_FRAMES * mtu_bytes(bandwidth),
        )

    def _by_rank[ValueT](
        self, term: str, pairs: Sequence[tuple[int, ValueT]], world_size: int
    ) -> dict[int, ValueT]:
        by_rank = {rank % world_size: value for rank, value in pairs if rank < world_size}
        if len(by_rank) < len(pairs):
            raise ConfigurationError(
                f"condition '{self}': `{term}=` names a rank twice, or one that is not among "
                f"{world_size} ranks. Expected 0 to {world_size - 1} or `last`, each at most once."
            )
        return by_rank


def parse_condition(text: str) -> ClusterSpec:
    """Parses the value of --condition, such as `link=20mbit+step=100ms`.

    Raises ConfigurationError if it is invalid.
    """
    terms = split_terms(text)
    # The link of a single rank takes its defaults from `link=`, which may follow it.
    terms.sort(key=lambda term: term.startswith("rank="))
    spec = ClusterSpec(text=text)
    names = set()
    for term in terms:
        name, _, value = term.partition("=")
        if name not in _EXAMPLES:
            raise unknown_name_error("condition term", name, [*_EXAMPLES, *PRESETS, "fast"])
        if name in names - {"straggler", "rank"}:
            raise ConfigurationError(
                f"condition {text!r}: `{name}=` is given twice, or also by a preset. Keep one."
            )
        names.add(name)
        try:
            spec = _add_term(spec, name, value)
        except ConfigurationError as error:
            raise ConfigurationError(
                f"condition term {term!r}: {error} Expected {_EXAMPLES[name]}."
            ) from error
    return spec


def split_terms(text: str) -> list[str]:
    """Returns the terms of a condition, with its presets expanded and without `fast`."""
    words = text.casefold().replace(" ", "").split("+")
    expanded = "+".join(PRESETS.get(word, word) for word in words)
    return [term for term in expanded.split("+") if term != "fast"]


def _add_term(spec: ClusterSpec, name: str, value: str) -> ClusterSpec:
    if name == "link":
        return replace(spec, link=parse_link(value))
    if name == "step":
        options = parse_options(value, ["sigma"])
        step_s = DURATION.parse(options.get("", ""))
        return replace(spec, step_s=step_s, step_sigma=SIGMA.parse(options.get("sigma", "0")))
    if name == "stall":
        duration, _, percentage = value.partition("@")
        stall_s = DURATION.parse(duration)
        return replace(spec, stall_s=stall_s, stall_probability=PROBABILITY.parse(percentage))

    number, _, value = value.partition(":")
    rank = parse_rank(number)
    if name == "straggler":
        return replace(spec, stragglers=(*spec.stragglers, (rank, SLOWDOWN.parse(value))))
    if spec.link is None:
        raise ConfigurationError("the other ranks need a link too.")
    return replace(spec, rank_links=(*spec.rank_links, (rank, parse_link(value, spec.link))))

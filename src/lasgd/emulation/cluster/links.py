"""The description of one rank's link, and its syntax in --condition."""

from __future__ import annotations

from dataclasses import dataclass, replace

from lasgd.emulation.cluster.spec_syntax import BANDWIDTH, DURATION, PROBABILITY, parse_options
from lasgd.library.common.errors import ConfigurationError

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

    Latency and loss apply one way between two such links, each of which causes half.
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
        """Whether the link has loss, a buffer size or NAT, which only real packets can show."""
        return bool(self.loss or self.buffer_s or self.has_nat)


def parse_link(text: str, default: Link | None = None) -> Link:
    """Parses a link such as `20mbit,up=2mbit,latency=5ms`. Raises ConfigurationError.

    Without a `default` for the rest, both directions need a bandwidth.
    """
    options = parse_options(text, (*_QUANTITIES, "nat"))
    if "" in options:
        # The unnamed value is the bandwidth of each direction that has none of its own.
        options = {"up": options[""], "down": options[""]} | options
    if default is None and not {"up", "down"} <= options.keys():
        raise ConfigurationError("the link needs a bandwidth for both directions.")
    fields = {}
    for name, (field, quantity) in _QUANTITIES.items():
        if name in options:
            fields[field] = quantity.parse(options[name])
    if "nat" in options:
        if options["nat"] not in ("yes", "no"):
            raise ConfigurationError("`nat` must be yes or no.")
        fields["has_nat"] = options["nat"] == "yes"
    return replace(default or Link(0.0, 0.0), **fields)

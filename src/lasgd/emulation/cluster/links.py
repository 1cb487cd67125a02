"""The description of one rank's link to the network, and its syntax in --condition and --network."""

from __future__ import annotations

from dataclasses import dataclass, replace

from lasgd.emulation.cluster.spec_syntax import BANDWIDTH, DURATION, PROBABILITY, OptionTermParser

_QUANTITIES = {
    "up": ("up_bytes_per_s", BANDWIDTH),
    "down": ("down_bytes_per_s", BANDWIDTH),
    "latency": ("latency_s", DURATION),
    "loss": ("loss", PROBABILITY),
    "buffer": ("buffer_s", DURATION),
}
LINK_OPTIONS = (*_QUANTITIES, "nat")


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

    def describe(self, default: Link | None = None) -> str:
        """Returns the options from which `parse_link` restores this link, given the same `default`."""
        base = default or Link(0.0, 0.0)
        options = [
            f"{name}={units.format(getattr(self, key))}"
            for name, (key, units) in _QUANTITIES.items()
            if name in ("up", "down") or getattr(self, key) != getattr(base, key)
        ]
        if self.up_bytes_per_s == self.down_bytes_per_s:
            options[:2] = [BANDWIDTH.format(self.up_bytes_per_s)]
        return ",".join(
            options + ["nat" if self.has_nat else "nat=no"] * (self.has_nat != base.has_nat)
        )

    @property
    def needs_packets(self) -> bool:
        """Whether the link has a property that only real packets show: loss, a buffer size or NAT."""
        return bool(self.loss or self.buffer_s or self.has_nat)


def parse_link(
    term: OptionTermParser, options: dict[str, str], default: Link | None = None
) -> Link:
    """Returns the link that `options` describe.

    Without a `default` for the rest, both directions need a bandwidth.
    """
    options = ({"up": options[""], "down": options[""]} if "" in options else {}) | options
    for direction in ("up", "down"):
        if default is None and direction not in options:
            term.fail(f"the link needs a bandwidth for both directions, or `{direction}=`")
    given = {
        key: term.parse_quantity(options[n], units)
        for n, (key, units) in _QUANTITIES.items()
        if n in options
    }
    link = replace(default or Link(0.0, 0.0), **given)
    if options.get("nat", "yes") not in ("yes", "no"):
        term.fail(f"{options['nat']!r} is not a value of `nat`", "`nat`, nat=yes or nat=no")
    return replace(link, has_nat=options["nat"] == "yes") if "nat" in options else link

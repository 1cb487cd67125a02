"""The description of one rank's link, and its syntax in --condition and --network."""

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
        """Returns the options from which `parse_link` restores this link, given `default`."""
        base = default or Link(0.0, 0.0)
        up = BANDWIDTH.format(self.up_bytes_per_s)
        if self.up_bytes_per_s == self.down_bytes_per_s:
            options = [up]
        else:
            options = [f"up={up}", f"down={BANDWIDTH.format(self.down_bytes_per_s)}"]
        for name in ("latency", "loss", "buffer"):
            field, units = _QUANTITIES[name]
            value = getattr(self, field)
            if value != getattr(base, field):
                options.append(f"{name}={units.format(value)}")
        if self.has_nat != base.has_nat:
            options.append("nat" if self.has_nat else "nat=no")
        return ",".join(options)

    @property
    def needs_packets(self) -> bool:
        """Whether the link has loss, a buffer size or NAT, which only real packets can show."""
        return bool(self.loss or self.buffer_s or self.has_nat)


def parse_link(
    term: OptionTermParser, options: dict[str, str], default: Link | None = None
) -> Link:
    """Returns the link that `options` describe.

    Without a `default` for the rest, both directions need a bandwidth.
    """
    if "" in options:
        # The unnamed value is the bandwidth of each direction that has none of its own.
        options = {"up": options[""], "down": options[""]} | options
    for direction in ("up", "down"):
        if default is None and direction not in options:
            term.fail(f"the link needs a bandwidth for both directions, or `{direction}=`")
    fields = {}
    for name, (field, units) in _QUANTITIES.items():
        if name in options:
            fields[field] = term.parse_quantity(options[name], units)
    if "nat" in options:
        if options["nat"] not in ("yes", "no"):
            term.fail(f"{options['nat']!r} is not a value of `nat`", "`nat`, nat=yes or nat=no")
        fields["has_nat"] = options["nat"] == "yes"
    return replace(default or Link(0.0, 0.0), **fields)

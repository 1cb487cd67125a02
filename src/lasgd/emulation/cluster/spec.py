"""The description of a cluster's speed, and its parser.

Emulated and simulated runs use the same description.

docs/reference/commands.md defines the terms of --condition, and those of the simulator's
--network and --compute.
"""

from __future__ import annotations

import math
import os.path
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from lasgd.emulation.cluster import compute_models
from lasgd.emulation.cluster.compute_models import ComputeModel, ConstantStepTime
from lasgd.emulation.cluster.links import LINK_OPTIONS, Link, parse_link
from lasgd.emulation.cluster.network_model import (
    STANDARD_MTU_BYTES,
    NetworkModel,
    NodeTopology,
    mtu_bytes,
    payload_fraction,
)
from lasgd.emulation.cluster.spec_syntax import (
    BANDWIDTH,
    DECIMAL_PATTERN,
    DURATION,
    PROBABILITY,
    SLOWDOWN,
    OptionTermParser,
    split_terms,
)
from lasgd.emulation.cluster.step_time_files import read_step_times
from lasgd.library.common.errors import ConfigurationError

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

_CONDITION_EXAMPLES = {
    "": "`fast`, or terms joined with `+` as in link=20mbit+step=100ms",
    "link": "link=20mbit or link=100mbit,latency=20ms",
    "rank": "rank=3:up=1mbit or rank=last:5mbit,nat",
    "straggler": "straggler=3:4x or straggler=last:4x",
    "stall": "stall=1s@1%",
    "step": "step=100ms",
    "round": "round=1s",
}
_NETWORK_EXAMPLES = {
    "": "20mbit or 100mbit,latency=20ms or up=10mbit,down=100mbit",
    "nodes": "nodes=8x4,inside=10gbit,between=1gbit,latency=50us",
    "rank": "rank=3:1mbit or rank=last:up=1mbit,down=8mbit",
}
_COMPUTE_EXAMPLES = {
    "": "100ms, lognormal=100ms,sigma=0.2 or trace=FILE",
    "lognormal": "lognormal=100ms,sigma=0.2",
    "trace": "trace=runs/first/timeline.json.gz",
}
_LINK_OPTIONS = ("up", "down", "latency")
_NODE_OPTIONS = ("nodes", "inside", "between")


@dataclass(frozen=True)
class ClusterSpec:
    """The step times and link speeds of a cluster that is to be emulated or simulated.

    The default adds no delays.
    """

    bandwidth_bytes_per_s: float | None = None
    """The bandwidth of every rank's link, including packet headers. See `Link` for the other
    properties of links."""
    latency_s: float = 0.0
    """The one-way latency between two ranks. Requires a bandwidth."""
    up_bytes_per_s: float | None = None
    """The upload bandwidth, if it differs from `bandwidth_bytes_per_s`."""
    loss: float = 0.0
    buffer_s: float | None = None
    has_nat: bool = False
    rank_links: tuple[tuple[int | Literal["last"], Link], ...] = ()
    """The ranks whose links differ from the others', and their links."""
    step_s: float | None = None
    """The duration of the forward and backward passes together, before a straggler's factor is
    applied."""
    round_s: float | None = None
    """The minimum duration of an all-reduce of all parameters. A fragment takes proportionally
    less."""
    stall_s: float = 0.0
    stall_probability: float = 0.0
    """The probability that a local step is delayed by `stall_s`."""
    stragglers: tuple[tuple[int | Literal["last"], float], ...] = ()
    """(rank, slowdown factor) pairs, sorted by rank."""
    network: NetworkModel | None = None
    """The links from --network, which replace `bandwidth_bytes_per_s` and `latency_s`. For
    simulated runs only."""
    compute: ComputeModel | None = None
    """The step times from --compute, which replace `step_s`. For simulated runs only."""
    text: str = field(default="", compare=False, repr=False)
    """The value of --condition as the user wrote it, so that messages can show a preset by its
    name."""

    def __post_init__(self) -> None:
        stragglers = tuple(sorted(self.stragglers, key=lambda pair: (pair[0] == "last", pair[0])))
        object.__setattr__(self, "stragglers", stragglers)
        BANDWIDTH.check("bandwidth_bytes_per_s", self.bandwidth_bytes_per_s)
        DURATION.check("latency_s", self.latency_s or None)
        DURATION.check("step_s", self.step_s)
        DURATION.check("round_s", self.round_s)
        DURATION.check("stall_s", self.stall_s or None)
        PROBABILITY.check("stall_probability", self.stall_probability)
        for index, (rank, factor) in enumerate(stragglers):
            SLOWDOWN.check(f"the factor of straggler {rank}", factor)
            if index and rank == stragglers[index - 1][0]:
                raise ConfigurationError(
                    f"condition '{self}': straggler {rank} is given twice. Keep one factor."
                )
        if self.latency_s and self.bandwidth_bytes_per_s is None:
            raise ConfigurationError(
                "condition: latency_s needs bandwidth_bytes_per_s (link=100mbit,latency=20ms)."
            )
        if self.stall_probability and not self.stall_s:
            raise ConfigurationError("condition: stall_probability needs stall_s (stall=1s@1%).")

    def __str__(self) -> str:
        return self.text or self.canonical

    @property
    def canonical(self) -> str:
        """The equivalent value of --condition, with presets expanded and in a fixed order."""
        terms = []
        if self.link is not None:
            terms.append(f"link={self.link.describe()}")
            terms += [f"rank={rank}:{link.describe(self.link)}" for rank, link in self.rank_links]
        terms += [f"straggler={rank}:{SLOWDOWN.format(factor)}" for rank, factor in self.stragglers]
        if self.stall_s:
            probability = PROBABILITY.format(self.stall_probability)
            terms.append(f"stall={DURATION.format(self.stall_s)}@{probability}")
        if self.step_s is not None:
            terms.append(f"step={DURATION.format(self.step_s)}")
        if self.round_s is not None:
            terms.append(f"round={DURATION.format(self.round_s)}")
        return "+".join(terms) or "fast"

    @property
    def link(self) -> Link | None:
        """The link of every rank that is not in `rank_links`, or None if links are not slowed."""
        down = self.bandwidth_bytes_per_s
        if down is None:
            return None
        return Link(
            self.up_bytes_per_s or down,
            down,
            self.latency_s,
            self.loss,
            self.buffer_s,
            self.has_nat,
        )

    def links(self, world_size: int, joining_ranks: int = 0) -> list[Link]:
        """Returns the link of each rank, including joining ones, or [] if links are not slowed."""
        total = world_size + joining_ranks
        by_rank = {_resolve_rank(rank, world_size): link for rank, link in self.rank_links}
        if len(by_rank) < len(self.rank_links) or max(by_rank, default=0) >= total:
            raise ConfigurationError(
                f"condition '{self}': `rank=` names a rank twice, or one that is not among "
                f"{world_size} ranks. Expected 0 to {world_size - 1} or `last`, each at most once."
            )
        default = self.link
        if default is None:
            return []
        return [by_rank.get(rank, default) for rank in range(total)]

    @property
    def needs_namespaces(self) -> bool:
        """Whether the links need more than `DelayedTransport`'s one bandwidth and one latency."""
        return bool(
            self.up_bytes_per_s or self.rank_links or (self.link and self.link.needs_packets)
        )

    def factor(self, rank: int, world_size: int) -> float:
        """Returns how many times slower `rank` computes, which is 1.0 unless it is a straggler."""
        factors = dict(self.stragglers)
        if rank in factors:
            return factors[rank]
        if rank == world_size - 1:
            return factors.get("last", 1.0)
        return 1.0

    def check(self, world_size: int) -> None:
        """Raises ConfigurationError if a straggler is not among the ranks or has two factors."""
        last = world_size - 1
        factors = dict(self.stragglers)
        for rank in factors:
            if rank != "last" and rank > last:
                raise ConfigurationError(
                    f"condition '{self}': straggler={rank}: there is no rank {rank} among "
                    f"{world_size} ranks. Expected 0 to {last}, or `last`, as in straggler=last:4x."
                )
        if "last" in factors and last in factors:
            raise ConfigurationError(
                f"condition '{self}': rank {last} is also the last of {world_size} ranks, so it "
                f"has two factors. Keep straggler={last}: or straggler=last:."
            )

    def compute_model(
        self, world_size: int, seed: int, default_step_s: float | None = None
    ) -> ComputeModel:
        """Returns the simulator's step times, with the stragglers and stalls of an emulated run.

        Raises ConfigurationError if neither this cluster description nor `default_step_s` gives a
        step time.
        """
        self.check(world_size)
        model = self.compute
        step_s = self.step_s or default_step_s
        if model is None:
            if step_s is None:
                raise ConfigurationError(
                    f"condition '{self}' has no step time. Add one, as in step=100ms."
                )
            model = ConstantStepTime(step_s)
        factors = {}
        for rank in range(world_size):
            factor = self.factor(rank, world_size)
            if factor != 1.0:
                factors[rank] = factor
        # Stalls wrap the stragglers, because a stall is equally long on a slow rank.
        if factors:
            model = compute_models.StepTimesWithStragglers(model, factors)
        if self.stall_probability:
            model = compute_models.StepTimesWithStalls(
                model, self.stall_s, self.stall_probability, seed
            )
        return model

    def network_model(self, world_size: int, joining_ranks: int = 0) -> NetworkModel:
        """Returns the simulator's model of the links, with TCP's slow start and packet headers.

        Raises ConfigurationError for links with loss, a buffer size or NAT, because the simulator
        has no packets.
        """
        links = self.links(world_size, joining_ranks)
        if any(link.needs_packets for link in links):
            raise ConfigurationError(
                f"condition '{self}': the simulator does not model `loss=`, `buffer=` and `nat`. "
                "Leave them out, or emulate them with `lasgd train` as root."
            )
        bandwidth = self.bandwidth_bytes_per_s
        if bandwidth is None:
            network = self.network or NetworkModel(world_size, math.inf)
            mtu = STANDARD_MTU_BYTES
        else:
            network = _model_of(links, payload_fraction(bandwidth))
            mtu = mtu_bytes(bandwidth)
        return replace(
            network,
            round_s=self.round_s or network.round_s,
            flow_weight_sigma=FLOW_WEIGHT_SIGMA,
            initial_window_bytes=INITIAL_WINDOW_FRAMES * mtu,
        )


def parse_condition(text: str) -> ClusterSpec:
    """Parses the value of --condition, such as `link=20mbit+step=100ms`.

    Raises ConfigurationError if it is invalid.
    """
    expanded = "+".join(PRESETS.get(term.strip(), term) for term in text.casefold().split("+"))
    fields: dict[str, Any] = {"stragglers": ()}
    names: set[str] = set()
    link = None
    rank_terms = []
    for term in split_terms("condition", expanded, _CONDITION_EXAMPLES, empty="fast"):
        if term.name in LINK_OPTIONS:
            term.fail(
                f"{term.name} is an option of `link=`",
                "link=100mbit,latency=20ms,loss=1%,buffer=2s,nat",
            )
        term.check_name({*_CONDITION_EXAMPLES, *PRESETS, "fast"} - {""})
        if term.name in names - {"straggler", "rank"}:
            term.fail(
                f"`{term.name}=` is given twice in {text!r}, or in its presets",
                f"one `{term.name}=`",
            )
        names.add(term.name)
        match term.name:
            case "link":
                link = parse_link(term, term.parse_options(term.value, LINK_OPTIONS))
                fields |= _link_fields(link)
            case "rank":
                # Its defaults come from `link=`, which may follow it, so it is parsed last.
                rank_terms.append(term)
            case "straggler":
                rank, factor = term.split(term.value, ":", "a rank and a factor")
                straggler = (_parse_rank(term, rank), term.parse_quantity(factor, SLOWDOWN))
                fields["stragglers"] += (straggler,)
            case "stall":
                duration, probability = term.split(term.value, "@", "a duration and a probability")
                fields["stall_s"] = term.parse_quantity(duration, DURATION)
                fields["stall_probability"] = term.parse_quantity(probability, PROBABILITY)
            case "step" | "round":
                fields[f"{term.name}_s"] = term.parse_quantity(term.value, DURATION)
            case _:
                term.fail(f"`{term.name}` is a preset and takes no value", f"`{term.name}`")
    if rank_terms and link is None:
        rank_terms[0].fail("the other ranks need a link too", f"link=1gbit+{rank_terms[0].text}")
    rank_links = tuple(_parse_rank_link(term, LINK_OPTIONS, link) for term in rank_terms)
    return ClusterSpec(**fields, rank_links=rank_links, text=text)


def _link_fields(link: Link) -> dict[str, Any]:
    """Returns the fields of a `ClusterSpec` whose `link` property is `link`."""
    fields = {
        "bandwidth_bytes_per_s": link.down_bytes_per_s,
        "latency_s": link.latency_s,
        "loss": link.loss,
        "buffer_s": link.buffer_s,
        "has_nat": link.has_nat,
    }
    if link.up_bytes_per_s != link.down_bytes_per_s:
        fields["up_bytes_per_s"] = link.up_bytes_per_s
    return fields


def parse_network(text: str, world_size: int, joining_ranks: int = 0) -> NetworkModel:
    """Parses the value of --network, such as `100mbit,latency=20ms`.

    The result also has links for `joining_ranks` ranks that join the run later. Raises
    ConfigurationError if the text is invalid.
    """
    first, *rank_terms = split_terms("network", text, _NETWORK_EXAMPLES)
    link = Link(math.inf, math.inf)
    nodes = None
    if first.text != "fast":
        options = first.parse_options(first.text, (*_LINK_OPTIONS, *_NODE_OPTIONS))
        if options.keys() & _NODE_OPTIONS:
            # From here on, errors should show an example with nodes.
            first = OptionTermParser("network", first.text, {"": _NETWORK_EXAMPLES["nodes"]})
            nodes = _parse_nodes(first, options, world_size)
            options[""] = options["inside"]
        link = parse_link(first, options)
    rank_links = {}
    for term in rank_terms:
        if term.name != "rank":
            term.fail("only the link of a single rank may follow `+`", _NETWORK_EXAMPLES["rank"])
        rank, own_link = _parse_rank_link(term, _LINK_OPTIONS, link)
        rank = _resolve_rank(rank, world_size)
        if rank >= world_size:
            term.fail(
                f"there is no rank {rank} among {world_size} ranks",
                f"0 to {world_size - 1}, or `last`",
            )
        if rank in rank_links:
            term.fail(f"rank {rank} is given twice in {text!r}", "one link for each rank")
        rank_links[rank] = own_link
    links = [rank_links.get(rank, link) for rank in range(world_size + joining_ranks)]
    return replace(_model_of(links), nodes=nodes)


def _parse_rank_link(
    term: OptionTermParser, known: Sequence[str], default: Link | None
) -> tuple[int | Literal["last"], Link]:
    rank, description = term.split(term.value, ":", "a rank and its link")
    link = parse_link(term, term.parse_options(description, known), default)
    return _parse_rank(term, rank), link


def _parse_rank(term: OptionTermParser, text: str) -> int | Literal["last"]:
    # `last` stays symbolic, because a condition is parsed before the world size is known.
    if text == "last":
        return "last"
    return term.parse_integer(text)


def _resolve_rank(rank: int | Literal["last"], world_size: int) -> int:
    return world_size - 1 if rank == "last" else rank


def _model_of(links: Sequence[Link], payload: float = 1.0) -> NetworkModel:
    """Returns the simulator's model of `links`.

    `payload` is the fraction of their bandwidth that headers leave.
    """
    rows = [
        (payload * link.up_bytes_per_s, payload * link.down_bytes_per_s, link.latency_s)
        for link in links
    ]
    if len(set(rows)) == 1:
        # Single values let the model use the closed forms for equal links.
        up, down, latency_s = rows[0]
    else:
        up, down, latency_s = zip(*rows, strict=True)
    return NetworkModel(len(links), up, down, latency_s)


def _parse_nodes(term: OptionTermParser, options: dict[str, str], world_size: int) -> NodeTopology:
    for name in _NODE_OPTIONS:
        if name not in options:
            term.fail(f"a network with nodes needs `{name}=`")
    if options.keys() & {"", "up", "down"}:
        term.fail("in a network with nodes, `inside=` gives the bandwidth of a rank's link")
    shape = term.split(options["nodes"], "x", "a number of nodes and of ranks in each")
    n_nodes, size = (term.parse_integer(number, "an integer") for number in shape)
    if n_nodes * size != world_size:
        term.fail(
            f"{n_nodes} nodes of {size} are {n_nodes * size} ranks, and the run has {world_size}"
        )
    between = term.parse_quantity(options["between"], BANDWIDTH)
    return NodeTopology(size, between)


def parse_compute(text: str, world_size: int, seed: int) -> ComputeModel:
    """Parses the value of --compute, such as `lognormal=100ms,sigma=0.2`.

    Raises ConfigurationError if the text is invalid, and DataError if the file of `trace=` does not
    hold step times.
    """
    first, slowdowns = _split_compute(text)
    for slowdown in slowdowns:
        term = OptionTermParser("compute", slowdown, _COMPUTE_EXAMPLES)
        if term.name in ("lognormal", "trace"):
            term.fail(f"step times are given twice in {text!r}")
        if term.text.casefold() != "straggler":  # the preset, which needs no value
            term.check_name(("straggler", "stall"))
    condition = parse_condition("+".join(slowdowns) or "fast")
    spec = replace(condition, compute=_parse_step_times(first, seed))
    return spec.compute_model(world_size, seed)


def _split_compute(text: str) -> tuple[OptionTermParser, list[str]]:
    """Splits the value of --compute into the term with the step times and the other terms."""
    parts = text.split("+")
    # A file name may contain `+`, so the first term is the longest prefix that names an existing
    # trace file.
    for length in range(len(parts), 1, -1):
        term = OptionTermParser("compute", "+".join(parts[:length]), _COMPUTE_EXAMPLES)
        if term.name == "trace" and os.path.isfile(term.value):
            return term, parts[length:]
    return OptionTermParser("compute", parts[0], _COMPUTE_EXAMPLES), parts[1:]


def _parse_step_times(term: OptionTermParser, seed: int) -> ComputeModel:
    if not term.has_value and term.name not in ("lognormal", "trace"):
        return ConstantStepTime(term.parse_quantity(term.text, DURATION))
    if term.name in ("straggler", "stall"):
        term.fail("the step time must come first", f"100ms+{term.text}")
    term.check_name(("lognormal", "trace"))
    if term.name == "trace":
        if not term.value:
            term.fail("the file name is missing")
        return compute_models.RecordedStepTimes(read_step_times(term.value))
    options = {"": "", "sigma": ""} | term.parse_options(term.value, ["sigma"])
    if not re.fullmatch(DECIMAL_PATTERN, options["sigma"], re.ASCII):
        term.fail(f"sigma is {options['sigma']!r}, not a positive decimal number")
    return compute_models.LogNormalStepTime(
        term.parse_quantity(options[""], DURATION), float(options["sigma"]), seed
    )

"""The description of a cluster's speed, and its parser. Emulated and simulated runs use the same description.

--condition, for real and simulated runs. Terms are joined by `+`, and only `straggler=` may be repeated:

    fast                          nothing is slowed down
    link=100mbit,latency=20ms     the bandwidth of every rank's link in each direction, and an optional latency
    straggler=3:4x                rank 3 is four times slower; `last` names the last rank
    stall=1s@1%                   each step stalls for 1 s with probability 1 %
    step=100ms                    the forward and backward passes together take 100 ms
    round=1s                      an all-reduce of all parameters takes at least 1 s, a fragment proportionally less

--network, a more detailed alternative to `link=` for simulated runs:

    fast                          infinitely fast links
    100mbit,latency=20ms          equal links; `up=10mbit,down=100mbit` gives each direction its own bandwidth
    nodes=8x4,inside=10gbit,between=1gbit
                                  8 nodes of 4 ranks, which share their node's link of 1 Gbit/s to other nodes;
                                  `latency=` applies between nodes and `inside-latency=` within them
    ...,backbone=10gbit           a limit on the total bandwidth of all messages (between nodes, if there are nodes)
    ...+rank=3:1mbit              a different link for one rank

--compute, a more detailed alternative to `step=` for simulated runs. `straggler=` and `stall=` terms may follow:

    100ms                         every step takes 100 ms
    lognormal=100ms,sigma=0.2     log-normal step times with this median
    trace=FILE                    measured times from a run's timeline.json.gz, or a CSV file with columns rank,step_s
"""

from __future__ import annotations

import math
import os.path
import re
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from lasgd.errors import ConfigurationError
from lasgd.lab.cluster import compute_models
from lasgd.lab.cluster.compute_models import ComputeModel, ConstantStepTime
from lasgd.lab.cluster.network_model import STANDARD_MTU_BYTES, NetworkModel, NodeTopology, mtu_bytes, payload_fraction
from lasgd.lab.cluster.spec_syntax import (
    BANDWIDTH,
    DECIMAL_PATTERN,
    DURATION,
    PROBABILITY,
    SLOWDOWN,
    OptionTermParser,
    split_terms,
)
from lasgd.lab.cluster.step_time_files import read_step_times

PRESETS = {
    "slow": "link=20mbit+step=100ms",
    "straggler": "straggler=last:4x+step=100ms",
    "jitter": "stall=1s@1%+step=55ms",
    "both": "link=20mbit+straggler=last:4x+step=100ms",
}
"""Names that --condition accepts for common specs."""

FLOW_WEIGHT_SIGMA = 0.2
"""How unevenly concurrent messages share a simulated link. Calibrated against measured runs of a parameter server."""
INITIAL_WINDOW_FRAMES = 10
"""The number of frames that TCP sends before the first acknowledgement. Source: RFC 6928, Chu et al. (2013)."""

_CONDITION_EXAMPLES = {
    "": "`fast`, or terms joined with `+` as in link=20mbit+step=100ms",
    "link": "link=20mbit or link=100mbit,latency=20ms",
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
_NODE_OPTIONS = ("inside", "between", "inside-latency")


@dataclass(frozen=True)
class ClusterSpec:
    """The step times and link speeds of a cluster that is to be emulated or simulated. The default adds no delays."""

    bandwidth_bytes_per_s: float | None = None
    """The bandwidth of every rank's link in each direction, including packet headers."""
    latency_s: float = 0.0
    """The one-way latency between two ranks. Requires a bandwidth."""
    step_s: float | None = None
    """The duration of the forward and backward passes together, before a straggler's factor is applied."""
    round_s: float | None = None
    """The minimum duration of an all-reduce of all parameters. A fragment takes proportionally less."""
    stall_s: float = 0.0
    stall_probability: float = 0.0
    """The probability that a local step is delayed by `stall_s`."""
    stragglers: tuple[tuple[int | Literal["last"], float], ...] = ()
    """(rank, slowdown factor) pairs, sorted by rank."""
    network: NetworkModel | None = None
    """The links from --network, which replace `bandwidth_bytes_per_s` and `latency_s`. For simulated runs only."""
    compute: ComputeModel | None = None
    """The step times from --compute, which replace `step_s`. For simulated runs only."""
    text: str = field(default="", compare=False, repr=False)
    """The value of --condition as the user wrote it, so that messages can show a preset by its name."""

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
                raise ConfigurationError(f"condition '{self}': straggler {rank} is given twice. Keep one factor.")
        if self.latency_s and self.bandwidth_bytes_per_s is None:
            raise ConfigurationError("condition: latency_s needs bandwidth_bytes_per_s (link=100mbit,latency=20ms).")
        if self.stall_probability and not self.stall_s:
            raise ConfigurationError("condition: stall_probability needs stall_s (stall=1s@1%).")

    def __str__(self) -> str:
        return self.text or self.canonical

    @property
    def canonical(self) -> str:
        """The equivalent value of --condition, with presets expanded and the terms in a fixed order."""
        terms = []
        if self.bandwidth_bytes_per_s is not None:
            latency = f",latency={DURATION.format(self.latency_s)}" if self.latency_s else ""
            terms.append(f"link={BANDWIDTH.format(self.bandwidth_bytes_per_s)}{latency}")
        terms += [f"straggler={rank}:{SLOWDOWN.format(factor)}" for rank, factor in self.stragglers]
        if self.stall_s:
            terms.append(f"stall={DURATION.format(self.stall_s)}@{PROBABILITY.format(self.stall_probability)}")
        if self.step_s is not None:
            terms.append(f"step={DURATION.format(self.step_s)}")
        if self.round_s is not None:
            terms.append(f"round={DURATION.format(self.round_s)}")
        return "+".join(terms) or "fast"

    def factor(self, rank: int, world_size: int) -> float:
        """Returns how many times slower `rank` computes than normal, which is 1.0 unless it is a straggler."""
        factors = dict(self.stragglers)
        return factors.get(rank, factors.get("last", 1.0) if rank == world_size - 1 else 1.0)

    def check(self, world_size: int) -> None:
        """Raises ConfigurationError if a straggler is not one of `world_size` ranks or has two slowdown factors."""
        last, factors = world_size - 1, dict(self.stragglers)
        for rank in factors:
            if rank != "last" and rank > last:
                raise ConfigurationError(
                    f"condition '{self}': straggler={rank}: there is no rank {rank} among {world_size} ranks. "
                    f"Expected 0 to {last}, or `last`, as in straggler=last:4x."
                )
        if "last" in factors and last in factors:
            raise ConfigurationError(
                f"condition '{self}': rank {last} is also the last of {world_size} ranks, so it has two factors. "
                f"Keep straggler={last}: or straggler=last:."
            )

    def compute_model(self, world_size: int, seed: int, default_step_s: float | None = None) -> ComputeModel:
        """Returns the simulator's model of step times, with the same stragglers and stalls as an emulated run.

        Raises ConfigurationError if neither this cluster description nor `default_step_s` gives a step time.
        """
        self.check(world_size)
        model, step_s = self.compute, self.step_s or default_step_s
        if model is None:
            if step_s is None:
                raise ConfigurationError(f"condition '{self}' has no step time. Add one, as in step=100ms.")
            model = ConstantStepTime(step_s)
        if factors := {rank: factor for rank in range(world_size) if (factor := self.factor(rank, world_size)) != 1.0}:
            model = compute_models.StepTimesWithStragglers(model, factors)
        if self.stall_probability:
            model = compute_models.StepTimesWithStalls(model, self.stall_s, self.stall_probability, seed)
        return model

    def network_model(self, world_size: int) -> NetworkModel:
        """Returns the simulator's model of the links, including TCP's slow start and packet header overhead."""
        if (bandwidth := self.bandwidth_bytes_per_s) is None:
            network, mtu = self.network or NetworkModel(world_size, math.inf), STANDARD_MTU_BYTES
        else:
            network = NetworkModel(world_size, bandwidth * payload_fraction(bandwidth), latency_s=self.latency_s)
            mtu = mtu_bytes(bandwidth)
        return replace(
            network,
            round_s=self.round_s or network.round_s,
            flow_weight_sigma=FLOW_WEIGHT_SIGMA,
            initial_window_bytes=INITIAL_WINDOW_FRAMES * mtu,
        )


def parse_condition(text: str) -> ClusterSpec:
    """Parses the value of --condition, such as `link=20mbit+step=100ms`. Raises ConfigurationError if it is invalid."""
    expanded = "+".join(PRESETS.get(term.strip(), term) for term in text.casefold().split("+"))
    fields: dict[str, Any] = {"stragglers": ()}
    names: set[str] = set()
    for term in split_terms("condition", expanded, _CONDITION_EXAMPLES, empty="fast"):
        if term.name == "latency":
            term.fail("latency is an option of `link=`", "link=100mbit,latency=20ms")
        term.check_name({*_CONDITION_EXAMPLES, *PRESETS, "fast"} - {""})
        if term.name in names - {"straggler"}:
            term.fail(f"`{term.name}=` is given twice in {text!r}, or in its presets", f"one `{term.name}=`")
        names.add(term.name)
        match term.name:
            case "link":
                options = term.parse_options(term.value, ["latency"])
                fields["bandwidth_bytes_per_s"], _, fields["latency_s"] = _parse_link(term, {"": ""} | options)
            case "straggler":
                rank, factor = term.split(term.value, ":", "a rank and a factor")
                rank = rank if rank == "last" else term.parse_integer(rank)
                fields["stragglers"] += ((rank, term.parse_quantity(factor, SLOWDOWN)),)
            case "stall":
                duration, probability = term.split(term.value, "@", "a duration and a probability")
                fields["stall_s"] = term.parse_quantity(duration, DURATION)
                fields["stall_probability"] = term.parse_quantity(probability, PROBABILITY)
            case "step" | "round":
                fields[f"{term.name}_s"] = term.parse_quantity(term.value, DURATION)
            case _:
                term.fail(f"`{term.name}` is a preset and takes no value", f"`{term.name}`")
    return ClusterSpec(**fields, text=text)


def parse_network(text: str, world_size: int, joining_ranks: int = 0) -> NetworkModel:
    """Parses the value of --network, such as `100mbit,latency=20ms`. Raises ConfigurationError if it is invalid.

    The result also has links for `joining_ranks` ranks that join the run later.
    """
    first, *rank_terms = split_terms("network", text, _NETWORK_EXAMPLES)
    link, nodes, backbone = (math.inf, math.inf, 0.0), None, math.inf
    if first.text != "fast":
        options = first.parse_options(first.text, (*_LINK_OPTIONS, *_NODE_OPTIONS, "nodes", "backbone"))
        if options.keys() & {"nodes", *_NODE_OPTIONS}:
            nodes = _parse_nodes(first, options, world_size)
            options[""] = options["inside"]
        link = _parse_link(first, options)
        if "backbone" in options:
            backbone = first.parse_quantity(options["backbone"], BANDWIDTH)
    rank_links = {}
    for term in rank_terms:
        if term.name != "rank":
            term.fail("only the link of a single rank may follow `+`", _NETWORK_EXAMPLES["rank"])
        rank, description = term.split(term.value, ":", "a rank and its link")
        rank = world_size - 1 if rank == "last" else term.parse_integer(rank)
        if rank >= world_size:
            term.fail(f"there is no rank {rank} among {world_size} ranks", f"0 to {world_size - 1}, or `last`")
        if rank in rank_links:
            term.fail(f"rank {rank} is given twice in {text!r}", "one link for each rank")
        rank_links[rank] = _parse_link(term, term.parse_options(description, _LINK_OPTIONS), latency_s=link[2])
    total = world_size + joining_ranks
    up, down, latency_s = zip(*(rank_links.get(r, link) for r in range(total)), strict=True) if rank_links else link
    return NetworkModel(total, up, down, latency_s, nodes, backbone)


def _parse_link(term: OptionTermParser, options: dict[str, str], latency_s: float = 0.0) -> tuple[float, float, float]:
    """Returns a link's upload and download bandwidths in bytes/s and its latency, which defaults to `latency_s`."""
    for direction in ("up", "down"):
        if "" in options and direction in options:
            term.fail(f"`{direction}=` contradicts {options['']!r}, which applies to both directions")
        if "" not in options and direction not in options:
            term.fail(f"the link needs a bandwidth for both directions, or `{direction}=`")
    up, down = (term.parse_quantity(options["" if "" in options else key], BANDWIDTH) for key in ("up", "down"))
    return up, down, term.parse_quantity(options["latency"], DURATION) if "latency" in options else latency_s


def _parse_nodes(term: OptionTermParser, options: dict[str, str], world_size: int) -> NodeTopology:
    term.example = _NETWORK_EXAMPLES["nodes"]
    for name in ("nodes", "inside", "between"):
        if name not in options:
            term.fail(f"a network with nodes needs `{name}=`")
    if options.keys() & {"", "up", "down"}:
        term.fail("in a network with nodes, `inside=` gives the bandwidth of a rank's link")
    shape = term.split(options["nodes"], "x", "a number of nodes and of ranks in each")
    n_nodes, size = (term.parse_integer(number, "an integer") for number in shape)
    if n_nodes * size != world_size:
        term.fail(f"{n_nodes} nodes of {size} are {n_nodes * size} ranks, and the run has {world_size}")
    latency_s = term.parse_quantity(options["inside-latency"], DURATION) if "inside-latency" in options else 0.0
    return NodeTopology(size, term.parse_quantity(options["between"], BANDWIDTH), inside_latency_s=latency_s)


def parse_compute(text: str, world_size: int, seed: int) -> ComputeModel:
    """Parses the value of --compute, such as `lognormal=100ms,sigma=0.2`, into a model of step times.

    Raises ConfigurationError if the text is invalid, and DataError if the file of `trace=` does not hold step times.
    """
    texts = text.split("+")
    # A file name may contain `+`, so the first term is the longest prefix that names an existing trace file.
    prefixes = [OptionTermParser("compute", "+".join(texts[:n]), _COMPUTE_EXAMPLES) for n in range(len(texts), 0, -1)]
    first = next((term for term in prefixes if term.name == "trace" and os.path.isfile(term.value)), prefixes[-1])
    slowdowns = texts[first.text.count("+") + 1 :]
    for term in (OptionTermParser("compute", slowdown, _COMPUTE_EXAMPLES) for slowdown in slowdowns):
        if term.name in ("lognormal", "trace"):
            term.fail(f"step times are given twice in {text!r}")
        if term.text.casefold() != "straggler":  # the preset, which needs no value
            term.check_name(("straggler", "stall"))
    spec = replace(parse_condition("+".join(slowdowns) or "fast"), compute=_parse_step_times(first, seed))
    return spec.compute_model(world_size, seed)


def _parse_step_times(term: OptionTermParser, seed: int) -> ComputeModel:
    if not term.has_value and term.name not in ("lognormal", "trace"):
        return ConstantStepTime(term.parse_quantity(term.text, DURATION))
    if term.name in ("straggler", "stall"):
        term.fail("the step time must come first", f"100ms+{term.text}")
    term.check_name(("lognormal", "trace"))
    if term.name == "trace":
        return compute_models.RecordedStepTimes(read_step_times(term.value or term.fail("the file name is missing")))
    options = {"": "", "sigma": ""} | term.parse_options(term.value, ["sigma"])
    if not re.fullmatch(DECIMAL_PATTERN, options["sigma"], re.ASCII):
        term.fail(f"sigma is {options['sigma']!r}, not a positive decimal number")
    return compute_models.LogNormalStepTime(term.parse_quantity(options[""], DURATION), float(options["sigma"]), seed)

"""The language of the option --network, which describes the links between the ranks of a simulated run.

fast                                               links that cost nothing
20mbit                                             the bandwidth of every rank's link, each way; kbit, mbit or gbit
100mbit,latency=20ms                               the same, with a latency of 20 ms for every message
up=10mbit,down=100mbit                             a bandwidth for each direction; latency= may follow
nodes=8x4,inside=10gbit,between=1gbit,latency=50us 8 nodes of 4 ranks each: every rank's link has 10 Gbit/s, and the
                                                   4 ranks share their node's link of 1 Gbit/s to other nodes;
                                                   latency= is for messages between nodes, inside-latency= for others
...,backbone=10gbit                                the most that all messages (between nodes) have together
...+rank=3:1mbit+rank=last:up=1mbit,down=8mbit     other links for single ranks; latency= may follow
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass

from lasgd.errors import unknown
from lasgd.lab.cluster.network_model import NetworkModel, NodeTopology
from lasgd.lab.cluster.spec_syntax import BITS, Reader

_READ = Reader("network")
_EXAMPLE = "20mbit or 100mbit,latency=20ms or up=10mbit,down=100mbit"
_NODES_EXAMPLE = "nodes=8x4,inside=10gbit,between=1gbit,latency=50us"
_RANK_EXAMPLE = "rank=3:1mbit or rank=last:up=1mbit,down=8mbit"
_OF_A_LINK = ("up", "down", "latency")
_OF_NODES = ("inside", "between", "inside-latency")
_OPTIONS = (*_OF_A_LINK, *_OF_NODES, "nodes", "backbone")


@dataclass(frozen=True)
class _Link:
    up_bytes_per_s: float
    down_bytes_per_s: float
    latency_s: float | None


def parse_network(text: str, world_size: int, joiners: int = 0) -> NetworkModel:
    """The network of `world_size` ranks that `text` describes; upper and lower case mean the same.

    It has room for `joiners` too, further ranks whose links are those that `text` gives all ranks.

    Raises ConfigurationError, which shows the part that cannot be understood and an example; also where the nodes do
    not hold `world_size` ranks, and for a rank that does not exist or has no bandwidth.
    """
    first, *others = (part.strip() for part in text.casefold().split("+"))
    if first == "fast":
        link, nodes, backbone = _Link(math.inf, math.inf, None), None, math.inf
    else:
        link, nodes, backbone = _common(first, world_size)
    ranks: dict[int, _Link] = {}
    for part in others:
        rank, own = _rank(text, part, world_size)
        if rank in ranks:
            _READ.refuse(part, f"rank {rank} is given twice in {text!r}", "one link for each rank")
        ranks[rank] = own
    latency_s, places = link.latency_s or 0.0, world_size + joiners
    if not ranks:
        return NetworkModel(
            places, link.up_bytes_per_s, link.down_bytes_per_s, latency_s, nodes, backbone_bytes_per_s=backbone
        )
    links = [ranks.get(rank, link) for rank in range(places)]
    return NetworkModel(
        places,
        [each.up_bytes_per_s for each in links],
        [each.down_bytes_per_s for each in links],
        latency_s=[latency_s if each.latency_s is None else each.latency_s for each in links],
        nodes=nodes,
        backbone_bytes_per_s=backbone,
    )


def _common(part: str, world_size: int) -> tuple[_Link, NodeTopology | None, float]:
    """Reads the first part: the link of every rank, the nodes if there are any, and the backbone's bandwidth."""
    options = _options(part, part, _OPTIONS, _EXAMPLE)
    backbone = _bandwidth(part, options["backbone"], "every rank") if "backbone" in options else math.inf
    if "nodes" not in options:
        for name in _OF_NODES:
            if name in options:
                _READ.refuse(part, f"`{name}=` needs `nodes=`", _NODES_EXAMPLE)
        return _link(part, options, "every rank", _EXAMPLE), None, backbone
    for name in ("", "up", "down"):
        if name in options:
            given = f"`{name}=`" if name else repr(options[""])
            _READ.refuse(part, f"{given} beside nodes; a rank's link is `inside=` there", _NODES_EXAMPLE)
    for name in ("inside", "between"):
        if name not in options:
            _READ.refuse(part, f"nodes need `{name}=`", _NODES_EXAMPLE)
    found = re.fullmatch(r"(\d{1,6})x(\d{1,6})", options["nodes"], re.ASCII)
    if found is None:
        _READ.refuse(part, f"{options['nodes']!r} is not a number of nodes and of ranks in each", _NODES_EXAMPLE)
    n_nodes, size = int(found[1]), int(found[2])
    if n_nodes * size != world_size:
        _READ.refuse(
            part, f"{n_nodes} nodes of {size} are {n_nodes * size} ranks, and the run has {world_size}", _NODES_EXAMPLE
        )
    inside = _bandwidth(part, options["inside"], "every rank")
    latency_s, inside_latency_s = (
        _READ.duration_s(part, options[name], _NODES_EXAMPLE) if name in options else 0.0
        for name in ("latency", "inside-latency")
    )
    between = _bandwidth(part, options["between"], "every rank")
    return _Link(inside, inside, latency_s), NodeTopology(size, between, between, inside_latency_s), backbone


def _rank(text: str, part: str, world_size: int) -> tuple[int, _Link]:
    """Reads the link of a single rank: `rank=3:1mbit` -> 3 and its link."""
    name, equals, value = (word.strip() for word in part.partition("="))
    if name != "rank":
        if not part or name in ("", "fast", *_OPTIONS) or not equals:
            _READ.refuse(part or text, "after `+` comes the link of a single rank", _RANK_EXAMPLE)
        raise unknown(f"network {text!r}: part", name, ["rank"])
    who, colon, link = (word.strip() for word in value.partition(":"))
    if not colon:
        _READ.refuse(part, f"{value!r} is not a rank and its link", _RANK_EXAMPLE)
    if who != "last" and not re.fullmatch(r"\d{1,9}", who, re.ASCII):
        _READ.refuse(part, f"{who!r} is not a rank", _RANK_EXAMPLE)
    rank = world_size - 1 if who == "last" else int(who)
    if rank >= world_size:
        _READ.refuse(part, f"there is no rank {rank} among {world_size} ranks", f"0 to {world_size - 1}, or `last`")
    return rank, _link(part, _options(part, link, _OF_A_LINK, example=_RANK_EXAMPLE), f"rank {rank}", _RANK_EXAMPLE)


def _options(part: str, text: str, known: tuple[str, ...], example: str) -> dict[str, str]:
    """`100mbit,latency=20ms` -> {"": "100mbit", "latency": "20ms"}; only the first value may have no name."""
    options: dict[str, str] = {}
    for place, option in enumerate(text.split(",")):
        name, equals, value = (word.strip() for word in option.partition("="))
        if not equals:
            if place or not name:
                _READ.refuse(part, f"{option.strip()!r} is not an option", example)
            name, value = "", name
        elif name not in known:
            raise unknown(f"network part {part!r}: option", name, known)
        if name in options:
            _READ.refuse(part, f"`{name}=` is given twice", example)
        options[name] = value
    return options


def _link(part: str, options: dict[str, str], whose: str, example: str) -> _Link:
    if "" in options:
        for way in ("up", "down"):
            if way in options:
                _READ.refuse(part, f"`{way}=` contradicts {options['']!r}, which is for both directions", example)
        up = down = _bandwidth(part, options[""], whose)
    else:
        for way in ("up", "down"):
            if way not in options:
                _READ.refuse(part, f"no bandwidth is given, or no `{way}=`: that would isolate {whose}", example)
        up, down = (_bandwidth(part, options[way], whose) for way in ("up", "down"))
    latency_s = _READ.duration_s(part, options["latency"], example) if "latency" in options else None
    return _Link(up, down, latency_s)


def _bandwidth(part: str, text: str, whose: str) -> float:
    if not _READ.quantity(part, text, "a bandwidth", BITS, _EXAMPLE):
        _READ.refuse(part, f"{text!r} would isolate {whose}", "1kbit to 1000gbit")
    return _READ.bandwidth_bytes_per_s(part, text, _EXAMPLE)

"""The communication graphs and mixing weights of the gossip algorithms.

    ring          the ranks before and after
    complete      all other ranks
    exponential   the ranks at distances 1, 2, 4, ...

For d_psgd and ad_psgd the graph is undirected. The mixing matrix W is symmetric and doubly
stochastic (rows and columns sum to 1), so mixing x <- W x keeps the mean. Because the graph is
connected, mixing brings all ranks to the mean, at the rate of W's second eigenvalue.

For sgp and osgp the graph is directed. Every rank divides its weight equally between itself and its
targets, so the columns of the mixing matrix P sum to 1.
"""

from __future__ import annotations

from collections.abc import Sequence

from lasgd.errors import unknown_name_error

NAMES = ("ring", "complete", "exponential")


def check(name: str) -> None:
    """Raises ConfigurationError if `name` is not a known gossip topology."""
    if name not in NAMES:
        raise unknown_name_error("topology", name, NAMES)


def neighbours(name: str, rank: int, world_size: int) -> tuple[int, ...]:
    """Returns the neighbours of `rank` in the undirected gossip graph, in ascending order."""
    check(name)
    others = set()
    for hop in _hops(name, world_size):
        others.add((rank + hop) % world_size)
        others.add((rank - hop) % world_size)
    return tuple(sorted(others - {rank}))


def mixing_weights(name: str, rank: int, world_size: int) -> dict[int, float]:
    """Returns row `rank` of the gossip matrix W.

    These are Metropolis-Hastings weights: 1 / (1 + the larger degree) for each neighbour, and the
    rest for the rank itself. Source: L. Xiao, S. Boyd, S. Lall (2005), Int. Symp. Information
    Processing in Sensor Networks.
    """
    peers = neighbours(name, rank, world_size)
    row = {}
    for peer in peers:
        larger_degree = max(len(peers), len(neighbours(name, peer, world_size)))
        row[peer] = 1.0 / (1 + larger_degree)
    row[rank] = 1.0 - sum(row.values())
    return row


def partners(name: str, rank: int, world_size: int) -> tuple[int, ...]:
    """Returns the odd neighbours of an even rank, and the even neighbours of an odd rank.

    With edges between even and odd ranks alone, the graph is bipartite whatever the topology is. It
    is still connected, because every topology joins each rank to the next.
    """
    return tuple(j for j in neighbours(name, rank, world_size) if (j - rank) % 2)


def targets(name: str, rank: int, world_size: int, round: int) -> tuple[int, ...]:
    """Returns the ranks that `rank` sends to in a round of directed gossip.

    That is one rank, or all others with `complete`. `exponential` uses one distance per round, so k
    rounds mix 2^k ranks (Assran et al. 2019, appendix A).
    """
    check(name)
    hops = _hops(name, world_size)
    if name == "exponential" and hops:
        hops = (hops[round % len(hops)],)
    return tuple((rank + hop) % world_size for hop in hops)


def sources(name: str, rank: int, world_size: int, round: int) -> tuple[int, ...]:
    """Returns the ranks that send to `rank` in a round of directed gossip."""
    hops = targets(name, 0, world_size, round)  # the targets of rank 0 equal their distances
    return tuple((rank - hop) % world_size for hop in hops)


def _hops(name: str, world_size: int) -> Sequence[int]:
    """Returns the rank offsets from any rank to its targets in the topology `name`."""
    if name == "ring":
        return (1,) if world_size > 1 else ()
    if name == "complete":
        return tuple(range(1, world_size))
    # The powers of two below `world_size`.
    return tuple(2**k for k in range((world_size - 1).bit_length()))

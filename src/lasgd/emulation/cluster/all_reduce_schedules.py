"""The communication schedules of all-reduce algorithms: which rank sends to which in each step.

The messages of a step start together, and the next step starts when all of them have arrived. On
equal links the steps add up to the closed forms in transport/cost.py, which cites the sources.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class AllReduceStep(NamedTuple):
    """One step of an all-reduce: a set of equally large messages that are sent concurrently."""

    pairs: list[tuple[int, int]]
    """The (source, target) of each message."""
    fraction: float
    """The fraction of the data that each message holds."""
    repeats: int = 1
    """How many times the step is repeated."""


def ring(members: Sequence[int]) -> list[AllReduceStep]:
    """Returns a ring all-reduce: each of n members sends 1/n to the next, 2(n-1) times."""
    n = len(members)
    if n == 1:
        return []
    pairs = [(members[i], members[(i + 1) % n]) for i in range(n)]
    return [AllReduceStep(pairs, fraction=1 / n, repeats=2 * (n - 1))]


def halving_doubling(members: Sequence[int]) -> list[AllReduceStep]:
    """Returns an all-reduce by recursive halving and doubling, nearest partners first, as in MPICH.

    If the number of members is not a power of two, the first members form pairs, and one of each
    pair represents both.
    """
    exchanges = len(members).bit_length() - 1
    n_extra = len(members) - (1 << exchanges)
    senders = members[0 : 2 * n_extra : 2]
    receivers = members[1 : 2 * n_extra : 2]
    active = [*receivers, *members[2 * n_extra :]]
    steps = []
    for k in range(exchanges):
        # Partners differ in bit k of their index. They meet once to halve and once to double.
        pairs = [(member, active[i ^ (1 << k)]) for i, member in enumerate(active)]
        steps.append(AllReduceStep(pairs, fraction=0.5 ** (k + 1), repeats=2))
    if n_extra:
        steps.insert(0, AllReduceStep(list(zip(senders, receivers, strict=True)), 1.0))
        steps.append(AllReduceStep(list(zip(receivers, senders, strict=True)), 1.0))
    return steps


def tree(members: Sequence[int]) -> list[AllReduceStep]:
    """Returns a tree all-reduce: a binomial-tree reduce to the first member, then a broadcast."""
    reduce = _reduce(members)
    return [*reduce, *_reverse(reduce)]


def hierarchical(nodes: Sequence[Sequence[int]]) -> list[AllReduceStep]:
    """Returns a hierarchical all-reduce: reduce in each node, ring between nodes, broadcast.

    All nodes reduce and broadcast concurrently along binomial trees. The first member of each node
    is in the ring.
    """
    reduce_steps: list[AllReduceStep] = []
    for members in nodes:
        for k, step in enumerate(_reduce(members)):
            if k == len(reduce_steps):
                reduce_steps.append(AllReduceStep([], 1.0))
            reduce_steps[k].pairs.extend(step.pairs)
    return [*reduce_steps, *ring([members[0] for members in nodes]), *_reverse(reduce_steps)]


def _reduce(members: Sequence[int]) -> list[AllReduceStep]:
    """Returns a reduce to the first member along a binomial tree."""
    n = len(members)
    steps = []
    distance = 1
    while distance < n:
        pairs = [(members[i + distance], members[i]) for i in range(0, n - distance, 2 * distance)]
        steps.append(AllReduceStep(pairs, 1.0))
        distance *= 2
    return steps


def _reverse(steps: Sequence[AllReduceStep]) -> list[AllReduceStep]:
    reversed_steps = []
    for step in reversed(steps):
        pairs = [(target, source) for source, target in step.pairs]
        reversed_steps.append(AllReduceStep(pairs, step.fraction))
    return reversed_steps

"""Who sends to whom in an all-reduce: each method as a list of steps.

The messages of a step begin together, and the next step begins when all of them have arrived. On equal links the steps
add up to the closed forms of transport/cost.py, which names the sources.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Step(NamedTuple):
    """Messages that begin together."""

    pairs: list[tuple[int, int]]
    """The (source, target) of each message."""
    share: float
    """The share of the vector that each message holds."""
    times: int = 1
    """How many times the step is repeated."""


def ring(members: Sequence[int]) -> list[Step]:
    """Each of the n members sends 1/n of the vector to the next one, 2 (n-1) times."""
    n = len(members)
    if n == 1:
        return []
    return [Step([(members[i], members[(i + 1) % n]) for i in range(n)], 1 / n, 2 * (n - 1))]


def halving_doubling(members: Sequence[int]) -> list[Step]:
    """Recursive halving, and doubling on the way back, with the nearest partners first, as in MPICH.

    Where the number of members is not a power of two, the first members take part in pairs.
    """
    exchanges = len(members).bit_length() - 1
    doubles = len(members) - (1 << exchanges)
    folded, standing = members[0 : 2 * doubles : 2], members[1 : 2 * doubles : 2]
    active = [*standing, *members[2 * doubles :]]
    steps = [
        Step([(member, active[i ^ 1 << k]) for i, member in enumerate(active)], 0.5 ** (k + 1), times=2)
        for k in range(exchanges)
    ]
    if doubles:
        steps.insert(0, Step(list(zip(folded, standing, strict=True)), 1.0))
        steps.append(Step(list(zip(standing, folded, strict=True)), 1.0))
    return steps


def tree(members: Sequence[int]) -> list[Step]:
    """A reduce along a binomial tree to the first member, and a broadcast back along the same tree."""
    reduce = _reduce(members)
    return [*reduce, *_mirrored(reduce)]


def hierarchical(nodes: Sequence[Sequence[int]]) -> list[Step]:
    """A reduce to the first member of each node, a ring of these first members, and a broadcast in each node.

    All nodes reduce and broadcast at the same time, along binomial trees.
    """
    together: list[Step] = []
    for members in nodes:
        for k, step in enumerate(_reduce(members)):
            if k == len(together):
                together.append(Step([], 1.0))
            together[k].pairs.extend(step.pairs)
    return [*together, *ring([members[0] for members in nodes]), *_mirrored(together)]


def _reduce(members: Sequence[int]) -> list[Step]:
    n = len(members)
    distances = [1 << k for k in range((n - 1).bit_length())]
    return [Step([(members[i + d], members[i]) for i in range(0, n - d, 2 * d)], 1.0) for d in distances]


def _mirrored(steps: Sequence[Step]) -> list[Step]:
    return [Step([(target, source) for source, target in step.pairs], step.share) for step in reversed(steps)]

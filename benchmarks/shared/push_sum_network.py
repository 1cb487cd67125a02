"""A simulated network on which SGP and OSGP get the full bandwidth of their links.

A rank sends and receives one message per round. In our implementation, a rank that is ahead sends
its next message at once, which slows down those for which other ranks are still waiting. If a
message takes longer than a step, rounds then take much longer than necessary. An
implementation that schedules its transfers can avoid that, so the comparisons do not charge for it.
"""

import contextlib
from typing import Any
from unittest.mock import patch

from lasgd.lab.emulation.cluster.network_model import NetworkModel

PUSH_SUM_ALGORITHMS = ("sgp", "osgp")


def without_push_sum_contention(algorithm: str) -> contextlib.AbstractContextManager[Any]:
    """Returns a context in which each connection of a push-sum `algorithm` has a link of its own.

    A rank still sends no more than its link carries on average, because each round waits for a
    whole message.
    """
    if algorithm not in PUSH_SUM_ALGORITHMS:
        return contextlib.nullcontext()
    shared_capacity = NetworkModel.capacity

    def path(network: NetworkModel, source: int, target: int) -> list[tuple[int, int]]:
        return [(source, target)]

    def capacity(network: NetworkModel, connection: tuple[int, int]) -> float:
        source, _ = connection
        return shared_capacity(network, ("up", source))

    return patch.multiple(NetworkModel, path=path, capacity=capacity)

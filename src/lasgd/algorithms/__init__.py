"""The baselines, and everything that a custom algorithm needs (docs/how-to/custom-algorithm.md).

registry     the algorithms by name
baselines/   synchronous SGD, gossip and a parameter server, as coroutines
averagers    run those coroutines on a real rank, with p2p_worker; lab/simulator does so too
runs         what `attach` does differently for them

LASGD itself is averaging/lasgd.py.
"""

from __future__ import annotations

from lasgd.algorithms.registry import Algorithm
from lasgd.averaging.interface.requests import (
    AllReduceMean,
    ComputeGradient,
    FailedResponse,
    MessageChannel,
    Receive,
    Send,
    StepOptimizer,
    StopResponse,
    WaitGossipEnd,
    WaitNextGossip,
    WaitNextRound,
)
from lasgd.averaging.lasgd import background_final_average, compute, final_average

__all__ = [
    "Algorithm",
    "AllReduceMean",
    "ComputeGradient",
    "FailedResponse",
    "MessageChannel",
    "Receive",
    "Send",
    "StepOptimizer",
    "StopResponse",
    "WaitGossipEnd",
    "WaitNextGossip",
    "WaitNextRound",
    "background_final_average",
    "compute",
    "final_average",
    "registry",
]

"""What an algorithm may ask of its driver, and what the driver answers.

An algorithm consists of one to three generators: `compute`, `communicate`, and `exchange` if its ranks write to each
other. They yield the requests below, and receive the answer that each request names. A driver (for real ranks, for
virtual time, or a test's script) carries the requests out. Failures are answers too: nothing is thrown into an
algorithm.

When `compute` asks for anything but Gradient, Update, Begin and Send, the rank waits.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from torch import Tensor


@dataclass(frozen=True)
class Gradient:
    """Computes the gradient of the next batch. Answer: None."""


@dataclass(frozen=True)
class Update:
    """Takes the optimizer's step. Answer: None."""


@dataclass(slots=True)
class NextRound:
    """Waits until the next round is due. Answer: None, or Stop."""

    not_before_s: float
    """Seconds after the end of the latest round, equal on every rank; before the first round, after this request."""


@dataclass(frozen=True)
class Contribution:
    """What one rank contributes to a round: `values` that count with `weight`. They are zeros if the weight is 0."""

    values: Tensor
    """(d,) flat, owned by the replica, valid until its next snapshot; on the CPU unless `Replica.sends_from_device`.

    An average in a wire format leaves here what has counted of them."""
    weight: float
    begin: int = 0  # where in the whole vector the values lie
    is_gradient: bool = False  # else a replica, or a part of one


@dataclass(slots=True)
class AllReduceMean:
    """Averages all members' contributions by their weights, and adds up their headers. Answer: Mean or Failure."""

    sent: Contribution
    exact: bool = False
    """The mean travels in full precision whatever the wire format, as at the agreed end."""


@dataclass(slots=True)
class StartAllReduce:
    """Starts an AllReduceMean, one at a time, without waiting for the mean. Answer: None."""

    request: AllReduceMean


@dataclass(frozen=True)
class WaitAllReduce:
    """Waits for the mean that Begin has asked for. Answer: Mean or Failure."""


@dataclass(frozen=True)
class Mean:
    """The answer to AllReduceMean and Join: the mean, and what all ranks now know of each other.

    Algorithms whose ranks write to each other create their own, from a few ranks' values and without a header.
    """

    values: Tensor | None  # (d,) flat, owned by the driver, valid until the next request; None if all weights were 0
    header: Tensor | None = None  # (world_size, columns) float64, every row filled
    shared: dict[str, Any] | None = None
    """There if several ranks get this very object, as in virtual time. Then they only read `values`, and the first one
    leaves here what all would work out alike. Otherwise the rank may change `values`."""


class Channel(IntEnum):
    """The generator of the receiving rank that a message is for."""

    COMPUTE = 0
    EXCHANGE = 1


@dataclass(slots=True)
class Send:
    """Sends a message to rank `peer`, which may be the sender. Answer: None, at once; `values` may change from then on.

    Nobody waits for a message to arrive. Messages from one generator to another arrive in the order of sending.
    """

    peer: int
    to: Channel
    values: Tensor | None = None  # (d,) flat, copied by the driver
    weight: float = 1.0
    note: int = 0  # a number whose meaning the algorithm defines


@dataclass(frozen=True)
class Receive:
    """Waits for the next message from `peer`, or from any rank if `peer` is None. Answer: Message or Stop."""

    peer: int | None = None
    until_end: bool = False
    """Once the end is agreed, the answer is Stop unless a message has already arrived."""


@dataclass(frozen=True)
class Message:
    """The answer to Receive."""

    source: int
    values: Tensor | None  # (d,) flat, owned by the receiver
    weight: float
    note: int


@dataclass(slots=True)
class NextExchange:
    """Waits until the next exchange is due. Answer: None, or Stop once the end is agreed."""

    not_before_s: float
    """Seconds after the latest exchange was due; the first one is due with the rank's first gradient."""


@dataclass(frozen=True)
class WaitExchangeEnd:
    """Waits until this rank's `exchange` has ended. Answer: None."""


@dataclass(frozen=True)
class Failure:
    """The answer if a request could not be carried out."""

    cause: Exception


@dataclass(frozen=True)
class Stop:
    """The answer if the generator should end: the rank is being closed by force, or the end is agreed."""


Request = (
    Gradient
    | Update
    | NextRound
    | AllReduceMean
    | StartAllReduce
    | WaitAllReduce
    | Send
    | Receive
    | NextExchange
    | WaitExchangeEnd
)
Answer = Any  # None, Mean, Failure, Message or Stop, as each request says
Requests = Generator[Request, Answer, None]
"""What each of an algorithm's generators returns."""

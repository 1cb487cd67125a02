"""The requests that an algorithm's coroutines yield to their driver, and the responses.

An algorithm consists of up to three generator-based coroutines: `compute`, `communicate`, and
`exchange` for point-to-point messages. A driver (an averager, the simulator or a test) executes
each request and sends the response back. Failures are responses too: no exception is thrown into an
algorithm.

Training blocks if `compute` yields anything but ComputeGradient, StepOptimizer or Send.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Any, Protocol

from torch import Tensor

Momenta = Sequence[tuple[int, float]]
"""The end offset and the outer momentum of each range of parameters in a fragment."""


@dataclass(frozen=True)
class ComputeGradient:
    """Requests the forward and backward pass of the next batch. The response is None."""


@dataclass(frozen=True)
class StepOptimizer:
    """Requests an optimizer step. The response is None."""


@dataclass(slots=True)
class WaitNextRound:
    """Requests a wait until the next averaging round is due.

    The response is None, or StopResponse on shutdown.
    """

    not_before_s: float
    """The seconds to wait after the end of the previous round, or after this request before the
    first round."""


@dataclass(frozen=True)
class WaitLastStep:
    """Requests a bounded wait until the training thread has handed over its last local step.

    The response is None.
    """


class RoundPurpose(Enum):
    """The kind of values that a round averages.

    Only ordinary rounds are compressed, and only their duration is used to measure the link.
    """

    ORDINARY = "a fragment of the weights, or the gradients"
    STATUS = "no weights, but the scales of the updates"


@dataclass(frozen=True)
class AllReduceInput:
    """One rank's input to a weighted average: flat `values` and their `weight`.

    If the weight is 0, the values are zeros.
    """

    values: Tensor
    """A flat tensor that is valid until the replica's next snapshot; on the CPU unless
    `Replica.sends_from_device`. A compressed all-reduce overwrites it with what was effectively
    sent, which for parameters is a difference from the previous mean."""
    weight: float
    begin: int = 0  # the offset of the values in the flattened model
    is_gradient: bool = False  # otherwise the values are model weights
    buffers: int = 0  # how many of the last values belong to the model's buffers
    momenta: Momenta = ()
    """The outer momentum of each range of parameters."""
    gains: Momenta = ()
    """The factors by which a sparse round multiplies the update of the mean instead."""
    scales: Sequence[tuple[int, int, float]] = ()
    """The offsets and the factor of each range of parameters whose update is rescaled while it is
    compressed."""
    has_update: bool = True
    """False if the values are the latest mean, because this rank has no new weights to send."""
    purpose: RoundPurpose = RoundPurpose.ORDINARY
    decay: float = 0.0
    """The fraction by which a sparse round shrinks the updates that it does not send."""


@dataclass(slots=True)
class AllReduceMean:
    """Requests the weighted mean of all ranks' values and their status table.

    The response is an AllReduceResult.
    """

    sent: AllReduceInput
    exact: bool = False
    """If True, the round belongs to the final average, whose result is not compressed in any wire
    format."""


class AddUpdate(Protocol):
    """Adds the change of the mean in a compressed round to a tensor, whole or tile by tile."""

    def tiles(self, like: Tensor, begin: int = 0) -> list[slice]:
        """Returns parts of a flat tensor that fit the cache, and cover it from `begin` on."""
        ...

    def __call__(self, target: Tensor, factors: Momenta = (), begin: int = 0) -> None:
        """Adds the change times `factors` to a flat tensor, or to its tile that has `begin`."""
        ...


@dataclass(frozen=True)
class AllReduceResult:
    """The result of an averaging round: the mean values and the header with every rank's status.

    Point-to-point algorithms construct their own result from the values of a few ranks, without a
    status header.
    """

    # (d,) flat, owned by the driver, valid until the next request; None if all weights were 0
    values: Tensor | None
    header: Tensor | None = None  # (world_size, columns) float64, every row filled
    is_sparse: bool = False
    """True if the round was sparse. Its update of the mean then includes the effect of outer
    momentum already."""
    has_buffers: bool = True
    """False if the model's buffers were not averaged in this round, so that their part of
    `values` is outdated."""
    add_update: AddUpdate | None = None
    """Only a compressed round has this function, because it has overwritten the previous mean."""


class MessageChannel(IntEnum):
    """Selects which coroutine of the receiving rank gets a point-to-point message."""

    COMPUTE = 0
    EXCHANGE = 1


@dataclass(slots=True)
class Send:
    """Requests a non-blocking send to rank `peer`, which may be the sender itself.

    The response is None.

    `values` may be modified immediately afterwards. Messages between two coroutines arrive in the
    order sent.
    """

    peer: int
    to: MessageChannel
    values: Tensor | None = None  # (d,) flat, copied by the driver
    weight: float = 1.0
    tag: int = 0  # an integer tag whose meaning the algorithm defines


@dataclass(frozen=True)
class Receive:
    """Requests the next ReceivedMessage from `peer`, or from any rank if `peer` is None."""

    peer: int | None = None
    until_end: bool = False
    """If True, the response is StopResponse once the run has ended, unless a message has already
    arrived."""
    has_model: bool = True
    """If True, a message without one value for each element of the model is an error."""


@dataclass(frozen=True)
class ReceivedMessage:
    """A point-to-point message from rank `source`, delivered as the response to Receive."""

    source: int
    values: Tensor | None  # (d,) flat, owned by the receiver
    weight: float
    tag: int


@dataclass(slots=True)
class WaitNextGossip:
    """Requests a wait until the next gossip exchange is due.

    The response is StopResponse once the run has ended.
    """

    not_before_s: float
    """The seconds to wait after the previous exchange was due. The first exchange is due with the
    rank's first gradient."""


@dataclass(frozen=True)
class WaitGossipEnd:
    """Requests a wait until this rank's `exchange` coroutine has returned. The response is None."""


@dataclass(frozen=True)
class FailedResponse:
    """The response to a request that failed, with the exception that caused it."""

    cause: Exception


@dataclass(frozen=True)
class StopResponse:
    """The response that makes a coroutine return, at shutdown or at the end of the run."""


Request = (
    ComputeGradient
    | StepOptimizer
    | WaitNextRound
    | WaitLastStep
    | AllReduceMean
    | Send
    | Receive
    | WaitNextGossip
    | WaitGossipEnd
)
# None, AllReduceResult, FailedResponse, ReceivedMessage or StopResponse, depending on the request
Answer = Any
Requests = Generator[Request, Answer]
"""The type of an algorithm's coroutine: a generator that yields requests and receives their
responses."""

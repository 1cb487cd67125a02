"""The messages between the main program and a helper, in the order of their use.

    helper                                 main program
    Hello            ───────────────>      at the helper's first step
                     <───────────────      Offer: this is the current stage
    Ready, Refusal   ───────────────>
                     <───────────────      Start of a generation, followed by weights
    Progress         ───────────────>      once it has the weights, and every few batches
                     <───────────────      Work, for every batch

An Offer or a Notice ends the helper's generation. The replicas are averaged by other messages.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from lasgd.launcher.instrumentation.gain import Text
from lasgd.library.common.protocol import Amount, Count, Label, PositiveCount
from lasgd.library.communication.network.messenger import Contact
from lasgd.library.runtime.generation import GenerationSettings

BATCHES_PER_REPORT = 3
PROGRAM_ENDED = "its program has ended"
"""The reason with which a helper leaves a generation at its exit."""

Summary = list[list[float]]
"""The numbers that stand for each field of a batch, such as its images and its labels."""
Hyperparameters = list[dict[str, float | list[float]]]
"""The floating-point values in each parameter group of all optimizers."""


class Fingerprint(Struct):
    """What a program is, and what its first step computes."""

    command: list[str]
    sources: dict[str, int]
    """A checksum for each of its own files."""
    versions: dict[str, str]
    options: dict[str, bool | int | float | str | list[float]]
    """The arguments of its optimizer."""
    batch: Summary
    """Its first batch, if that has come from a DataLoader."""
    weights: list[float]
    gradient: list[float]
    """Some elements of each."""
    is_on_cpu: bool


class Message(Struct, tag=True):
    """The base of all messages, whose encoded form names their class."""


class Hello(Message):
    """A helper has taken its first step."""

    contact: Contact
    name: Label
    machine: Label
    fingerprint: Fingerprint
    allows_differences: bool
    has_helped: bool
    """As in `ProgramSettings`."""


class Offer(Message):
    """The main program's current stage, which a helper must show to be its own too."""

    number: PositiveCount
    description: dict[str, str]
    steps: Count
    pass_number: Count
    indices: list[int]
    """The samples of the latest batch. It is empty if every program draws its own batches."""
    summaries: list[Summary]
    """Those samples with a fixed seed, or else the model's inputs in two early steps. It is
    empty if the data is known to be equal."""
    min_part: Count
    """The smallest part of a batch, of which all others are multiples; 0 for whole batches."""


class Refusal(Message):
    """Why a helper cannot do the work of an offer."""

    offer: Count
    reason: Text


class Ready(Message):
    """A helper can do the work of an offer."""

    offer: Count
    checksums: dict[str, int]
    """One for each tensor that is not trained, by its key in `Stage.untrained_tensors`, and for
    the `lasting_state` of the optimizers if it needs that."""
    is_loss_summed: bool


class Start(Message):
    """A generation begins. The trained parameters and then the `untrained` tensors follow."""

    generation: PositiveCount
    contacts: list[Contact]
    """The members, of which the first is the main program."""
    untrained: list[str]
    hyperparameters: Hyperparameters
    is_loss_summed: bool
    settings: GenerationSettings


class Progress(Message):
    """How far a helper has come in a generation."""

    generation: Count
    batches: Count
    """The number of its batches that have left its queue."""
    step_s: Amount
    samples_per_s: Amount
    """Both exclude the time for which it has waited for work. They are 0 until they are known."""


class Work(Message):
    """A helper's part of one batch, which may be empty."""

    indices: list[int]
    batch_size: Count
    """The size of the whole batch."""
    pass_number: Count
    ends_pass: bool
    hyperparameters: Hyperparameters


class Notice(Message):
    """What the main program has to say about a helper."""

    kind: Literal["note", "pause", "refusal", "expulsion"]
    """A note changes nothing. After a pause or its own refusal, the helper gets another offer."""
    text: Text


class Lost(Message):
    """A channel's report that a process has closed its connections or is silent. It is not sent."""


class Malformed(Message):
    """A channel's report that a process has sent something else. It is not sent either."""


AnyMessage = Hello | Offer | Refusal | Ready | Start | Progress | Work | Notice

"""Chooses the wire format, the sparsity and the fragment count from the measured duration of rounds.

A round's load is its payload as a fraction of the uncompressed model. A round takes

    t = a + b load      local steps

where a is due to latency, headers and encoding, and b is the time in which the link carries the
model. Two durations at different loads give a, and after that each duration gives b. All ranks feed
the controller the same measurements, so they all choose the same.

    b below 5 steps, or below 0.67 a F  fp32
    b up to 32 max(1, a)                int8
    above                               sparse, with the sparsity at which the payload takes p steps

Dense formats use the fragment count F that minimizes staleness. With a format that needs b' for the
model, an element is averaged every F t steps and its mean arrives t steps late. Its average age F t
/ 2 + t is minimal at F = sqrt(2 b' / a). More than a + b' fragments gain nothing, because a mean is
applied only at a step boundary.

A sparse round whose payload takes p steps wastes the share a / (a + p) of the link, and delays
updates by a + p steps. The controller balances these costs with p = max(0.8, 4 min(a, sqrt(a))),
which was fitted to a small language model.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from typing import Annotated, Any, Literal, TypedDict

from msgspec import Meta

from lasgd.library.common.protocol import Amount, Count
from lasgd.library.core.codecs import MAX_INDEX_BITS, MIN_INDEX_BITS, Codec, find_codec

MAX_FRAGMENTS = 20
"""The largest fragment count that `fragments="auto"` chooses."""
FRAGMENT_LIMIT = 2**12
"""The largest fragment count that a user may choose."""
SPARSE_FRAGMENTS = 4
"""The fragment count of sparse rounds. Fewer need larger buffers, and spend more bits on each
index."""
MAX_UNDIVIDED_ELEMENTS = 2**22
"""Only a model of up to this size is sent in a single fragment by choice, because that needs the
most memory."""

QUANTIZE_STEPS = 5.0
"""The time to average the model in fp32 from which int8 is used. Below it, lower staleness has no
measurable benefit (docs/experiments.md)."""
_INT8_LIMITS = {"fp32": (QUANTIZE_STEPS, 0.67), "int8": (2.0, 0.4), "trial": (QUANTIZE_STEPS, 2.0)}
"""By previous decision, the a + b and the b / (a F) from which int8 is used. The second pair is
hysteresis. A trial uses fp32 if the payload of a round in int8 is too short to be measured beside
the latency."""
SPARSE_STEPS = 32.0
DENSE_STEPS = 20.0
"""The b / max(1, a) from which the sparse format is used, and below which it is given up."""

MIN_RELATIVE_LOAD = 0.65
MAX_RELATIVE_LOAD = 1.45
"""The sparsity is kept while its load, relative to the best one, is within these limits."""
MIN_PAYLOAD_STEPS = 0.8
PAYLOAD_FACTOR = 4.0
"""The payload of a sparse round takes at least this many steps, and this factor times min(a,
sqrt(a))."""
MAX_LOAD_GROWTH = 4.0
"""The factor by which the load may grow from one decision to the next. It limits the damage of a
wrong estimate."""
MIN_SPARSE_ELEMENTS = 2**15
"""A smaller model is never sent in the sparse format by choice, because the headers would outweigh
its payload."""

FIRST_ROUND_BYTES = 2**10
BURST_BYTES = 2**18
"""The payload of the first round, and the payload that rounds must carry without a pause before a
dense format is tried. A rate limiter passes a short burst at full speed."""
MIN_TRIAL_INTERVAL = 64
MAX_TRIAL_INTERVAL = 4096
"""The rounds between two trials of a denser format. Between wire formats it doubles with each
trial."""
UNCERTAIN_LATENCIES = 100.0
"""Below this b / a, the densest sparse payload takes less than half the latency, so only a trial
can measure b."""
FAILED_TRIAL_STEPS = 5.0
"""One round of this many times max(1, a) steps suffices to end a trial."""

MIN_ROUNDS = 3
RECENT_ROUNDS = 9
MIN_LOAD_RATIO = 1.5
"""The factor by which the load must change before latency can be distinguished from noise."""
MAX_LATENCY_RATIO = 2.0
"""A larger change in the duration of rounds is attributed to bandwidth. The change of load shows if
that is wrong."""
CHANGED_RATIO = 3.0
"""If rounds differ from the expected duration by this factor, the link has changed and earlier ones
are ignored."""


FragmentCount = Annotated[int, Meta(ge=1, le=FRAGMENT_LIMIT)]
IndexBits = Annotated[int, Meta(ge=MIN_INDEX_BITS, le=MAX_INDEX_BITS)]


class _TimesState(TypedDict):
    latency: Amount
    transfer: Amount
    load: Amount
    rounds: Count
    fit: Annotated[list[Amount], Meta(max_length=2)]
    _recent: Annotated[list[Amount], Meta(max_length=2 * FRAGMENT_LIMIT)]
    _earlier: Annotated[list[Amount], Meta(max_length=3)]


class ControllerState(TypedDict):
    """What a controller has measured and chosen.

    It leaves out the settings, which every rank has from its script.
    """

    wire: Literal["fp32", "bf16", "int8", "sparse"]
    index_bits: IndexBits
    fragments: FragmentCount
    needs_codec: bool
    is_probing: bool
    burst_bytes: Amount
    _trial_interval: Annotated[int, Meta(ge=1, le=MAX_TRIAL_INTERVAL)]
    _rounds_to_trial: int
    _decision: Literal["fp32", "int8", "trial"]
    times: _TimesState


def find_controller_defect(state: ControllerState) -> str | None:
    """Returns why no controller can have this `state`, or None."""
    times = state["times"]
    fit = times["fit"]
    earlier = times["_earlier"]
    if len(fit) == 1 or len(earlier) == 1:
        return "an estimate of the round time is incomplete"
    divisors = [*times["_recent"], *earlier[:2]]
    if fit:
        divisors.append(sum(fit))
    if times["_recent"]:
        divisors.append(times["load"])
    if times["latency"] or times["transfer"]:
        divisors.append(times["latency"] + times["transfer"])
    return "a round has no duration or no load" if min(divisors, default=1.0) < 1e-20 else None


def fewest_fragments(min_fragments: int, elements: int) -> int:
    """Returns the count with which `fragments="auto"` begins, for an algorithm that needs `min_fragments`."""
    return min_fragments if elements <= MAX_UNDIVIDED_ELEMENTS else max(2, min_fragments)


class RoundTimeModel:
    """Estimates the latency a and the transfer time b from the durations of rounds.

    It uses medians of recent ones.
    """

    def __init__(self) -> None:
        self.latency = self.transfer = 0.0
        """a and b, in local steps."""
        self.load = 0.0
        self.rounds = 0
        """The load of the latest round, and the number of rounds in a row that had it."""
        self.fit: list[float] = []
        """a and b when they were last measured separately; empty before that."""
        self._recent: list[float] = []
        self._earlier: list[float] = []  # the previous load, its duration, and a if it was known

    def record(self, load: float, steps: float, min_rounds: int) -> bool:
        """Adds a round, and returns whether there are new estimates.

        They need `min_rounds`, or a changed link.
        """
        if load != self.load:
            if len(self._recent) > 1:
                self._earlier = [self.load, statistics.median(self._recent), *self.fit[:1]]
            self.load = load
            self.rounds = 0
            self._recent = []
        self.rounds += 1
        self._recent = [*self._recent, steps][-max(RECENT_ROUNDS, 2 * min_rounds) :]
        newest = statistics.median(self._recent[-MIN_ROUNDS:])
        if (
            len(self._recent) >= MIN_ROUNDS
            and _ratio(newest, self.duration(load) or newest) > CHANGED_RATIO
        ):
            self._earlier = self._earlier[:2] if self.rounds == MIN_ROUNDS else []
            self._recent = self._recent[-MIN_ROUNDS:]
            min_rounds = MIN_ROUNDS
        if len(self._recent) < min_rounds:
            return False
        duration = statistics.median(self._recent)
        if self._earlier and _ratio(self._earlier[0], load) >= MIN_LOAD_RATIO:
            earlier_load, earlier_duration, *earlier_latency = self._earlier
            slope = max(0.0, (duration - earlier_duration) / (load - earlier_load))
            latency = max(0.0, duration - slope * load)
            # similar loads amplify the noise
            if earlier_latency and _ratio(earlier_load, load) < 2:
                latency = min(duration, (latency + earlier_latency[0]) / 2)
            self.fit = [latency, (duration - latency) / load]
        if self.rounds >= RECENT_ROUNDS:
            self._earlier = []
        latency, transfer = self.fit or (0.0, 1.0)
        growth = duration / (latency + transfer * load)
        self.latency = (
            latency * growth if _ratio(growth, 1.0) < MAX_LATENCY_RATIO else min(latency, duration)
        )
        self.transfer = max(0.0, duration - self.latency) / load
        return True

    @property
    def min_transfer(self) -> float:
        """The b of the shortest among the latest rounds.

        A busy machine only ever makes rounds longer.
        """
        return (min(self._recent[-MIN_ROUNDS:]) - self.latency) / self.load

    def duration(self, load: float) -> float:
        """Returns the expected duration of a round in local steps, or 0 before the first estimate."""
        return self.latency + self.transfer * load


class CommunicationController:
    """Keeps rounds one or a few local steps long, with the least compression that the link allows."""

    def __init__(
        self,
        wire: str,
        fragments: int | Literal["auto"],
        min_fragments: int,
        elements: int,
        itemsize: int,
    ):
        """Tunes whichever of `wire` and `fragments` is "auto", for a model with `elements` of `itemsize` bytes each."""
        self._requested_wire = wire
        self._tunes_fragments = fragments == "auto"
        self._min_fragments = fewest_fragments(min_fragments, elements)
        self._elements = elements
        self._itemsize = itemsize
        self.wire = "fp32" if wire == "auto" else wire
        self.index_bits = MIN_INDEX_BITS
        self.fragments = self._min_fragments if fragments == "auto" else fragments
        self.needs_codec = False
        """If True, "auto" uses int8 in place of fp32, because only compressed rounds have unequal
        shares."""
        self.is_probing = False
        """True while the load is still growing from that of the first round, so that the link's
        rate is unknown."""
        self.burst_bytes = 0.0
        """The payload since the link has looked fast enough for a dense format. Rounds do not pause
        meanwhile."""
        self._trial_interval = MIN_TRIAL_INTERVAL
        self._rounds_to_trial = 0
        # the previous choice between the dense formats; a key of _INT8_LIMITS
        self._decision = "fp32"
        self.times = RoundTimeModel()

    @property
    def codec(self) -> Codec | None:
        """The chosen codec, or None for fp32."""
        is_forced = self.needs_codec and self.wire == "fp32" and self._requested_wire == "auto"
        return find_codec("int8" if is_forced else self.wire, self.index_bits)

    @property
    def _may_be_sparse(self) -> bool:
        return self._requested_wire == "sparse" or (
            self._requested_wire == "auto" and self._elements >= MIN_SPARSE_ELEMENTS
        )

    def probe(self) -> None:
        """Forgets the link, and begins with small rounds if the options and the size of the model allow it."""
        self.times = RoundTimeModel()
        self._rounds_to_trial = 0
        if self._may_be_sparse:
            self.wire = "sparse"
            self.is_probing = True
            self.index_bits = self._nearest_bits(
                FIRST_ROUND_BYTES / max(1, self._elements * self._itemsize)
            )

    def size_ratio(self, codec: Codec | None) -> float:
        """Returns the size of the codec's output relative to its input."""
        return 1.0 if codec is None else codec.block_bytes / (codec.block * self._itemsize)

    def record(
        self, size_ratio: float, fragments: int, steps: float, min_steps: float = 1.0
    ) -> None:
        """Adapts to a round with one of `fragments` that took `steps`.

        Rounds are at least `min_steps` apart.

        Its format and fragment count may differ from the chosen ones, because its duration is
        reported one round later, and a new fragment count takes effect only once the whole model
        has been averaged.
        """
        if not self._tunes_fragments and self._requested_wire not in ("auto", "sparse"):
            return
        times = self.times
        load = size_ratio / fragments
        is_sparse = self.wire == "sparse"
        min_rounds = MIN_ROUNDS if is_sparse else max(MIN_ROUNDS, fragments)
        is_chosen = size_ratio == self.size_ratio(self.codec)
        if (
            self._may_be_sparse
            and load > times.load
            and steps > FAILED_TRIAL_STEPS * max(min_steps, times.latency)
        ):
            min_rounds = 1
        self._rounds_to_trial -= 1
        if self.is_probing and not times.fit:
            times.fit = [steps, 0.0]  # the first round is so small that its duration is all latency
        if not times.record(load, steps, 1 if self.is_probing else min_rounds) or not is_chosen:
            return
        if self._requested_wire == "auto":
            self.wire = self._choose_wire(load * self._elements * self._itemsize, min_steps)
        if self.wire == "sparse":
            self._choose_sparsity(min_steps, load if is_sparse else math.inf)
        else:
            self.is_probing = False
            self._choose_dense_fragments(fragments, is_trial=is_sparse)

    def _choose_wire(self, payload_bytes: float, min_steps: float) -> str:
        latency = self.times.latency
        transfer = self.times.transfer
        unit = max(min_steps, latency)
        if self.wire == "sparse":
            uncertainty = UNCERTAIN_LATENCIES * latency if self._rounds_to_trial <= 0 else 0.0
            is_fast = self.times.min_transfer < DENSE_STEPS * unit + uncertainty
            self.burst_bytes = self.burst_bytes + payload_bytes if is_fast else 0.0
            if self.index_bits > MIN_INDEX_BITS or self.burst_bytes < min(
                BURST_BYTES, self._elements / 2
            ):
                return "sparse"
            self._begin_trial()
            return "int8"
        if self._may_be_sparse and transfer > SPARSE_STEPS * unit:
            self._rounds_to_trial = self._trial_interval
            return "sparse"
        if (
            self.wire == "int8"
            and self._rounds_to_trial <= 0
            and self.times.rounds >= MIN_TRIAL_INTERVAL
        ):
            self._begin_trial()
        steps, latencies = _INT8_LIMITS[self._decision]
        latencies *= self.fragments
        self._decision = (
            "int8" if latency + transfer >= steps and transfer > latencies * latency else "fp32"
        )
        return self._decision

    def _begin_trial(self) -> None:
        self._trial_interval = self._rounds_to_trial = min(
            MAX_TRIAL_INTERVAL, 2 * self._trial_interval
        )
        self._decision = "trial"
        self.burst_bytes = 0.0

    def _choose_sparsity(self, min_steps: float, load: float) -> None:
        times = self.times
        payload_steps = max(
            MIN_PAYLOAD_STEPS * min_steps, PAYLOAD_FACTOR * min(times.latency, times.latency**0.5)
        )
        target = min(payload_steps / max(times.transfer, 1e-9), MAX_LOAD_GROWTH * load)
        if self._tunes_fragments:
            self.fragments = self._sparse_fragments(target)
        if not MIN_RELATIVE_LOAD <= self._load(self.index_bits) / target <= MAX_RELATIVE_LOAD:
            self.index_bits = self._nearest_bits(target)
        if times.rounds >= MIN_TRIAL_INTERVAL and load == self._load(self.index_bits):
            # to measure the latency again
            self.index_bits += -1 if self.index_bits > MIN_INDEX_BITS else 2
        self.is_probing &= times.rounds < MIN_ROUNDS or bool(self.burst_bytes)

    def _sparse_fragments(self, target: float) -> int:
        """Returns 1 if even the densest sparse format would otherwise stay far below the `target` load."""
        if self._min_fragments > 1 or self.is_probing:
            return SPARSE_FRAGMENTS
        whole_load = self.size_ratio(find_codec("sparse"))
        hysteresis = MIN_RELATIVE_LOAD if self.fragments == 1 else 1.0
        return 1 if target >= hysteresis * whole_load else SPARSE_FRAGMENTS

    def _load(self, index_bits: int) -> float:
        return self.size_ratio(find_codec("sparse", index_bits)) / self.fragments

    def _nearest_bits(self, load: float) -> int:
        return min(
            range(MIN_INDEX_BITS, MAX_INDEX_BITS + 1),
            key=lambda bits: _ratio(self._load(bits), load),
        )

    def _choose_dense_fragments(self, actual: int, is_trial: bool) -> None:
        if not self._tunes_fragments:
            return
        latency = self.times.latency
        transfer = self.times.transfer * self.size_ratio(self.codec)
        optimum = min(
            latency + transfer, math.sqrt(2 * transfer / latency) if latency else math.inf
        )
        # too many fragments take long to undo at high latency
        if not self.times.fit and actual > 1:
            optimum = min(optimum, 2.0 * actual)
        # Hysteresis, so that noise does not cause repeated repartitioning.
        if not (is_trial or self.fragments * 0.8 - 1 <= optimum <= self.fragments * 1.1 + 0.2):
            self.fragments = min(MAX_FRAGMENTS, math.ceil(optimum - 1e-9))
        self.fragments = max(self._min_fragments, self.fragments)

    def state_dict(self) -> dict[str, Any]:
        """Returns the state in a JSON-serializable form, for a joining rank."""
        state = {name: getattr(self, name) for name in ControllerState.__annotations__}
        return state | {
            "times": {name: getattr(self.times, name) for name in _TimesState.__annotations__}
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores another rank's `state_dict`, which has been decoded as a `ControllerState`."""
        for name in ControllerState.__annotations__.keys() - {"times"}:
            setattr(self, name, state[name])
        for name in _TimesState.__annotations__:
            setattr(self.times, name, state["times"][name])


def _ratio(a: float, b: float) -> float:
    """Returns the ratio of the larger to the smaller of two positive numbers."""
    return max(a / b, b / a)

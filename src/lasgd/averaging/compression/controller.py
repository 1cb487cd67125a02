"""Chooses the wire format and the sparsity from the duration of rounds.

A round's load is its payload as a fraction of the uncompressed model. A round takes

    t = a + b load      local steps

where a is due to latency, headers and encoding, and b is the time in which the link carries the
model. Two durations at different loads give a, and after that each duration gives b. All ranks feed
the controller the same measurements, so they all choose the same. With F fragments, and rounds that
are h steps apart, which by default follows their CPU time (round_plan.py):

    a + b below 5 h, or b below 0.67 a F   fp32
    b up to 32 max(h, a)                   int8
    above                                  sparse, so that the payload takes p steps

Compression costs CPU time, so the busier the CPU is, the slower the link must be to justify it. But
encrypting fp32 costs more than quantizing it, so an encrypted transport gets int8 from 5 / h on.

A sparse round whose payload takes p steps wastes the share a / (a + p) of the link, and delays
updates by a + p steps. The controller balances these costs with p = max(0.8 h, 4 min(a, sqrt(a))),
which was fitted to a small language model.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from typing import Annotated, Any, TypedDict

from msgspec import Meta

from lasgd.averaging.compression.codecs import (
    MAX_INDEX_BITS,
    MIN_INDEX_BITS,
    Codec,
    WireFormat,
    find_codec,
)
from lasgd.network.messaging.protocol import Amount

QUANTIZE_STEPS = 5.0
"""The local steps that averaging the model in fp32 must take before int8 is used. Below this, lower
staleness has no measurable benefit."""
_INT8_LIMITS = {"fp32": (QUANTIZE_STEPS, 0.67), "int8": (2.0, 0.4)}
"""The round duration a + b and the ratio b / (a F) from which int8 is used, by the previous format.
The limits for keeping int8 are lower, which provides hysteresis."""
SPARSE_STEPS = 32.0
DENSE_STEPS = 20.0
"""The transfer time, in units of max(h, a), above which the sparse format is used, and below which
it is given up."""

MIN_RELATIVE_LOAD = 0.65
MAX_RELATIVE_LOAD = 1.45
"""The sparsity is kept while its load, relative to the best load, is within these limits."""
MIN_PAYLOAD_STEPS = 0.8
PAYLOAD_FACTOR = 4.0
"""The payload of a sparse round takes at least MIN_PAYLOAD_STEPS times the steps between rounds,
and at least PAYLOAD_FACTOR * min(a, sqrt(a)) steps for the latency a."""
MAX_LOAD_GROWTH = 4.0
"""The factor by which the load may grow from one decision to the next. It limits the damage of a
wrong estimate."""
MIN_SPARSE_ELEMENTS = 2**15
"""With `wire="auto"`, a model with fewer elements is never sent in the sparse format, because the
headers would outweigh its payload."""

FIRST_ROUND_BYTES = 2**10
BURST_BYTES = 2**18
"""The payload of the first round, and the payload that rounds must carry without a pause before a
dense format is tried. A rate limiter passes a short burst at full speed."""
MAX_FIRST_LOAD = 2**-12
"""The largest load of the first round, which matters for a small model. That round must measure
only latency, even on a link that needs thousands of steps for the model."""
MIN_MEASURED_STEPS = 0.25
"""A sparse payload that takes fewer local steps than this does not measure the link's rate."""
MAX_STEADY_ROUNDS = 64
"""Only a change of the load measures the latency again, so the sparsity changes after this many
rounds at the latest."""
UNCERTAIN_LATENCIES = 100.0
"""Below this b / a, the densest sparse payload takes less than half the latency, so only a trial of
int8 can measure b."""
FAILED_TRIAL_STEPS = 5.0
"""One round of this many times max(h, a) steps shows that a denser format has failed."""

MIN_ROUNDS = 3
RECENT_ROUNDS = 9
"""An estimate needs MIN_ROUNDS rounds of one load, and uses RECENT_ROUNDS or two cycles of them."""
MIN_LOAD_RATIO = 1.5
"""The factor by which the load must change before latency can be distinguished from noise."""
RELIABLE_LOAD_RATIO = 2.0
"""Loads that differ by less than this factor amplify the noise, so the new estimate of the latency
is then averaged with the old estimate."""
MAX_LATENCY_RATIO = 2.0
"""If the duration of rounds changes by more than this factor, the change is attributed to
bandwidth. The next change of load shows if that is wrong."""
CHANGED_RATIO = 3.0
"""If rounds differ from the expected duration by this factor, the link has changed and earlier
rounds are ignored."""


IndexBits = Annotated[int, Meta(ge=MIN_INDEX_BITS, le=MAX_INDEX_BITS)]


class ControllerState(TypedDict):
    """The state of a controller that a joining rank receives. Its own script has the settings."""

    wire: WireFormat
    index_bits: IndexBits
    is_probing: bool
    latency: Amount
    transfer: Amount


class RoundTimeModel:
    """Estimates the latency a and the transfer time b from the median duration of recent rounds."""

    def __init__(self, latency: float = 0.0, transfer: float = 0.0):
        """Begins with the given estimates, but without any measured round."""
        self.latency = latency
        """The latency a: the local steps that a round without a payload takes."""
        self.transfer = transfer
        """The transfer time b: the local steps in which the link carries the uncompressed model."""
        self.load = 0.0
        """The load of the latest round: its payload as a fraction of the uncompressed model."""
        self.rounds = 0
        """The number of rounds in a row that had the current `load`."""
        self.fit = [latency, transfer] if latency else []
        """The latency and the transfer time when last measured separately; empty before that."""
        self._recent: list[float] = []
        self._earlier: list[float] = []  # the previous load, its duration, and a if it was known

    def record(self, load: float, steps: float, min_rounds: int) -> bool:
        """Adds a round that took `steps`, and returns whether there are new estimates.

        New estimates need `min_rounds` rounds of this load, or fewer if the link has changed.
        """
        if load != self.load:
            self._begin_load(load)
        self.rounds += 1
        window = max(RECENT_ROUNDS, 2 * min_rounds)
        self._recent = [*self._recent, steps][-window:]

        if self._has_link_changed():
            # In the first rounds of a load, only the estimated latency may be wrong. The previous
            # load's duration then still serves to measure it again.
            self._earlier = self._earlier[:2] if self.rounds == MIN_ROUNDS else []
            self._recent = self._recent[-MIN_ROUNDS:]
            min_rounds = MIN_ROUNDS
        if len(self._recent) < min_rounds:
            return False

        duration = statistics.median(self._recent)
        if self._earlier and _ratio(self._earlier[0], load) >= MIN_LOAD_RATIO:
            self._fit_two_loads(duration)
        if self.rounds >= RECENT_ROUNDS:
            self._earlier = []
        self._update_estimates(duration)
        return True

    def assume_latency(self, steps: float) -> None:
        """Takes `steps` as the latency, unless that has been measured already."""
        if not self.fit:
            self.fit = [steps, 0.0]

    def _begin_load(self, load: float) -> None:
        if len(self._recent) > 1:
            self._earlier = [self.load, statistics.median(self._recent), *self.fit[:1]]
        self.load = load
        self.rounds = 0
        self._recent = []

    def _has_link_changed(self) -> bool:
        expected = self.duration(self.load)
        if len(self._recent) < MIN_ROUNDS or not expected:
            return False
        newest = statistics.median(self._recent[-MIN_ROUNDS:])
        return _ratio(newest, expected) > CHANGED_RATIO

    def _fit_two_loads(self, duration: float) -> None:
        """Separates latency from transfer time by a line through the durations at two loads."""
        load = self.load
        earlier_load, earlier_duration, *earlier_latency = self._earlier
        slope = max(0.0, (duration - earlier_duration) / (load - earlier_load))
        latency = max(0.0, duration - slope * load)
        if earlier_latency and _ratio(earlier_load, load) < RELIABLE_LOAD_RATIO:
            latency = min(duration, (latency + earlier_latency[0]) / 2)
        self.fit = [latency, (duration - latency) / load]

    def _update_estimates(self, duration: float) -> None:
        """Adjusts the latency and the transfer time to predict `duration` for the current load."""
        # Without a fit, the whole duration counts as transfer time.
        latency, transfer = self.fit or (0.0, 1.0)
        growth = duration / (latency + transfer * self.load)
        if _ratio(growth, 1.0) < MAX_LATENCY_RATIO:
            self.latency = latency * growth
        else:
            self.latency = min(latency, duration)
        self.transfer = max(0.0, duration - self.latency) / self.load

    @property
    def min_transfer(self) -> float:
        """The transfer time that follows from the shortest among the latest rounds.

        A busy machine only ever makes rounds longer.
        """
        return (min(self._recent[-MIN_ROUNDS:]) - self.latency) / self.load

    def duration(self, load: float) -> float:
        """Returns the expected local steps of a round, or 0 before the first estimate."""
        return self.latency + self.transfer * load


class CommunicationController:
    """Keeps rounds one or a few local steps long, with as little compression as possible."""

    def __init__(self, wire: str, fragments: int, elements: int, itemsize: int):
        """Creates the controller for a model with `elements` values of `itemsize` bytes each."""
        self._requested_wire = wire
        self._elements = elements
        self._itemsize = itemsize
        self._may_be_sparse = wire == "sparse"
        if wire == "auto":
            self._may_be_sparse = elements >= MIN_SPARSE_ELEMENTS
        self.wire = "fp32" if wire == "auto" else wire
        self.index_bits = MIN_INDEX_BITS
        self.fragments = fragments
        self.is_probing = False
        """True while the load is still growing from that of the first round, so that the link's
        rate is unknown."""
        self.burst_bytes = 0.0
        """The payload bytes sent since the link began to look fast enough for a dense format.
        Rounds do not pause meanwhile."""
        self._dense_wire = "fp32"  # the previous choice between the dense formats
        self._rounds = 0
        self._next_trial_round = 0
        self.times = RoundTimeModel()

    @property
    def codec(self) -> Codec | None:
        """The chosen codec, or None for fp32."""
        return find_codec(self.wire, self.index_bits)

    def probe(self) -> None:
        """Resets the link estimates, and begins with small rounds if they may be sparse."""
        self.times = RoundTimeModel()
        if self._may_be_sparse:
            self.wire = "sparse"
            self.is_probing = True
            model_bytes = max(1, self._elements * self._itemsize)
            load = min(FIRST_ROUND_BYTES / model_bytes, MAX_FIRST_LOAD)
            self.index_bits = self._nearest_bits(load)

    def forget_rounds(self) -> None:
        """Discards the measured rounds. Only the estimates remain, as on a joining rank."""
        self.times = RoundTimeModel(self.times.latency, self.times.transfer)
        self.burst_bytes = 0.0
        self._dense_wire = "fp32"
        self._rounds = 0
        self._next_trial_round = 0

    @property
    def has_measured_transfer(self) -> bool:
        """Whether `times.transfer` rests on rounds of the current format."""
        times = self.times
        if self.wire == "sparse":
            return bool(times.fit) and times.transfer * times.load >= MIN_MEASURED_STEPS
        is_current = times.load == self.size_ratio(self.codec) / self.fragments
        return is_current and times.rounds >= MIN_ROUNDS

    def size_ratio(self, codec: Codec | None) -> float:
        """Returns the size of the codec's output relative to its input."""
        if codec is None:
            return 1.0
        return codec.block_bytes / (codec.block * self._itemsize)

    def record(
        self, size_ratio: float, steps: float, min_steps: float = 1.0, is_encrypted: bool = False
    ) -> None:
        """Adapts to a round that took `steps` local steps.

        Rounds are at least `min_steps` apart. The round's format may differ from `self.wire`,
        because its duration is reported one round later.
        """
        load = size_ratio / self.fragments
        was_sparse = self.wire == "sparse"
        has_chosen_format = size_ratio == self.size_ratio(self.codec)
        min_rounds = self._rounds_for_estimate(load, steps, min_steps)
        self._rounds += 1
        if self.is_probing:
            # The first round is so small that its duration is all latency.
            self.times.assume_latency(steps)
        has_estimates = self.times.record(load, steps, min_rounds)
        if not has_estimates or not has_chosen_format:
            return

        if self._requested_wire == "auto":
            payload_bytes = load * self._elements * self._itemsize
            self.wire = self._choose_wire(payload_bytes, min_steps, is_encrypted)
        if self.wire == "sparse":
            # The load of a dense round does not limit that of the first sparse one.
            sparse_load = load if was_sparse else math.inf
            self._choose_sparsity(min_steps, sparse_load)
        else:
            self.is_probing = False

    def _rounds_for_estimate(self, load: float, steps: float, min_steps: float) -> int:
        """Returns how many rounds of this load must be measured before the next decision."""
        if self.is_probing:
            return 1
        is_long = steps > FAILED_TRIAL_STEPS * max(min_steps, self.times.latency)
        if self._may_be_sparse and load > self.times.load and is_long:
            return 1  # a denser format has failed, and further rounds of it would be long too
        if self.wire == "sparse":
            return MIN_ROUNDS
        return max(MIN_ROUNDS, self.fragments)

    def _choose_wire(self, payload_bytes: float, min_steps: float, is_encrypted: bool) -> str:
        latency = self.times.latency
        transfer = self.times.transfer
        shortest_round = max(min_steps, latency)
        if self.wire == "sparse":
            return self._choose_after_sparse(payload_bytes, shortest_round)
        if self._may_be_sparse and transfer > SPARSE_STEPS * shortest_round:
            self._dense_wire = "fp32"
            self._next_trial_round = self._rounds + max(self._rounds, MAX_STEADY_ROUNDS)
            return "sparse"

        min_duration, min_latencies = _INT8_LIMITS[self._dense_wire]
        if is_encrypted:  # then int8 takes less CPU time than fp32, and otherwise more
            min_duration /= min_steps
        else:
            min_duration *= min_steps
        is_slow = latency + transfer >= min_duration
        # Quantization shortens only the transfer, so it does not help if latency dominates.
        is_bandwidth_bound = transfer > min_latencies * self.fragments * latency
        self._dense_wire = "int8" if is_slow and is_bandwidth_bound else "fp32"
        return self._dense_wire

    def _choose_after_sparse(self, payload_bytes: float, shortest_round: float) -> str:
        """Returns "int8" if the link has looked fast for long enough to try it, else "sparse"."""
        max_transfer = DENSE_STEPS * shortest_round
        if self._rounds >= self._next_trial_round:
            # A link that sparse rounds cannot measure gets trials, at ever longer intervals.
            max_transfer += UNCERTAIN_LATENCIES * self.times.latency
        if self.times.min_transfer < max_transfer:
            self.burst_bytes += payload_bytes
        else:
            self.burst_bytes = 0.0

        may_be_burst = self.burst_bytes < min(BURST_BYTES, self._elements / 2)
        has_denser_sparse_format = self.index_bits > MIN_INDEX_BITS
        if may_be_burst or has_denser_sparse_format:
            return "sparse"
        self.burst_bytes = 0.0
        return "int8"

    def _choose_sparsity(self, min_steps: float, load: float) -> None:
        times = self.times
        latency_steps = PAYLOAD_FACTOR * min(times.latency, math.sqrt(times.latency))
        payload_steps = max(MIN_PAYLOAD_STEPS * min_steps, latency_steps)
        target_load = min(payload_steps / max(times.transfer, 1e-9), MAX_LOAD_GROWTH * load)
        if not MIN_RELATIVE_LOAD <= self._load(self.index_bits) / target_load <= MAX_RELATIVE_LOAD:
            self.index_bits = self._nearest_bits(target_load)

        if times.rounds >= MAX_STEADY_ROUNDS and load == self._load(self.index_bits):
            if self.index_bits > MIN_INDEX_BITS:
                self.index_bits -= 1
            else:
                self.index_bits += 2

        # Probing ends once the load has settled, unless a rate limiter may be passing a burst.
        if times.rounds >= MIN_ROUNDS and not self.burst_bytes:
            self.is_probing = False

    def _load(self, index_bits: int) -> float:
        return self.size_ratio(find_codec("sparse", index_bits)) / self.fragments

    def _nearest_bits(self, load: float) -> int:
        return min(
            range(MIN_INDEX_BITS, MAX_INDEX_BITS + 1),
            key=lambda bits: _ratio(self._load(bits), load),
        )

    def state_dict(self) -> dict[str, Any]:
        """Returns the state in a JSON-serializable form, for a joining rank."""
        return {
            "wire": self.wire,
            "index_bits": self.index_bits,
            "is_probing": self.is_probing,
            "latency": self.times.latency,
            "transfer": self.times.transfer,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads another rank's `state_dict`. All ranks must then call `forget_rounds`."""
        self.wire = state["wire"]
        self.index_bits = state["index_bits"]
        self.is_probing = state["is_probing"]
        self.times = RoundTimeModel(state["latency"], state["transfer"])


def _ratio(a: float, b: float) -> float:
    """Returns the ratio of the larger to the smaller of two positive numbers."""
    return max(a / b, b / a)

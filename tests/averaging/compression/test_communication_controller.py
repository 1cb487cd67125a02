"""What `wire="auto"` chooses on a link, and how it follows a link that changes."""

import json
import random
import statistics

import pytest

from lasgd.averaging.compression.controller import CommunicationController


class Link:
    """Runs rounds as ranks do: a duration is reported a round late."""

    def __init__(
        self,
        elements: int = 10**7,
        noise: float = 0.1,
        seed: int = 0,
        wire: str = "auto",
        pace: float = 1.0,
        is_encrypted: bool = False,
    ):
        self._pace, self._is_encrypted = pace, is_encrypted
        self.controller = CommunicationController(wire, 4, elements, 4)
        self.controller.probe()
        self._noise, self._random, self._previous = noise, random.Random(seed), None
        self.wires: list[str] = []

    def run(self, latency: float, transfer: float, rounds: int, burst: float = 0.0) -> list[float]:
        """Returns the durations of rounds.

        A rate limiter passes `burst` steps of payload at once.
        """
        controller, durations, tokens = self.controller, [], burst
        for _ in range(rounds):
            ratio = controller.size_ratio(controller.codec)
            payload = transfer * ratio / controller.fragments
            durations.append(
                (latency + max(0.0, payload - tokens)) * self._random.lognormvariate(0, self._noise)
            )
            self.wires.append(controller.wire)
            if self._previous:
                controller.record(*self._previous, self._pace, self._is_encrypted)
            pause = (
                0.0
                if controller.is_probing or controller.burst_bytes
                else max(0.0, 1 - durations[-1])
            )
            tokens = min(burst, max(0.0, tokens - payload) + pause)
            self._previous = ratio, durations[-1]
        return durations

    def share(self, wire: str, rounds: int) -> float:
        return self.wires[-rounds:].count(wire) / rounds


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("elements", [400_000, 10**8])
@pytest.mark.parametrize(
    ("latency", "transfer", "wire"),
    [
        (0.05, 0.3, "fp32"),
        (0.1, 3, "fp32"),
        (3, 1, "fp32"),
        (0.1, 10, "int8"),
        (3, 40, "int8"),
        (0.1, 100, "sparse"),
    ],
)
def test_the_format_has_the_least_compression_that_the_link_allows(
    latency, transfer, wire, elements, seed
):
    link = Link(elements, seed=seed)
    link.run(latency, transfer, 500)
    assert link.share(wire, 450) > 0.95


@pytest.mark.parametrize(
    ("transfer", "is_encrypted", "wire"),
    [(4, False, "fp32"), (1.5, True, "int8"), (60, False, "int8"), (300, False, "sparse")],
)
def test_a_busy_cpu_compresses_less_unless_it_would_have_to_encrypt_more(
    transfer, is_encrypted, wire
):
    link = Link(pace=3.0, is_encrypted=is_encrypted)
    link.run(0.1, 20, 100)
    link.run(0.1, transfer, 300)
    assert link.share(wire, 200) > 0.95


@pytest.mark.parametrize("transfer", [400, 1600, 10_000])
def test_on_a_slow_link_no_round_is_long_and_the_link_stays_busy(transfer):
    durations = Link().run(0.2, transfer, 300)
    assert max(durations) < 6
    assert 0.75 < statistics.median(durations) < 2.2


def test_at_high_latency_the_payload_takes_about_as_long_as_the_latency():
    assert 1.7 * 3 < statistics.median(Link().run(3, 4000, 300)) < 3.7 * 3


def test_a_rate_limiter_that_passes_bursts_does_not_look_like_a_fast_link():
    link = Link(400_000)
    assert max(link.run(0.1, 400, 500, burst=20)) < 6
    assert set(link.wires) == {"sparse"}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("transfer", [2, 10, 100, 400])
def test_rounds_are_back_at_their_length_within_ten_rounds_after_the_link_drops_and_recovers(
    transfer, seed
):
    link = Link(seed=seed)
    link.run(0.1, transfer, 100)
    wire = link.controller.wire
    assert statistics.median(link.run(0.1, 10 * transfer, 60)[10:20]) < 2
    recovered = link.run(0.1, transfer, 200)
    assert statistics.median(recovered[10:20]) < 2
    assert transfer < 400 or statistics.median(recovered[10:20]) > 0.7, "and use the link again"
    assert link.share(wire, 100) > 0.9


def test_a_recovered_link_is_used_again_although_latency_then_takes_most_of_a_round():
    def rounds_until_as_dense_as_before(seed: int) -> int:
        link = Link(430_000, seed=seed)
        link.run(0.5, 400, 200)
        index_bits = link.controller.index_bits
        link.run(0.5, 4000, 100 + seed)
        return next(
            (
                n
                for n in range(99)
                if link.run(0.5, 400, 1) and link.controller.index_bits <= index_bits
            ),
            99,
        )

    assert statistics.median(map(rounds_until_as_dense_as_before, range(30))) <= 10


def test_a_busy_machine_with_a_fast_link_leaves_the_sparse_format():
    links = [Link(400_000, noise=0.5, seed=seed) for seed in range(60)]
    shares = [link.share("sparse", len(link.run(1, 1, 600))) for link in links]
    assert statistics.median(shares) < 0.1
    assert max(shares) < 0.5, "even if noise has made the first estimate of the latency far too low"


def test_a_tiny_model_starts_in_fp32_and_is_never_sparse():
    link = Link(1000)
    link.run(0.1, 1000, 100)
    assert link.wires[0] == "fp32" and set(link.wires) == {"fp32", "int8"}


@pytest.mark.parametrize("wire", ["fp32", "int8", "sparse"])
def test_a_given_format_is_kept(wire):
    link = Link(wire=wire)
    link.run(0.1, 1, 100)
    link.run(0.1, 1000, 100)
    assert set(link.wires) == {wire}


@pytest.mark.parametrize(("transfer", "wire"), [(0.3, "fp32"), (10, "int8"), (400, "sparse")])
def test_a_membership_change_keeps_the_format_and_the_length_of_rounds(transfer, wire):
    link = Link()
    before = statistics.median(link.run(0.2, transfer, 150)[100:])
    link.controller.forget_rounds()
    assert statistics.median(link.run(0.2, transfer, 50)) == pytest.approx(before, rel=0.5)
    assert link.share(wire, 50) == 1


def test_a_joining_rank_takes_the_same_decisions():
    link, copy = Link(), CommunicationController("auto", 4, 10**7, 4)
    link.run(0.3, 400, 21)
    copy.load_state_dict(json.loads(json.dumps(link.controller.state_dict())))
    link.controller.forget_rounds()
    for steps in [1.0, 9.0, 9.0, 9.0, 0.1, 0.2] * 20:
        for each in (link.controller, copy):
            each.record(each.size_ratio(each.codec), steps)
        assert copy.state_dict() == link.controller.state_dict()

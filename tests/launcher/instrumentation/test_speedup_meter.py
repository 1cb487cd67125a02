"""The measured speed-up, against a stopwatch over scripted steps."""

from __future__ import annotations

import pytest

from lasgd.launcher.instrumentation.gain import Gain, describe_end
from lasgd.launcher.instrumentation.speedup_meter import SpeedupMeter, Step


@pytest.mark.parametrize(
    ("step_s", "speedup"),
    [
        pytest.param(lambda step, part: part, 2.0, id="ideal"),
        pytest.param(lambda step, part: 0.9 + 0.1 * part, 1 / 0.95, id="fixed cost"),
        pytest.param(lambda step, part: part + 0.5 * (step < 12), 2.0, id="warm-up"),
        pytest.param(lambda step, part: part + 30 * (step % 100 == 7), 2.0, id="evaluations"),
        pytest.param(lambda step, part: part * (1 + (step > 100) / 2), 2.0, id="throttling"),
    ],
)
@pytest.mark.parametrize("averaging_s", [0.0, 0.03])
def test_the_speedup_and_the_saved_time_are_those_of_a_stopwatch(step_s, speedup, averaging_s):
    meter = SpeedupMeter()
    alone_s = elapsed_s = 0.0
    for step in range(1000):
        is_whole = step < 10 or meter.is_probing
        seconds = step_s(step, 1.0 if is_whole else 0.5) + averaging_s * (step >= 10)
        if step < 10:
            meter.count_alone(Step(seconds, 32))
        else:
            meter.count_shared(Step(seconds, 32), is_whole, has_begun=True)
        elapsed_s += seconds
        alone_s += step_s(step, 1.0)
    assert meter.speedup == pytest.approx(speedup, rel=0.07)
    assert elapsed_s + meter.saved_s == pytest.approx(alone_s, rel=0.05)
    assert meter.probes == 2


@pytest.mark.parametrize("prefetched", [0, 1], ids=["plain loop", "trainer that loads ahead"])
def test_batches_that_are_loaded_ahead_do_not_mix_a_probe_with_shared_steps(prefetched):
    meter = SpeedupMeter()
    meter.count_alone(Step(1.0, 8))
    drawn = [True] * 16  # whether each batch that eight workers have drawn is whole
    delivered = [True] * prefetched
    while not meter.is_settled:
        drawn.append(meter.is_probing)
        delivered.append(drawn.pop(0))
        is_reported_whole = delivered[-1]
        seconds = 1.0 if delivered.pop(0) else 0.5
        meter.count_shared(Step(seconds, 8), is_reported_whole, has_begun=True)
    assert meter.speedup == 2.0


def test_steps_that_averaging_makes_three_times_as_long_are_no_pauses():
    meter = SpeedupMeter()
    meter.count_alone(Step(1.0, 8))
    for _ in range(50):
        meter.count_shared(Step(3.0, 8), meter.is_probing, has_begun=True)
    assert (meter.speedup, meter.saved_s) == pytest.approx((1 / 3, -100))


@pytest.mark.parametrize(
    ("gain", "words"),
    [
        (Gain(65, 4, "Shares"), "instead of an estimated 2 min 40 s alone, which saved 1 min"),
        (
            Gain(10, 20, "Shares"),
            "(0.89 times as fast as alone). No time was saved, because waiting",
        ),
        (Gain(obstacle="it rains"), "took 1 min 40 s. No time was saved, because it rains"),
    ],
)
def test_the_end_counts_the_wait_and_the_start_of_lasgd_as_lost(gain, words):
    assert words in describe_end(gain, elapsed_s=100, lost_s=1)

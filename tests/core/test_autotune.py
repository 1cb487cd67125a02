"""When `wire="auto"` changes between fp32 and int8."""

from __future__ import annotations

from lasgd.core.communication_tuning import QUANTIZE_DELAY_STEPS, WireFormatTuner


def formats(*delays):
    choice, found = WireFormatTuner(), []
    for delay in delays:
        choice.update(delay)
        found.append(choice.wire)
    return found


def test_averages_that_are_early_anyway_stay_in_fp32():
    assert formats(0.3, 2.0, QUANTIZE_DELAY_STEPS - 0.1) == ["fp32"] * 3


def test_late_averages_take_int8_and_keep_it_if_that_makes_them_younger():
    assert formats(QUANTIZE_DELAY_STEPS, 1.5, 1.5, 2.0) == ["int8"] * 4


def test_int8_is_given_up_where_latency_makes_averages_late_and_not_tried_again():
    assert formats(20.0, 19.0, 20.0, 21.0, 30.0) == ["int8", "fp32", "fp32", "fp32", "fp32"]


def test_a_much_slower_network_is_another_one():
    assert formats(20.0, 19.0, 50.0) == ["int8", "fp32", "int8"]


def test_a_link_that_has_become_fast_gets_fp32_again():
    assert formats(20.0, 5.0, 0.4, 1.6, 20.0) == ["int8", "int8", "fp32", "fp32", "int8"]

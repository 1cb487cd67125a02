"""The short case of each measurement of networks.py.

Durations depend on the machine, so their bounds are loose.
"""

import math
import shutil

import pytest

import emulated_runs
from lasgd.lab.emulation.cluster.spec import parse_condition
from lasgd.lab.emulation.network_namespaces import namespaces_unavailable_reason
from resilience import networks, thin_links, transport_probes
from shared.reporting import Bar
from warm_python import server

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(autouse=True)
def warm_ranks(monkeypatch):
    for module in (emulated_runs, transport_probes):
        monkeypatch.setattr(module, "fork_server", lambda: server)


def timed_bars(case: str) -> list[Bar]:
    """Runs a case, checks all bars that do not depend on the machine's speed, and returns the
    others.
    """
    if reason := namespaces_unavailable_reason(parse_condition(networks.MIXED).links(4)):
        pytest.skip(reason)
    bars = networks.run_case(case, is_quick=True).bars
    timed = [bar for bar in bars if bar.unit == " s" or "per second" in bar.what]
    assert [bar for bar in bars if bar not in timed and not bar.holds] == []
    assert all(bar.value is not None and 0 < bar.value < math.inf for bar in timed), timed
    return timed


@pytest.mark.root
@pytest.mark.smoke
def test_unprivileged_ranks_behind_nat_average_through_the_relay_and_finish_identical():
    timed_bars("nat")


@pytest.mark.root
def test_a_slow_lossy_link_evicts_nobody_and_a_killed_rank_is_dropped_within_ten_seconds():
    assert [bar.holds for bar in timed_bars("saturated")] == [True, True]


@pytest.mark.root
def test_a_round_of_four_ranks_can_take_less_than_two_round_trips():
    [rounds] = timed_bars("round_time")
    assert rounds.value_range is not None and rounds.at_most is not None
    assert rounds.value_range[0] < rounds.at_most  # a ring needs three round trips


@pytest.mark.root
@pytest.mark.skipif(shutil.which("tcpdump") is None, reason="tcpdump is not installed")
@pytest.mark.smoke
def test_a_packet_capture_contains_the_weights_only_with_gloo():
    timed_bars("capture")


@pytest.mark.root
def test_flipped_and_replayed_bytes_change_a_sum_only_with_gloo():
    timed_bars("tampering")


@pytest.mark.root
@pytest.mark.parametrize("outage", ["relay_restart", "address_change"])
def test_all_ranks_average_again_after_an_outage(outage):
    _, resumed = timed_bars(outage)
    assert resumed.holds


@pytest.mark.root
def test_the_relay_does_not_store_a_stream_for_a_frozen_receiver():
    timed_bars("frozen_receiver")


@pytest.mark.root
def test_a_round_on_a_thin_link_costs_little_more_than_two_packets_per_peer():
    link = thin_links.LINK.format(130)
    if reason := namespaces_unavailable_reason(parse_condition(link).links(4)):
        pytest.skip(reason)
    figures = thin_links.measure(link, True, thin_links.exchange_rows, 10, 2.0)
    # one more packet per message would add 1,200
    assert figures["overhead"] < 2400 and figures["idle"] < 1500


def test_the_encrypted_transport_is_not_starved_by_a_busy_training_thread():
    rates = transport_probes.measure_rates("zeromq", "Python loop", megabytes=8, repeats=1)
    # MB/s; waiting for the GIL after every 16 kB would give about that
    assert min(rates.values()) > 2.0

"""The parser of --network."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lasgd.emulation.cluster.network_model import NetworkModel, NodeTopology
from lasgd.emulation.cluster.spec import parse_network
from lasgd.library.common.errors import ConfigurationError


@pytest.mark.parametrize(
    "text, network",
    [
        ("fast", NetworkModel(8, math.inf)),
        ("20mbit", NetworkModel(8, 2.5e6)),
        (" 100MBit , latency = 20ms ", NetworkModel(8, 1.25e7, latency_s=0.02)),
        ("up=10mbit,down=100mbit", NetworkModel(8, 1.25e6, 1.25e7)),
        ("latency=1ms,down=100mbit,up=10mbit", NetworkModel(8, 1.25e6, 1.25e7, latency_s=0.001)),
        (
            "nodes=2x4,inside=10gbit,between=1gbit,latency=50us",
            NetworkModel(8, 1.25e9, latency_s=50e-6, nodes=NodeTopology(4, 1.25e8)),
        ),
        ("20mbit+rank=last:1mbit", NetworkModel(8, [2.5e6] * 7 + [1.25e5], latency_s=[0.0] * 8)),
        (
            "20mbit,latency=1ms+rank=0:up=1mbit,down=8mbit,latency=9ms",
            NetworkModel(
                8, [1.25e5] + [2.5e6] * 7, [1e6] + [2.5e6] * 7, latency_s=[0.009] + [0.001] * 7
            ),
        ),
        ("fast+rank=0:1mbit", NetworkModel(8, [1.25e5] + [math.inf] * 7, latency_s=[0.0] * 8)),
    ],
)
def test_text_becomes_a_network(text, network):
    assert parse_network(text, 8) == network


def test_ranks_that_join_later_have_the_common_link_and_last_is_the_last_of_the_others():
    network = parse_network("20mbit+rank=last:1mbit", 2, joining_ranks=1)
    assert network == NetworkModel(3, [2.5e6, 1.25e5, 2.5e6], latency_s=[0.0] * 3)


@pytest.mark.parametrize(
    "text, shown",
    [
        (
            "",
            "'' is not an option. Expected 20mbit or 100mbit,latency=20ms or "
            "up=10mbit,down=100mbit",
        ),
        (
            "20",
            "network term '20': '20' is not a bandwidth (a positive decimal number and gbit or "
            "mbit or kbit)",
        ),
        ("20mbit,20mbit", "'20mbit' is not an option"),
        ("5000gbit", "Expected 1kbit to 1000gbit"),
        ("0mbit", "'0mbit' is out of range"),
        ("latency=20ms", "the link needs a bandwidth"),
        ("up=10mbit", "a bandwidth for both directions, or `down=`"),
        ("up=10mbit,down=0mbit", "'0mbit' is out of range"),
        ("20mbit,latncy=20ms", "Did you mean 'latency'?"),
        ("20mbit,latency=20ms,latency=20ms", "`latency=` is given twice"),
        ("20mbit,latency=20", "'20' is not a duration"),
        ("20mbit,inside=1gbit", "needs `nodes=`. Expected nodes=8x4,inside=10gbit"),
        (
            "nodes=2x4",
            "nodes needs `inside=`. Expected nodes=8x4,inside=10gbit,between=1gbit,latency=50us",
        ),
        ("nodes=2x4,inside=10gbit", "nodes needs `between=`"),
        (
            "nodes=8,inside=10gbit,between=1gbit",
            "'8' is not a number of nodes and of ranks in each",
        ),
        ("nodes=8x4,inside=10gbit,between=1gbit", "8 nodes of 4 are 32 ranks, and the run has 8"),
        ("nodes=2x4,inside=10gbit,between=0gbit", "'0gbit' is out of range"),
        (
            "nodes=2x4,up=1mbit,inside=10gbit,between=1gbit",
            "`inside=` gives the bandwidth of a rank's link",
        ),
        (
            "20mbit,nodes=2x4,inside=10gbit,between=1gbit",
            "`inside=` gives the bandwidth of a rank's link",
        ),
        ("20mbit+", "only the link of a single rank may follow `+`. Expected rank=3:1mbit or"),
        ("20mbit+latency=20ms", "only the link of a single rank may follow `+`"),
        ("20mbit+rnk=3:1mbit", "Expected rank=3:1mbit"),
        ("20mbit+rank=3", "'3' is not a rank and its link"),
        ("20mbit+rank=first:1mbit", "'first' is not a rank"),
        ("20mbit+rank=8:1mbit", "there is no rank 8 among 8 ranks. Expected 0 to 7, or `last`"),
        ("20mbit+rank=3:0mbit", "network term 'rank=3:0mbit': '0mbit' is out of range"),
        (
            "20mbit+rank=3:1mbit,between=1gbit",
            "option 'between' is not known. Known: down, latency, up.",
        ),
        ("20mbit+rank=7:1mbit+rank=last:1mbit", "rank 7 is given twice"),
    ],
)
def test_an_invalid_spec_is_refused_with_the_term_and_what_was_expected(text, shown):
    with pytest.raises(ConfigurationError) as refused:
        parse_network(text, 8)
    assert shown in str(refused.value)


@given(st.text(alphabet="nodesinbtwgukraplcy=:+,.0123456789x -", max_size=40))
def test_no_text_raises_anything_but_a_configuration_error(text):
    try:
        assert parse_network(text, 8).all_reduce_s(1000, range(8)) >= 0
    except ConfigurationError:
        return


def test_a_direction_overrides_the_bandwidth_and_a_rank_inherits_what_it_does_not_name():
    network = parse_network("8mbit,up=2mbit+rank=1:latency=20ms", 2)
    assert (network.up_bytes_per_s, network.down_bytes_per_s) == ((25e4, 25e4), (1e6, 1e6))
    assert network.latency_s == (0.0, 0.02)

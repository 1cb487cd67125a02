"""The terms of --condition, and the network that the simulator makes of them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lasgd.errors import ConfigurationError
from lasgd.lab.emulation.cluster.cost import ring_all_reduce_s
from lasgd.lab.emulation.cluster.spec import PRESETS, ClusterSpec, Link, parse_condition
from lasgd.lab.recipe.settings import SimulationSettings


@pytest.mark.parametrize(
    ("text", "condition"),
    [
        ("fast", ClusterSpec()),
        ("link=0.5gbit", ClusterSpec(Link(6.25e7, 6.25e7))),
        ("link=100mbit,up=64kbit,latency=20ms", ClusterSpec(Link(8000.0, 1.25e7, 0.02))),
        ("straggler=last:2.5x+straggler=0:3x", ClusterSpec(stragglers=((-1, 2.5), (0, 3.0)))),
        ("stall=1s@1%", ClusterSpec(stall_s=1.0, stall_probability=0.01)),
        ("step=250us,sigma=0.2", ClusterSpec(step_s=0.00025, step_sigma=0.2)),
        (" Link=20Mbit + STEP=100ms ", ClusterSpec(Link(2.5e6, 2.5e6), step_s=0.1)),
    ],
)
def test_each_term_means_what_the_reference_says(text, condition):
    assert parse_condition(text) == condition


@pytest.mark.parametrize("name", PRESETS)
def test_a_preset_equals_its_terms_and_keeps_its_name(name):
    assert parse_condition(name) == parse_condition(PRESETS[name])
    assert str(parse_condition(name)) == name


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("step=100ms+", "condition term '' is not known"),
        ("lnk=20mbit", "Did you mean 'link'?"),
        ("slwo", "Did you mean 'slow'?"),
        ("link", "Expected link=20mbit"),
        ("link=20mb", "'20mb' is not a bandwidth from 1kbit to 1000gbit"),
        ("link=0mbit", "'0mbit' is not a bandwidth"),
        ("link=20mbit,latncy=2ms", "Did you mean 'latency'?"),
        ("link=20mbit,latency=2ms,latency=3ms", "'latency=3ms' repeats an earlier value"),
        ("link=up=1mbit", "a bandwidth for both directions"),
        ("link=1mbit,nat=1", "`nat` must be yes or no"),
        ("rank=3:1mbit", "the other ranks need a link too"),
        ("step=100", "'100' is not a duration"),
        ("step=100ms,sigma=-1", "'-1' is not a number from 0 to 10"),
        ("stall=1s", "Expected stall=1s@1%"),
        ("stall=1s@101%", "'101%' is not a percentage from 0% to 100%"),
        ("straggler=3:0.5x", "'0.5x' is not a factor from 1x to 1000x"),
        ("straggler=-1:4x", "'-1' is not a rank"),
        ("slow+step=50ms", "`step=` is given twice, or also by a preset"),
    ],
)
def test_an_invalid_condition_is_refused_with_what_was_expected(text, shown):
    with pytest.raises(ConfigurationError) as refused:
        parse_condition(text)
    assert shown in str(refused.value)


@given(
    st.sampled_from(["", "link=", "link=1mbit+rank=", "step=", "stall=", "straggler="]),
    st.text(alphabet="upnat=:@%+,.0123456789xms -", max_size=12),
)
def test_no_text_raises_anything_but_a_configuration_error(name, value):
    try:
        condition = parse_condition(name + value)
    except ConfigurationError:
        return
    assert parse_condition(str(condition)) == condition


def test_last_follows_the_world_size():
    condition = parse_condition("straggler=1:2x+straggler=last:4x")
    assert condition.step_times(4, seed=0).stragglers == {1: 2.0, 3: 4.0}
    assert condition.step_times(8, seed=0).stragglers == {1: 2.0, 7: 4.0}


@pytest.mark.parametrize("ranks", [("2",), ("1", "last"), ("0", "0")])
def test_a_rank_that_does_not_exist_or_is_named_twice_is_refused(ranks):
    with pytest.raises(ConfigurationError, match="Expected 0 to 1 or `last`, each at most once"):
        parse_condition("+".join(f"straggler={rank}:2x" for rank in ranks)).check(2)
    with pytest.raises(ConfigurationError, match="Expected 0 to 1 or `last`, each at most once"):
        parse_condition("link=1mbit" + "".join(f"+rank={rank}:nat" for rank in ranks)).links(2)


def test_a_rank_inherits_the_options_of_the_link_that_it_does_not_name():
    condition = parse_condition(
        "rank=last:up=1mbit,nat=no,loss=0%+link=8mbit,up=2mbit,latency=50ms,loss=1%,buffer=2s,nat"
    )
    usual, own = Link(25e4, 1e6, 0.05, 0.01, 2.0, True), Link(125e3, 1e6, 0.05, 0.0, 2.0, False)
    assert condition.links(2) == [usual, own]


def test_a_simulated_all_reduce_is_a_ring_on_the_slowest_link_with_packet_headers():
    network = parse_condition("link=20mbit,latency=20ms+rank=1:up=2mbit").network_model(4)
    on_the_wire = 1_570_000 * 9014 / 8948  # a full frame has 8,948 bytes of payload
    expected_s = ring_all_reduce_s(on_the_wire, 4, 0.02, 2.5e5)
    assert network.all_reduce_s(1_570_000) == pytest.approx(expected_s)


@pytest.mark.parametrize("option", ["loss=1%", "buffer=1s", "nat"])
def test_the_simulator_refuses_what_it_does_not_model(option):
    with pytest.raises(ConfigurationError, match="the simulator does not model"):
        parse_condition(f"link=8mbit+rank=1:{option}").network_model(2)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({}, "step=100ms"),
        ({"condition": "slow"}, "link=20mbit+step=100ms"),
        (
            {"network": "1gbit+rank=3:1mbit", "compute": "50ms,sigma=0.2+straggler=last:4x"},
            "link=1gbit+rank=3:1mbit+step=50ms,sigma=0.2+straggler=last:4x",
        ),
    ],
)
def test_network_and_compute_are_terms_of_the_simulated_condition(options, text):
    assert str(SimulationSettings(**options).simulated_condition) == text

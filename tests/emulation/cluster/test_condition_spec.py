import pytest
from hypothesis import given
from hypothesis import strategies as st

from lasgd.emulation.cluster.links import Link
from lasgd.emulation.cluster.spec import PRESETS, ClusterSpec, parse_condition
from lasgd.library.common.errors import ConfigurationError

SECONDS = st.floats(1e-6, 3600.0)


@st.composite
def conditions(draw):
    bandwidth = draw(st.none() | st.floats(125.0, 1.25e11))
    stall = draw(st.just(0.0) | SECONDS)
    names = draw(st.lists(st.integers(0, 10**6) | st.just("last"), unique=True, max_size=4))
    return ClusterSpec(
        bandwidth_bytes_per_s=bandwidth,
        latency_s=0.0 if bandwidth is None else draw(st.just(0.0) | SECONDS),
        step_s=draw(st.none() | SECONDS),
        round_s=draw(st.none() | SECONDS),
        stall_s=stall,
        stall_probability=draw(st.floats(0.0, 1.0)) if stall else 0.0,
        stragglers=tuple((name, draw(st.floats(1.0, 1000.0))) for name in names),
    )


@given(conditions())
def test_canonical_text_parses_to_the_same_condition(condition):
    assert parse_condition(condition.canonical) == condition


@given(conditions())
def test_canonical_text_is_its_own_canonical_text(condition):
    assert parse_condition(condition.canonical).canonical == condition.canonical


@pytest.mark.parametrize(
    ("text", "condition"),
    [
        ("fast", ClusterSpec()),
        ("link=20mbit", ClusterSpec(bandwidth_bytes_per_s=2.5e6)),
        ("link=0.5gbit", ClusterSpec(bandwidth_bytes_per_s=6.25e7)),
        ("link=64kbit", ClusterSpec(bandwidth_bytes_per_s=8000.0)),
        ("link=100mbit,latency=20ms", ClusterSpec(bandwidth_bytes_per_s=1.25e7, latency_s=0.02)),
        ("straggler=3:4x", ClusterSpec(stragglers=((3, 4.0),))),
        ("straggler=last:2.5x", ClusterSpec(stragglers=(("last", 2.5),))),
        ("straggler=last:2x+straggler=0:3x", ClusterSpec(stragglers=((0, 3.0), ("last", 2.0)))),
        ("stall=1s@1%", ClusterSpec(stall_s=1.0, stall_probability=0.01)),
        ("stall=250us@0%", ClusterSpec(stall_s=0.00025)),
        ("step=100ms", ClusterSpec(step_s=0.1)),
        ("round=1s", ClusterSpec(round_s=1.0)),
        (" Link=20Mbit + STEP=100ms ", ClusterSpec(bandwidth_bytes_per_s=2.5e6, step_s=0.1)),
    ],
)
def test_each_term_means_what_the_design_says(text, condition):
    assert parse_condition(text) == condition


@pytest.mark.parametrize(
    ("text", "canonical"),
    [
        ("fast", "fast"),
        ("step=1000ms+link=0.02gbit", "link=20mbit+step=1s"),
        ("straggler=last:4.0x+straggler=1:2x", "straggler=1:2x+straggler=last:4x"),
        ("slow", "link=20mbit+step=100ms"),
        ("both", "link=20mbit+straggler=last:4x+step=100ms"),
    ],
)
def test_canonical_text_has_one_order_and_one_unit(text, canonical):
    assert parse_condition(text).canonical == canonical


def test_a_condition_is_called_what_it_was_parsed_from_and_equals_others_that_mean_the_same():
    assert str(parse_condition("slow")) == "slow"
    assert str(ClusterSpec(step_s=0.1)) == "step=100ms"
    assert parse_condition("slow") == parse_condition("step=100ms+link=20mbit")


@pytest.mark.parametrize("name", PRESETS)
def test_presets_are_their_terms(name):
    assert parse_condition(name) == parse_condition(PRESETS[name])


def test_presets_join_with_terms():
    assert parse_condition("straggler+round=1s") == parse_condition(
        "straggler=last:4x+step=100ms+round=1s"
    )


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("", "the term is empty"),
        ("+", "the term is empty"),
        ("step=100ms+", "the term is empty"),
        ("lnk=20mbit", "Did you mean 'link'?"),
        ("slwo", "Did you mean 'slow'?"),
        ("latency=20ms", "link=100mbit,latency=20ms"),
        ("link", "`link` needs a value. Expected link=20mbit"),
        ("slow=3", "`slow` is a preset and takes no value"),
        ("link=20", "'20' is not a bandwidth"),
        ("link=20mb", "'20mb' is not a bandwidth"),
        ("link=-20mbit", "'-20mbit' is not a bandwidth"),
        ("link=0mbit", "Expected 1kbit to 1000gbit"),
        ("link=5000gbit", "Expected 1kbit to 1000gbit"),
        ("link=20mbit,latncy=2ms", "Did you mean 'latency'?"),
        ("link=20mbit,latency=2ms,latency=2ms", "`latency=` is given twice"),
        ("link=20mbit,latency=0ms", "Expected 1us to 3600s"),
        ("step=100", "'100' is not a duration (a positive decimal number and s or ms or us)"),
        ("step=0ms", "Expected 1us to 3600s"),
        ("step=2h", "'2h' is not a duration"),
        ("step=1e-3s", "'1e-3s' is not a duration"),
        ("step=nans", "'nans' is not a duration"),
        ("step=4000s", "Expected 1us to 3600s"),
        ("round=", "'' is not a duration"),
        ("stall=1s", "Expected stall=1s@1%"),
        ("stall=1s@1", "'1' is not a percentage"),
        ("stall=1s@101%", "Expected 0% to 100%"),
        ("stall=1s@-1%", "'-1%' is not a percentage"),
        ("stall=0s@1%", "Expected 1us to 3600s"),
        ("straggler=3", "Expected straggler=3:4x or straggler=last:4x"),
        ("straggler=3:4", "'4' is not a factor"),
        ("straggler=3:0x", "Expected 1x to 1000x"),
        ("straggler=3:0.5x", "Expected 1x to 1000x"),
        ("straggler=-1:4x", "'-1' is not a rank"),
        ("straggler=first:4x", "'first' is not a rank"),
        ("straggler=٣:4x", "is not a rank"),
        ("straggler=3:4x+straggler=3:2x", "straggler 3 is given twice"),
        ("step=100ms+step=100ms", "`step=` is given twice"),
        ("slow+step=50ms", "`step=` is given twice in 'slow+step=50ms', or in its presets"),
        ("fast+step=100ms", "cannot be joined"),
        ("link=up=1mbit", "a bandwidth for both directions, or `down=`"),
        ("link=1mbit,loss=1", "'1' is not a percentage"),
        ("link=1mbit,nat=1", "Expected `nat`, nat=yes or nat=no"),
        ("link=1mbit+nat", "nat is an option of `link=`"),
        ("rank=3:1mbit", "Expected link=1gbit+rank=3:1mbit"),
    ],
)
def test_an_invalid_spec_is_refused_with_the_term_and_what_was_expected(text, shown):
    with pytest.raises(ConfigurationError) as refused:
        parse_condition(text)
    assert shown in str(refused.value)


@given(st.text(alphabet="linkstepragroud=:@%+,.0123456789xms -", max_size=30))
def test_no_text_raises_anything_but_a_configuration_error(text):
    try:
        condition = parse_condition(text)
    except ConfigurationError:
        return
    assert parse_condition(condition.canonical) == condition


@pytest.mark.parametrize(
    "fields",
    [
        {"step_s": 0.0},
        {"step_s": float("nan")},
        {"round_s": -1.0},
        {"bandwidth_bytes_per_s": 0.0},
        {"latency_s": 0.02},
        {"stall_probability": 0.5},
        {"stall_s": 1.0, "stall_probability": 1.5},
        {"stragglers": ((0, 0.5),)},
        {"stragglers": ((0, 2.0), (0, 3.0))},
    ],
)
def test_fields_are_checked_when_the_condition_is_made(fields):
    with pytest.raises(ConfigurationError):
        ClusterSpec(**fields)


def test_factor_is_one_for_every_rank_but_the_stragglers():
    condition = parse_condition("straggler=1:2x+straggler=last:4x")
    assert [condition.factor(rank, 4) for rank in range(4)] == [1.0, 2.0, 1.0, 4.0]


def test_last_follows_the_world_size():
    condition = parse_condition("straggler=last:4x")
    assert condition.factor(3, 4) == condition.factor(7, 8) == 4.0
    assert condition.factor(3, 8) == 1.0


def test_check_passes_for_ranks_that_exist():
    parse_condition("straggler=3:4x+straggler=last:2x").check(8)
    parse_condition("slow").check(1)


def test_check_names_the_rank_that_does_not_exist():
    with pytest.raises(ConfigurationError, match="no rank 4 among 4 ranks"):
        parse_condition("straggler=4:4x").check(4)


def test_check_refuses_a_number_that_is_also_the_last_rank():
    with pytest.raises(ConfigurationError, match="rank 3 is also the last of 4 ranks"):
        parse_condition("straggler=3:4x+straggler=last:2x").check(4)


def test_a_rank_inherits_the_options_of_the_link_that_it_does_not_name():
    condition = parse_condition(
        "rank=last:up=1mbit,nat=no,loss=0%+link=8mbit,up=2mbit,latency=50ms,loss=1%,buffer=2s,nat"
    )
    usual, own = Link(25e4, 1e6, 0.05, 0.01, 2.0, True), Link(125e3, 1e6, 0.05, 0.0, 2.0, False)
    assert condition.links(2, joining_ranks=1) == [usual, own, usual]
    assert parse_condition(condition.canonical) == condition


@pytest.mark.parametrize(
    "ranks", ["rank=2:nat", "rank=1:nat+rank=last:nat", "rank=0:nat+rank=0:2mbit"]
)
def test_a_link_for_a_rank_that_is_missing_or_has_one_is_refused(ranks):
    with pytest.raises(ConfigurationError, match="Expected 0 to 1 or `last`, each at most once"):
        parse_condition(f"link=1mbit+{ranks}").links(2)


def test_the_simulator_models_unequal_bandwidths():
    network = parse_condition("link=8mbit+rank=1:up=800kbit").network_model(2)
    assert network.message_s(1, 0, 1e6) == pytest.approx(10 * network.message_s(0, 1, 1e6))


@pytest.mark.parametrize("option", ["loss=1%", "buffer=1s", "nat"])
def test_the_simulator_refuses_what_it_does_not_model(option):
    with pytest.raises(ConfigurationError, match="the simulator does not model"):
        parse_condition(f"link=8mbit+rank=1:{option}").network_model(2)

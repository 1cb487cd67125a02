import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from lasgd.emulation.cluster.faults import (
    KINDS,
    Fault,
    FaultPlan,
    FaultTrigger,
    draw_fault_plan,
    parse_faults,
)
from lasgd.library.common.errors import ConfigurationError

on_a_busy_machine = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
SECONDS = st.floats(1e-6, 3600.0)
RANKS = st.integers(0, 10**6)


@st.composite
def plans(draw):
    planned = []
    for kind in draw(st.lists(st.sampled_from(KINDS), max_size=5)):
        at = draw(
            st.builds(FaultTrigger, round=st.integers(1, 10**8))
            | st.builds(FaultTrigger, seconds=SECONDS)
        )
        named = draw(st.lists(RANKS, min_size=3, max_size=3, unique=True))
        planned.append(
            Fault(
                kind,
                at,
                rank=None if kind in ("cut", "join") else named[0],
                duration_s=draw(SECONDS) if kind in ("cut", "hang") else None,
                sides=((named[0],), tuple(named[1:])) if kind == "cut" else (),
            )
        )
    return FaultPlan(tuple(planned), keep=draw(st.integers(0, 9)) if planned else 0)


@on_a_busy_machine
@given(plans())
def test_text_parses_to_the_same_faults(faults):
    assert parse_faults(faults.canonical) == faults
    assert parse_faults(faults.canonical).canonical == faults.canonical


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("kill=2@round5", Fault("kill", FaultTrigger(round=5), 2)),
        ("hang=1@20s:8s", Fault("hang", FaultTrigger(seconds=20.0), 1, duration_s=8.0)),
        (
            "cut=1,0|2,3@30s:10s",
            Fault("cut", FaultTrigger(seconds=30.0), duration_s=10.0, sides=((0, 1), (2, 3))),
        ),
        ("join=@40s", Fault("join", FaultTrigger(seconds=40.0))),
        (" NaN = 3 @ Round7 ", Fault("nan", FaultTrigger(round=7), 3)),
    ],
)
def test_each_term_has_a_target_and_a_trigger(text, fault):
    assert parse_faults(text).planned == (fault,)


def test_terms_are_joined_and_keep_their_text():
    faults = parse_faults("kill=2@round5+join=@40s")
    assert [fault.kind for fault in faults.planned] == ["kill", "join"]
    assert str(faults) == faults.canonical == "kill=2@round5+join=@40s"
    assert str(FaultPlan()) == "none"
    assert not parse_faults("none")


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("", "the term is empty"),
        ("kill=2@5s+", "the term is empty"),
        ("none+kill=2@5s", "cannot be joined"),
        ("kil=2@5s", "Did you mean 'kill'?"),
        ("kill", "`kill` needs a value. Expected kill=2@round5"),
        ("kill=2", "'2' is not followed by `@`"),
        ("kill=@5s", "'' is not a rank"),
        ("kill=last@5s", "'last' is not a rank"),
        ("kill=2@5", "'5' is not a duration"),
        ("kill=2@round", "'' is not a round"),
        ("kill=2@round0", "'0' is not a round (1 or more)"),
        ("kill=2@5s:3s", "`kill` takes no duration"),
        ("hang=2@5s", "`hang` needs a duration. Expected hang=1@20s:8s"),
        ("hang=2@5s:", "'' is not a duration"),
        ("hang=2@5s:2h", "'2h' is not a duration"),
        ("join=3@5s", "gets the next unused number"),
        ("cut=0,1@5s:2s", "a cut needs a `|`"),
        ("cut=0|@5s:2s", "'' is not a rank"),
        ("cut=0,1|1@5s:2s", "a rank is named twice"),
        ("keep=3", "`keep` may be given only once, together with faults"),
        ("kill=2@5s+keep=2+keep=3", "`keep` may be given only once"),
        ("kill=2@5s+keep=0", "'0' is not a number of ranks"),
    ],
)
def test_an_invalid_spec_is_refused_with_the_term_and_what_was_expected(text, shown):
    with pytest.raises(ConfigurationError) as refused:
        parse_faults(text)
    assert shown in str(refused.value)


@on_a_busy_machine
@given(st.text(alphabet="killhangcutjoinroud=:@|+,.0123456789ms ", max_size=30))
def test_no_text_raises_anything_but_a_configuration_error(text):
    try:
        faults = parse_faults(text)
    except ConfigurationError:
        return
    assert parse_faults(faults.canonical) == faults


def test_a_rank_that_can_never_be_there_is_refused():
    parse_faults("join=@5s+kill=4@20s").check(4)
    with pytest.raises(ConfigurationError, match="no rank 4 among 4 ranks"):
        parse_faults("kill=4@20s").check(4)
    with pytest.raises(ConfigurationError, match="no rank 5 among 4 ranks and 1 joining rank"):
        parse_faults("join=@5s+kill=5@20s").check(4)


def test_a_trigger_is_due_at_its_round_or_its_second():
    assert FaultTrigger(round=5).is_due(5, 0.0)
    assert not FaultTrigger(round=5).is_due(4, 1e9)
    assert FaultTrigger(seconds=2.0).is_due(0, 2.0)
    assert not FaultTrigger(seconds=2.0).is_due(10**9, 1.9)


@on_a_busy_machine
@given(st.integers(0, 10**6), st.integers(3, 12), st.integers(1, 60))
def test_drawn_plans_name_only_ranks_that_live_and_leave_a_majority(seed, ranks, number):
    seconds = 20.0 + 12.0 * number
    faults = draw_fault_plan(
        seed, ranks, number, seconds, kinds=KINDS, duration_s=(1.0, 4.0), settle_s=2.0
    )
    assert len(faults.planned) == number
    assert parse_faults(faults.canonical) == faults
    faults.check(ranks)
    living, away_until_s, next_rank, before_s = set(range(ranks)), {}, ranks, 0.0
    for fault in faults.planned:
        now_s = fault.at.seconds
        assert before_s <= now_s <= seconds
        before_s = now_s
        assert living.issuperset(fault.ranks)
        if fault.kind == "join":
            living.add(next_rank)
            next_rank += 1
        elif fault.kind == "kill":
            living.remove(fault.rank)
        elif fault.kind in ("hang", "cut"):
            away = (fault.rank,) if fault.kind == "hang" else fault.sides[1]
            assert all(away_until_s.get(rank, 0.0) <= now_s for rank in away)
            away_until_s |= dict.fromkeys(away, now_s + fault.duration_s)
        present = [rank for rank in living if away_until_s.get(rank, 0.0) <= now_s]
        assert len(present) > ranks / 2
        assert len(living) <= ranks


def test_the_seed_decides_a_drawn_plan():
    plans = [draw_fault_plan(seed, 4, 10, 200.0).canonical for seed in (1, 1, 2)]
    assert plans[0] == plans[1] != plans[2]


def test_more_faults_than_there_is_room_for_are_refused():
    with pytest.raises(ConfigurationError, match="Plan fewer, or a longer run"):
        draw_fault_plan(0, 4, 100, 60.0)
    with pytest.raises(ConfigurationError, match="Allow `join` in addition to `kill`"):
        draw_fault_plan(0, 4, 10, 200.0, kinds=("kill",))

"""Which rank failures an elastic launcher tolerates, and how it replaces lost ranks.

The ranks are fakes.
"""

import signal

import pytest

from lasgd.errors import ConfigurationError, LasgdError
from lasgd.records.folder.run_info import DEPARTED_MESSAGE, read_run

pytestmark = pytest.mark.processes


def test_a_killed_rank_is_replaced_by_one_with_a_new_number_and_the_same_local_rank(fakes):
    fakes.behave(rank_1="killed", other="end")
    assert fakes.launch(2, elastic=True) == 0
    lines = fakes.lines(3)
    assert sorted(lines) == ["0", "1", "2"]
    assert lines["2"].environment["LOCAL_RANK"] == "1"
    assert len({line.environment["LASGD_LIGHTHOUSE"] for line in lines.values()}) == 1
    assert read_run(fakes.out).error == DEPARTED_MESSAGE  # no fake has written the results


def test_without_restarts_the_others_continue_alone(fakes):
    fakes.behave(rank_1="killed", other="end")
    assert fakes.launch(2, elastic=True, max_restarts=0) == 0
    assert sorted(fakes.lines(2)) == ["0", "1"]


def test_a_rank_that_lost_contact_is_replaced_too(fakes):
    fakes.behave(rank_0="blame", other="end")
    assert fakes.launch(2, elastic=True, max_restarts=1) == 0
    assert sorted(fakes.lines(3)) == ["0", "1", "2"]


@pytest.mark.parametrize(
    ("behaviour", "kind"), [("refuse", ConfigurationError), ("raise", LasgdError)]
)
def test_an_error_that_would_recur_on_every_rank_ends_the_run_at_once(fakes, behaviour, kind):
    fakes.behave(rank_1=behaviour, other="wait")
    with pytest.raises(kind, match="rank 1"):
        fakes.launch(2, elastic=True)
    assert sorted(fakes.lines(2)) == ["0", "1"]


def test_the_run_has_failed_when_all_are_lost_and_no_restarts_remain(fakes):
    fakes.behave(other="killed")
    with pytest.raises(LasgdError, match="was killed by SIGKILL"):
        fakes.launch(2, elastic=True, max_restarts=1)
    assert len(fakes.lines(3)) == 3
    assert read_run(fakes.out).status == "failed"


@pytest.mark.slow
def test_ctrl_c_ends_all_ranks_and_restarts_none(fakes):
    fakes.behave(rank_0="not yet training", other="wait")
    with fakes.parent(2, elastic=True) as parent:
        lines = fakes.lines(2)
        assert [line.next() for line in lines.values()] == ["ready"] * 2
        parent.signal(signal.SIGINT)
        assert lines["0"].rest() == []
        assert lines["1"].rest() == ["interrupted"]
        assert parent.wait(30) == 130
    assert read_run(fakes.out).notes == []

"""Who writes the run folder, where ranks come and go."""

from __future__ import annotations

import contextlib
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from lasgd.core.counters import RankCounters
from lasgd.core.run_state import MembershipChange
from lasgd.errors import DataError
from lasgd.recording.leader_only import LeaderOnlySink
from lasgd.recording.rank_recorder import RankReport, member_events, rank_record
from lasgd.recording.shared_folder import SharedFolder


@pytest.fixture
def share(tmp_path):
    """Makes a rank's share in the folder. All see the same `members`, a list that the test changes."""

    def made(rank: int, members: list[int]) -> SharedFolder:
        counters = RankCounters(batch_size=8, local_steps=rank, samples=8 * rank)
        report = RankReport(record=rank_record(rank, counters, rounds=3, compute_s=1.0, bytes_sent=0))
        return SharedFolder(tmp_path, rank, lambda: members, lambda: report)

    return made


def test_the_lowest_rank_that_takes_part_writes_and_the_next_one_when_it_is_gone(share):
    members = [0, 2, 3]
    zero, two, three = (share(rank, members) for rank in members)
    assert [each.is_first() for each in (zero, two, three)] == [True, False, False]
    members.remove(0)
    assert [each.is_first() for each in (two, three)] == [True, False]


def test_lower_ranks_that_write_into_another_folder_do_not_count(share):
    assert share(5, [0, 1, 5, 6]).is_first()


def test_what_a_lost_rank_had_done_is_known_to_those_who_share_its_folder(share):
    share(1, [0, 1, 2])
    own = [RankReport(record=rank_record(rank, RankCounters(batch_size=8), 3, 1.0, 0)) for rank in (2, 0)]
    known = share(0, [0, 1, 2]).with_lost(own, [0, 1, 2, 7])
    assert [(report.record.rank, report.record.samples) for report in known] == [(0, 0), (1, 8), (2, 0)]


class MetricsSink:
    def __init__(self, heard: list[str]):
        self._heard = heard
        heard.append("opened")

    def add(self, entry: Any) -> None:
        self._heard.append(entry)

    def close(self) -> None:
        self._heard.append("closed")


def test_an_output_goes_over_to_the_next_rank_and_is_given_back_to_one_that_returns(share):
    members, heard = [0, 1], []
    share(0, members)
    output: Any = LeaderOnlySink(share(1, members).is_first, lambda: MetricsSink(heard))
    output.add("before")
    members.remove(0)
    output.add("alone")
    members.insert(0, 0)
    output.add("after")
    output.close()
    assert heard == ["opened", "alone", "closed"]


def test_the_results_are_written_once_and_by_another_rank_if_the_first_fails(share):
    members, written = [0, 1, 2], []
    shares = [share(rank, members) for rank in members]

    def write() -> None:
        written.append("tried")
        if len(written) == 1:
            raise RuntimeError("lost")

    def run(each: SharedFolder) -> None:
        with contextlib.suppress(RuntimeError):
            each.wait_written(lambda: len(written) > 1, write)

    threads = [threading.Thread(target=run, args=(each,)) for each in shares]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(10)
    assert written == ["tried", "tried"]


def test_results_that_cannot_be_written_are_tried_once(share):
    tried = []

    def write() -> None:
        tried.append(True)
        raise DataError("the images are gone")

    with pytest.raises(DataError, match="the images are gone"):
        share(0, [0]).wait_written(lambda: len(tried) > 1, write)


def test_a_rank_that_comes_back_is_told_from_one_that_is_new():
    changes = [MembershipChange(5, joined=(), lost=(1,)), MembershipChange(9, joined=(1, 4), lost=())]
    events = member_events(SimpleNamespace(changes=changes))  # type: ignore[arg-type]
    assert [(event.rank, event.round, event.what) for event in events] == [
        (1, 5, "gone"),
        (1, 9, "returned"),
        (4, 9, "joined"),
    ]

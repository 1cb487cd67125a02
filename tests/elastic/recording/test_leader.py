"""Which rank writes the run folder and trackers when ranks join, fail or use different disks."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import lasgd
from helpers import LIMIT_S, raise_any, small_model, train_step, until_finished, wait_all
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.elastic.loop.leadership import Leadership
from lasgd.elastic.progress.members import MembershipChange
from lasgd.elastic.recording.rank_reports import member_events
from lasgd.errors import ConfigurationError
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer
from lasgd.records.folder.lock import RankFolderLock, lock_folder
from lasgd.records.folder.run_info import read_lines, read_run
from lasgd.records.trackers import TrackerSink
from scripted_network import ScriptedNetwork


@pytest.fixture
def lighthouse(monkeypatch):
    """The address of a lighthouse for two initial members."""
    secret = Secret.generate()
    for name, value in secret.environment().items():
        monkeypatch.setenv(name, value)
    server = StoreServer("127.0.0.1", 0, secret, [MembershipService(initial_size=2, is_new=True)])
    yield server.address
    server.close()


def test_a_rank_that_fails_ends_the_record_only_if_it_is_the_last_one(tmp_path, lighthouse):
    first_has_closed = threading.Event()

    def run() -> None:
        try:
            train()
        finally:
            first_has_closed.set()

    def train() -> None:
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with lasgd.attach(
            model,
            optimizer,
            samples=10**9,
            batch_size=1,
            run=tmp_path,
            config=lasgd.AveragingConfig(lighthouse=lighthouse),
        ) as averaging:
            if averaging.rank == 0:
                averaging.log(top1=0.1)
            while not averaging.runtime.run_state.round or averaging.runtime.run_state.members == (
                0,
                1,
            ):
                train_step(model, optimizer, seed=averaging.rank)
                if averaging.rank == 0 and averaging.runtime.run_state.round > 3:
                    raise ValueError("too many bananas")
            assert first_has_closed.wait(LIMIT_S)
            assert not (tmp_path / "run.json").exists()
            averaging.log(top1=0.5)
            raise ValueError("no bananas")

    ends = wait_all([run, run])
    assert [type(end) for end in ends] == [ValueError] * 2, ends
    record = read_run(tmp_path)
    assert (record.status, record.error) == ("failed", "ValueError: no bananas")
    assert [rank.rank for rank in record.ranks] == [1] and record.counted.keys() == {0, 1}
    assert [line["top1"] for line in read_lines(tmp_path / "metrics.jsonl")] == [0.1, 0.5]


def test_the_ranks_of_a_run_share_its_folder_and_other_runs_are_refused(tmp_path):
    first, second = raise_any(
        wait_all([lambda r=rank: RankFolderLock(tmp_path, r, "here:1") for rank in (0, 1)])
    )
    for rank, run_id in ((0, "here:1"), (5, "here:2")):
        with pytest.raises(ConfigurationError, match="another lasgd process is using"):
            RankFolderLock(tmp_path, rank, run_id)
    with (
        pytest.raises(ConfigurationError, match="another lasgd process is using"),
        lock_folder(tmp_path),
    ):
        pass
    first.close()
    assert not first.is_last()
    second.close()
    assert second.is_last()
    with lock_folder(tmp_path):
        pass
    RankFolderLock(tmp_path, 5, "here:2").close()


def test_the_next_rank_writes_the_results_only_if_the_leader_exits_without_them(tmp_path):
    members = (0, 1, 2)
    ranks = [RankFolderLock(tmp_path, rank, "") for rank in members]
    with ThreadPoolExecutor() as pool:
        turns = [pool.submit(ranks[rank].wait_turn, members[:rank]) for rank in members]
        assert turns[0].result(10) and not turns[1].done()
        ranks[0].close()
        assert turns[1].result(10) and not turns[2].done()
        (tmp_path / "run.json").touch()
        assert not turns[2].result(10)
    for rank in ranks:
        rank.close()


def test_each_folder_is_written_by_the_lowest_rank_that_shares_it(tmp_path):
    network = ScriptedNetwork(3, deliver_at_once=True)

    def train(rank: int) -> bool:
        model, recorder = small_model(), lasgd.Recorder(tmp_path / "abb"[rank])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with lasgd.attach(
            model, optimizer, samples=30, batch_size=1, run=recorder, group=network.group(rank)
        ) as run:
            run.log(top1=float(rank))
            until_finished(rank, model, run, optimizer)
        return recorder.is_leader()

    assert raise_any(wait_all([lambda r=rank: train(r) for rank in range(3)])) == [
        True,
        True,
        False,
    ]
    for leader, folder in enumerate([tmp_path / "a", tmp_path / "b"]):
        assert (read_run(folder).status, read_run(folder).world_size) == ("finished", 3)
        assert [line["top1"] for line in read_lines(folder / "metrics.jsonl")] == [leader]


def test_a_tracker_moves_to_the_next_rank_and_back_to_a_returning_one():
    calls = []
    state: Any = SimpleNamespace(members=())
    group: Any = SimpleNamespace(rank=1, is_joining=False)
    leadership = Leadership(group, state)
    tracker: Any = SimpleNamespace(
        log=lambda _, samples: calls.append(samples), close=lambda: calls.append("closed")
    )
    state.members = (0, 1)
    sink = TrackerSink(tracker, leadership.preceding_ranks, None, {"model": "net"})
    for samples, members in enumerate([(0, 1), (1,), (0, 1)]):
        state.members = members
        entry: Any = SimpleNamespace(stats=SimpleNamespace(flat=dict, samples=samples), logged={})
        sink.add(entry)
    sink.close()
    assert calls == [1, "closed"]


def test_a_returning_rank_is_distinguished_from_a_joining_one():
    changes = [
        MembershipChange(5, joined=(), lost=(1,)),
        MembershipChange(9, joined=(1, 4), lost=()),
    ]
    run_state: Any = SimpleNamespace(membership=SimpleNamespace(changes=changes))
    events = member_events(run_state)
    assert [(e.rank, e.round, e.what) for e in events] == [
        (1, 5, "gone"),
        (1, 9, "returned"),
        (4, 9, "joined"),
    ]

"""The run folder of somebody's own loop, where ranks come and go."""

from __future__ import annotations

import pytest
import torch

import lasgd
from helpers import raise_any, small_model, train_step, wait_all
from lasgd.errors import ConfigurationError
from lasgd.network.secret import Secret
from lasgd.network.store_server import StoreServer
from lasgd.rendezvous.membership_service import MembershipService
from lasgd.run_folder.lock import SharedClaim, claimed_for_loop
from lasgd.run_folder.records import read_metrics, read_run


@pytest.fixture
def lighthouse(monkeypatch):
    """The address where two founders meet, each in a thread of this process."""
    secret = Secret.generate()
    for name, value in secret.environment().items():
        monkeypatch.setenv(name, value)
    server = StoreServer("127.0.0.1", 0, secret, [MembershipService(initial_size=2, is_new=True)])
    yield server.address
    server.close()


def test_a_rank_that_fails_ends_the_record_only_if_it_is_the_last_one(tmp_path, lighthouse):
    def run() -> None:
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
            while not averaging.run_state.round or averaging.run_state.members == (0, 1):
                train_step(model, optimizer, seed=averaging.rank)
                if averaging.rank == 0 and averaging.run_state.round > 3:
                    raise ValueError("too many bananas")
            assert not (tmp_path / "run.json").exists()
            averaging.log(top1=0.5)
            raise ValueError("no bananas")

    ends = wait_all([run, run])
    assert [type(end) for end in ends] == [ValueError] * 2, ends
    record = read_run(tmp_path)
    assert (record.status, record.error) == ("failed", "ValueError: no bananas")
    assert [rank.rank for rank in record.ranks] == [0, 1]
    assert "rank 0: ValueError: too many bananas" in record.notes
    assert [line["top1"] for line in read_metrics(tmp_path / "metrics.jsonl")] == [0.1, 0.5]


def test_the_ranks_of_a_run_share_its_folder_and_other_runs_are_refused(tmp_path):
    def refused(what: str):
        return pytest.raises(ConfigurationError, match=what)

    first, second = raise_any(wait_all([lambda: SharedClaim(tmp_path, "here:1")] * 2))
    with refused("another run is at work"):
        SharedClaim(tmp_path, "here:2")
    with refused("another lasgd process is at work"), claimed_for_loop(tmp_path):
        pass
    assert not first.is_last()
    first.close()
    assert second.is_last()
    second.close()
    with claimed_for_loop(tmp_path):
        pass
    SharedClaim(tmp_path, "here:2").close()

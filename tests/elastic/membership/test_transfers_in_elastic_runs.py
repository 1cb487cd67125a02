"""What a rank receives when it starts, joins or returns, with ranks in threads around a real
lighthouse.
"""

import contextlib
import math
import shutil
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import nn

import lasgd
from helpers import LIMIT_S, train_step, values
from lasgd.averaging.interface.requests import FailedResponse
from lasgd.averaging.interface.status import Health
from lasgd.elastic.checkpoint import transfer
from lasgd.elastic.lighthouse import membership_service
from lasgd.elastic.lighthouse.client import LighthouseRendezvous
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.elastic.membership.frozen_weights import _wait_responsive
from lasgd.elastic.membership.manager import MembershipManager
from lasgd.elastic.progress.shared_state import SharedRunState
from lasgd.elastic.run_files import CheckpointedRunFiles
from lasgd.errors import PeerError
from lasgd.network.messaging.messenger import Contact
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer
from lasgd.network.rendezvous import broadcast
from messengers import messengers
from training_runs import wait_until

FROZEN = 10 * broadcast.MIN_CHUNK_BYTES // 4


class Rank(threading.Thread):
    """Trains 140 kB of parameters in int8 rounds by default. Its other ten chunks are frozen."""

    def __init__(self, address: str, number: int, seed: int, wire: str = "int8", **options: Any):
        super().__init__(daemon=True)
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(4, 5000), nn.Tanh(), nn.Linear(5000, 2))
        self.model.base = nn.Parameter(torch.randn(FROZEN), requires_grad=False)
        self.initial = values(self.model)
        self.options = {"samples": 10**9, "batch_size": 1} | options
        self.config = lasgd.AveragingConfig(
            lighthouse=address, wire=wire, fragments=3, transport="zeromq"
        )
        self.number, self.group = number, None
        self.averaging: Any = None
        self.at_start = self.error = None

    def run(self) -> None:
        try:
            optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-4, momentum=0.9)
            secret, factory = Secret.from_environment(), self.config.transport_factory
            rendezvous = LighthouseRendezvous(self.config.lighthouse, secret, factory, self.number)
            self.group = lasgd.RankGroup(rendezvous, LIMIT_S)
            averaging = lasgd.attach(
                self.model, optimizer, config=self.config, group=self.group, **self.options
            )
            self.at_start, self.averaging = values(self.model), averaging
            with averaging:
                for seed in averaging.batches(range(100 * self.number, 100 * self.number + 100)):
                    train_step(self.model, optimizer, seed)
                    time.sleep(0.005)
        except BaseException as error:
            self.error = error

    def wait_training(self, rounds: int = 5) -> None:
        """Waits until this rank has contributed to another number of rounds."""
        wait_until(
            lambda: (
                self.error or (self.averaging and not self.averaging.runtime.replica.is_recovering)
            ),
            "it trains",
        )
        assert self.error is None
        last = self.averaging.runtime.run_state.round + rounds
        wait_until(
            lambda: self.error or self.averaging.runtime.run_state.round > last, "it averages"
        )


class Run:
    def __init__(self, address: str, service: MembershipService):
        self.address, self.ranks = address, []
        self.service = service

    def start(self, *seeds: int, **options: Any) -> list[Rank]:
        ranks = [
            Rank(self.address, number, seed, **options)
            for number, seed in enumerate(seeds, len(self.ranks))
        ]
        self.ranks += ranks
        for rank in ranks:
            rank.start()
        return ranks

    def finish(self, lost: int = 0) -> list[Rank]:
        """Ends the run, and checks that the survivors have the same model and the same quantization
        reference.
        """
        survivors = [rank for rank in self.ranks if rank.group.is_open]
        survivors[0].averaging.stop(final_average=True)
        for rank in survivors:
            rank.join(LIMIT_S)
        assert [rank.error for rank in survivors] == [None] * (len(self.ranks) - lost)
        for tensor_of in (
            lambda rank: values(rank.model),
            lambda rank: rank.averaging.runtime.replica.latest_mean.values,
        ):
            assert all(torch.equal(tensor_of(rank), tensor_of(survivors[0])) for rank in survivors)
        return survivors


@contextlib.contextmanager
def elastic_run(monkeypatch, size: int) -> Iterator[Run]:
    secret = Secret.generate()
    monkeypatch.setenv("LASGD_SECRET", secret.environment()["LASGD_SECRET"])
    service = MembershipService(size, is_new=True)
    with StoreServer("127.0.0.1", 0, secret, [service]) as server:
        run = Run(server.address, service)
        try:
            yield run
        finally:
            for rank in run.ranks:
                rank.group and rank.group.leave()
            for rank in run.ranks:
                rank.join(LIMIT_S)


@pytest.fixture
def fp32_rounds(monkeypatch) -> list[int]:
    """The ranks that have taken part in an fp32 round before the final average."""
    found, wait_all_reduce = [], lasgd.RankGroup.wait_all_reduce

    def recorded(self, header, vector, timeout_s):
        is_survey = vector.numel() < 100
        found.extend([] if self.rendezvous._is_ending or is_survey else [self.rank])
        return wait_all_reduce(self, header, vector, timeout_s)

    monkeypatch.setattr(lasgd.RankGroup, "wait_all_reduce", recorded)
    return found


def lose_first_sender(monkeypatch, run: Run, after_chunks: int) -> list[int]:
    """Makes the first rank that sends weights leave in the middle.

    Returns the sizes of all chunks that were sent.
    """
    sizes = []

    wait_all_to_all = lasgd.RankGroup.wait_all_to_all

    def failing(group, header, sent, received, timeout_s):
        times_s = wait_all_to_all(group, header, sent, received, timeout_s)
        is_source = not any(row.nbytes for row in received)
        if is_source and (n_bytes := sum(row.nbytes for row in sent)):
            sizes.append(n_bytes)
            if len(sizes) == after_chunks:
                run.ranks[group.rank].group.leave()
                raise PeerError("killed")
        return times_s

    monkeypatch.setattr(lasgd.RankGroup, "wait_all_to_all", failing)
    return sizes


@pytest.mark.slow
@pytest.mark.parametrize("wire", ["fp32", "int8", "sparse"])
def test_a_returning_rank_restores_the_model_if_the_only_other_rank_gets_nan(monkeypatch, wire):
    events, wait_mean, set_members = [], MembershipManager.wait_mean, SharedRunState.set_members

    def failing(self, request, run_round):
        mean = wait_mean(self, request, run_round)
        if self._group.rank != 1 or self._run_state.round != 10 or events:
            return mean
        events.append("missed")
        self._run_state.membership.change_due = True
        return FailedResponse(PeerError("the round has failed on this rank only"))

    def poisoning(self, *arguments):
        set_members(self, *arguments)
        if events == ["missed"] and self is run.ranks[0].averaging.runtime.run_state:
            events.append("nan")
            for layer in run.ranks[0].model[::2]:
                layer.weight.data.fill_(math.nan)
                layer.bias.data.fill_(math.nan)

    monkeypatch.setattr(MembershipManager, "wait_mean", failing)
    monkeypatch.setattr(SharedRunState, "set_members", poisoning)
    monkeypatch.setattr("lasgd.elastic.progress.members.MAX_STEPS_ALONE", 10**9)
    with elastic_run(monkeypatch, 2) as run:
        for rank in run.start(0, 0, wire=wire):
            rank.wait_training(30)
        ranks = run.finish()
    incidents = {
        (each.rank, each.health)
        for each in ranks[0].averaging.runtime.run_state.membership.health_incidents
    }
    assert {(0, Health.NOT_FINITE), (1, Health.RETURNING)} <= incidents
    assert values(ranks[0].model).isfinite().all()


@pytest.mark.slow
def test_a_joining_rank_gets_the_frozen_weights_from_another_member_if_its_sender_is_lost(
    monkeypatch,
):
    with elastic_run(monkeypatch, 2) as run:
        for rank in run.start(0, 0):
            rank.wait_training()
        lose_first_sender(monkeypatch, run, after_chunks=4)
        [joiner] = run.start(1)
        joiner.wait_training()
        run.finish(lost=1)
    assert torch.equal(joiner.model.base, run.ranks[0].model.base)


@pytest.mark.slow
def test_a_rank_joins_sparse_rounds_and_all_end_with_the_latest_mean(monkeypatch, fp32_rounds):
    monkeypatch.setattr("lasgd.elastic.progress.end_plan.MIN_END_S", 0.0)
    monkeypatch.setattr("lasgd.elastic.progress.end_plan.END_SHARE", 0.0)
    with elastic_run(monkeypatch, 2) as run:
        for rank in run.start(0, 0, wire="sparse"):
            rank.wait_training()
        run.start(1, wire="sparse")[0].wait_training(10)
        ranks = run.finish()
    # One cycle brings it the mean, and a few more rounds pass until it has merged that.
    assert 3 <= fp32_rounds.count(2) < ranks[2].averaging.runtime.run_state.round - 10
    assert torch.equal(
        ranks[2].averaging.runtime.replica.parameters(),
        ranks[2].averaging.runtime.replica.latest_mean.values,
    )


def test_ranks_warn_and_start_alike_if_the_source_of_the_initial_weights_is_lost(
    monkeypatch, caplog
):
    with elastic_run(monkeypatch, 3) as run:
        lose_first_sender(monkeypatch, run, after_chunks=4)
        run.start(0, 1, 0)
        run.ranks[1].wait_training()
        second, third = run.finish(lost=1)
    assert torch.equal(second.at_start, third.at_start)
    assert "rank 0 was lost while it sent the initial weights" in caplog.text


def save_checkpoint(monkeypatch, folder) -> Rank:
    """Trains one rank until it is stopped, which leaves a checkpoint in the run folder."""
    with elastic_run(monkeypatch, 1) as run:
        [rank] = run.start(0, run=folder)
        rank.wait_training()
        rank.averaging.stop()
        rank.join(LIMIT_S)
    return rank


@pytest.fixture
def saved_folder(monkeypatch, tmp_path):
    save_checkpoint(monkeypatch, tmp_path / "saved")
    return tmp_path / "saved"


@pytest.mark.slow
def test_a_checkpoint_comes_from_another_rank_if_its_sender_is_lost(monkeypatch, tmp_path):
    first = save_checkpoint(monkeypatch, tmp_path / "0")
    shutil.copytree(tmp_path / "0" / "checkpoints", tmp_path / "1" / "checkpoints")
    with elastic_run(monkeypatch, 3) as run:
        lose_first_sender(monkeypatch, run, after_chunks=4)
        [last] = [run.start(1, run=tmp_path / str(number)) for number in range(3)][-1]
        last.wait_training()
        run.finish(lost=1)
    assert (
        torch.equal(last.at_start[:FROZEN], first.initial[:FROZEN])
        and last.averaging.runtime.run_state.resumed_samples
    )


def lose_rank_before(monkeypatch, rank: int, exchange: str) -> None:
    """Makes `rank` leave instead of taking part in the exchange of that name."""
    wait_gather = lasgd.RankGroup.wait_gather

    def failing(group, name, *arguments, **options):
        if (group.rank, name) == (rank, exchange):
            group.leave()
            raise RuntimeError("killed")
        return wait_gather(group, name, *arguments, **options)

    monkeypatch.setattr(lasgd.RankGroup, "wait_gather", failing)


@pytest.mark.slow
@pytest.mark.parametrize("exchange", ["start", "checkpoint"])
def test_a_run_resumes_without_a_rank_that_is_lost_before_the_checkpoints_are_listed(
    monkeypatch, saved_folder, exchange
):
    lose_rank_before(monkeypatch, 2, exchange)
    with elastic_run(monkeypatch, 3) as run:
        for rank in run.start(0, 0, 0, run=saved_folder)[:2]:
            rank.wait_training()
        for rank in run.finish(lost=1):
            assert rank.averaging.runtime.run_state.resumed_samples > 0


@pytest.mark.slow
def test_a_run_does_not_start_anew_without_a_rank_that_may_have_had_the_only_checkpoint(
    monkeypatch, saved_folder
):
    lose_rank_before(monkeypatch, 0, "checkpoint")
    with elastic_run(monkeypatch, 2) as run:
        run.start(0, run=saved_folder)
        [survivor] = run.start(0, run=saved_folder.with_name("empty"))
        survivor.join(LIMIT_S)
        assert "the only rank that had one was lost" in str(survivor.error)


@pytest.mark.slow
def test_a_new_run_with_a_folder_survives_a_rank_that_is_lost_at_the_end_of_attach(
    monkeypatch, tmp_path
):
    lose_rank_before(monkeypatch, 2, "lacking")
    with elastic_run(monkeypatch, 3) as run:
        for rank in run.start(0, 0, 0, run=tmp_path)[:2]:
            rank.wait_training()
        run.finish(lost=1)


@pytest.mark.slow
def test_a_rank_that_is_evicted_at_the_end_of_attach_returns_to_a_new_run(monkeypatch, tmp_path):
    wait_resumed = CheckpointedRunFiles.wait_resumed

    def delayed(files, runtime):
        if runtime.rank == 1:
            first = run.ranks[0]
            wait_until(lambda: first.group.rendezvous.has_model, "the weights are synchronized")
            with monkeypatch.context() as patch:
                patch.setattr(membership_service, "REJOIN_TIMEOUT_S", 0.1)
                first.group.abort()
                first.wait_training()
            runtime.group.abort()
        return wait_resumed(files, runtime)

    monkeypatch.setattr(CheckpointedRunFiles, "wait_resumed", delayed)
    with elastic_run(monkeypatch, 2) as run:
        first, late = run.start(0, 0, run=tmp_path)
        late.wait_training()
        wait_until(lambda: first.averaging.world_size == 2, "it has returned")
        run.finish()


def test_a_joining_rank_does_not_ask_a_dead_member_for_frozen_weights():
    with messengers(2) as (joining, alive):
        dead = {rank: Contact(f"{rank:016x}") for rank in range(1, 20)}
        assert _wait_responsive(joining, dead | {20: alive.contact}) == 20


def resume_with_an_interruption(monkeypatch, run: Run, folder, meanwhile) -> list[Rank]:
    """Starts a rank with a checkpoint, and one that loses its connection while loading a copy."""

    def interrupted(path):
        meanwhile()
        run.ranks[1].group.abort()
        return read_checkpoint(path)

    read_checkpoint = transfer.read_checkpoint
    monkeypatch.setattr(transfer, "read_checkpoint", interrupted)
    return run.start(0, run=folder) + run.start(0, run=folder.with_name("empty"))


@pytest.mark.slow
def test_a_rank_that_returns_after_the_others_have_resumed_continues_with_them(
    monkeypatch, saved_folder
):
    def resume_alone() -> None:
        with monkeypatch.context() as patch:
            patch.setattr(membership_service, "REJOIN_TIMEOUT_S", 0.1)
            run.ranks[0].group.abort()
            run.ranks[0].wait_training()

    with elastic_run(monkeypatch, 2) as run:
        first, late = resume_with_an_interruption(monkeypatch, run, saved_folder, resume_alone)
        late.wait_training()
        wait_until(lambda: first.averaging.world_size == 2, "it has returned")
        for rank in run.finish():
            assert rank.averaging.runtime.run_state.resumed_samples > 0

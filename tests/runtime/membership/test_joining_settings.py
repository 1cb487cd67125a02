"""Settings that `attach` derives, on a rank that joins a run in progress."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import torch

import lasgd
from helpers import small_model, until_finished
from lasgd.communication.network.secret import Secret
from lasgd.communication.network.store_server import StoreServer
from lasgd.communication.rendezvous.membership_service import MembershipService
from training_runs import wait_until


def test_a_rank_that_joins_later_in_a_momentum_schedule_adopts_the_outer_momentum_of_the_run(
    monkeypatch,
):
    monkeypatch.setenv("LASGD_SECRET", "0123456789abcdef" * 4)
    runs: list[lasgd.Averaging] = []

    def train(momentum: float) -> None:
        model, config = small_model(), lasgd.AveragingConfig(lighthouse=server.address)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=momentum)
        with lasgd.attach(model, optimizer, seconds=60, batch_size=1, config=config) as averaging:
            runs.append(averaging)
            until_finished(averaging.rank, model, averaging, optimizer)

    service, secret = MembershipService(is_new=True), Secret.from_environment()
    with StoreServer("127.0.0.1", 0, secret, [service]) as server, ThreadPoolExecutor() as pool:
        first = pool.submit(train, 0.95)
        wait_until(lambda: runs and runs[0].runtime.run_state.round, "the first rank trains")
        second = pool.submit(train, 0.85)
        wait_until(lambda: len(runs) == 2 or second.done(), "the second rank has joined or failed")
        runs[0].stop(final_average=True)
        first.result(), second.result()
    assert [run.runtime.algorithm.outer_momentum for run in runs] == [0.9, 0.9]

"""The links of an elastic run on loopback, as `averaging.stats()` sees them."""

import threading
import time

import pytest
import torch

import lasgd
from helpers import LIMIT_S, raise_any, small_model, train_step, wait_all
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.network.messaging.store_server import StoreServer
from messengers import SECRET, UNREACHABLE
from training_runs import wait_until


@pytest.mark.slow
@pytest.mark.parametrize("route", ["direct", "relay"])
def test_stats_show_links_and_a_lost_rank_stays_visible(route, monkeypatch):
    monkeypatch.setenv("LASGD_SECRET", SECRET.environment()["LASGD_SECRET"])
    if route == "relay":
        monkeypatch.setenv("LASGD_PEER_ADDRESS", UNREACHABLE)
        monkeypatch.setenv("LASGD_PEER_PORT", "23900")  # or the next free one
    runs, has_failed = {}, threading.Event()

    def train():
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        config = lasgd.AveragingConfig(lighthouse=server.address, transport="zeromq")
        with lasgd.attach(
            model, optimizer, samples=10**9, batch_size=8, config=config
        ) as averaging:
            runs[averaging.rank] = averaging
            while not averaging.finished:
                train_step(model, optimizer, averaging.rank)
                time.sleep(0.02)
                if averaging.rank == 1 and has_failed.is_set():
                    return averaging.close("failed")

    def observe():
        try:
            wait_until(lambda: len(runs) == 2 and runs[0].stats().ranks[1].samples, "a round")
            # The first rounds can take the relay, while the direct connection is being opened.
            wait_until(lambda: runs[0].stats().ranks[1].route == route, f"the {route} route")
            stats = runs[0].stats()
            assert [row.route for row in stats.ranks] == [None, route]
            assert stats.ranks[1].round_trip_s > 0
            assert stats.lost == [] and runs[0].runtime.run_state.membership.changes == []
            has_failed.set()
            wait_until(lambda: runs[0].stats().lost, "the loss of rank 1")
            assert runs[0].stats().lost == [1]
        finally:
            runs[0].stop()

    with StoreServer("127.0.0.1", 0, SECRET, [MembershipService(2, is_new=True)]) as server:
        raise_any(wait_all([train, train, observe], 4 * LIMIT_S))

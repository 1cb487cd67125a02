"""An exchange through the store succeeds on every rank if it has succeeded on one."""

from __future__ import annotations

import torch.distributed as dist

from helpers import LIMIT_S
from lasgd.library.communication.transport.base import TransportOptions
from lasgd.library.communication.transport.store_exchange import StoreExchange


def test_a_peer_that_completes_an_exchange_and_then_fails_does_not_fail_that_exchange(monkeypatch):
    store = dist.HashStore()
    own, peer = (StoreExchange(store, rank, 2, TransportOptions()) for rank in range(2))
    has_failure = own.failure_reports.has_failure

    def let_peer_run_first() -> bool:
        # This rank has just found that the peer's value is missing.
        peer.wait_exchange("topic", b"peer", LIMIT_S)
        peer.failure_reports.leave("it cannot connect")
        return has_failure()

    monkeypatch.setattr(own.failure_reports, "has_failure", let_peer_run_first)
    assert own.wait_exchange("topic", b"own", LIMIT_S) == [b"own", b"peer"]

"""Asks the lighthouse for a new rank. Launchers use it, so it does not import PyTorch."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from lasgd.library.common.errors import PeerError
from lasgd.library.common.protocol import check_protocol
from lasgd.library.communication.network.store_client import StoreClient
from lasgd.library.communication.rendezvous.membership_messages import RankAllocation

MAX_OUTAGE_S = 600.0
"""How long a disconnected rank keeps training while the lighthouse is unreachable."""
ALLOCATE_TIMEOUT_S = 30.0

logger = logging.getLogger("lasgd")


def allocate_rank(lighthouse: StoreClient, should_retry: Callable[[], bool] = bool) -> int:
    """Reserves a rank for a process that is about to start.

    After a timeout, retries while `should_retry()`, for up to ten minutes. Raises PeerError if that
    fails, and ConfigurationError if the lighthouse has another protocol version.
    """
    deadline_s = time.perf_counter() + MAX_OUTAGE_S
    while True:
        try:
            reply = lighthouse.request_json(
                "allocate_rank", timeout_s=ALLOCATE_TIMEOUT_S, schema=RankAllocation
            )
        except TimeoutError as error:
            if should_retry() and time.perf_counter() < deadline_s:
                logger.warning(f"waiting for the lighthouse in order to start a rank: {error}")
                continue
            raise PeerError(
                f"{error}. Is the run's lighthouse at {lighthouse.address} running?"
            ) from error
        check_protocol(reply.protocol, f"the lighthouse at {lighthouse.address}")
        if reply.has_ended:
            raise PeerError(f"the run at {lighthouse.address} has ended")
        return reply.rank

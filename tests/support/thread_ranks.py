"""Runs ranks as threads of one process over Gloo."""

import threading
from collections.abc import Callable

from lasgd.network.messaging.messenger import Messenger
from lasgd.network.transport.gloo import GlooTransport
from messengers import SECRET, peers_of, skip_gloo_on_windows

START_TIMEOUT_S = 60.0
TIMEOUT_S = 300.0


def run_ranks[Result](
    world_size: int, body: Callable[[int, GlooTransport], Result]
) -> list[Result]:
    """Calls `body(rank, group)` in one thread per rank. A single rank runs in the calling thread.

    Returns the results in rank order. Raises the first error of any rank, or RuntimeError on a
    timeout.
    """
    skip_gloo_on_windows()
    messengers = [Messenger(SECRET, "127.0.0.1") for _ in range(world_size)]
    peers = peers_of(messengers)
    results: dict[int, Result] = {}
    errors: list[BaseException] = []

    def rank_main(rank: int) -> None:
        try:
            group = GlooTransport(peers[rank], START_TIMEOUT_S)
            try:
                results[rank] = body(rank, group)
            finally:
                group.leave()
        except BaseException as error:
            errors.append(error)

    if world_size == 1:
        rank_main(0)
    else:
        threads = [
            threading.Thread(target=rank_main, args=(rank,), daemon=True)
            for rank in range(world_size)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(TIMEOUT_S)
    for messenger in messengers:
        messenger.close(flush=False)
    if errors:
        raise errors[0]
    if len(results) < world_size:
        raise RuntimeError(
            f"only ranks {sorted(results)} of {world_size} were done after {TIMEOUT_S:g} s"
        )
    return [results[rank] for rank in range(world_size)]

"""Gives each start under torchrun its own keys in the store that the agent keeps across restarts.

A process group publishes its ranks' addresses under keys that are the same at every start. After a
restart, a rank that is early would read the address of a dead process, and fail or hang. Each
further group, such as those of lasgd, runs that risk again.

TORCHELASTIC_RESTART_COUNT cannot tell the starts apart, because each agent counts only its own
failures. So rank 0 draws a prefix, and passes it on under keys that no earlier start has used:

1. Every other rank takes a ticket from a counter, which never gives out a number twice.
2. Rank 0 answers the newest tickets with the prefix. Answers to dead processes are never read.
3. The ranks count themselves under the prefix, and rank 0 stops answering when all have done so.
4. Only then do the ranks continue, so a ticket for a further store cannot get this prefix.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import os
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch.distributed as dist

from lasgd.errors import PeerError
from lasgd.system.output import report
from lasgd.system.replacements import STORE_KEYS

POLL_S = 0.02
PATIENCE_S = 60.0
"""After this time, a rank says what it is waiting for."""
TICKETS = "lasgd/tickets"
NOT_ARRIVED = (
    "some ranks have not reached init_process_group under lasgd. Give torchrun `-m lasgd.ddp` and "
    "the same --max-restarts on all machines"
)


def separate_starts() -> None:
    """Makes `init_process_group` use keys of its own, if torchrun may restart this process."""
    uses_agent_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    # Without restarts, a rank that lacks lasgd can still connect, and is then named as the cause.
    may_restart = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
    if uses_agent_store and may_restart:
        module = importlib.import_module("torch.distributed.rendezvous")
        STORE_KEYS.wrap(module, "_create_c10d_store", _with_prefix)


def _with_prefix(original: Callable) -> Callable:
    @functools.wraps(original)
    def create_store(*args: Any, **kwargs: Any) -> Any:
        arguments = inspect.signature(original).bind(*args, **kwargs).arguments
        store = original(*args, **kwargs)
        prefix = wait_prefix(store, arguments["rank"], arguments["world_size"])
        return dist.PrefixStore(prefix, store)

    return create_store


def wait_prefix(store: Any, rank: int, world_size: int) -> str:
    """Returns a prefix that only the ranks of this start have. Collective.

    Raises PeerError after the timeout of the `store`.
    """
    if rank == 0:
        prefix = f"lasgd/{os.urandom(8).hex()}"
        _wait_answered(store, prefix, world_size - 1)
        store.set(f"{prefix}/complete", "")
        return prefix
    answer = f"{TICKETS}/{store.add(TICKETS, 1)}"
    _wait_key(store, answer)
    prefix = store.get(answer).decode()
    store.add(f"{prefix}/arrived", 1)
    _wait_key(store, f"{prefix}/complete")
    return prefix


def _wait_answered(store: Any, prefix: str, others: int) -> None:
    """Answers tickets until so many `others` have arrived."""
    answered = 0
    for _ in _poll(store):
        if store.add(f"{prefix}/arrived", 0) >= others:
            return
        newest = store.add(TICKETS, 0)
        answered = max(answered, newest - others)  # older tickets are those of earlier starts
        for ticket in range(answered + 1, newest + 1):
            store.set(f"{TICKETS}/{ticket}", prefix)
        answered = newest


def _wait_key(store: Any, key: str) -> None:
    for _ in _poll(store):
        if store.check([key]):
            return


def _poll(store: Any) -> Iterator[None]:
    """Yields at short intervals, and raises PeerError after the timeout of the `store`."""
    timeout_s = store.timeout.total_seconds()
    begin_s = time.perf_counter()
    has_reported = False
    while (waited_s := time.perf_counter() - begin_s) < timeout_s:
        yield
        if waited_s > PATIENCE_S and not has_reported:
            report(f"still waiting, because {NOT_ARRIVED}")
            has_reported = True
        time.sleep(POLL_S)
    raise PeerError(f"after {timeout_s:g} s, {NOT_ARRIVED}")

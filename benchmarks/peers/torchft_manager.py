"""Starts the lighthouse and the per-rank manager that both torchft peers need.

Every rank is a separate replica group. Users would start `torchft_lighthouse` once and torchrun on
each machine. Here rank 0 hosts the lighthouse, and each rank hosts the store that torchrun would
provide.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from peers.common import PeerRun

JOIN_MS, TICK_MS = 10_000, 10
"""How long an incomplete quorum waits for more ranks, and the lighthouse's polling interval."""


@contextlib.contextmanager
def start_manager(
    run: PeerRun, model: nn.Module, optimizers: dict[str, torch.optim.Optimizer]
) -> Iterator[Any]:
    """Yields this rank's torchft manager, which can send `model` and `optimizers` to a returning
    rank.
    """
    # read at import; the default logs many lines per quorum
    os.environ.setdefault("RUST_LOG", "warn")
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer

    lighthouse = None
    if run.rank == 0:
        lighthouse = LighthouseServer(
            bind="[::]:0",
            min_replicas=run.world_size,
            join_timeout_ms=JOIN_MS,
            quorum_tick_ms=TICK_MS,
        )
    port = lighthouse.address().rpartition(":")[2] if lighthouse else ""
    lighthouse_address = run.wait_broadcast(0, "lighthouse", f"http://{run.address}:{port}")

    def state_dict() -> dict[str, Any]:
        return {"model": model.state_dict()} | {
            name: optimizer.state_dict() for name, optimizer in optimizers.items()
        }

    def load_state_dict(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        for name, optimizer in optimizers.items():
            optimizer.load_state_dict(state[name])

    timeout = timedelta(seconds=run.settings.timeout_s)
    store = dist.TCPStore(run.address, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timeout),
        load_state_dict=load_state_dict,
        state_dict=state_dict,
        min_replica_size=run.world_size,
        # DiLoCo demands it; LocalSGD needs the quorum in the same call anyway
        use_async_quorum=False,
        init_sync=False,  # all ranks begin with the same weights, from the same seed
        timeout=timeout,
        quorum_timeout=timeout,
        rank=0,
        world_size=1,
        store_addr=run.address,
        store_port=store.port,
        lighthouse_addr=lighthouse_address,
        replica_id=f"rank_{run.rank}",
        hostname=run.address,
    )
    try:
        yield manager
    finally:
        # This barrier keeps all managers alive while any rank may still request a quorum.
        run.group.wait_exchange("torchft is done", b"", run.settings.timeout_s)
        manager.shutdown(wait=False)
        if lighthouse is not None:
            lighthouse.shutdown()


@contextlib.contextmanager
def time_step_hook(
    run: PeerRun, optimizer: torch.optim.Optimizer, inner: contextlib.AbstractContextManager[Any]
) -> Iterator[None]:
    """Enters `inner` and records the time spent in its optimizer post-step hook as wait time."""
    timers: list[contextlib.AbstractContextManager[None]] = []

    def begin(*_: Any) -> None:
        timers.append(run.waiting())
        timers[-1].__enter__()

    def end(*_: Any) -> None:
        timers.pop().__exit__(None, None, None)

    # Hooks run in the order of their registration.
    with contextlib.ExitStack() as stack:
        stack.callback(optimizer.register_step_post_hook(begin).remove)
        stack.enter_context(inner)
        stack.callback(optimizer.register_step_post_hook(end).remove)
        yield

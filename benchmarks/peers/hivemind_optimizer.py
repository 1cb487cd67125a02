"""hivemind's Optimizer: local steps, with parameters averaged in the background by dynamically
formed groups.

Follows hivemind's quick start, with `use_local_updates=True` and `delay_state_averaging`. Ranks
discover each other through a DHT and average every `target_batch_size` samples, which hivemind
calls an epoch. Its defaults assume that this takes minutes. With intervals of seconds, progress
must be refreshed more often, or ranks fall behind and spend most of their time in matchmaking. The
learning rate follows the global sample count at every step.
"""

from __future__ import annotations

import logging
import math
import re
from collections import Counter
from dataclasses import dataclass
from typing import Any

import torch

from lasgd.recipe import training
from peers.common import PeerRun


@dataclass(frozen=True)
class Options:
    """The options of hivemind's Optimizer."""

    sync_every: int = 20
    """The steps of all ranks between two averages, which determines `target_batch_size`."""
    local_updates: bool = True
    """Whether ranks apply their own gradients. Otherwise they take one delayed step per
    `target_batch_size`."""
    matchmaking_s: float = 3.0
    """How long an incomplete group waits for more ranks (`matchmaking_time`); 3 to 5 s suit small
    local runs."""
    averaging_timeout_s: float = 30.0
    """The timeout of one average (`averaging_timeout`)."""
    float16: bool = True
    """Whether to send averages in float16, as hivemind's guide suggests."""
    refresh_s: float = 0.25
    """The minimum interval between progress updates. `max_refresh_period` is twice as long."""


def train(run: PeerRun, options: Options) -> None:
    """Runs the training loop until all ranks together have used the budget."""
    import hivemind
    from hivemind.compression import Float16Compression, NoCompression

    group_log = _GroupSizeHandler()
    settings = run.settings
    dht = _join_dht(run)

    compression = Float16Compression() if options.float16 else NoCompression()
    target = options.sync_every * run.global_batch_size
    epochs = math.ceil(run.budget / target)
    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="lasgd_peers",
        batch_size_per_step=settings.batch_size,
        target_batch_size=target,
        params=list(run.model.parameters()),
        optimizer=lambda params: torch.optim.SGD(
            params,
            lr=settings.lr,
            momentum=settings.momentum,
            weight_decay=settings.weight_decay,
            fused=True,
        ),
        use_local_updates=options.local_updates,
        delay_state_averaging=True,
        delay_grad_averaging=not options.local_updates,
        delay_optimizer_step=not options.local_updates,
        matchmaking_time=options.matchmaking_s,
        averaging_timeout=options.averaging_timeout_s,
        # its default, matchmaking_time, is for faster links
        next_chunk_timeout=options.averaging_timeout_s,
        grad_compression=compression,
        state_averaging_compression=compression,
        averager_opts={
            "target_group_size": run.world_size,
            "request_timeout": options.matchmaking_s / 2,
        },
        tracker_opts={
            "min_refresh_period": options.refresh_s,
            "default_refresh_period": options.refresh_s,
            "max_refresh_period": 2 * options.refresh_s,
        },
        verbose=True,
    )

    def progress() -> float:
        in_epoch = min(target, optimizer.tracker.global_progress.samples_accumulated)
        return min(1.0, (optimizer.local_epoch * target + in_epoch) / run.budget)

    for batch in run.batches():
        run.gradient(run.model, batch)
        for group in optimizer.opt.param_groups:
            group["lr"] = settings.lr * training.lr_factor(progress(), settings.warmup)
        with run.waiting():
            optimizer.step()
        optimizer.zero_grad()
        run.record_step(progress())
        if optimizer.local_epoch >= epochs:
            break
    with run.waiting():
        optimizer.state_averager.step(wait_for_delayed_updates=True)  # the last average
    run.stop_clock()
    run.counts.rounds = len(group_log.groups)
    run.counts.notes += [
        "waited_s is the time within optimizer.step(), the local update included",
        f"{optimizer.local_epoch} epochs, {group_log}",
    ]
    run.wait_broadcast(0, "hivemind is done")
    optimizer.shutdown()
    dht.shutdown()


def _join_dht(run: PeerRun) -> Any:
    """Returns this rank's DHT node after all ranks have joined.

    Each rank receives the addresses of all lower ranks, because libp2p does not forward addresses
    that it considers unroutable, such as those of emulated links.
    """
    import hivemind

    dht, initial_peers = None, []
    for rank in range(run.world_size):
        if rank == run.rank:
            dht = hivemind.DHT(
                host_maddrs=[f"/ip4/{run.address}/tcp/0"], initial_peers=initial_peers, start=True
            )
        addresses = map(str, dht.get_visible_maddrs()) if dht else ()
        initial_peers += run.wait_broadcast(
            rank, f"addresses of rank {rank}", " ".join(addresses)
        ).split()
    return dht


class _GroupSizeHandler(logging.Handler):
    """Records the size of each averaging group by parsing hivemind's log, the only place where it
    is reported.
    """

    def __init__(self) -> None:
        super().__init__()
        self.groups: list[int] = []
        self.failures = 0
        logger = logging.getLogger("hivemind")
        for handler in logger.handlers:
            handler.setLevel(logging.WARNING)  # hides the verbose output
        logger.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        if match := re.match(r"Averaged (?:parameters|gradients) with (\d+) peers", text):
            self.groups.append(int(match[1]))
        self.failures += "failed" in text

    def __str__(self) -> str:
        sizes = ", ".join(
            f"{times} in a group of {size}" for size, times in sorted(Counter(self.groups).items())
        )
        return f"averages: {sizes or 'none'}; {self.failures} failed"

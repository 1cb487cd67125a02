"""torchft's LocalSGD: every `sync_every` steps, all ranks wait for a quorum and average their
parameters.

Follows torchft's documentation: a context manager around the loop registers hooks on the optimizer.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import islice

from peers.common import PeerRun, steps_for
from peers.torchft_manager import start_manager, time_step_hook


@dataclass(frozen=True)
class Options:
    """The options of torchft's LocalSGD."""

    sync_every: int = 10
    """Local steps between two averages."""


def train(run: PeerRun, options: Options) -> None:
    """Runs the training loop until the budget is used, ending with an average."""
    optimizer = run.optimizer()
    steps = steps_for(
        run.budget,
        run.global_batch_size,
        sync_every=options.sync_every,
        first_sync=options.sync_every,
    )
    with start_manager(run, run.model, {"optimizer": optimizer}) as manager:
        from torchft.local_sgd import LocalSGD

        local_sgd = LocalSGD(manager, run.model, optimizer, sync_every=options.sync_every)
        with time_step_hook(run, optimizer, local_sgd):
            for batch in islice(run.batches(), steps):
                run.gradient(run.model, batch)
                run.update(optimizer)
                run.record_step(may_snapshot=(run.counts.local_steps + 1) % options.sync_every == 0)
        run.stop_clock()
        run.counts.rounds = manager.current_step()
    lost = steps // options.sync_every - run.counts.rounds
    if lost:
        run.counts.notes.append(f"{lost} of torchft's synchronisations were not committed")

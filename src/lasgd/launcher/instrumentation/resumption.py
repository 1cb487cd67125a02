"""Starts a run from the newest of the checkpoints that the ranks' programs have loaded.

Every program saves at its own steps, so after a failure a slow machine may have an older
checkpoint, or none.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from lasgd.launcher.instrumentation.messages import say
from lasgd.library.common.protocol import Count
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.runtime.membership.broadcast import wait_broadcast
from lasgd.library.runtime.membership.initial_sync import unique_state


def count_earlier_steps(optimizers: Sequence[Optimizer], schedulers: Iterable[Any]) -> int:
    """Returns how many steps the loaded state of the optimizers and schedulers shows, or 0 for a new training."""
    states = [
        state
        for optimizer in optimizers
        for state in optimizer.state.values()
        if isinstance(state, dict)
    ]
    counts = [state.get("step", 1) for state in states if state]
    counts += [getattr(scheduler, "last_epoch", 0) for scheduler in schedulers]
    return max([0, *(int(count) for count in counts if _is_number(count))])


def wait_newest_weights(
    group: RankGroup,
    model: nn.Module,
    earlier_steps: int,
    shares: Mapping[int, float],
    timeout_s: float,
) -> None:
    """Gives all initial ranks the weights of the one whose checkpoint is the newest.

    Collective. Raises PeerError.
    """
    tensors = list(unique_state(model).values())
    structure = zlib.crc32(repr([(each.shape, each.dtype) for each in tensors]).encode())

    def synchronize() -> None:
        if group.is_joining:  # it receives the mean
            return
        rows = group.wait_gather(
            "resumption", [earlier_steps, structure], timeout_s, schema=tuple[Count, Count]
        )
        steps, structures = zip(*rows, strict=True)
        if len(set(structures)) > 1:  # `attach` reports the difference
            return
        # A rank with a smaller share has needed more time for the same number of steps.
        times = {
            rank: count / shares.get(rank, 1.0)
            for rank, count in zip(group.members, steps, strict=True)
        }
        source = max(times, key=times.__getitem__)
        if source != group.members[0]:  # otherwise `attach` sends them
            wait_broadcast(
                group, tensors, timeout_s, source, "the weights of the newest checkpoint"
            )
        if any(steps) and not earlier_steps:
            say(
                "this rank has loaded no checkpoint, and continues with the weights of rank "
                f"{source}"
            )

    group.wait_retrying(synchronize, timeout_s)


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1)

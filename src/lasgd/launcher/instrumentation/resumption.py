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
from lasgd.library.common.precision import common_dtype_name
from lasgd.library.common.protocol import Count
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.runtime.membership.broadcast import wait_broadcast
from lasgd.library.runtime.membership.initial_sync import unique_state


def count_earlier_steps(optimizers: Sequence[Optimizer], schedulers: Iterable[Any]) -> int:
    """Returns the steps in the loaded state of the optimizers and schedulers, or 0 without one."""
    counts = []
    for optimizer in optimizers:
        for state in optimizer.state.values():
            if isinstance(state, dict) and state:
                # SGD with momentum has a state but no counter, and has taken at least one step.
                counts.append(state.get("step", 1))
    for scheduler in schedulers:
        counts.append(getattr(scheduler, "last_epoch", 0))
    steps = [int(count) for count in counts if _is_number(count)]
    return max([0, *steps])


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
    signature = [(list(tensor.shape), common_dtype_name(tensor.dtype)) for tensor in tensors]
    structure = zlib.crc32(repr(signature).encode())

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

"""Tells the DDP wrappers when the program enters and leaves a `Join` for uneven inputs.

PyTorch tells them only that one has been created, even if it is disabled.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from torch.distributed.algorithms.join import Join, _JoinConfig

from lasgd.ddp.interception.attributes import replace
from lasgd.ddp.pauses import looks


@functools.cache
def observe_joins() -> None:
    """Makes every `Join` set `is_joining` on the reductions of its wrappers."""
    replace(Join, "__enter__", _entering)
    replace(Join, "__exit__", _leaving)


def _find_wrappers(join: Any) -> list[Any]:
    return [each for each in join._joinables if join._enable and getattr(each, "_reduction", None)]


def _entering(original: Callable) -> Callable:
    def enter(join: Any) -> Any:
        for wrapper in _find_wrappers(join):
            join._set_joinable_configs()
            wrapper._reduction.is_joining = True
            # At its end, a join gives all ranks the weights of one, which must be the mean.
            looks.wait_look(wrapper, looks.Look.ALONE)
        return original(join)

    return enter


def _leaving(original: Callable) -> Callable:
    def leave(join: Any, *error: Any) -> Any:
        try:
            return original(join, *error)
        finally:
            for wrapper in _find_wrappers(join):
                wrapper._reduction.is_joining = False
                wrapper._reduction.coordinator.end_join()
                # Each later forward pass would otherwise keep the join's two all-reduces.
                wrapper._join_config = _JoinConfig.construct_disabled_join_config()

    return leave

"""Tells the DDP wrappers when the program enters and leaves a `Join` for uneven inputs.

PyTorch tells them only that one has been created, even if it is disabled.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.distributed.algorithms.join import Join, _JoinConfig

from lasgd.ddp.pauses.model_reads import Access
from lasgd.system.replacements import JOINS


def observe_joins() -> None:
    """Makes every `Join` set `is_joining` on the models of its wrappers."""
    if JOINS.is_active:
        return
    JOINS.wrap(Join, "__enter__", _entering)
    JOINS.wrap(Join, "__exit__", _leaving)


def _find_wrappers(join: Any) -> list[Any]:
    return [each for each in join._joinables if join._enable and getattr(each, "_wrapped", None)]


def _entering(original: Callable) -> Callable:
    def enter(join: Any) -> Any:
        for wrapper in _find_wrappers(join):
            join._set_joinable_configs()
            wrapper._wrapped.is_joining = True
            # At its end, a join gives all ranks the weights of one, which must be the mean.
            wrapper._wrapped.step.wait_read(wrapper, Access.ALONE)
        return original(join)

    return enter


def _leaving(original: Callable) -> Callable:
    def leave(join: Any, *error: Any) -> Any:
        try:
            return original(join, *error)
        finally:
            for wrapper in _find_wrappers(join):
                wrapper._wrapped.is_joining = False
                wrapper._wrapped.step.switch.end_join()
                # Each later forward pass would otherwise keep the join's two all-reduces.
                wrapper._join_config = _JoinConfig.construct_disabled_join_config()

    return leave

"""Keeps torch.distributed.checkpoint from mixing the replicas."""

from __future__ import annotations

import functools
import inspect
from typing import Any

from wrapt import register_post_import_hook

from lasgd.errors import ConfigurationError
from lasgd.system.replacements import CHECKPOINT_PLANS


@functools.cache
def save_first_replica() -> None:
    """Makes torch.distributed.checkpoint save the tensors of the first replica from now on.

    By default it takes each tensor from any rank that has it, which would mix the replicas.
    """
    register_post_import_hook(_prefer_lowest_rank, "torch.distributed.checkpoint.default_planner")
    register_post_import_hook(_pass_planner, "torch.distributed.checkpoint._async_process_executor")


def _prefer_lowest_rank(module: Any) -> None:
    kind = module.DefaultSavePlanner
    name = "dedup_save_to_lowest_rank"
    if name not in inspect.signature(kind).parameters:
        CHECKPOINT_PLANS.wrap(kind, "create_global_plan", lambda _: _refuse)
        return
    # A planner may exist already, or be pickled for another process, which reads its `__dict__`.
    always = property(lambda _: True, lambda planner, _: vars(planner).update({name: True}))
    CHECKPOINT_PLANS.assign(kind, name, always)


def _refuse(*_: Any) -> None:
    raise ConfigurationError(
        "with this release of PyTorch, torch.distributed.checkpoint would mix the replicas. Update "
        "lasgd, or set LASGD_DDP=off"
    )


def _pass_planner(module: Any) -> None:
    """Gives the process of `async_save` a planner, because its own would be an unchanged one."""
    from torch.distributed.checkpoint.default_planner import DefaultSavePlanner

    def wrap(original: Any) -> Any:
        def execute_save(*args: Any, planner: Any = None, **kwargs: Any) -> Any:
            return original(*args, planner=planner or DefaultSavePlanner(), **kwargs)

        return execute_save

    CHECKPOINT_PLANS.wrap(
        getattr(module, "_ProcessBasedAsyncCheckpointExecutor", None), "execute_save", wrap
    )

"""Keeps torch.distributed.checkpoint from mixing the replicas."""

from __future__ import annotations

import functools
from typing import Any

from lasgd.ddp.import_hooks import after_import


@functools.cache
def save_first_replica() -> None:
    """Makes torch.distributed.checkpoint save the tensors of the first replica from now on.

    By default it takes each tensor from any rank that has it, which would mix the replicas.
    """
    name = "dedup_save_to_lowest_rank"
    # A planner may exist already, or be pickled for another process, which reads its `__dict__`.
    always = property(lambda _: True, lambda planner, _: vars(planner).update({name: True}))
    after_import(
        "torch.distributed.checkpoint.default_planner",
        lambda module: setattr(module.DefaultSavePlanner, name, always),
    )
    after_import("torch.distributed.checkpoint._async_process_executor", _pass_planner)


def _pass_planner(module: Any) -> None:
    """Gives the process of `async_save` a planner, because its own would be an unchanged one."""
    from torch.distributed.checkpoint.default_planner import DefaultSavePlanner

    executor = module._ProcessBasedAsyncCheckpointExecutor
    original = executor.execute_save

    def execute_save(*args: Any, planner: Any = None, **kwargs: Any) -> Any:
        return original(*args, planner=planner or DefaultSavePlanner(), **kwargs)

    executor.execute_save = execute_save

"""Replaces `DistributedDataParallel`, `fully_shard` and `deepspeed.initialize` with lasgd's.

An import hook makes each replacement when the program imports its module, also in child processes.
"""

from __future__ import annotations

import functools
import os
from pathlib import Path
from typing import Any

from wrapt import register_post_import_hook

from lasgd.ddp.wrappers.this_process import PROCESS
from lasgd.system.replacements import WRAPPERS


def bootstrap_variables(module: str) -> dict[str, str]:
    """Returns the environment variables that make new Python processes call `module.install`."""
    folders = [str(Path(__file__).with_name("bootstrap")), os.environ.get("PYTHONPATH")]
    return {"LASGD_BOOTSTRAP": module, "PYTHONPATH": os.pathsep.join(filter(None, folders))}


def install() -> None:
    """Makes each replacement once its module has been imported.

    PyTorch is not imported here, because the program may first set environment variables for it.
    Call it before the program's imports: a module that has only begun would count as complete.
    """
    if PROCESS.is_patched:  # `lasgd run` may start `-m lasgd.ddp`
        return
    PROCESS.is_patched = True
    register_post_import_hook(_replace_ddp, "torch")
    register_post_import_hook(_replace_fully_shard, "torch.distributed.fsdp")
    register_post_import_hook(_replace_fully_shard, "torch.distributed._composable.fsdp")
    register_post_import_hook(_replace_deepspeed, "deepspeed")


def _replace_ddp(torch: Any) -> None:
    if not torch.distributed.is_available():
        return

    from torch.optim.optimizer import register_optimizer_step_pre_hook

    from lasgd.ddp.interception.agent_store import separate_starts
    from lasgd.ddp.wrappers.data_parallel import DistributedDataParallel
    from lasgd.ddp.wrappers.modes import explain_step

    for module in (torch.nn.parallel, torch.nn.parallel.distributed):
        WRAPPERS.assign(module, "DistributedDataParallel", DistributedDataParallel)
    register_optimizer_step_pre_hook(torch._disable_dynamo(explain_step))
    separate_starts()


def _replace_fully_shard(module: Any) -> None:
    if not hasattr(module, "fully_shard"):
        return

    # Many programs import FSDP without using it, so the rest of lasgd is imported only by a call.
    @functools.wraps(module.fully_shard)
    def fully_shard(*args: Any, **kwargs: Any) -> Any:
        from lasgd.ddp.wrappers import fsdp

        return fsdp.fully_shard(*args, **kwargs)

    WRAPPERS.assign(module, "fully_shard", fully_shard)


def _replace_deepspeed(deepspeed: Any) -> None:
    from lasgd.ddp.wrappers import zero

    zero.install(deepspeed)

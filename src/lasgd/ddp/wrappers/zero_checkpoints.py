"""Makes one machine write a ZeRO checkpoint, and gives every rank its own `client_state` back.

DeepSpeed names its files by the rank within the machine, so the machines would share each name.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import io
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lasgd.ddp.pauses.model_reads import Access
from lasgd.ddp.wrappers.shard_grid import ShardGrid
from lasgd.ddp.wrappers.shards import wait_read
from lasgd.system.replacements import ZERO_STEPS

STATES_KEY = "lasgd_client_states"
"""The entry of a saved `client_state` that has the serialized state of each rank of the column."""


def install(engine: Any, grid: ShardGrid) -> None:
    """Replaces the methods with which an engine saves and loads."""
    writes = engine.save_zero_checkpoint, engine.save_non_zero_checkpoint
    ZERO_STEPS.wrap(engine, "save_checkpoint", lambda own: _wrap(own, _save, engine, grid, writes))
    install_loading(engine, grid.ranks.index(dist.get_rank()))


def install_loading(engine: Any, machine: int) -> None:
    """Makes `load_checkpoint` return the `client_state` that a rank of this `machine` has saved."""
    ZERO_STEPS.wrap(engine, "load_checkpoint", lambda own: _wrap(own, _load, machine))


def _wrap(original: Callable, replacement: Callable, *context: Any) -> Callable:
    return functools.wraps(original)(functools.partial(replacement, original, *context))


def _save(
    original: Callable,
    engine: Any,
    grid: ShardGrid,
    writes: tuple[bool, bool],
    *args: Any,
    **kwargs: Any,
) -> Any:
    arguments = inspect.signature(original).bind(*args, **kwargs).arguments
    wait_read(Access.SHARED, engine.module)
    is_writer = dist.get_rank() == grid.ranks[0]
    if engine.use_node_local_storage():
        is_writer = _wait_first_in_folder(Path(arguments["save_dir"]), grid)
    engine.save_zero_checkpoint, engine.save_non_zero_checkpoint = (
        is_writer and each for each in writes
    )
    # In the other stages, the plain program also saves only the `client_state` of rank 0.
    if engine.zero_optimization_stage() == 3:
        own = arguments.get("client_state") or {}
        states = _wait_gathered(own, grid)
        if not all(torch.equal(each, states[0]) for each in states):
            arguments["client_state"] = {**own, STATES_KEY: states}
    return original(**arguments)


def _wait_first_in_folder(folder: Path, grid: ShardGrid) -> bool:
    """Returns whether no earlier machine has the same `folder`. Collective."""
    cluster = grid.cluster
    folder.mkdir(parents=True, exist_ok=True)
    own = folder / f".lasgd-{os.urandom(8).hex()}"
    own.touch()
    names = cluster.wait_gathered("a folder", own.name, str)
    present = set(os.listdir(folder))
    cluster.wait_gathered("a folder", "", str)
    own.unlink()
    return next(rank for rank in grid.ranks if names[rank] in present) == cluster.rank


def _wait_gathered(state: dict[str, Any], grid: ShardGrid) -> list[Tensor]:
    """Returns the serialized `state` of each rank of the column. Collective."""
    file = io.BytesIO()
    torch.save(state, file)
    sizes = grid.cluster.wait_gathered("a client state", file.tell(), int)
    states = []
    for machine, rank in enumerate(grid.ranks):
        content = bytearray(file.getvalue()) if rank == dist.get_rank() else bytearray(sizes[rank])
        states.append(torch.frombuffer(content, dtype=torch.uint8))
        grid.wait_first_machine(states[-1:], machine)
    return states


def _load(original: Callable, machine: int, *args: Any, **kwargs: Any) -> Any:
    path, state = original(*args, **kwargs)
    states = state.pop(STATES_KEY, ()) if state else ()
    if machine < len(states):  # a further machine begins with the state of the first
        first, own = (_deserialize(states[index]) for index in (0, machine))
        state = {key: value for key, value in state.items() if key not in first} | own
    return path, state


def _deserialize(content: Tensor) -> dict[str, Any]:
    """Reads a part of a checkpoint in the way in which DeepSpeed has just read the whole."""
    module = importlib.import_module("deepspeed.runtime.checkpoint_engine.torch_checkpoint_engine")
    file = io.BytesIO(content.cpu().numpy().tobytes())
    return module.TorchCheckpointEngine().load(file, map_location="cpu")

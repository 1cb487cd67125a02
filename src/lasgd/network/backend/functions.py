"""Replaces the functions of torch.distributed that do not pass a call on to a backend in Python.

Programs import these functions by name, so they are replaced as soon as PyTorch is imported. Each
replacement calls the original unless the process group has lasgd's backend.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from lasgd.system.replacements import PROCESS_GROUPS

BACKEND = "lasgd"

_MODULES = (
    "torch.distributed",
    "torch.distributed.distributed_c10d",
    "torch.distributed.device_mesh",
)
"""The modules that have their own references to the functions when PyTorch has been imported."""

_c10d: Any = dist.distributed_c10d
_split_counts: Counter[tuple[int, ...]] = Counter()  # by the global ranks of the parent group


class GroupRequest(NamedTuple):
    """What PyTorch does not tell a backend about the process group that it should create."""

    backend: str | None = None
    """The backend that the program has passed to `new_group`."""
    channel: str = ""
    """A name that is equal on all ranks of the group, if PyTorch's name may not be."""
    device: torch.device | None = None
    """The `device_id` that the program has passed to `new_group`."""


group_request = ContextVar("group_request", default=GroupRequest())  # noqa: B039  it is immutable
"""The request of the call of `new_group` that is in progress."""


def install() -> None:
    """Replaces those of the functions that this release of PyTorch has."""
    _replace("new_group", _new_group)
    _replace("split_group", _split_group, group_argument="parent_pg")
    _replace("monitored_barrier", _monitored_barrier, group_argument="group")
    if not hasattr(dist, "set_timeout"):  # which calls the group's method
        _replace("_set_pg_timeout", _set_timeout, group_argument="group")


def _replace(name: str, replacement: Callable, group_argument: str = "") -> None:
    """Diverts the calls for lasgd's groups to `replacement(original, **arguments)`."""
    original = getattr(_c10d, name, None)
    if original is None:
        return

    @functools.wraps(original)
    def dispatch(*args: Any, **kwargs: Any) -> Any:
        arguments = inspect.signature(original).bind(*args, **kwargs).arguments
        group = arguments.get(group_argument) or dist.group.WORLD
        if not _is_launched(group):
            return original(*args, **kwargs)
        if group_argument:
            arguments[group_argument] = group
        return replacement(original, **arguments)

    for module in map(sys.modules.get, _MODULES):
        if getattr(module, name, None) is original:
            PROCESS_GROUPS.assign(module, name, dispatch)


def _is_launched(group: Any) -> bool:
    """Returns whether this rank is in `group`, and lasgd's backend has created it."""
    return group in _c10d._world.pg_map and _c10d.get_backend() == BACKEND


@contextlib.contextmanager
def _requesting(**fields: Any) -> Iterator[None]:
    token = group_request.set(group_request.get()._replace(**fields))
    try:
        yield
    finally:
        group_request.reset(token)


def _new_group(original: Callable, backend: str | None = None, **arguments: Any) -> Any:
    with _requesting(backend=backend, device=arguments.get("device_id")):
        # Earlier releases would create that backend, which opens its own connections.
        if torch.__version__ < "2.13" and backend != "fake":
            backend = None
        return original(backend=backend, **arguments)


def _split_group(
    original: Callable,
    parent_pg: Any,
    split_ranks: Sequence[Sequence[int]] | None = None,
    **options: Any,
) -> Any:
    """Splits with `new_group`, because lasgd's groups have no communicator to share."""
    if not split_ranks or not all(split_ranks):
        raise ValueError("split_ranks and each of its groups must not be empty")
    # PyTorch 2.14 began to keep the order of the ranks, and to mark a rank without a group.
    is_recent = torch.__version__ >= "2.14"
    if is_recent:
        options["sort_ranks"] = False
    own = dist.GroupMember.NON_GROUP_MEMBER if is_recent else None

    parent_ranks = tuple(dist.get_process_group_ranks(parent_pg))
    splits = [[parent_ranks[rank] for rank in split] for split in split_ranks]
    if parent_pg is dist.group.WORLD:
        # A device mesh makes the same calls if it does not split, as on a machine without GPUs.
        for ranks in splits:
            group = dist.new_group(ranks, **options)
            if dist.get_rank() in ranks:
                own = group
        return own

    _split_counts[parent_ranks] += 1
    parent_name = f"{zlib.crc32(str(parent_ranks).encode()):x}-{_split_counts[parent_ranks]}"
    for index, ranks in enumerate(splits):
        if dist.get_rank() in ranks:
            with _requesting(channel=f"split-{parent_name}-{index}"):
                return dist.new_group(ranks, use_local_synchronization=True, **options)
    # Naming a group advances a counter, which must stay equal on all ranks.
    _c10d._process_group_name(splits[0], use_hashed_name=True)
    return own


def _monitored_barrier(
    original: Callable,
    group: Any,
    timeout: timedelta | float | None = None,
    wait_all_ranks: bool = False,
) -> None:
    if timeout is None:
        timeout = dist.default_pg_timeout
    elif not isinstance(timeout, timedelta):
        timeout = timedelta(seconds=timeout)
    group.monitored_barrier(timeout, wait_all_ranks=wait_all_ranks)


def _set_timeout(original: Callable, timeout: timedelta, group: Any) -> None:
    if group.name() == BACKEND:
        group.set_timeout(timeout)
    else:  # a group within one machine
        original(timeout, group)

"""Support for `lasgd train --nodes`: DDP within each node, and averaging between the nodes."""

from __future__ import annotations

import os
from contextlib import suppress
from datetime import timedelta

import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parallel import DistributedDataParallel

from lasgd.library.common import devices
from lasgd.library.common.errors import ConfigurationError, format_count
from lasgd.library.common.protocol import Count, Label, PositiveCount, decode_all, encode
from lasgd.library.common.torch_distributed import has_default_group, require_gloo
from lasgd.library.communication.network.interfaces import interface_of
from lasgd.library.communication.rendezvous.group import RankGroup
from lasgd.library.communication.rendezvous.torchrun import wait_rendezvous
from lasgd.recipe.settings import TrainSettings

_stores: list[dist.Store] = []
"""Keeps the stores alive that torch's process groups refer to from C++."""


def wait_agreed_nodes(group: RankGroup, settings: TrainSettings) -> int | None:
    """Returns the number of DDP nodes, or None if every rank is its own replica. Collective.

    Automatically chosen nodes are dropped if hosts differ. Raises ConfigurationError on all ranks
    if explicit node counts differ, or if a node would span several hosts.
    """
    host_size = int(os.environ.get("LOCAL_WORLD_SIZE") or group.world_size)
    payload = encode([settings.nodes or 0, host_size, settings.within_node])
    payloads = group.wait_exchange("nodes", payload, settings.start_timeout_s)
    rows = decode_all(payloads, group.members, "nodes", schema=tuple[Count, PositiveCount, Label])
    node_counts, host_sizes, modes = zip(*rows, strict=True)

    # Every rank has received the same rows, so all of them return or raise alike.
    for rank, count in enumerate(node_counts):
        if count == node_counts[0]:
            continue
        if set(modes) == {"auto"}:
            return None
        raise ConfigurationError(
            "ranks disagree on the number of nodes: rank 0 runs with "
            f"{_format_nodes(node_counts[0])}, rank {rank} with {_format_nodes(count)}. Start as "
            "many ranks on every machine, or give --within-node async"
        )
    if settings.nodes is None:
        return None

    node_size = group.world_size // settings.nodes
    for rank, ranks_on_host in enumerate(host_sizes):
        if ranks_on_host % node_size:
            raise ConfigurationError(
                f"--nodes {settings.nodes}: {format_count(group.world_size, 'rank')} make nodes of "
                f"{node_size}, but the machine of rank {rank} has {ranks_on_host}. The ranks of a "
                "node wait for each other in every step, so they should be on one machine. Start "
                "as many on every machine"
            )
    return settings.nodes


def _format_nodes(count: int) -> str:
    return format_count(count, "node") if count else "none"


def wait_node_ddp(
    model: nn.Module, nodes: int, group: RankGroup, timeout_s: float
) -> DistributedDataParallel:
    """Returns `model` wrapped in DistributedDataParallel over the ranks of its node.

    Collective over `group`. Raises ConfigurationError on all ranks if two of them share a GPU, or
    if only some have one.
    """
    require_gloo("DDP within a node", "Replace --nodes with --within-node async")
    from lasgd.library.communication.transport.torch_store import TorchStore

    device = next(model.parameters()).device
    backend = devices.distributed_backend(device)
    _wait_check_gpus(group, devices.unique_id(device), timeout_s)

    interface = None
    if "GLOO_SOCKET_IFNAME" not in os.environ:
        interface = interface_of(group.transport.address)
    if interface:  # the host name may resolve to a wrong address
        os.environ["GLOO_SOCKET_IFNAME"] = interface
    size = group.world_size // nodes
    timeout = timedelta(seconds=timeout_s)
    # A subgroup needs a default group over all ranks. That one uses Gloo, so that NCCL never
    # connects hosts.
    store = TorchStore("nodes", wait_rendezvous(timeout_s).store)
    _stores.append(store)
    dist.init_process_group(
        "gloo", store=store, rank=group.rank, world_size=group.world_size, timeout=timeout
    )
    node_group, _ = dist.new_subgroups(size, timeout=timeout, backend=backend)
    if interface:  # it may be the loopback interface, at which other machines cannot reach this one
        del os.environ["GLOO_SOCKET_IFNAME"]
    assert isinstance(node_group, dist.ProcessGroup)
    mesh = DeviceMesh.from_group(node_group, device.type)
    return DistributedDataParallel(model, device_mesh=mesh)


def _wait_check_gpus(group: RankGroup, uuid: str, timeout_s: float) -> None:
    """Checks that every rank has its own GPU, or that none has one.

    `uuid` is empty on a CPU. Collective.
    """
    gpus = group.wait_exchange("gpu", uuid.encode(), timeout_s)
    if not any(gpus):
        return
    if b"" in gpus:
        raise ConfigurationError(
            f"rank {gpus.index(b'')} has no GPU, but other ranks do. Fix its GPU, or use --device "
            "cpu on all hosts"
        )
    for rank, gpu in enumerate(gpus):
        first = gpus.index(gpu)
        if first != rank:
            raise ConfigurationError(
                f"ranks {first} and {rank} share a GPU, but NCCL needs one per rank. Use fewer "
                "ranks, replace --nodes with --within-node async, or use --device cpu"
            )


def destroy_process_groups() -> None:
    """Destroys the torch.distributed process groups, if any were initialized."""
    with suppress(RuntimeError):  # the other ranks may have exited
        if has_default_group():
            dist.destroy_process_group()

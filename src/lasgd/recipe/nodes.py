"""Where ranks of one node train together: what `lasgd train` has to do for that beside `lasgd.attach`.

runtime/membership/node.py says what such a node is.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from lasgd import Group
from lasgd.core.layout import Layout
from lasgd.core.mean_collector import MeanSnapshot
from lasgd.errors import ConfigurationError, counted
from lasgd.network.interfaces import interface_of
from lasgd.recipe.settings import Settings
from lasgd.rendezvous.torchrun import wait_rendezvous
from lasgd.runtime.averaging import Averaging


def wait_agreed_nodes(everyone: Group, settings: Settings) -> int | None:
    """Into how many nodes the ranks divide themselves; None if each of them trains by itself. All ranks call it.

    If nobody has asked for nodes and machines differ, there are none. Raises the same ConfigurationError on all ranks
    if only some of them would wait for others, or if a node is on several machines.
    """
    local = os.environ.get("LOCAL_WORLD_SIZE") or everyone.world_size
    own = f"{settings.nodes or 0} {local} {settings.within_node}"
    words = everyone.wait_exchange("nodes", own.encode(), settings.start_timeout_s)
    told, ranks_of_machines, asked = zip(*(text.decode().split() for text in words), strict=True)
    if other := next((rank for rank, theirs in enumerate(told) if theirs != told[0]), None):
        if set(asked) == {"auto"}:
            return None
        ours, theirs = (counted(int(found), "node") if found != "0" else "none" for found in (told[0], told[other]))
        raise ConfigurationError(
            f"ranks disagree on the nodes whose ranks train together: rank 0 reckons with {ours}, rank {other} with "
            f"{theirs}. Start as many ranks on every machine, or give --within-node async"
        )
    size = everyone.world_size // settings.nodes if settings.nodes else 1
    if (rank := next((rank for rank, ranks in enumerate(ranks_of_machines) if int(ranks) % size), None)) is not None:
        raise ConfigurationError(
            f"--nodes {settings.nodes}: {counted(everyone.world_size, 'rank')} make nodes of {size}, but the machine "
            f"of rank {rank} has {ranks_of_machines[rank]}. The ranks of a node wait for each other in every step, so "
            "they should be on one machine. Start as many on every machine"
        )
    return settings.nodes


def wait_joined(model: nn.Module, nodes: int, everyone: Group, timeout_s: float) -> DistributedDataParallel:
    """Wraps `model` so that it has the same gradients on all ranks of its node. All ranks of all `nodes` call it.

    Raises the same ConfigurationError on all if two of them share a GPU, or only some have one.
    """
    device = next(model.parameters()).device
    gpu = str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else ""
    _wait_own_gpus(everyone, gpu, timeout_s)
    if device.type != "cuda" and (interface := interface_of(everyone.transport.address)):
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)  # torch follows the host's name, which may mislead it
    rank, world_size, store, _ = wait_rendezvous(timeout_s)
    dist.init_process_group(
        "nccl" if device.type == "cuda" else "gloo",
        store=dist.PrefixStore("torch", store),
        rank=rank,
        world_size=world_size,
        timeout=timedelta(seconds=timeout_s),
    )
    mesh = init_device_mesh(device.type, (nodes, world_size // nodes), mesh_dim_names=("node", "rank"))
    return DistributedDataParallel(model, device_mesh=mesh["rank"])


def _wait_own_gpus(everyone: Group, own: str, timeout_s: float) -> None:
    """Compares the GPUs' numbers, which no two in the world have in common; empty for a rank without one."""
    gpus = everyone.wait_exchange("gpu", own.encode(), timeout_s)
    if not any(gpus):
        return
    if b"" in gpus:
        raise ConfigurationError(
            f"rank {gpus.index(b'')} has no GPU, and others have. The ranks of nodes need the same kind of processor: "
            "mend its GPU, or give --device cpu to all"
        )
    for rank, gpu in enumerate(gpus):
        if (first := gpus.index(gpu)) != rank:
            raise ConfigurationError(
                f"ranks {first} and {rank} share a GPU, and NCCL, by which the ranks of a node wait for each other, "
                "allows one each. Start fewer ranks, leave --nodes out and give --within-node async, or take "
                "--device cpu"
            )


def destroy_process_groups() -> None:
    """Ends torch's process groups, if there are any."""
    with suppress(RuntimeError):  # the others may be gone
        if dist.is_initialized():
            dist.destroy_process_group()


class NodeMeanGatherer:
    """Puts the mean together for every evaluation, because each rank of a node has a share of it.

    For the training threads of the first node's ranks, which wait for each other.
    """

    def __init__(self, averaging: Averaging, model: nn.Module, deliver: Callable[[MeanSnapshot], None]):
        """`deliver` is called on the first rank."""
        self._averaging, self._model, self._deliver = averaging, model, deliver
        self._latest = averaging.run_state.evaluation

    def save_if_due(self) -> None:
        """To be called at every step boundary."""
        due = self._averaging.evaluation_due
        if due <= self._latest or self._averaging.finished:
            return
        self._latest = due
        weights = self._averaging.mean_weights()
        if self._averaging.rank:
            return
        layout = Layout(self._model)
        vector = torch.empty(layout.size, dtype=layout.dtype)
        for name, place in layout.names(self._model).items():
            vector[place.begin : place.end].copy_(weights[name].flatten())
        self._deliver(MeanSnapshot(vector, self._averaging.run_state.samples, time.monotonic(), due))

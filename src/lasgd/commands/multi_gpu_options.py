"""Resolves --nodes and --within-node, which group the ranks of a node into one synchronous (DDP) replica."""

from __future__ import annotations

from collections.abc import Mapping

from lasgd.library.common.errors import ConfigurationError, format_count
from lasgd.recipe.settings import SimulationSettings, TrainSettings


def resolve_nodes(
    settings: TrainSettings, environment: Mapping[str, str], resumes: bool = False
) -> TrainSettings:
    """Returns the settings with the final value of `nodes`, which is None if every rank is a separate replica.

    `environment` has torchrun's variables, if any. A resumed run keeps its grouping. Raises
    ConfigurationError.
    """
    is_automatic = settings.within_node == "auto" and (settings.nodes is None or resumes)
    if (
        is_automatic
        and settings.nodes is None
        and (resumes or not _is_multi_gpu_cluster(settings, environment))
    ):
        return settings
    if settings.within_node == "async":
        if settings.nodes is not None:
            raise ConfigurationError("--nodes cannot be combined with --within-node async")
        return settings
    ranks = settings.world_size
    nodes = settings.nodes or _count_torchrun_nodes(settings.world_size, environment)
    if nodes < 2 and not settings.elastic:
        raise ConfigurationError(
            "--within-node sync: all ranks are on one node, so there is nothing to average. Split "
            "them into nodes, as in --nodes 2, or train with --algorithm sync_sgd"
        )
    _check_divisible(settings, nodes)
    if settings.algorithm != "lasgd":
        raise ConfigurationError(
            f"--nodes: {settings.algorithm} does not support nodes. Use --algorithm lasgd, or "
            "--within-node async"
        )
    if settings.condition.round_s is not None:
        raise ConfigurationError("--nodes: round= in --condition cannot be emulated for nodes")
    if settings.condition.bandwidth_bytes_per_s is not None and "RANK" in environment:
        raise ConfigurationError(
            "--nodes: under torchrun links cannot be emulated. Remove link= from --condition"
        )
    if any(fault.kind == "cut" for fault in settings.faults.planned):
        raise ConfigurationError(
            "--faults: cut: network partitions cannot be combined with --nodes"
        )
    if ranks > nodes:
        # "auto" lets the ranks fall back to independent replicas if the machines turn out to
        # differ.
        return settings.model_copy(
            update={"nodes": nodes, "within_node": "auto" if is_automatic else "sync"}
        )
    if settings.nodes is not None and settings.within_node == "sync" and not settings.elastic:
        raise ConfigurationError("--within-node sync: each node has only one rank. Omit the option")
    return settings.model_copy(update={"nodes": None})


def collapse_nodes(settings: SimulationSettings) -> SimulationSettings:
    """Returns simulation settings in which each node is one rank with the combined batch size of the node."""
    if settings.nodes is None:
        return settings
    if "nodes=" in (settings.network or ""):
        raise ConfigurationError(
            "--nodes: one rank is simulated for each node, so --network describes the links "
            "between nodes, as in --network 25gbit. Remove either its nodes= or --nodes"
        )
    ranks = settings.world_size
    nodes = _check_divisible(settings, settings.nodes)
    return settings.model_copy(
        update={"ranks": nodes, "nodes": None, "batch_size": settings.batch_size * (ranks // nodes)}
    )


def reject_nodes(settings: TrainSettings) -> None:
    """Raises ConfigurationError if --nodes or --within-node sync is set, for commands that do not support them."""
    if settings.nodes is not None or settings.within_node == "sync":
        raise ConfigurationError(
            "--nodes and --within-node sync work only with lasgd train and lasgd simulate. Use one "
            "rank per node with the batch size of the whole node"
        )


def _check_divisible(settings: TrainSettings, nodes: int) -> int:
    """Returns `nodes`. Raises ConfigurationError if the world size is not a multiple of it."""
    if settings.world_size % nodes:
        raise ConfigurationError(
            f"--nodes {nodes}: {format_count(settings.world_size, 'rank')} cannot be divided among "
            "them equally. Each rank averages with the same local rank on other nodes, so start "
            "the same number on every node"
        )
    return nodes


def _is_multi_gpu_cluster(settings: TrainSettings, environment: Mapping[str, str]) -> bool:
    """Returns whether torchrun started several ranks on each of several nodes, with one GPU per rank."""
    local_ranks = int(environment.get("LOCAL_WORLD_SIZE") or 1)
    if (
        local_ranks < 2
        or local_ranks >= settings.world_size
        or settings.device == "cpu"
        or settings.algorithm != "lasgd"
    ):
        return False
    if settings.world_size % local_ranks:  # machines differ, so each rank is a replica of its own
        return False
    import torch

    return torch.cuda.device_count() >= local_ranks


def _count_torchrun_nodes(ranks: int, environment: Mapping[str, str]) -> int:
    local_ranks = int(environment.get("LOCAL_WORLD_SIZE") or ranks)
    if ranks % local_ranks:
        raise ConfigurationError(
            f"--within-node sync: {format_count(ranks, 'rank')}, of which {local_ranks} are on "
            "this node, so other nodes have a different number. Start the same number on every node"
        )
    return ranks // local_ranks

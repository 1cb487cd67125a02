"""Resolves --nodes and --within-node, which make the ranks of a node one DDP replica."""

from __future__ import annotations

from collections.abc import Mapping

from lasgd.library.common.errors import ConfigurationError, format_count
from lasgd.recipe.settings import SimulationSettings, TrainSettings


def resolve_nodes(
    settings: TrainSettings, environment: Mapping[str, str], resumes: bool = False
) -> TrainSettings:
    """Returns the settings with the final `nodes`, which is None if every rank is its own replica.

    `environment` has torchrun's variables, if any. A resumed run keeps its grouping. Raises
    ConfigurationError.
    """
    if settings.within_node == "async":
        if settings.nodes is not None:
            raise ConfigurationError("--nodes cannot be combined with --within-node async")
        return settings
    is_unspecified = settings.within_node == "auto" and settings.nodes is None
    if is_unspecified and (resumes or not _is_multi_gpu_cluster(settings, environment)):
        return settings

    nodes = settings.nodes or _count_torchrun_nodes(settings.world_size, environment)
    _check_nodes_supported(settings, nodes, environment)
    if settings.world_size > nodes:
        # "auto" lets the ranks fall back to independent replicas if the machines turn out to
        # differ. In a resumed run, `nodes` may be the stored result of an automatic choice.
        is_automatic = is_unspecified or (settings.within_node == "auto" and resumes)
        within_node = "auto" if is_automatic else "sync"
        return settings.model_copy(update={"nodes": nodes, "within_node": within_node})

    # Each node has one rank, which needs no DDP.
    if settings.nodes is not None and settings.within_node == "sync" and not settings.elastic:
        raise ConfigurationError("--within-node sync: each node has only one rank. Omit the option")
    return settings.model_copy(update={"nodes": None})


def _check_nodes_supported(
    settings: TrainSettings, nodes: int, environment: Mapping[str, str]
) -> None:
    """Raises ConfigurationError if the settings do not allow grouping the ranks into `nodes`."""
    # Other nodes may join an elastic run later.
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
    if settings.condition.link is not None and "RANK" in environment:
        raise ConfigurationError(
            "--nodes: under torchrun links cannot be emulated. Remove link= from --condition"
        )


def collapse_nodes(settings: SimulationSettings) -> SimulationSettings:
    """Returns simulation settings in which each node is one rank with the node's total batch."""
    if settings.nodes is None:
        return settings
    nodes = settings.nodes
    _check_divisible(settings, nodes)
    batch_size = settings.batch_size * (settings.world_size // nodes)
    return settings.model_copy(update={"ranks": nodes, "nodes": None, "batch_size": batch_size})


def reject_nodes(settings: TrainSettings) -> None:
    """Raises ConfigurationError if the settings ask for nodes, for commands without them."""
    if settings.nodes is not None or settings.within_node == "sync":
        raise ConfigurationError(
            "--nodes and --within-node sync work only with lasgd train and lasgd simulate. Use one "
            "rank per node with the batch size of the whole node"
        )


def _check_divisible(settings: TrainSettings, nodes: int) -> None:
    """Raises ConfigurationError if the world size is not a multiple of `nodes`."""
    if settings.world_size % nodes:
        raise ConfigurationError(
            f"--nodes {nodes}: {format_count(settings.world_size, 'rank')} cannot be divided among "
            "them equally. Each rank averages with the same local rank on other nodes, so start "
            "the same number on every node"
        )


def _is_multi_gpu_cluster(settings: TrainSettings, environment: Mapping[str, str]) -> bool:
    """Returns whether torchrun started several ranks on each of several nodes, one per GPU."""
    local_ranks = int(environment.get("LOCAL_WORLD_SIZE") or 1)
    if not 1 < local_ranks < settings.world_size:
        return False
    if settings.device == "cpu" or settings.algorithm != "lasgd":
        return False
    if settings.world_size % local_ranks:  # machines differ, so each rank is a replica of its own
        return False
    from lasgd.library.common.devices import count_accelerators

    return count_accelerators() >= local_ranks


def _count_torchrun_nodes(ranks: int, environment: Mapping[str, str]) -> int:
    local_ranks = int(environment.get("LOCAL_WORLD_SIZE") or ranks)
    if ranks % local_ranks:
        raise ConfigurationError(
            f"--within-node sync: {format_count(ranks, 'rank')}, of which {local_ranks} are on "
            "this node, so other nodes have a different number. Start the same number on every node"
        )
    return ranks // local_ranks

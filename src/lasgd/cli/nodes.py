"""Which ranks of `lasgd train` train together, because they are on one node."""

from __future__ import annotations

from collections.abc import Mapping

from lasgd.errors import ConfigurationError, counted
from lasgd.recipe.settings import Settings, SimulationSettings


def with_nodes(settings: Settings, environment: Mapping[str, str], resumes: bool = False) -> Settings:
    """The settings with the final number of nodes whose ranks wait for each other; None if nobody waits.

    Under torchrun the `environment` tells how many ranks each node has. A run that `resumes` keeps what it had. Raises
    ConfigurationError.
    """
    chooses = settings.within_node == "auto" and (settings.nodes is None or resumes)
    if chooses and settings.nodes is None and (resumes or not _have_several_gpus(settings, environment)):
        return settings
    if settings.within_node == "async":
        if settings.nodes is not None:
            raise ConfigurationError(
                "--nodes: with --within-node async nobody waits for anybody. Leave one of them out"
            )
        return settings
    ranks, nodes = settings.world_size, settings.nodes or _nodes_of_torchrun(settings.world_size, environment)
    if nodes < 2:
        raise ConfigurationError(
            "--within-node sync: all ranks are on one node, so there is nothing to average. Say for how many nodes "
            "they stand, as in --nodes 2, or train with --algorithm sync_sgd"
        )
    _checked(settings, nodes)
    if settings.algorithm != "lasgd":
        raise ConfigurationError(
            f"--nodes: {settings.algorithm} averages single ranks. Use --algorithm lasgd, or --within-node async"
        )
    if settings.elastic:
        raise ConfigurationError("--elastic, --join: single ranks come and go, not nodes. Leave them out, or --nodes")
    if settings.condition.round_s is not None:
        raise ConfigurationError("--nodes: rounds of a fixed length, round=, are emulated only for single ranks")
    if settings.condition.bandwidth_bytes_per_s is not None and "RANK" in environment:
        raise ConfigurationError("--nodes: under torchrun links cannot be emulated. Leave link= out of --condition")
    if any(fault.kind == "cut" for fault in settings.faults.planned):
        raise ConfigurationError("--faults: cut: it separates single ranks, not nodes. Leave out one of the two")
    if ranks > nodes:
        # What nobody has asked for gives way if machines differ.
        return settings.model_copy(update={"nodes": nodes, "within_node": "auto" if chooses else "sync"})
    if settings.nodes is not None and settings.within_node == "sync":
        raise ConfigurationError("--within-node sync: nodes of one rank have nobody to wait for. Leave it out")
    return settings.model_copy(update={"nodes": None})


def with_a_rank_for_each_node(settings: SimulationSettings) -> SimulationSettings:
    """The settings of a simulation in which one rank stands for each node, and takes all the samples of its ranks.

    Raises ConfigurationError.
    """
    if settings.nodes is None:
        return settings
    if "nodes=" in (settings.network or ""):
        raise ConfigurationError(
            "--nodes: one rank is simulated for each node, so --network describes the links between nodes, as in "
            "--network 25gbit. Leave its nodes= out, or --nodes"
        )
    ranks, nodes = settings.world_size, _checked(settings, settings.nodes)
    return settings.model_copy(
        update={"ranks": nodes, "nodes": None, "batch_size": settings.batch_size * (ranks // nodes)}
    )


def refuse_nodes(settings: Settings) -> None:
    """Raises ConfigurationError where a command that knows only single ranks is given nodes."""
    if settings.nodes is not None or settings.within_node == "sync":
        raise ConfigurationError(
            "--nodes and --within-node sync are for lasgd train and lasgd simulate. Here let one rank stand for a "
            "node, with its whole batch"
        )


def _checked(settings: Settings, nodes: int) -> int:
    """`nodes`, if the ranks can be divided among them. Raises ConfigurationError."""
    if settings.world_size % nodes:
        raise ConfigurationError(
            f"--nodes {nodes}: {counted(settings.world_size, 'rank')} cannot be divided among them equally. Each rank "
            "averages with those in its place on other nodes, so start as many on every node"
        )
    return nodes


def _have_several_gpus(settings: Settings, environment: Mapping[str, str]) -> bool:
    """Whether torchrun has started several ranks on each of several nodes, and each rank has a GPU."""
    local = int(environment.get("LOCAL_WORLD_SIZE") or 1)
    if local < 2 or local >= settings.world_size or settings.device == "cpu" or settings.algorithm != "lasgd":
        return False
    if settings.world_size % local:  # machines differ, so each rank trains by itself
        return False
    import torch

    return torch.cuda.device_count() >= local


def _nodes_of_torchrun(ranks: int, environment: Mapping[str, str]) -> int:
    local = int(environment.get("LOCAL_WORLD_SIZE") or ranks)
    if ranks % local:
        raise ConfigurationError(
            f"--within-node sync: {counted(ranks, 'rank')}, of which {local} are on this node, so other nodes have "
            "another number. Start as many on every node"
        )
    return ranks // local

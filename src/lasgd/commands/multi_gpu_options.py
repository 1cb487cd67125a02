"""Resolves --nodes, which makes the ranks of a node one DDP replica."""

from __future__ import annotations

from lasgd.library.common.errors import ConfigurationError, format_count
from lasgd.recipe.settings import SimulationSettings, TrainSettings


def resolve_nodes(settings: TrainSettings, torchrun_local_ranks: int | None) -> TrainSettings:
    """Returns the settings with the final `nodes`, which is None if every rank is its own replica.

    Without torchrun, nodes make the run elastic, as under `lasgd run`. Raises ConfigurationError.
    """
    if settings.nodes is None:
        return settings
    _check_divisible(settings, settings.nodes)
    if settings.node_size == 1:
        return settings.model_copy(update={"nodes": None})
    if settings.algorithm != "lasgd":
        raise ConfigurationError(f"--nodes: {settings.algorithm} does not support nodes")
    if torchrun_local_ranks is None:
        return settings.model_copy(update={"elastic": True})
    if torchrun_local_ranks % settings.node_size or settings.condition.link is not None:
        raise ConfigurationError(
            f"--nodes: under torchrun, each node of {settings.node_size} ranks must be on one "
            "machine, and links cannot be emulated"
        )
    return settings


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
    if settings.nodes is not None:
        raise ConfigurationError(
            "--nodes works only with lasgd train and lasgd simulate. Use one "
            "rank per node with the batch size of the whole node"
        )


def _check_divisible(settings: TrainSettings, nodes: int) -> None:
    """Raises ConfigurationError if the world size is not a multiple of `nodes`."""
    if settings.world_size % nodes:
        raise ConfigurationError(
            f"--nodes {nodes}: {format_count(settings.world_size, 'rank')} cannot be divided among "
            "them equally"
        )

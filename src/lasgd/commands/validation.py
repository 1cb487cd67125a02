"""Validates the settings of a command before any process is started or any file is written.

It also resolves --nodes, which makes the ranks of a node one DDP replica.
"""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from lasgd.errors import ConfigurationError, format_count
from lasgd.lab.recipe.settings import SimulationSettings, TrainSettings, is_library_model
from lasgd.system.extras import require_torch
from lasgd.system.interrupts import raise_on_sigint
from lasgd.system.output import print_line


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
    """Raises ConfigurationError if --nodes is set. Commands that do not support nodes call it."""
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


def check_settings(
    settings: TrainSettings, launcher: Literal["local", "torchrun"] | None = None
) -> None:
    """Raises ConfigurationError for options that are invalid, conflict, or do not suit `launcher`.

    `launcher` is None if no process is started for these settings yet, as in a simulation.
    """
    settings.condition.check(settings.world_size)
    links = settings.condition.links(settings.replicas)

    require_torch()
    from lasgd.lab.recipe.training import averaging_config
    from lasgd.lab.simulator.recipe_run import make_algorithm

    averaging_config(settings)  # creating the config checks its values
    _check_elastic_options(settings, make_algorithm(settings).supports_elastic, launcher)
    if launcher == "torchrun" and settings.condition.needs_namespaces:
        raise ConfigurationError(
            "--condition: under torchrun, link= takes only one bandwidth and a latency."
        )
    if launcher == "local" and not settings.elastic and any(link.has_nat for link in links):
        raise ConfigurationError(
            "--condition: ranks behind NAT need the relay of an elastic run. Add --elastic"
        )


def _check_elastic_options(
    settings: TrainSettings, supports_elastic: bool, launcher: str | None
) -> None:
    """Raises ConfigurationError for options that require --elastic or conflict with it."""
    if settings.elastic:
        conflict = None
        if not supports_elastic:
            conflict = f"--algorithm {settings.algorithm}, which needs a fixed set of ranks"
        elif launcher == "torchrun":
            conflict = "torchrun. For several hosts, use --machines and --join without it"
        if conflict is not None:
            raise ConfigurationError(f"--elastic and --join cannot be combined with {conflict}.")
        return

    if settings.max_restarts:
        raise ConfigurationError("--max-restarts requires an elastic run. Add --elastic")


def check_data_and_model(settings: TrainSettings) -> str:
    """Opens the dataset and builds a custom model, so that errors appear before the ranks start.

    This also unpacks a dataset archive and downloads pretrained weights. Returns the description of
    the data to print. Raises ConfigurationError or DataError.
    """
    from lasgd.lab.recipe.models import BUILT_IN, build_model, check_model
    from lasgd.lab.recipe.training import open_dataset
    from lasgd.system.devices import resolve_device_type

    resolve_device_type(settings.device)
    if Path(settings.data).is_file():
        print_line(f"opening {settings.data}; the archive is unpacked on first use")
    with raise_on_sigint():  # so that Ctrl-C removes a partially unpacked archive
        name = settings.model
        model = None
        # This model is discarded, so its number of classes does not matter.
        if name not in BUILT_IN or settings.pretrained:
            model = build_model(
                name, num_classes=10, channels=3, norm=settings.norm, pretrained=settings.pretrained
            )
        data = open_dataset(settings)
        # Some architectures accept only one image size.
        if model is not None and is_library_model(name):
            check_model(model, channels=3, image_size=data.image_size, num_classes=10)
    return data.describe()


def check_simulation(settings: SimulationSettings) -> str:
    """Validates the options, cluster, dataset and model of a simulation.

    Returns the description of the data to print. Raises LasgdError.
    """
    condition = settings.simulated_condition
    check_settings(settings.model_copy(update={"condition": condition}))
    condition.network_model(settings.world_size)  # refuses links that cannot be simulated
    return check_data_and_model(settings)

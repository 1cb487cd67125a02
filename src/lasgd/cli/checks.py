"""Checks of the settings that run before anything is started or written."""

from __future__ import annotations

from pathlib import Path

from lasgd.errors import ConfigurationError
from lasgd.processes.output import print_line
from lasgd.processes.signals import raise_on_sigint
from lasgd.recipe.settings import BUILT_IN_MODELS, Settings, SimulationSettings


def check(settings: Settings) -> None:
    """Raises ConfigurationError for options that cannot work, alone or together."""
    settings.condition.check(settings.world_size)
    settings.faults.check(settings.world_size)

    from lasgd.core import merge
    from lasgd.recipe.setup import budget, make_algorithm

    if settings.samples is not None:
        budget(settings, None)
    algorithm = make_algorithm(settings)
    merge.check(settings.merge)
    if settings.elastic and not algorithm.supports_elastic:
        raise ConfigurationError(f"--elastic: {algorithm.name} needs the same ranks to its end. Use --algorithm lasgd")
    if settings.elastic and settings.condition.round_s is not None:
        raise ConfigurationError("--elastic: rounds of a fixed length, round=, are emulated only where all ranks stay.")
    if settings.min_ranks > 1 and not settings.elastic:
        raise ConfigurationError("--min-ranks: ranks can only become fewer in an elastic run. Add --elastic")
    if settings.max_restarts and not settings.elastic:
        raise ConfigurationError("--max-restarts: a lost rank can be replaced only in an elastic run. Add --elastic")


def check_faults(settings: Settings) -> None:
    """Raises ConfigurationError for faults that the ranks of `lasgd train` on this machine cannot meet with."""
    from lasgd.lab.emulation import network_namespaces as links

    kinds = {fault.kind for fault in settings.faults.planned}
    if "join" in kinds and not settings.elastic:
        raise ConfigurationError("--faults: join: the ranks of this run are fixed when it starts. Add --elastic")
    if "cut" in kinds:
        why_not = links.namespaces_unavailable_reason(settings.condition.latency_s, settings.world_size)
        if settings.condition.bandwidth_bytes_per_s is None:
            why_not = "the ranks share the loopback. Give them links: --condition link=1gbit"
        if why_not is not None:
            raise ConfigurationError(f"--faults: cut: there are no links that could be cut: {why_not}")


def check_data_and_model(settings: Settings) -> None:
    """Opens data and model once before the ranks do, which also unpacks an archive only once.

    Raises ConfigurationError, DataError. Skips the included data and models, which cannot be wrong, to save time.
    """
    if settings.model not in BUILT_IN_MODELS:
        from lasgd.recipe.models import build_model

        build_model(settings.model, num_classes=10, channels=3, norm=settings.norm)
    if settings.device == "cuda":
        from lasgd.recipe.setup import check_device

        check_device(settings.device)
    if settings.data != "digits" or settings.image_size is not None or settings.augmentation == "crop":
        from lasgd.recipe.data.dataset import open_data

        if Path(settings.data).is_file():
            print_line(f"opening {settings.data}; the first time, this unpacks the archive")
        with raise_on_sigint():  # so that Ctrl-C removes a half unpacked archive
            open_data(settings.data, settings.image_size, settings.augmentation)


def check_simulation(settings: SimulationSettings) -> None:
    """Checks settings, data, model, cluster and memory of a run in virtual time. Raises LasgdError."""
    check(settings)
    from lasgd.lab.simulator.recipe_setup import (
        DEFAULT_STEP_S,
        build_cluster_models,
        build_simulation,
        check_memory,
        default_step_time,
        load_workload,
    )

    check_memory(settings.world_size)
    if settings.model_bytes is None:
        build_cluster_models(settings, DEFAULT_STEP_S)
        check_data_and_model(settings)
        return
    if not settings.no_gradients:
        raise ConfigurationError("--model-bytes works only with --no-gradients, because gradients need a model.")
    subject = load_workload(settings)
    build_simulation(settings, subject, default_step_time(settings, subject).seconds)

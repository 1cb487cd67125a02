"""`lasgd simulate --advise`, which recommends an algorithm for a cluster that the user describes or a run measured."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from rich.console import Console
from rich.text import Text

from lasgd.errors import ConfigurationError, counted
from lasgd.lab.cluster.spec import ClusterSpec
from lasgd.lab.compare.advisor import advice_table, advise
from lasgd.lab.compare.cluster_profile import ClusterProfile, read_cluster_profile
from lasgd.lab.simulator.recipe_setup import (
    DEFAULT_STEP_S,
    build_cluster_models,
    default_step_time,
    lacks_step_time,
    load_workload,
)
from lasgd.processes.signals import raise_on_sigint
from lasgd.recipe.settings import SimulationSettings, option

_READ = frozenset(
    {
        "ranks",
        "nodes",
        "condition",
        "network",
        "compute",
        "all_reduce",
        "model_bytes",
        "data",
        "model",
        "norm",
        "image_size",
    }
    | {"batch_size", "seed", "no_gradients"}
)
"""Settings that change the advice, or that `--advise` implies."""


def check_is_read(given: Iterable[str]) -> None:
    """Raises ConfigurationError for options that advice does not depend on."""
    if unread := [option(name) for name in given if name not in _READ]:
        raise ConfigurationError(
            f"{', '.join(unread)} would change nothing: --advise simulates every algorithm with its usual settings. "
            "Leave it out, or simulate one algorithm without --advise."
        )


def print_advice(settings: SimulationSettings, given: frozenset[str], run: Path | None, console: Console) -> None:
    """Prints the figures of the cluster with their sources, and a table of the algorithms. Raises LasgdError.

    `given` holds the names of the settings that the user has chosen, `run` the folder of a run to take the others from.
    """
    with raise_on_sigint():
        measured = _from_settings(settings) if run is None else _from_run(settings, given, run)
        for line in measured.notes:
            console.print(Text(line, style="dim"), soft_wrap=True)
        with console.status("simulating") as status:
            advices = advise(measured, all_reduce=settings.all_reduce, progress=status.update)
    console.print()
    console.print(advice_table(advices, measured.ranks), crop=False)


def _from_settings(settings: SimulationSettings) -> ClusterProfile:
    subject = load_workload(settings)
    own = default_step_time(settings, subject)
    compute, network = build_cluster_models(settings, own.seconds)
    whose = "as given" if subject.data is None else f"{settings.model} on {Path(settings.data).name}"
    said = [
        f"{counted(settings.world_size, 'rank')}, batch size {settings.batch_size} a rank",
        f"model: {subject.vector.nbytes / 1e6:.3g} MB, {whose}",
        f"cluster: {described(settings)}",
    ]
    if lacks_step_time(settings):
        said.append(f"a local step: {own.seconds * 1e3:.4g} ms, {own.said}")
    if says_no_link(settings):
        said.append("links: infinitely fast, because neither --network nor link= in --condition is given")
    return ClusterProfile(settings.world_size, compute, network, subject.vector, settings.batch_size, said)


def _from_run(settings: SimulationSettings, given: frozenset[str], run: Path) -> ClusterProfile:
    for name in ("model_bytes", "data", "model"):
        if name in given:
            raise ConfigurationError(f"{option(name)} and --run both say what the model is. Keep one of them.")
    if "compute" in given and settings.compute == "measured":
        raise ConfigurationError(
            "--compute measured would time a model here, and --run has step times already. Leave --compute out, or "
            "give a duration, as in --compute 100ms."
        )
    measured = read_cluster_profile(run, settings.ranks if "ranks" in given else None)
    said = list(measured.notes)
    compute, network = measured.compute, measured.network
    if given & {"compute", "network", "condition"}:
        settings = settings.model_copy(update={"ranks": measured.ranks})
        own_compute, own_network = build_cluster_models(settings, DEFAULT_STEP_S)
        if not lacks_step_time(settings):
            compute = own_compute
        elif "condition" in given and says_no_link(settings):
            raise ConfigurationError(
                f"--condition {settings.condition} and --run both describe the steps. Give their length too, as in "
                "step=100ms+straggler=last:4x, or leave --condition out."
            )
        if not says_no_link(settings):
            network = own_network
        said.append(f"replaced by your options: {described(settings)}")
    batch_size = measured.batch_size
    if "batch_size" in given:
        batch_size = settings.batch_size
        said.append(f"batch size: {batch_size}, as given")
    return replace(measured, compute=compute, network=network, notes=said, batch_size=batch_size)


def described(settings: SimulationSettings) -> str:
    """The cluster as the options describe it."""
    said = [f"condition {settings.condition}"] if settings.condition != ClusterSpec() else []
    said += [f"network {settings.network}"] if settings.network else []
    said += [f"compute {settings.compute}"] if settings.compute else []
    return ", ".join(said) or "condition fast"


def says_no_link(settings: SimulationSettings) -> bool:
    """Whether neither --network nor the condition describes the links."""
    condition = settings.condition
    return settings.network is None and condition.bandwidth_bytes_per_s is None and condition.round_s is None

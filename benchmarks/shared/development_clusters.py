"""The simulated clusters of accuracy/development_set.py, by their names in its results."""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class Cluster:
    """The ranks and the link of a run."""

    speeds: tuple[float, ...]
    """The speed of each rank, relative to the fastest."""
    delay: float = 1.0
    """The duration of an fp32 all-reduce of the model, in local steps of the fastest rank."""
    swaps: bool = False
    """Whether the ranks have the speeds in reverse order during the second half of the run."""
    pause_steps: int = 0
    """The last rank pauses this long in the middle of the run, as if it evaluated the model."""
    latency_steps: float = 0.0
    """The time that each message takes in addition, in local steps of the fastest rank."""


def _on_thin_links(name: str, cluster: Cluster) -> dict[str, Cluster]:
    return {f"{name}, D = {delay:,}": replace(cluster, delay=delay) for delay in THIN_DELAYS}


THIN_DELAYS = (400, 1600, 10_000)
MIXES = {
    "4 ranks": Cluster((1, 1, 1, 1)),
    "1, 1/4, 1/4, 1/4": Cluster((1, 0.25, 0.25, 0.25)),
    "1, 1/10, 1/10, 1/10": Cluster((1, 0.1, 0.1, 0.1)),
}
"""The mixes of speeds that are measured at every delay."""

UNEQUAL = {
    "1, 1/4, 1/4, 1/4": MIXES["1, 1/4, 1/4, 1/4"],
    "1, 1/10, 1/10, 1/10": MIXES["1, 1/10, 1/10, 1/10"],
    "1, 1/2, 1/4": Cluster((1, 0.5, 0.25)),
    "1, 1/4, 1/4, 1/4, swapped": Cluster((1, 0.25, 0.25, 0.25), swaps=True),
}
WITHOUT_SLOWEST = {
    f"{name} without the slowest": Cluster(cluster.speeds[:-1])
    for name, cluster in UNEQUAL.items()
    if not cluster.swaps
}
EQUAL = {"4 ranks": MIXES["4 ranks"]} | _on_thin_links("4 ranks", MIXES["4 ranks"])
UNEQUAL_AND_THIN = {
    **_on_thin_links("1, 1/4, 1/4, 1/4", MIXES["1, 1/4, 1/4, 1/4"]),
    **_on_thin_links("1, 1/10, 1/10, 1/10", MIXES["1, 1/10, 1/10, 1/10"]),
}
MANY = {"16 ranks, D = 400": Cluster((1,) * 16, 400)}
CLUSTERS = UNEQUAL | EQUAL | UNEQUAL_AND_THIN | MANY

PLOTTED = [*MIXES, *(f"{mix}, D = 400" for mix in MIXES), "4 ranks, D = 1,600"]
"""The clusters in the figure of the results. On slower links, a run warns of no gain."""


def reference_speed(name: str) -> float:
    """Returns the total speed of the DDP run that gives a cluster its learning rate."""
    cluster = CLUSTERS[name.removesuffix(" without the slowest")]
    return round(sum(cluster.speeds), 6)

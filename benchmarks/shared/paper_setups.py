"""The methods and clusters of accuracy/paper_claim.py, and the description of one of its runs."""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from lasgd.network.transport.peers import ring_bytes_sent

RESNET50_BYTES = 4 * 25_557_032
STEP_S = 0.1
"""The assumed duration of a step of ResNet-50, which is 2,560 images/s with a batch of 256."""
JITTER = 0.1
"""The standard deviation of the logarithm of a step's duration."""
SLOWDOWN = 2
"""How many times as long the straggler takes for a step."""

EPOCHS = 18.0
LENGTHS = (0.25, 0.5, 0.75, 1)
"""A baseline runs for these fractions of the epochs, to show how soon it has a lower accuracy."""
SEEDS = (0, 1, 2)
JOINT_BATCH = 256
"""The sum of the ranks' batch sizes."""

METHODS = {
    "plain_lasgd": "plain LASGD",
    "sync_sgd": "synchronous SGD",
    "sgp": "SGP",
    "osgp": "OSGP",
    "ad_psgd": "AD-PSGD",
    "parameter_server": "parameter server",
}
"""The algorithms that the paper compares, with their labels."""
SIMULATED_METHODS = {"lasgd": "`lasgd`", **METHODS}


@dataclass(frozen=True)
class Cluster:
    """Ranks that train ResNet-50, and their links."""

    ranks: int
    gbit: float
    """The bandwidth of each rank in Gbit/s."""
    has_straggler: bool = False

    @property
    def delay(self) -> float:
        """The duration of a ring all-reduce of ResNet-50, in steps."""
        sent_bits = 8 * ring_bytes_sent(RESNET50_BYTES, self.ranks)
        return sent_bits / (1e9 * self.gbit) / STEP_S

    def __str__(self) -> str:
        text = f"{self.ranks} ranks, {self.gbit:g} Gbit/s"
        return f"{text}, straggler" if self.has_straggler else text


HEADLINE = Cluster(8, 10)
CLUSTERS = [
    HEADLINE,
    Cluster(8, 10, has_straggler=True),
    Cluster(8, 1),
    Cluster(32, 10),
    Cluster(32, 10, has_straggler=True),
]


@dataclass(frozen=True)
class Setup:
    """Everything that determines a run, except for its learning rate."""

    method: str
    cluster: Cluster
    epochs: float = EPOCHS
    seed: int = SEEDS[0]

    def __str__(self) -> str:
        return f"{self.method} | {self.cluster} | {self.epochs:g} epochs | seed {self.seed}"


def error_rate(run: Mapping[str, float]) -> float:
    """Returns the top-1 error of a run in percent, or infinity if it has diverged."""
    return 100 - run["top1"] if run["top1"] else math.inf

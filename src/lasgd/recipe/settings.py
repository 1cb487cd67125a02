"""The settings of a training run: one frozen object that command line, config file, ranks and run folder share."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, PlainSerializer, PlainValidator, field_validator, model_validator

from lasgd.core.momentum import default_outer_settings, local_hyperparameters
from lasgd.lab.cluster import faults
from lasgd.lab.cluster.faults import FaultPlan
from lasgd.lab.cluster.spec import ClusterSpec, parse_condition

Positive = Annotated[float, Field(gt=0)]
Timeout = Annotated[float, Field(ge=0.001, le=30 * 86400)]
"""Seconds. No rank can answer in less than a millisecond, and the system's clocks can hold the upper limit."""

DEFAULT_RANKS = 4

DEFAULT_RESTARTS = 10
"""Lost ranks that an elastic run replaces."""

BUILT_IN_MODELS = ("cnn4", "resnet20", "resnet50", "resnet56")
"""The models that models.py makes. Their names are here because models.py imports torch."""

_ALGORITHM = (
    "How ranks share what they learn: ad_psgd, cocod_sgd, d_psgd, diloco, easgd, independent, lasgd, local_sgd, osgp, "
    "overlap_local_sgd, parameter_server, post_local_sgd, sgp or sync_sgd (docs/explanation/algorithms.md)."
)


def _condition(value: object) -> ClusterSpec:
    if isinstance(value, str):
        return parse_condition(value)
    if isinstance(value, ClusterSpec):
        return value
    raise ValueError("must be a valid string")


def _faults(value: object) -> FaultPlan:
    if isinstance(value, str):
        return faults.parse_faults(value)
    if isinstance(value, FaultPlan):
        return value
    raise ValueError("must be a valid string")


WrittenCondition = Annotated[ClusterSpec, PlainValidator(_condition), PlainSerializer(str)]
"""A condition, which files and the command line write as text."""

WrittenFaults = Annotated[FaultPlan, PlainValidator(_faults), PlainSerializer(str)]
"""Faults, which files and the command line write as text."""


class Settings(BaseModel):
    """Everything that decides a training run. Each field's docstring, in one line, is its text in `--help`."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)

    data: str = "digits"
    """Images: `digits` (included), or a folder or tar archive with train/<class>/* and val/<class>/*."""
    image_size: Annotated[int, Field(ge=4)] | None = None
    """Pixels per side that images are resized to. Default: 224, or their own size if all share one of up to 96."""
    augmentation: Literal["auto", "shift", "crop"] = "auto"
    """Random changes to training images: `shift` by an eighth, or `crop` to a part. `auto`: by their size."""
    workers: Annotated[int, Field(ge=0)] = 1
    """Number of processes per rank that load and augment images."""

    model: str = "resnet20"
    """`resnet20`, `resnet50`, `resnet56`, `cnn4`, or your own as package.module:callable, called with num_classes=."""
    norm: Literal["group", "batch"] = "group"
    """Normalisation layers of the built-in models."""

    algorithm: Annotated[str, Field(description=_ALGORITHM)] = "lasgd"
    merge: str = "full"
    """How much of a correction a rank applies at its next step boundary. `full`, the only rule, applies all of it."""
    wire: Literal["auto", "fp32", "bf16", "int8"] = "auto"
    """Number format in which lasgd sends averages. Rounding errors are not lost: the next average includes them."""
    fragments: Literal["auto"] | Annotated[int, Field(ge=1, le=1000)] = "auto"
    """Number of fragments of the model; lasgd averages one per round. `auto`: 1 to 20, from measured delays."""
    steps_per_round: Annotated[float, Field(gt=0, le=1e6)] = 1.0
    """Local steps from one round to the next. lasgd counts those of the median rank, and waits 30 s at most."""
    outer_lr: Positive | None = None
    """Learning rate of diloco's outer step. Default: 0.7."""
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] | None = None
    """Momentum of diloco's outer step (default: 0.9) or of lasgd's mean (default: its part of --momentum)."""
    boost: Annotated[float, Field(ge=0, le=10)] | None = None
    """How much further lasgd's mean goes in directions in which it moves little. Default: 3 from five ranks on."""
    pull: Annotated[float, Field(gt=0, le=1)] | None = None
    """Share of the way replicas move to overlap_local_sgd's anchor (default: 0.6) or easgd's centre (0.9 / ranks)."""
    anchor_momentum: Annotated[float, Field(ge=0, lt=1)] | None = None
    """Momentum of the anchor of overlap_local_sgd. Default: 0.7."""
    synchronous_share: Annotated[float, Field(ge=0, le=1)] | None = None
    """Share of the budget, 0 to 1, after which post_local_sgd changes from synchronous to local SGD. Default: 0.5."""
    staleness_aware: bool | None = None
    """Make parameter_server divide each update by its staleness. Default: no."""
    topology: Literal["ring", "complete", "exponential"] | None = None
    """Which ranks write to each other. Default: ring (d_psgd), complete (ad_psgd), exponential (sgp, osgp)."""
    ranks: Annotated[int, Field(ge=1, le=1024)] | None = None
    """Number of ranks to start on this machine. Default: 4. Under torchrun it is the number that torchrun started."""
    nodes: Annotated[int, Field(ge=2, le=1024)] | None = None
    """Number of nodes for which the ranks stand. Those of a node wait for each other in every step (docs/how-to/multi-gpu.md)."""
    within_node: Literal["auto", "sync", "async"] = "auto"
    """`sync`: ranks of a node wait for each other in every step; `auto`: with --nodes, or several GPUs a node."""
    elastic: bool = False
    """Go on without ranks that are lost, and take in others at any time (docs/how-to/elastic-training.md)."""
    max_restarts: Annotated[int, Field(ge=0)] | None = None
    """How many lost ranks an elastic run replaces by new ones on this machine. Default: 10."""
    min_ranks: Annotated[int, Field(ge=1)] = 1
    """Warn when an elastic run has fewer ranks than this, on all machines together. It goes on all the same."""
    wait_for_ranks: bool = False
    """With fewer than --min-ranks, take no further local steps until there are as many again."""

    samples: Annotated[int, Field(ge=1)] | None = None
    """Training budget: number of samples that all ranks process together."""
    epochs: Positive | None = None
    """Training budget in passes over the images, instead of --samples. Default: 60 for digits, otherwise 10."""
    seconds: Positive | None = None
    """Training budget in seconds from the first local step, instead of --samples."""
    batch_size: Annotated[int, Field(ge=1)] = 32
    """Number of samples in a local step of one rank."""

    lr: Positive = 0.1
    """Peak learning rate. It is reached after the warm-up and then falls to zero along a cosine."""
    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """Momentum of SGD. lasgd splits it between the ranks' optimizers and their mean: 0.9 becomes 0.5 and 0.8."""
    weight_decay: Annotated[float, Field(ge=0)] = 5e-4
    """Weight decay of SGD."""
    decay_biases: bool = True
    """Whether weight decay also concerns biases and the scales of normalisation layers."""
    label_smoothing: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Share of each label, 0 to 1, that is spread equally over all classes."""
    precision: Literal["fp32", "bf16"] = "fp32"
    """Number format in which forward and backward passes compute. The parameters stay fp32."""
    channels_last: bool = False
    """Keep the channels of images and filters last in memory, as convolutions on GPUs prefer it."""
    compile: bool = False
    """Compile the model with torch.compile. It takes minutes at first, also of --seconds, and pays on GPUs."""
    ema: Annotated[float, Field(gt=0, lt=1)] | None = None
    """Also evaluate a moving average of the model. The value is the share that it keeps in a step, such as 0.9999."""
    warmup: Annotated[float, Field(ge=0, lt=1)] = 0.05
    """Share of the budget, 0 to 1, during which the learning rate rises to its peak."""
    seed: Annotated[int, Field(ge=0, lt=2**32)] = 0
    """Random seed for initial weights, order of images, augmentation and stalls."""

    condition: WrittenCondition = ClusterSpec()
    """`fast`, or what is slow, joined with `+`: link=20mbit, step=100ms, straggler=last:4x, stall=1s@1%, round=1s."""

    faults: WrittenFaults = FaultPlan()
    """Faults to cause on purpose, joined with `+`: kill=2@round5, hang=1@20s:8s, cut=0,1|2,3@30s:10s, nan=3@9s."""

    evaluations: Annotated[int, Field(ge=0, le=10_000)] = 10
    """Number of times that the averaged model is saved during the run, to be evaluated after it."""
    checkpoints: Annotated[int, Field(ge=0, le=10_000)] = 10
    """Number of equal parts of the budget that end with a checkpoint; 0: no checkpoints. Ctrl-C saves one more."""
    checkpoint_every_s: Annotated[float, Field(ge=0, le=1e7)] = 300.0
    """Seconds without a checkpoint after which one is saved in any case; at the start of a run sooner. 0: never."""

    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Processor that trains. `cuda` is one GPU per local rank; `auto` takes a GPU if there is one."""
    averages_on: Literal["device", "host"] = "device"
    """`host`: averaging keeps its copies of the parameters in the host's memory, for GPUs that are nearly full."""
    timeout_s: Timeout = 60.0
    """Seconds without a finished round after which the run ends with an error that names the silent ranks."""
    start_timeout_s: Timeout = 120.0
    """Seconds to wait for all ranks to start."""

    def explicit_algorithm_settings(self) -> dict[str, Any]:
        """The settings that only this algorithm has, by name, as far as they are given."""
        return {name: value for name in _OF_SOME if (value := getattr(self, name)) is not None}

    def algorithm_settings(self) -> dict[str, Any]:
        """The same with the mean's momentum and boost, which `lasgd.attach` works out for itself."""
        if not self.supports_outer_momentum:
            return self.explicit_algorithm_settings()
        return default_outer_settings(
            [self._sgd], self._most_ranks, self.fragments, given=self.explicit_algorithm_settings()
        )

    @property
    def supports_outer_momentum(self) -> bool:
        """Whether `momentum` is that of the ranks' optimizers and their mean together."""
        return self.algorithm == "lasgd" and self.outer_momentum is None

    @property
    def local_momentum(self) -> float:
        """Momentum with which each rank's own SGD steps."""
        if not self.supports_outer_momentum:
            return self.momentum
        of_mean = self.algorithm_settings()
        changed = local_hyperparameters(
            self._sgd, self.replicas, of_mean["outer_momentum"], is_decoupled=False, boost=of_mean["boost"]
        )
        return changed.get("momentum", self.momentum)

    @property
    def _sgd(self) -> dict[str, float]:
        return {"lr": self.lr, "momentum": self.momentum, "dampening": 0.0}

    @property
    def world_size(self) -> int:
        """Number of ranks in the run; in an elastic one, of those with which it starts."""
        return self.ranks or DEFAULT_RANKS

    @property
    def replicas(self) -> int:
        """Number of replicas that are averaged: one of each rank, or of each node."""
        return self.nodes or self.world_size

    @property
    def restarts(self) -> int:
        """How many lost ranks are replaced."""
        return (DEFAULT_RESTARTS if self.elastic else 0) if self.max_restarts is None else self.max_restarts

    @property
    def _most_ranks(self) -> int:
        """A single rank may get company if the run is elastic."""
        return max(self.replicas, 2 if self.elastic else 1)

    @model_validator(mode="after")
    def _one_budget(self) -> Settings:
        if sum(budget is not None for budget in (self.samples, self.epochs, self.seconds)) > 1:
            raise ValueError("give one of --samples, --epochs and --seconds")
        return self

    @field_validator("data")
    @classmethod
    def _expand_home(cls, data: str) -> str:
        return os.path.expanduser(data)


class SimulationSettings(Settings):
    """Everything that decides a run in virtual time: the settings of a training run, and the cluster to simulate."""

    ranks: Annotated[int, Field(ge=1, le=1_000_000)] | None = None
    """Number of virtual ranks. Default: 4."""
    network: str | None = None
    """Links: `20mbit`, `100mbit,latency=20ms`, `nodes=8x4,inside=10gbit,between=1gbit`. Default: as in --condition."""
    compute: str | None = None
    """Step time: `50ms`, `lognormal=50ms,sigma=0.2`, `trace=FILE`, `measured`. Default: as in --condition, or 100ms."""
    all_reduce: Literal["ring", "halving_doubling", "tree", "hierarchical"] = "ring"
    """How an all-reduce passes through the network. `hierarchical` needs a --network with nodes."""
    no_gradients: bool = False
    """Compute no gradients and simulate only speed and staleness, which takes seconds for thousands of ranks."""
    model_bytes: str | None = None
    """With --no-gradients: size of the model, such as 102MB, instead of --data and --model."""


_OF_SOME = (
    "outer_lr",
    "outer_momentum",
    "boost",
    "pull",
    "anchor_momentum",
    "synchronous_share",
    "staleness_aware",
    "topology",
)
"""Settings that only some algorithms have. None stands for the algorithm's default."""

MAY_DIFFER = frozenset(
    {
        "data",
        "ranks",
        "elastic",
        "max_restarts",
        "min_ranks",
        "wait_for_ranks",
        "workers",
        "timeout_s",
        "start_timeout_s",
        "device",
        "averages_on",
        "checkpoint_every_s",
        "compile",
        "faults",
    }
)
"""Settings that may differ between ranks, and between a run and its continuation. The images at `data` may not."""


def option(name: str) -> str:
    """The command-line option of a setting: `--batch-size` for `batch_size`."""
    return "--" + name.replace("_", "-")


def resume_options(settings: Settings, out: Path) -> str:
    """Returns the command-line options that resume the run in `out`. A model's import path has to be repeated."""
    return shlex.join(["--resume", str(out), *(["--model", settings.model] if ":" in settings.model else [])])


def run_name(settings: Settings) -> str:
    """The default name of the run folder, without the time: DATA-MODEL-ALGORITHM.

    A simulation adds `-virtual`, and leaves out data and model if it has only --model-bytes.
    """
    data = Path(settings.data).name.split(".")[0]
    name = f"{data}-{settings.model.split(':')[-1]}-{settings.algorithm}"
    if not isinstance(settings, SimulationSettings):
        return name
    return f"{settings.algorithm if settings.model_bytes is not None else name}-virtual"

"""The settings of a training run, shared by the command line and all ranks, and their presets."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    PlainValidator,
    field_validator,
    model_validator,
)

from lasgd.errors import ConfigurationError, unknown_name_error
from lasgd.lab.emulation.cluster.spec import ClusterSpec, parse_condition, split_terms
from lasgd.system.host import ranks_sharing_cores, usable_cores
from lasgd.system.terminal import quote_command

Positive = Annotated[float, Field(gt=0)]
Timeout = Annotated[float, Field(ge=0.001, le=30 * 86400)]
"""A timeout in seconds, from 1 ms to 30 days. Much larger values overflow system timers."""

DEFAULT_RANKS = 4
PRETRAINED_LR = 0.01
# The default training budgets for the built-in dataset and for all other datasets.
DIGITS_EPOCHS = 60.0
DEFAULT_EPOCHS = 10.0

BUDGETS = ("samples", "epochs", "seconds")
"""The settings that give the length of a run. At most one is set, and it may grow on resume."""

_ALGORITHM = (
    "Distributed training algorithm: ad_psgd, d_psgd, lasgd, osgp, parameter_server, plain_lasgd, "
    "sgp or sync_sgd (docs/reference/baselines.md)."
)


def _validate_condition(value: object) -> ClusterSpec:
    if isinstance(value, str):
        return parse_condition(value)
    if not isinstance(value, ClusterSpec):
        raise ValueError("must be a valid string")
    return value


# Files and the command line hold a condition as a string.
ConditionField = Annotated[ClusterSpec, PlainValidator(_validate_condition), PlainSerializer(str)]


class TrainSettings(BaseModel):
    """All settings of a `lasgd train` run.

    The docstring of each field is its text in `--help`.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)

    data: str = "digits"
    """Dataset: `digits` (built in), or a folder or tar archive with train/<class>/* and
    val/<class>/*. Without val, or with only <class>/*, a fifth of each class is held out."""
    image_size: Annotated[int, Field(ge=4)] | None = None
    """Input resolution in pixels. Default: 224, or the native size if all images are equal squares
    of up to 96."""
    augmentation: Literal["auto", "shift", "crop", "none"] = "auto"
    """Data augmentation: random `shift` by up to 1/8, random resized `crop`, or `none`. `auto`
    crops large images."""
    mirror: bool = False
    """Also mirror half of the training images. That suits photographs, but not classes that
    depend on left and right, such as letters or arrows."""
    workers: Annotated[int, Field(ge=0)] = 1
    """Number of DataLoader worker processes per rank. 0 loads data in the training process."""

    model: str = "resnet20"
    """Model: resnet8, resnet20, resnet50, cnn4, timm:NAME, torchvision:NAME, a Hugging Face
    OWNER/NAME or ./FOLDER, or a package.module:callable that accepts num_classes."""
    pretrained: bool = False
    """Start from the model's pretrained weights, with a new head and the model's own preprocessing.
    """
    norm: Literal["group", "batch"] = "group"
    """Normalization layer of the built-in models: GroupNorm or BatchNorm."""

    algorithm: Annotated[str, Field(description=_ALGORITHM)] = "lasgd"
    wire: str = "auto"
    """Wire format (compression) of lasgd's averages, such as fp32, int8 or sparse. `auto` adapts it
    to the link speed."""
    fragments: Literal["auto"] | Annotated[int, Field(ge=1, le=1000)] = "auto"
    """Number of fragments to split the model into; lasgd averages one per round. `auto` usually
    means 4."""
    steps_per_round: Literal["auto"] | Annotated[float, Field(gt=0, le=1e6)] = "auto"
    """Local steps between averaging rounds. lasgd counts the fastest ranks' steps and waits at
    most 30 s. `auto` means 1, and for lasgd up to 3 if rounds take CPU time from training."""
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] | None = None
    """Outer momentum of lasgd, applied to the averaged model. Default: derived from --momentum."""
    staleness_aware: bool | None = None
    """Make parameter_server divide each update by its staleness. Default: no."""
    topology: Literal["ring", "complete", "exponential"] | None = None
    """Communication graph for gossip. Default: ring (d_psgd), complete (ad_psgd), exponential (sgp,
    osgp)."""
    ranks: Annotated[int, Field(ge=1, le=1024)] | None = None
    """Number of ranks (training processes) to start on this machine. Default: 4, or torchrun's
    world size."""
    nodes: Annotated[int, Field(ge=1, le=1024)] | None = None
    """Group the ranks into this many nodes, each of which trains one replica with DDP
    (docs/how-to/multi-gpu.md)."""
    elastic: bool = False
    """Fault tolerance: continue when ranks fail, and let new ranks join
    (docs/how-to/elastic-training.md)."""
    max_restarts: Annotated[int, Field(ge=0)] | None = None
    """Maximum number of failed ranks that an elastic run replaces on this machine. Default: 10."""

    samples: Annotated[int, Field(ge=1)] | None = None
    """Training budget as the total number of samples over all ranks."""
    epochs: Positive | None = None
    """Training budget in epochs, instead of --samples. Default: 60 for digits, otherwise 10."""
    seconds: Positive | None = None
    """Training budget in seconds from the first local step, instead of --samples."""
    batch_size: Annotated[int, Field(ge=1)] = 32
    """Batch size per rank."""

    lr: Positive = 0.1
    """Peak learning rate; 0.01 by default with --pretrained. A warmup is followed by cosine decay
    to zero."""
    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """SGD momentum. lasgd splits it into local and outer momentum, and prints the result."""
    weight_decay: Annotated[float, Field(ge=0)] = 5e-4
    """Weight decay of SGD."""
    decay_biases: bool = True
    """Apply weight decay to biases and normalization parameters too. Disable with
    --decay-biases=false."""
    label_smoothing: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Label smoothing of the cross-entropy loss, from 0 to 1."""
    precision: Literal["fp32", "bf16"] = "fp32"
    """`bf16` enables mixed precision (autocast). The parameters stay in fp32."""
    channels_last: bool = False
    """Use the channels_last memory format, which speeds up convolutions on GPUs."""
    compile: bool = False
    """Compile the model with torch.compile. Compilation can take minutes, which count toward
    --seconds."""
    warmup: Annotated[float, Field(ge=0, lt=1)] = 0.05
    """Learning rate warmup, as a fraction of the training budget."""
    seed: Annotated[int, Field(ge=0, lt=2**32)] = 0
    """Random seed for weight initialization, data order, augmentation and emulated stalls."""

    condition: ConditionField = ClusterSpec()
    """Slowdowns to emulate, joined with `+`: link=20mbit, step=100ms, straggler=last:4x,
    stall=1s@1%. A link takes more options, as in
    link=20mbit,up=2mbit,latency=50ms,loss=1%,buffer=2s,nat+rank=3:up=200kbit."""

    evaluations: Annotated[int, Field(ge=0, le=10_000)] = 10
    """Number of points of the learning curve. The weights are evaluated after the run."""
    checkpoints: Annotated[int, Field(ge=0, le=10_000)] = 10
    """Number of checkpoints, evenly spaced over the budget. 0 disables checkpointing. Ctrl-C saves
    an extra one."""
    checkpoint_every_s: Annotated[float, Field(ge=0, le=1e7)] = 300.0
    """Maximum time between checkpoints in seconds; shorter early in the run. 0 disables timed
    checkpoints."""

    device: Literal["auto", "cpu", "cuda", "mps", "xpu"] = "auto"
    """Training device. `auto` uses GPUs if there are any, a different GPU for each local rank."""
    averages_on: Literal["auto", "device", "host"] = "auto"
    """Where to keep the parameter copies for averaging. `auto` uses the GPU only while it has
    room, and otherwise the host's memory."""
    timeout_s: Timeout = 60.0
    """Timeout for an averaging round, in seconds. The error names the unresponsive ranks."""
    start_timeout_s: Timeout = 120.0
    """Timeout for all ranks to start and rendezvous, in seconds."""

    def explicit_algorithm_settings(self) -> dict[str, Any]:
        """Returns the algorithm-specific settings that the user has set, by name."""
        values = {name: getattr(self, name) for name in _ALGORITHM_SPECIFIC}
        return {name: value for name, value in values.items() if value is not None}

    @property
    def adapts_steps(self) -> bool:
        """Whether `momentum` is split into the optimizer's momentum and an outer momentum."""
        return self.algorithm == "lasgd" and self.outer_momentum is None

    @property
    def budget(self) -> tuple[str, float]:
        """The name and the value of the setting that gives the length of the run."""
        for name in BUDGETS:
            value = getattr(self, name)
            if value is not None:
                return name, value
        if self.data == "digits":
            return "epochs", DIGITS_EPOCHS
        return "epochs", DEFAULT_EPOCHS

    @property
    def world_size(self) -> int:
        """The number of ranks that the run starts with."""
        return self.ranks or DEFAULT_RANKS

    @property
    def replicas(self) -> int:
        """The number of model replicas: one per rank, or one per node with --nodes."""
        return self.nodes or self.world_size

    @property
    def node_size(self) -> int:
        """The number of ranks that train one replica."""
        return self.world_size // self.replicas

    @model_validator(mode="after")
    def _check_single_budget(self) -> TrainSettings:
        if sum(budget is not None for budget in (self.samples, self.epochs, self.seconds)) > 1:
            raise ValueError("give one of --samples, --epochs and --seconds")
        return self

    @field_validator("data")
    @classmethod
    def _expand_home(cls, data: str) -> str:
        return os.path.expanduser(data)


class SimulationSettings(TrainSettings):
    """The settings of `lasgd simulate`: the training settings and the simulated cluster."""

    network: str | None = None
    """Network link of each rank, such as `100mbit,latency=20ms`. Equals link= in --condition."""
    compute: str | None = None
    """Step time, such as `50ms,sigma=0.2+straggler=last:4x`. Equals step= in --condition.
    Default: 100ms."""

    @property
    def simulated_condition(self) -> ClusterSpec:
        """The cluster that --condition, --network and --compute describe together."""
        terms = split_terms(str(self.condition))
        if self.network is not None:
            terms.append(f"link={self.network}")
        if self.compute is not None or self.condition.step_s is None:
            terms.append(f"step={self.compute or '100ms'}")
        return parse_condition("+".join(terms))


_ALGORITHM_SPECIFIC = ("outer_momentum", "staleness_aware", "topology")
"""Settings that only some algorithms have. None stands for the algorithm's default."""

MAY_DIFFER = frozenset(
    {
        "data",
        "ranks",
        "nodes",
        "elastic",
        "max_restarts",
        "workers",
        "timeout_s",
        "start_timeout_s",
        "device",
        "precision",
        "channels_last",
        "averages_on",
        "checkpoint_every_s",
        "compile",
    }
)
"""Settings that may differ between ranks, and may change on resume. `data` may have another path,
but must hold the same images."""


def is_import_path(model: str) -> bool:
    """Returns whether the model is a `package.module:callable`, so that building it runs code."""
    return ":" in model and not is_library_model(model)


def is_library_model(model: str) -> bool:
    """Returns whether the model is from timm, torchvision, or a Hugging Face repo or folder."""
    return model.startswith(("timm:", "torchvision:")) or ("/" in model and ":" not in model)


def option(name: str) -> str:
    """Returns the command-line option of a setting, such as `--batch-size` for `batch_size`."""
    return "--" + name.replace("_", "-")


def resume_options(settings: TrainSettings, out: Path) -> str:
    """Returns the command-line options that resume the run in `out`.

    A model's import path has to be repeated, so that a run folder cannot choose code to execute.
    """
    options = ["--resume", str(out)]
    if is_import_path(settings.model):
        options += ["--model", settings.model]
    return quote_command(options)


def run_name(settings: TrainSettings) -> str:
    """Returns the default name of the run folder, without the timestamp: DATA-MODEL-ALGORITHM.

    A simulation adds `-virtual`.
    """
    data = Path(settings.data).name.split(".")[0]
    model = Path(settings.model.split(":")[-1]).name
    name = f"{data}-{model}-{settings.algorithm}"
    if not isinstance(settings, SimulationSettings):
        return name
    return f"{name}-virtual"


# Presets


IMAGENET: dict[str, Any] = {
    "model": "resnet50",
    "norm": "batch",
    "augmentation": "crop",
    "mirror": True,
    "epochs": 90.0,
    "batch_size": 256,
    "warmup": 5 / 90,
    "momentum": 0.9,
    "weight_decay": 1e-4,
    "decay_biases": False,
    "label_smoothing": 0.1,
    "precision": "bf16",
    "channels_last": True,
}
"""The settings for ResNet-50 on ImageNet. Sources: P. Goyal et al. (2017), arXiv 1706.02677, for
epochs, warm-up, weight decay and the learning rate; T. He et al. (2018), arXiv 1812.01187, for
cosine decay, label smoothing and biases without weight decay."""

BASE_BATCH_SIZE = 256
BASE_LR = 0.1
"""The learning rate for a global batch of up to 256 samples; it scales linearly above that (Goyal
et al.). It is not scaled down for smaller batches, which made short runs less accurate."""

PRESETS = {"imagenet": IMAGENET}
"""Named sets of training settings from the literature, selected with `--preset`."""


MAX_WORKERS = 8
"""The largest number of data loader workers per rank that a preset chooses."""


def resolve_preset(
    name: str, overrides: Mapping[str, Any], environment: Mapping[str, str], joins: bool = False
) -> dict[str, Any]:
    """Returns the settings of a preset, with the learning rate and workers scaled to the ranks.

    The number of ranks comes from torchrun's `environment` or the user's `overrides`. It is unknown
    if the command `joins` an elastic run. Raises ConfigurationError for an unknown preset or a
    missing option.
    """
    if name not in PRESETS:
        raise unknown_name_error("preset", name, PRESETS)
    if "data" not in overrides:
        raise ConfigurationError(f"--preset {name}: specify the dataset with --data DIR")
    if joins and "lr" not in overrides:
        raise ConfigurationError(
            f"--preset {name}: the learning rate depends on the number of ranks, which is unknown "
            "with --join. Give the same --lr on all machines"
        )
    values = PRESETS[name]
    ranks = int(environment.get("WORLD_SIZE") or overrides.get("ranks") or DEFAULT_RANKS)
    global_batch_size = ranks * overrides.get("batch_size", values["batch_size"])
    local_ranks = ranks
    if "WORLD_SIZE" in environment:  # under torchrun, some ranks may be on other machines
        local_ranks = ranks_sharing_cores(environment)
    workers = usable_cores() // local_ranks
    return values | {
        "lr": BASE_LR * max(1.0, global_batch_size / BASE_BATCH_SIZE),
        "workers": max(1, min(MAX_WORKERS, workers)),
    }

"""Assigns command-line options to the sections of `--help`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Group, Parameter

from lasgd.recipe.settings import TrainSettings

COMMON = Group.create_ordered("Common options")
CLUSTER = Group.create_ordered("Simulated cluster")
DATA = Group.create_ordered("Data and model")
OPTIMIZER = Group.create_ordered("Optimizer")
OUTPUT = Group.create_ordered("Checkpoints, evaluation and logging")
HARDWARE = Group.create_ordered("Devices and precision")
ELASTIC = Group.create_ordered("Elastic training and timeouts")
AVERAGING = Group.create_ordered("Averaging")
BASELINES = Group.create_ordered("Options of other algorithms")
EMULATION = Group.create_ordered("Emulation")

_FIELDS_BY_GROUP = (
    (COMMON, "data model pretrained algorithm ranks samples epochs seconds batch_size lr seed"),
    (CLUSTER, "network compute"),
    (DATA, "image_size augmentation mirror workers norm"),
    (OPTIMIZER, "momentum weight_decay decay_biases label_smoothing warmup"),
    (OUTPUT, "evaluations checkpoints checkpoint_every_s"),
    (HARDWARE, "device nodes precision channels_last compile averages_on"),
    (ELASTIC, "elastic max_restarts timeout_s start_timeout_s"),
    (AVERAGING, "wire fragments steps_per_round outer_momentum boost"),
    (
        BASELINES,
        "outer_lr top_k error_decay pull anchor_momentum synchronous_fraction staleness_aware "
        "topology",
    ),
    (EMULATION, "condition"),
)

FLATTEN = Parameter(name="*")
"""Turns each field of a pydantic model into an option of its own."""

_PRESET = (
    "Named set of defaults. `imagenet` is a ResNet-50 recipe (docs/how-to/image-classifier.md)."
)
PresetName = Annotated[str | None, Parameter(group=DATA, help=_PRESET)]
CommonPath = Annotated[Path | None, Parameter(group=COMMON)]


def assign_help_groups(model: type[TrainSettings]) -> None:
    """Annotates the fields of a settings class with their help sections.

    The class does not declare them itself, so that ranks need not import cyclopts.
    """
    for group, names in _FIELDS_BY_GROUP:
        for name in model.model_fields.keys() & names.split():
            field = model.model_fields[name]
            field.metadata = [*field.metadata, Parameter(group=group)]

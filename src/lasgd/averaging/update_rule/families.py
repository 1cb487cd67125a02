"""Sorts optimizers into families, which say how a step depends on the hyperparameters.

An optimizer is recognized by its class, because the keys of its groups say too little: Prodigy has
Adam's `betas`, but estimates its own step size. A user names the family of any other class:

    optimizer.lasgd_family = "adamw"            in code, on the optimizer or on its class
    LASGD_OPTIMIZER_FAMILY=adamw                for all optimizers that have no family
    LASGD_OPTIMIZER_FAMILY=Foo=muon,Bar=adamw   by the name of the class
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Literal, NamedTuple

from lasgd.errors import ConfigurationError, unknown_name_error

if TYPE_CHECKING:  # the command line imports this module before it needs PyTorch
    from torch.optim import Optimizer

VARIABLE = "LASGD_OPTIMIZER_FAMILY"


class Family(NamedTuple):
    """What the update rule knows about an optimizer."""

    name: str
    is_normalized: bool
    """Whether the length of a step barely depends on the size of the gradient."""
    momentum: Literal["sum", "average", "none"]
    """Whether the momentum sums gradients, which lengthens the steps, or averages them. With
    "none", the rule changes no hyperparameter."""
    decouples_decay: bool
    """Whether a step multiplies the weights by 1 - lr * weight_decay, unless a group says so."""
    keys: tuple[str, ...] = ()
    """Each group must have one of these keys, if there are any."""


SGD = Family("sgd", False, "sum", decouples_decay=False, keys=("momentum", "betas"))
SGDW = SGD._replace(name="sgdw", decouples_decay=True)
RMSPROP = Family("rmsprop", True, "sum", decouples_decay=False)
ADAM = Family("adam", True, "average", decouples_decay=False, keys=("betas",))
ADAMW = ADAM._replace(name="adamw", decouples_decay=True)
ADAFACTOR = ADAMW._replace(name="adafactor", keys=())
LAMB = ADAMW._replace(name="lamb")
LION = ADAMW._replace(name="lion")
MUON = ADAMW._replace(name="muon", keys=("momentum", "betas"))
UNCHANGED = Family("unchanged", False, "none", decouples_decay=False)
"""The optimizer steps with the user's values, and its parameters get no outer momentum."""
SCHEDULE_FREE = UNCHANGED._replace(name="schedule_free", keys=("k",))
"""Like UNCHANGED, but corrections also reach its state (averaging/optimizer/schedule_free.py)."""


_CLASS_NAMES = {
    SGD: {
        "torch": "SGD",
        "apex": "FusedSGD",
        "bitsandbytes": "SGD SGD8bit SGD32bit",
        "timm": "SGDP",
    },
    SGDW: {"timm": "SGDW"},
    RMSPROP: {"torch": "RMSprop Adagrad"},
    ADAM: {
        "torch": "Adam SparseAdam NAdam RAdam",
        "apex": "FusedAdam",
        "deepspeed": "FusedAdam DeepSpeedCPUAdam",
        "timm": "NAdamLegacy",
        "torchao": "Adam4bit Adam8bit AdamFp8",
    },
    ADAMW: {
        "torch": "AdamW",
        # The classes that bitsandbytes calls Adam decouple the weight decay too.
        "bitsandbytes": (
            "Adam Adam8bit Adam32bit PagedAdam PagedAdam8bit PagedAdam32bit AdamW AdamW8bit "
            "AdamW32bit PagedAdamW PagedAdamW8bit PagedAdamW32bit"
        ),
        "timm": "AdamWLegacy NAdamW RAdamLegacy AdamP",
        "torchao": "AdamW4bit AdamW8bit AdamWFp8 _AdamW",
    },
    ADAFACTOR: {"timm": "Adafactor", "transformers": "Adafactor"},
    LAMB: {
        "apex": "FusedLAMB",
        "bitsandbytes": "LAMB LAMB8bit LAMB32bit",
        "deepspeed": "FusedLamb",
        "timm": "Lamb",
    },
    LION: {
        "bitsandbytes": "Lion Lion8bit Lion32bit PagedLion PagedLion8bit PagedLion32bit",
        "deepspeed": "FusedLion DeepSpeedCPULion",
        "lion_pytorch": "Lion",
        "timm": "Lion",
    },
    MUON: {
        "torch": "Muon",
        "deepspeed": "SingleDeviceMuon SingleDeviceMuonWithAuxAdam",
        "timm": "Muon",
    },
    SCHEDULE_FREE: {"schedulefree": "AdamWScheduleFree RAdamScheduleFree SGDScheduleFree"},
    # The steps of these classes are not proportional to `lr`, or it scales two unlike updates.
    UNCHANGED: {
        "torch": "Adafactor",
        "prodigyopt": "Prodigy",
        "ultralytics": "MuSGD",
    },
}
FAMILIES = {family.name: family for family in _CLASS_NAMES}
CLASSES = {
    f"{package}.{name}": family
    for family, packages in _CLASS_NAMES.items()
    for package, names in packages.items()
    for name in names.split()
}
"""The family of each class, by its `class_name`, so that no optional package is imported."""


def class_name(kind: type) -> str:
    """Returns "package.Class", without the modules in between, which change between releases."""
    package = kind.__module__.partition(".")[0]
    return f"{package}.{kind.__qualname__}"


def find_family(optimizer: Optimizer) -> Family | None:
    """Returns the family that the user has named, or that of the class or its nearest base.

    Raises ConfigurationError if a named family does not exist, or does not fit the groups.

    >>> import torch
    >>> weights = [torch.zeros(1)]
    >>> find_family(torch.optim.AdamW(weights)).name, find_family(torch.optim.Rprop(weights))
    ('adamw', None)
    """
    by_variable = read_variable()
    family = by_variable.get(type(optimizer).__name__)
    if family is None and hasattr(optimizer, "lasgd_family"):
        family = _family_named(optimizer.lasgd_family, "lasgd_family")  # pyright: ignore
    if family is None:
        of_class = _family_of_class(optimizer)
        # A subclass may have other groups than its base, and then has no family.
        if of_class is not None and not _find_misfit(optimizer, of_class):
            # Schedule-free optimizers keep their values anyway, and need their family.
            is_switched_off = by_variable.get("") is UNCHANGED and of_class is not SCHEDULE_FREE
            return UNCHANGED if is_switched_off else of_class
        family = by_variable.get("")
    if family is not None and (misfit := _find_misfit(optimizer, family)):
        raise ConfigurationError(
            f"the optimizer family {family.name!r} does not fit {type(optimizer).__name__}, whose "
            f"{misfit}. Name another family, or 'unchanged' (docs/how-to/optimizers.md)"
        )
    return family


def family_of(optimizer: Optimizer) -> Family:
    """Like `find_family`, but an optimizer without a family is left unchanged."""
    return find_family(optimizer) or UNCHANGED


def read_variable() -> dict[str, Family]:
    """Returns the families in the environment by class name, which is "" for the default.

    Raises ConfigurationError if one of them does not exist.
    """
    families = {}
    for entry in filter(None, os.environ.get(VARIABLE, "").split(",")):
        kind, _, name = entry.rpartition("=")
        families[kind.strip()] = _family_named(name.strip(), VARIABLE)
    return families


def describe_missing(optimizer: Optimizer) -> str:
    """Tells the user how to name the family of an optimizer that has none."""
    kind = type(optimizer).__name__
    return (
        f"lasgd does not know the family of the optimizer {kind}. Name it with {VARIABLE}="
        f'{kind}=FAMILY or with optimizer.lasgd_family = "FAMILY", where FAMILY is one of '
        f"{', '.join(FAMILIES)} (docs/how-to/optimizers.md)"
    )


def _family_named(name: object, source: str) -> Family:
    if not isinstance(name, str) or name.lower() not in FAMILIES:
        raise unknown_name_error(f"optimizer family ({source})", name, FAMILIES)
    return FAMILIES[name.lower()]


def _family_of_class(optimizer: Optimizer) -> Family | None:
    names = map(class_name, type(optimizer).__mro__)
    family = next((CLASSES[name] for name in names if name in CLASSES), None)
    if family is ADAM and getattr(optimizer, "adam_w_mode", False):  # apex and DeepSpeed
        return ADAMW
    if family is ADAFACTOR and optimizer.defaults.get("relative_step"):  # it ignores `lr`
        return UNCHANGED
    return family


def _find_misfit(optimizer: Optimizer, family: Family) -> str:
    """Describes a group that lacks a key which the `family` needs, or returns ""."""
    if family is UNCHANGED:
        return ""
    for index, group in enumerate(optimizer.param_groups):
        # bitsandbytes keeps the momentum of SGD in `betas`, whose second value is then 0.
        if family.momentum == "sum" and "momentum" not in group and group.get("betas", (0, 0))[1]:
            return f"parameter group {index} has the 'betas' of Adam"
        for keys in filter(None, (("lr",), family.keys)):
            if all(group.get(key) is None for key in keys):
                return f"parameter group {index} has no {' or '.join(map(repr, keys))}"
    return ""

"""Says by which rule of outer_momentum.py an optimizer's hyperparameters are adapted.

An optimizer is recognized by its class. The keys of its groups say too little: Prodigy has Adam's
`betas`, but estimates its own step size, and Adam's rule harms it. A class gets a rule only if a
measurement shows that the rule helps it (benchmarks/accuracy/optimizer_classes.py).
"""

from __future__ import annotations

import enum
import inspect
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # the command line imports this module before it needs PyTorch
    from torch.optim import Optimizer


class Rule(enum.Enum):
    """How local hyperparameters and outer momentum are derived from the user's hyperparameters."""

    SGD = enum.auto()
    ADAM = enum.auto()
    MUON = enum.auto()
    RMSPROP = enum.auto()
    ADAGRAD = enum.auto()
    UNCHANGED = enum.auto()
    """The optimizer steps with the user's values, and its parameters get no outer momentum."""

    @property
    def is_normalized(self) -> bool:
        """Whether the optimizer has momentum, and a step size that barely depends on gradients."""
        return self in (Rule.ADAM, Rule.MUON)

    @property
    def is_adaptive(self) -> bool:
        """Whether the optimizer is known to divide the gradient by its past magnitudes."""
        return self not in (Rule.SGD, Rule.UNCHANGED)


RULES = {
    "torch.SGD": Rule.SGD,
    "torch.Adam": Rule.ADAM,
    "torch.AdamW": Rule.ADAM,
    "torch.SparseAdam": Rule.ADAM,
    "torch.Muon": Rule.MUON,
    "torch.RMSprop": Rule.RMSPROP,
    "torch.Adagrad": Rule.ADAGRAD,
    "bitsandbytes.AdamW8bit": Rule.ADAM,
    # The same update. Transformers creates the first of these with an argument for 8 bits.
    "bitsandbytes.AdamW": Rule.ADAM,
    "bitsandbytes.PagedAdamW8bit": Rule.ADAM,
}
"""The rule of each class, by its `class_name`, so that no optional package is imported."""

Hyperparameters = Mapping[str, Any]
"""One entry of an optimizer's `param_groups`, or a mapping with the same hyperparameter keys."""

GroupWithRule = tuple[Hyperparameters, Rule]


def rule_of(optimizer: Optimizer) -> Rule:
    """Returns the rule of an optimizer's class, or of a base class whose `step` it inherits.

    >>> import torch
    >>> weights = [torch.zeros(1)]
    >>> rule_of(torch.optim.AdamW(weights)).name, rule_of(torch.optim.Rprop(weights)).name
    ('ADAM', 'UNCHANGED')
    """
    kind = type(optimizer)
    for base in kind.__mro__:
        rule = RULES.get(class_name(base))
        if rule is None:
            continue
        # PyTorch stores a wrapper of `step` in a class when it is first instantiated, so a class
        # can have a `step` of its own without overriding it.
        if base is kind or inspect.unwrap(kind.step) is inspect.unwrap(base.step):
            return rule
    return Rule.UNCHANGED


def class_name(kind: type) -> str:
    """Returns "package.Class", without the modules in between, which change between releases."""
    package = kind.__module__.partition(".")[0]
    return f"{package}.{kind.__qualname__}"


def groups_with_rules(optimizers: Iterable[Optimizer]) -> list[GroupWithRule]:
    """Returns the parameter groups of all optimizers, each with the rule of its optimizer."""
    return [(group, rule_of(each)) for each in optimizers for group in each.param_groups]

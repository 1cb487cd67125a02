"""Converts the hyperparameters of synchronous training into local ones and outer momentum.

The user's hyperparameters suit one optimizer that follows the mean gradient of n ranks, as in
DistributedDataParallel. With `lasgd`, each rank's optimizer follows its own gradient, and the mean
of the replicas has outer momentum beta. To get the same overall effect, each local optimizer steps
with these values:

    SGD                  momentum       1 - (1 - momentum) / (1 - beta)
    SGD with a boost     momentum       1 - 2 (1 - momentum) / (1 - beta), which is usually 0
    Adam, Muon           beta1          at most 0.5; Muon's momentum at most 0.85
                         lr             lr n^(3/8) (1 - beta)
                         weight decay   weight decay / n^(3/8), if it is decoupled from the gradient
    RMSprop              lr             lr n^(3/8)
    Adagrad              lr             lr n^(1/2)
    embedding tables     lr             n^(1/4) times the above, unless the optimizer is SGD

If the ranks differ in speed, n is their effective number (weighting.py).

`RULES` says which optimizer class has which of these rules. Any other optimizer is left unchanged.
An optimizer is recognized by its class, because the keys of its groups say too little: Prodigy has
Adam's `betas`, but estimates its own step size, and Adam's rule harms it. A class gets a rule only
if a measurement shows that the rule helps it (benchmarks/accuracy/optimizer_classes.py).

SGD: momentum m amplifies a gradient by 1 / (1 - m). Local and outer momentum together amplify it as
much as the user's momentum alone. If a schedule lowers the user's momentum below beta, the local
optimizers get no momentum and a lower learning rate. An optimizer without momentum is left
unchanged.

SGD with a boost: the boost (an extra whitened step of the mean) replaces a local momentum of 0.5,
which would drive the ranks twice as far apart and delay their response to a boost. Sparse rounds
have no boost, so fewer than five ranks get that momentum back meanwhile.

Adam divides by the RMS of the gradient, so its step size barely depends on gradient noise. That
noise mostly cancels in the mean gradient of n ranks, but each rank divides by its own full noise.
The mean of the local steps is therefore up to n^(1/2) times shorter than a synchronous step, and a
higher learning rate compensates. The exponent 3/8 is a little lower because gradients are not pure
noise and larger steps drive the ranks apart. The factor 1 - beta cancels the amplification by outer
momentum. Source of the square-root rule: S. Malladi, K. Lyu, A. Panigrahi, S. Arora, "On the SDEs
and Scaling Rules for Adaptive Gradient Algorithms" (2022), arXiv 2205.10287. Muon normalizes its
steps too, but keeps more of its momentum, because orthogonalizing a noisier gradient loses most of
the signal. A parameter that gets a gradient in only some steps needs a still higher learning rate
(`sparse_lr_scale`).

In sparse rounds the ranks drift apart for much longer, and a learning rate that suits n ranks can
be unstable on one rank. With Adam, the gain of the mean is then raised to n + 1, at most 5, and
local steps are shortened by the same factor (`extra_sparse_gain`). Muon does not benefit from that.
Beyond four ranks, neither the gain nor the factor n^(3/8) grows further (`many_ranks_lr_scale`).

Adagrad divides by the root of the sum of all squared gradients. A rank's sum has 1 / n of the
terms, and its step counts 1 / n in the mean, so the square-root rule holds once a sum has many
terms.

An embedding row that few batches touch is different. Its gradient is normalized mostly by itself,
so it takes a full step under DDP and needs the factor n here. A table has both frequent and rare
rows, and gets a factor in between.

Each parameter group has its own beta. Local steps must not be shorter than the user's if the
parameters have 16 bits, because more of the steps would round to zero. Such a group's beta is at
most 1 - n^(-3/8), or 0 with SGD. Adam with a beta1 of 0.5 or less, as in a GAN, keeps all of its
momentum local and has a beta of 0.
"""

from __future__ import annotations

import enum
import inspect
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

from lasgd.common.errors import ConfigurationError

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


MAX_LOCAL_MOMENTUM = 0.5
"""The maximum momentum of local optimizers. More drives the ranks apart; less requires more outer
momentum."""

MAX_LOCAL_MUON_MOMENTUM = 0.85
"""The maximum local momentum of Muon. Together with an outer momentum of 0.65, it spans as many
steps as Muon's usual 0.95."""

MAX_OUTER_MOMENTUM_WITH_ADAM = 0.65
"""The maximum default outer momentum when the local optimizer is Adam or a variant of it."""

ADAM_LR_EXPONENT = 3 / 8
"""With n ranks, the learning rate of Adam-like optimizers is multiplied by n to this power. The
ablation in docs/design/ablation.md compares it with 0, 1/4 and 1/2."""

RARE_ROWS_LR_EXPONENT = 1 / 4
"""The learning rate of a table whose rows few batches touch is additionally multiplied by n to this
power."""

MAX_SPARSE_GAIN = 5.0
"""`extra_sparse_gain` raises the gain of sparse rounds to at most this. A higher gain overshoots in
the directions in which all ranks have converged."""

MIN_FRAGMENTS = 4
"""The minimum fragment count with outer momentum. With fewer, a cycle takes one to three local
steps, momentum is reapplied before any gradient has responded to it, and runs diverge even at small
learning rates (docs/explanation/theory.md)."""

MIN_RANKS_FOR_BOOST = 5
"""The world size from which `boost="auto"` enables the boost."""

DEFAULT_BOOST = 3.0
REFERENCE_MOMENTUM = 0.8
"""The strength that `boost="auto"` uses, and the outer momentum above which it is reduced."""

_LOW_PRECISION_KEY = "lasgd_low_precision"

BoostStrength = float | Literal["auto"]
"""The strength of the boost (kappa in boost_preconditioner.py), or "auto" to choose it from the
world size."""


def default_outer_momentum(
    groups: Iterable[GroupWithRule], ranks: int, fragments: int | Literal["auto"]
) -> float:
    """Returns the largest outer momentum that suits one of these parameter groups.

    The result is 0 if no group has enough momentum to split, with fewer than MIN_FRAGMENTS
    fragments, or with one rank.

    >>> default_outer_momentum([({"momentum": 0.9}, Rule.SGD)], ranks=4, fragments="auto")
    0.8
    >>> default_outer_momentum([({"betas": (0.9, 0.999)}, Rule.ADAM)], ranks=4, fragments="auto")
    0.65
    """
    if ranks == 1 or (fragments != "auto" and fragments < MIN_FRAGMENTS):
        return 0.0
    return max((max_outer_momentum(group, rule, ranks) for group, rule in groups), default=0.0)


def default_outer_settings(
    groups: Sequence[GroupWithRule],
    ranks: int,
    fragments: int | Literal["auto"],
    given: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Returns `outer_momentum` and `boost` for the `groups_with_rules` of some optimizers.

    Values in `given` take precedence. The boost is off for Adam-like optimizers, which already
    normalize their steps, and if the outer momentum is low or set by the user.

    >>> default_outer_settings([({"momentum": 0.9}, Rule.SGD)], ranks=16, fragments="auto")
    {'outer_momentum': 0.8, 'boost': 'auto'}
    """
    given = given or {}
    by_group = [default_outer_momentum([group], ranks, fragments) for group in groups]
    lowest = min(by_group, default=0.0)
    is_sgd = all(_sgd_momentum(group, rule) for group, rule in groups)
    if is_sgd and lowest >= MAX_LOCAL_MOMENTUM and "outer_momentum" not in given:
        return {"outer_momentum": lowest, "boost": "auto", **given}
    return {"outer_momentum": max(by_group, default=0.0), "boost": 0.0, **given}


def split_sgd_momentum(
    momentum: float, ranks: int, fragments: int | Literal["auto"], given: Mapping[str, Any]
) -> tuple[float, dict[str, Any]]:
    """Returns the local momentum and the `default_outer_settings` for SGD with this momentum.

    >>> split_sgd_momentum(0.9, ranks=4, fragments="auto", given={})
    (0.5, {'outer_momentum': 0.8, 'boost': 'auto'})
    """
    # The split does not depend on the learning rate.
    group = {"lr": 1.0, "momentum": momentum}
    outer = default_outer_settings([(group, Rule.SGD)], ranks, fragments, given)
    overrides = local_hyperparameters(
        group, Rule.SGD, ranks, outer["outer_momentum"], is_decoupled=False, boost=outer["boost"]
    )
    return overrides.get("momentum", momentum), outer


def boost_strength(requested: BoostStrength, ranks: float, outer_momentum: float) -> float:
    """Returns the strength of the boost, and chooses it if `requested` is "auto".

    >>> boost_strength("auto", 4, 0.8)
    0.0
    >>> boost_strength("auto", 16, 0.8), boost_strength("auto", 16, 0.9)
    (3.0, 1.5)
    """
    if requested != "auto":
        return requested
    if ranks < MIN_RANKS_FOR_BOOST or not outer_momentum:
        return 0.0
    # Outer momentum amplifies the boost too, so more of it needs a weaker boost.
    damping = (1 - outer_momentum) / (1 - REFERENCE_MOMENTUM)
    return round(DEFAULT_BOOST * min(1.0, damping), 9)


def max_outer_momentum(group: Hyperparameters, rule: Rule, ranks: float) -> float:
    """Returns the largest default outer momentum for the parameters of one group."""
    # Outer momentum shortens the local steps, and short steps round to zero in 16 bits.
    is_low_precision = has_low_precision(group)
    if rule.is_normalized:
        momentum = group["betas"][0] if rule is Rule.ADAM else group["momentum"]
        outer_momentum = min(momentum, MAX_OUTER_MOMENTUM_WITH_ADAM)
        if momentum <= MAX_LOCAL_MOMENTUM:
            # Adversarial training chooses so little momentum because it cannot bear more delay.
            return 0.0
        if is_low_precision:
            return min(outer_momentum, round(1 - ranks**-ADAM_LR_EXPONENT, 9))
        return outer_momentum

    if is_low_precision:
        return 0.0
    momentum = _sgd_momentum(group, rule)
    local_momentum = min(momentum, MAX_LOCAL_MOMENTUM)
    return round(1 - (1 - momentum) / (1 - local_momentum), 9)


def extra_sparse_gain(ranks: float, outer_momentum: float) -> float:
    """Returns the factor by which sparse rounds raise their gain and lower Adam's learning rate.

    >>> [round(extra_sparse_gain(ranks, 0.65), 2) for ranks in (1, 2, 4, 16)]
    [1.0, 1.05, 1.75, 1.75]
    """
    gain = min(ranks + 1, MAX_SPARSE_GAIN)
    return max(1.0, gain * (1 - outer_momentum))


def many_ranks_lr_scale(ranks: float) -> float:
    """Returns the factor by which Adam's local steps are shorter still in sparse rounds.

    >>> [round(many_ranks_lr_scale(n) * n**ADAM_LR_EXPONENT, 2) for n in (2, 4, 16, 64)]
    [1.3, 1.68, 1.68, 1.68]
    """
    max_ranks = MAX_SPARSE_GAIN - 1  # from which on the gain no longer grows
    return min(1.0, max_ranks / ranks) ** ADAM_LR_EXPONENT


def with_precisions(
    groups: Sequence[GroupWithRule], low_precision: Sequence[bool]
) -> list[GroupWithRule]:
    """Returns copies of `groups` for which `has_low_precision` returns the given values.

    All ranks need the same outer momentum, even if their parameters have different dtypes. Groups
    without a value are unchanged.
    """
    pairs = zip(groups, low_precision, strict=False)
    marked = [({**group, _LOW_PRECISION_KEY: is_low}, rule) for (group, rule), is_low in pairs]
    return [*marked, *groups[len(marked) :]]


def has_low_precision(group: Hyperparameters) -> bool:
    """Returns whether most of a group's trainable elements have fewer than 32 bits."""
    if _LOW_PRECISION_KEY in group:
        return group[_LOW_PRECISION_KEY]
    parameters = group.get("params", ())
    # Some loops set requires_grad only for the duration of each backward pass.
    trainable = [p for p in parameters if p.requires_grad] or parameters
    elements = sum(p.numel() for p in trainable)
    low_precision_elements = sum(p.numel() for p in trainable if p.element_size() < 4)
    return 2 * low_precision_elements > elements


def rare_row_hyperparameters(local: Hyperparameters, ranks: float) -> dict[str, Any]:
    """Adapts an adaptive optimizer's `local` values to a table whose rows are rarely used."""
    scale = ranks**RARE_ROWS_LR_EXPONENT
    values = {**local, "lr": local["lr"] * scale}
    if "weight_decay" in local:  # only decoupled weight decay is overridden
        values["weight_decay"] = local["weight_decay"] / scale
    return values


def sparse_lr_scale(probability: float, ranks: float) -> float:
    """Returns the extra learning rate factor of a parameter that batches use with `probability`.

    DDP takes a full normalized step if any rank has a gradient, but the mean of the replicas moves
    by k / n of a step if k ranks have one. With n / k to compensate, and k^(3/8) in place of
    n^(3/8), the factor is (n / k)^(5/8).

    >>> sparse_lr_scale(1.0, 4), round(sparse_lr_scale(1e-6, 4) * 4**ADAM_LR_EXPONENT, 3)
    (1.0, 4.0)
    """
    return ((1 - (1 - probability) ** ranks) / probability) ** (1 - ADAM_LR_EXPONENT)


def sparse_hyperparameters(
    group: Hyperparameters, local: Hyperparameters, scale: float
) -> dict[str, Any]:
    """Returns the `local` values of `group` for a parameter whose `sparse_lr_scale` is `scale`.

    If k of n ranks have a gradient for the parameter, one local step stands for n / k steps of DDP.
    So beta1^(n/k) keeps the time span of the first moment.
    """
    values = {**local, "lr": local["lr"] * scale}
    if "betas" in local:
        beta1 = group["betas"][0] ** (scale ** (1 / (1 - ADAM_LR_EXPONENT)))
        values["betas"] = (max(beta1, local["betas"][0]), *local["betas"][1:])
    return values


def _sgd_momentum(group: Hyperparameters, rule: Rule) -> float:
    """Returns a group's SGD momentum, or 0 for other optimizers."""
    # Other optimizers, such as Muon, have a "momentum" too, but it does not amplify the steps.
    return group["momentum"] if rule is Rule.SGD else 0.0


def check_momentum(groups: Sequence[GroupWithRule], outer_momentum: float) -> None:
    """Raises ConfigurationError if `outer_momentum` exceeds the SGD momentum it is taken from."""
    if outer_momentum and any(rule is Rule.UNCHANGED for _, rule in groups):
        raise ConfigurationError(
            f"outer_momentum {outer_momentum:g} is taken from the momentum of the optimizer, but "
            "lasgd has no rule for this optimizer's class. Omit outer_momentum, or attach with "
            "adapt_steps=False, so that the two momenta multiply"
        )
    momenta = [_sgd_momentum(group, rule) for group, rule in groups if not rule.is_normalized]
    min_momentum = min(momenta, default=1.0)
    if outer_momentum > min_momentum:
        raise ConfigurationError(
            f"outer_momentum {outer_momentum:g} is taken from the momentum of the optimizer, which "
            f"is only {min_momentum:g}. Lower outer_momentum, or attach with adapt_steps=False, so "
            "that the two momenta multiply"
        )


def local_hyperparameters(
    group: Hyperparameters,
    rule: Rule,
    ranks: float,
    outer_momentum: float,
    is_decoupled: bool,
    boost: BoostStrength = 0.0,
) -> dict[str, Any]:
    """Returns the hyperparameters that override those of `group` during a local step.

    `is_decoupled` means that weight decay is applied separately from the gradient, as in AdamW.
    """
    if rule.is_normalized:
        lr_scale = ranks**ADAM_LR_EXPONENT
        overrides = {"lr": group["lr"] * (lr_scale * (1 - outer_momentum))}
        if rule is Rule.ADAM:
            overrides["betas"] = (min(group["betas"][0], MAX_LOCAL_MOMENTUM), *group["betas"][1:])
        elif outer_momentum:
            overrides["momentum"] = min(group["momentum"], MAX_LOCAL_MUON_MOMENTUM)
        if is_decoupled and "weight_decay" in group:
            overrides["weight_decay"] = group["weight_decay"] / lr_scale
        return overrides
    if rule is Rule.ADAGRAD:
        return {"lr": group["lr"] * ranks**0.5}
    if rule is Rule.RMSPROP:
        return {"lr": group["lr"] * ranks**ADAM_LR_EXPONENT}

    momentum = _sgd_momentum(group, rule)
    if not outer_momentum or not momentum:
        return {}
    if boost_strength(boost, ranks, outer_momentum):
        # The boost takes the place of this much momentum.
        momentum = round(1 - (1 - momentum) / (1 - MAX_LOCAL_MOMENTUM), 9)
    if momentum < outer_momentum:
        # A schedule has lowered the momentum since the outer momentum was chosen.
        return {"momentum": 0.0, "lr": group["lr"] * (1 - outer_momentum) / (1 - momentum)}
    return {"momentum": round(1 - (1 - momentum) / (1 - outer_momentum), 9)}

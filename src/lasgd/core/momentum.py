"""What each rank's optimizer does otherwise than its user asks, so that all ranks together do what the user asks.

A user's hyperparameters suit one optimizer that steps along the mean gradient of n ranks, as with
DistributedDataParallel. With `lasgd` every rank has an optimizer of its own, which steps along its own gradient, and
the mean of the replicas has a momentum beta. So an optimizer takes each step with other numbers than the user's:

    SGD                  momentum       1 - (1 - momentum) / (1 - beta)
    SGD with a boost     momentum       0
                         lr             lr (1 - beta) / (2 (1 - momentum)), which is lr for the usual beta
    Adam and its kin     beta1          at most 0.5
                         lr             lr n^(3/8) (1 - beta)
                         weight decay   weight decay / n^(3/8), if it is decoupled from the gradient

SGD: momentum m carries a gradient 1 / (1 - m) times as far. The optimizers' and the mean's together carry it as far as
the user's alone. If a schedule lowers the user's momentum below the mean's, the optimizers have none, and a lower
learning rate. An optimizer without any momentum is left alone.

SGD with many ranks: the boost of the mean (boost.py) takes the place of the optimizers' momentum, which would drive the
ranks twice as far apart, and make them answer a boost too late.

Adam: it divides by the root of the mean squared gradient, so its steps are about equally long however noisy gradients
are. The noise of n ranks mostly cancels out in their mean gradient, but each rank divides by all of its own noise. So
the mean of the ranks' steps is up to n^(1/2) times shorter than a step along the mean gradient, and longer steps make
up for that. n^(3/8) is a little less, because gradients are not all noise, and because longer steps drive the ranks
apart. The factor 1 - beta is there because the mean's momentum carries each step 1 / (1 - beta) times as far. Source
of the root: S. Malladi, K. Lyu, A. Panigrahi, S. Arora, "On the SDEs and Scaling Rules for Adaptive Gradient
Algorithms" (2022), arXiv 2205.10287.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal

from lasgd.errors import ConfigurationError

MAX_LOCAL_MOMENTUM = 0.5
"""The most momentum that the optimizers keep. With more the ranks drift apart; with less the mean remembers longer."""

MAX_OUTER_MOMENTUM_WITH_ADAM = 0.65
"""The most momentum of the mean beside an optimizer like Adam."""

ADAM_LR_EXPONENT = 3 / 8
"""Steps of n ranks with an optimizer like Adam are n to this power times as long as the user asks."""

MIN_FRAGMENTS = 4
"""The minimum number of fragments when the mean has momentum. With fewer, a cycle takes one to three local steps. Then
momentum comes back before any gradient has answered it, and runs diverge even at small learning rates (docs/explanation/theory.md).
"""

MIN_RANKS_FOR_BOOST = 5
"""From so many ranks on, `boost="auto"` boosts the mean. Fewer ranks lose nothing to synchronous SGD without it."""

BOOST = 3.0
"""The strength of that boost beside a momentum of the mean of up to 0.8 (docs/experiments.md)."""

BoostStrength = float | Literal["auto"]
"""How strong the boost shall be: kappa of boost.py, or "auto" for what suits the number of ranks."""

Hyperparameters = Mapping[str, Any]
"""One of an optimizer's `param_groups`, or what matters of it."""


def default_outer_momentum(groups: Iterable[Hyperparameters], ranks: int, fragments: int | Literal["auto"]) -> float:
    """Returns the momentum beta of the mean that suits these optimizers and so many ranks and fragments.

    It is 0 if an optimizer has no momentum to give away, if there are fewer than MIN_FRAGMENTS, or a single rank.

    >>> default_outer_momentum([{"momentum": 0.9, "dampening": 0}], ranks=4, fragments="auto")
    0.8
    >>> default_outer_momentum([{"betas": (0.9, 0.999)}], ranks=4, fragments="auto")
    0.65
    """
    if ranks == 1 or (fragments != "auto" and fragments < MIN_FRAGMENTS):
        return 0.0
    return min(map(_to_give_away, groups), default=0.0)


def default_outer_settings(
    groups: Sequence[Hyperparameters],
    ranks: int,
    fragments: int | Literal["auto"],
    given: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Returns the settings of `lasgd` that suit these optimizers, as far as the user has not `given` them.

    Adam and its kin even out their steps themselves, and get no boost. Neither does a mean with little momentum, or
    with one that the user has chosen.

    >>> default_outer_settings([{"momentum": 0.9, "dampening": 0}], ranks=16, fragments="auto")
    {'outer_momentum': 0.8, 'boost': 'auto'}
    """
    given, of_mean = given or {}, default_outer_momentum(groups, ranks, fragments)
    suits = of_mean >= MAX_LOCAL_MOMENTUM and all(map(_of_sgd, groups)) and "outer_momentum" not in given
    return {"outer_momentum": of_mean, "boost": "auto" if suits else 0.0, **given}


def boost_strength(asked: BoostStrength, ranks: int, of_mean: float) -> float:
    """Returns the strength of the boost for so many ranks. More momentum makes movements longer, so it needs less.

    >>> boost_strength("auto", 4, 0.8), boost_strength("auto", 16, 0.8), boost_strength("auto", 16, 0.9)
    (0.0, 3.0, 1.5)
    """
    if asked != "auto":
        return asked
    return round(BOOST * min(1.0, (1 - of_mean) / (1 - 0.8)), 9) if ranks >= MIN_RANKS_FOR_BOOST and of_mean else 0.0


def _to_give_away(group: Hyperparameters) -> float:
    if "betas" in group:
        return min(group["betas"][0], MAX_OUTER_MOMENTUM_WITH_ADAM)
    momentum = _of_sgd(group)
    return round(1 - (1 - momentum) / (1 - min(momentum, MAX_LOCAL_MOMENTUM)), 9)


def _of_sgd(group: Hyperparameters) -> float:
    """The momentum that adds gradients up, as SGD's does; 0 for others, such as Muon's, which lengthens no step."""
    return group["momentum"] if "dampening" in group else 0.0


def check_momentum(groups: Iterable[Hyperparameters], of_mean: float) -> None:
    """Raises ConfigurationError if the user has chosen an `of_mean` that an optimizer's momentum cannot cover."""
    least = min((_of_sgd(group) for group in groups if "betas" not in group), default=1.0)
    if of_mean > least:
        raise ConfigurationError(
            f"outer_momentum {of_mean:g} is taken from the momentum of the optimizer, which is only {least:g}. Lower "
            "outer_momentum, or attach with adapt_steps=False, so that the two multiply"
        )


def local_hyperparameters(
    group: Hyperparameters, ranks: int, of_mean: float, is_decoupled: bool, boost: BoostStrength = 0.0
) -> dict[str, Any]:
    """What differs in `group` while one of `ranks` optimizers steps, beside a momentum `of_mean` of their mean.

    `is_decoupled`: weight decay is not a part of the gradient.
    """
    if "betas" in group:
        beta1, *others = group["betas"]
        longer = ranks**ADAM_LR_EXPONENT
        changed = {"betas": (min(beta1, MAX_LOCAL_MOMENTUM), *others), "lr": group["lr"] * (longer * (1 - of_mean))}
        if is_decoupled and "weight_decay" in group:
            changed["weight_decay"] = group["weight_decay"] / longer
        return changed
    if of_mean and (momentum := _of_sgd(group)):
        if boost_strength(boost, ranks, of_mean):
            return {
                "momentum": 0.0,
                "lr": group["lr"] * round((1 - MAX_LOCAL_MOMENTUM) * (1 - of_mean) / (1 - momentum), 9),
            }
        if momentum < of_mean:  # a schedule has lowered it since the mean's was chosen
            return {"momentum": 0.0, "lr": group["lr"] * (1 - of_mean) / (1 - momentum)}
        return {"momentum": round(1 - (1 - momentum) / (1 - of_mean), 9)}
    return {}

"""The update rule: everything that makes `lasgd` learn differently from plain averaging.

The user's hyperparameters suit one optimizer that follows the mean gradient of n ranks. Here each
rank's optimizer follows its own gradient, whose noise drives the replicas apart. So the ranks take
shorter steps, and outer momentum beta amplifies the mean of those steps, which has little noise.
`derive_update` does the following:

1. beta is 1 - 1 / sqrt(2 n), or more if SGD's own momentum lasts longer than that.
2. The local momentum is short, because two long momenta in series oscillate.
3. The local learning rate is such that the mean has the user's effective rate, which for SGD is
   lr / (1 - momentum). Normalized or clipped steps get a further factor of n^(3/8).
4. The local weight decay is such that the mean decays as under the user's optimizer.

While the learning rate falls faster than beta decays, `max_outer_momentum` takes the place of beta.

Sparse rounds multiply each update of the mean by the gain 1 / (1 - beta), in place of momentum.
That gain is n, and at most 4.

The constants were chosen on the development tasks of benchmarks/census. Each has rows in the
ablation (docs/results/ablation.md), whose names are given in quotes below.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from lasgd.averaging.update_rule.families import LAMB, LION, MUON, Family

DRIFT = 0.5
"""The value of n (1 - beta)^2. The variance of a replica's distance from the mean, relative to the
noise of DDP, is proportional to it. A lower value delays every update ("outer momentum")."""

MAX_LOCAL_MOMENTUM = 0.5
"""The limit of Adam's beta1 ("local momentum"). An Adam that has no more than this gets no outer
momentum, because adversarial training cannot bear the delay ("little momentum")."""

MAX_MOMENTUM_CYCLES = 0.5
"""SGD's local momentum lasts at most this share of a cycle, so that the gradients respond to one
outer update before the next. docs/explanation/theory.md has the limits of stability."""

MAX_SLOW_MOMENTUM = 0.85
"""The limit for Muon's momentum, LAMB's beta1 and Lion's beta2. These normalize their steps after
the momentum, and lose most of the signal if it averages fewer gradients ("slow momentum")."""

NOISE_EXPONENT = 3 / 8
"""An optimizer that normalizes its steps divides by the noise of one rank, which is up to n^(1/2)
times that of the mean gradient (S. Malladi et al., arXiv 2205.10287), and so does clipping. The
exponent is lower, because a gradient is not pure noise ("longer steps", "clipping")."""

MAX_SPARSE_RANKS = 4
"""In sparse rounds, the replicas train almost separately for many steps, so their steps must be
stable on one rank, and a high gain overshoots. Neither grows beyond this many ranks ("sparse
rounds")."""

MAX_STEP_GROWTH = 1.25
"""Weighting by speed lengthens a local step to at most this many times the step of the user's
optimizer, which may be close to its limit of stability. The census has equal ranks, so it does
not check this value."""

UNSENT_LIFETIME_STEPS = 250.0
"""Progress that sparse rounds have not sent decays by 1 / e in this many steps, so that it does not
keep the replicas apart ("unsent progress")."""

STALENESS_COST = 1 / 80
"""The statistical efficiency that is lost for each rank and each step between two rounds
("pace")."""

MIN_ROUND_STEPS = 0.5
MAX_ROUND_STEPS = 3.0
"""The range of the steps between two rounds. It is the range in which the cost was measured."""

PACE_RAMP_STEPS = 200
"""The upper limit begins at 1, and grows by 1 in this many steps. A delay costs most while the
weights change fastest, and a short run cannot make up for it ("ramp")."""

Hyperparameters = Mapping[str, Any]
"""One entry of an optimizer's `param_groups`, or a mapping with the same keys."""


class Conditions(NamedTuple):
    """What the update of one rank depends on, apart from its optimizer."""

    ranks: float
    """The effective number of ranks: the sum of their speeds (elastic/progress/weighting.py)."""
    members: int
    """The number of ranks, however fast they are."""
    cycle_steps: float = 4.0
    """The local steps in which each parameter is averaged once."""
    is_sparse: bool = False
    """Whether the rounds are sparse."""
    lr_scale: float = 1.0
    """The factor of the learning rate by which this rank is weighted."""
    is_by_shard: bool = False
    """Whether `lr_scale` weights the rank by its shard, and not by its speed."""
    clipping: float = 1.0
    """The factor by which clipping has recently divided this rank's gradient."""
    outer_momentum: float | None = None
    """The outer momentum, if it is not left to the rule. Writes to the weights make it 0."""
    written: Sequence[str] = ()
    """The names of the parameters for which `outer_momentum` is 0, because they are written to."""
    is_low_precision: bool = False
    """Whether the parameters have 16 bits."""
    gradient_probability: float = 1.0
    """The probability that a batch of one rank gives the parameters a gradient."""


class Update(NamedTuple):
    """How some parameters are trained."""

    local: dict[str, Any]
    """The values that replace those of the parameters' group during a local step."""
    outer_momentum: float

    @property
    def gain(self) -> float:
        """The factor by which the mean amplifies the local steps: at once in sparse rounds."""
        return 1 / (1 - self.outer_momentum)


def derive_update(family: Family, group: Hyperparameters, conditions: Conditions) -> Update:
    """Returns the local hyperparameters and the outer momentum for the user's `group`.

    It is a pure function, and the only source of these values on real and simulated ranks.

    >>> from lasgd.averaging.update_rule.families import SGD
    >>> derive_update(SGD, {"lr": 0.1, "momentum": 0.875}, Conditions(ranks=8, members=8))
    Update(local={'momentum': 0.5, 'lr': 0.1}, outer_momentum=0.75)
    """
    if family.momentum == "none":
        is_scaled = conditions.is_by_shard and group.get("lr") is not None
        local = {"lr": group["lr"] * conditions.lr_scale} if is_scaled else {}
        return Update(local, outer_momentum=0.0)

    lengthening = _lengthening(family, conditions)
    beta = _outer_momentum(family, group, conditions, lengthening)
    local = _local_momenta(family, group, conditions, beta)

    # A sum of gradients with momentum mu is 1 / (1 - mu) times as long as their average.
    lr_factor = lengthening * (1 - beta)
    if family.momentum == "sum":
        lr_factor *= (1 - first_momentum({**group, **local})) / (1 - first_momentum(group))

    if group.get("weight_decay"):
        if group.get("decoupled_weight_decay", family.decouples_decay):
            power = 2 if group.get("corrected_weight_decay") else 1  # of lr, in timm's decay
            local["weight_decay"] = group["weight_decay"] * (1 - beta) / lr_factor**power
        elif not family.is_normalized:  # otherwise it is normalized along with the gradient
            local["weight_decay"] = group["weight_decay"] / lengthening

    # The ranks' factors average to 1 in the mean, so they change neither its rate nor its decay.
    lr_scale = conditions.lr_scale
    if not conditions.is_by_shard:
        lr_scale = min(lr_scale, MAX_STEP_GROWTH / (1 - beta))
    lr_scale *= _rarity(family, conditions)
    local["lr"] = group["lr"] * (lr_factor * lr_scale)
    return Update(local, beta)


def max_outer_momentum(rates: Sequence[float], conditions: Conditions) -> float:
    """Returns the limit of beta after a cycle with these learning rates.

    The outer momentum must decay at least as fast as the rate. It holds steps of earlier rates,
    which would carry the mean on after a drop, while the new steps are too short to correct it.
    The user's optimizer has no such problem, because it multiplies its momentum by the new rate.
    """
    highest = max(rates)
    if conditions.is_sparse or highest <= 0:  # a gain amplifies only the steps of its own round
        return 1.0
    return rates[-1] / highest


def first_momentum(group: Hyperparameters) -> float:
    """Returns a group's `momentum`, or else its beta1, or 0 if it has neither."""
    if "momentum" in group:
        return group["momentum"]
    return group["betas"][0] if "betas" in group else 0.0


def _lengthening(family: Family, conditions: Conditions) -> float:
    """Returns the factor that makes up for dividing by the noise of one rank."""
    ranks = conditions.ranks
    if conditions.is_sparse:
        ranks = min(ranks, MAX_SPARSE_RANKS)
    if family.is_normalized:
        return ranks**NOISE_EXPONENT
    # This undoes some of the clipping, so a step is never longer than it would be without.
    return min(ranks**NOISE_EXPONENT, conditions.clipping)


def _rarity(family: Family, conditions: Conditions) -> float:
    """Returns the factor for parameters that only some ranks have a gradient for ("rare head").

    DDP takes a full normalized step if any rank has a gradient, but the mean moves by k / n of a
    step if k ranks have one. With k^(3/8) in place of n^(3/8), the factor is (n / k)^(5/8).
    """
    probability = conditions.gradient_probability
    if probability == 1 or not family.is_normalized:
        return 1.0
    probability_of_any = 1 - (1 - probability) ** conditions.ranks
    return (probability_of_any / probability) ** (1 - NOISE_EXPONENT)


def _outer_momentum(
    family: Family, group: Hyperparameters, conditions: Conditions, lengthening: float
) -> float:
    if conditions.outer_momentum is not None:
        return conditions.outer_momentum
    if family.momentum == "average" and group.get("betas", (1,))[0] <= MAX_LOCAL_MOMENTUM:
        return 0.0

    members = conditions.members
    if conditions.is_sparse or members == 1:
        # The ranks mostly send different elements, each of which then counts fully in the mean.
        beta = 1 - 1 / min(members, MAX_SPARSE_RANKS)
    else:
        beta = 1 - math.sqrt(DRIFT / members)
        if family.momentum == "sum":
            # Momentum that is simply cut off needs a far higher learning rate, which is unstable.
            beta = max(beta, first_momentum(group) ** conditions.cycle_steps)
    if conditions.is_low_precision:
        # Steps that are shorter than the user's would round to zero more often ("16 bits").
        beta = min(beta, 1 - 1 / lengthening)
    return beta


def _local_momenta(
    family: Family, group: Hyperparameters, conditions: Conditions, beta: float
) -> dict[str, Any]:
    """Returns the group's `momentum` and `betas` for local steps."""
    if not beta:
        return {}
    limit = MAX_LOCAL_MOMENTUM
    if family.momentum == "sum":
        # This much keeps the learning rate, of which more could be unstable.
        limit = 1 - (1 - first_momentum(group)) / (1 - beta)
        if not conditions.is_sparse:
            limit = min(limit, 1 - 1 / (MAX_MOMENTUM_CYCLES * conditions.cycle_steps))
        limit = max(limit, 1e-6)  # at 0, optimizers drop their state and their dampening

    local = {}
    if "momentum" in group:
        local["momentum"] = min(group["momentum"], MAX_SLOW_MOMENTUM if family is MUON else limit)
    if group.get("beta1"):  # Adafactor
        local["beta1"] = min(group["beta1"], limit)
    if "betas" in group:
        beta1, beta2, *others = group["betas"]
        if family is LION:
            beta2 = min(beta2, MAX_SLOW_MOMENTUM)
        local["betas"] = (
            min(beta1, MAX_SLOW_MOMENTUM if family is LAMB else limit),
            beta2,
            *others,
        )
    return local


def schedule_free_response(group: Hyperparameters, cycle_steps: float) -> float:
    """Returns the share of a change of a schedule-free z that reaches the parameters in a cycle.

    The share 1 - beta1 acts at once, and step number k moves the average x by 1 / k of the change.
    """
    return 1 - first_momentum(group) * (1 - 1 / (group["k"] + 1)) ** cycle_steps


# The rounds


def choose_round_steps(ranks: float, round_cpu_steps: float, local_steps: float) -> float:
    """Returns the steps between two rounds at which their CPU time and staleness cost least.

    Rounds that are h steps apart take the share c / h of the time, and lose k h of the statistical
    efficiency. The sum is smallest at h = sqrt(c / k).

    Args:
        ranks: As in `Conditions`.
        round_cpu_steps: The communicator's CPU time for a round, in local steps. The transport and
            the step boundary take about as much again.
        local_steps: The steps that the fastest rank has taken so far.
    """
    best_steps = math.sqrt(2 * round_cpu_steps / (STALENESS_COST * ranks))
    max_steps = min(MAX_ROUND_STEPS, 1 + local_steps / PACE_RAMP_STEPS)
    return min(max_steps, max(MIN_ROUND_STEPS, best_steps))


def unsent_decay(cycle_steps: float) -> float:
    """Returns the share of its unsent progress that a rank discards in a sparse round."""
    return min(cycle_steps / UNSENT_LIFETIME_STEPS, 1.0)

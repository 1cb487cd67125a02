"""Decides whether the optimizers of a program can be averaged."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from lasgd.averaging.optimizer.inspection import has_known_step, optimizer_parameters
from lasgd.averaging.update_rule import families
from lasgd.ddp.ranks.reports import MAX_LEAD, Status
from lasgd.errors import ConfigurationError

NO_OPTIMIZER = "no torch.optim.Optimizer updates the model's parameters"
MASTER_COPIES = (
    "the optimizer may update master copies, since it has other tensors in place of some of the "
    "model's parameters. Freeze those that are not trained before you wrap the model"
)


class Check(NamedTuple):
    """What one rank has found out about its optimizers."""

    obstacle: str
    must_wait: bool
    """Whether only further exact steps can show if the optimizers are suitable."""
    has_scaler: bool
    families: str
    family_error: str
    needs_exact: bool = False
    """Whether compressed gradients do not suit the program either."""
    parameters: int = 0
    """A checksum of the positions of the parameters that the optimizers update."""


def check_support(
    optimizers: Sequence[Optimizer],
    unseen: Sequence[Optimizer],
    unsharded: Sequence[Tensor],
    observed: str,
    is_forced: bool,
) -> Check:
    """Returns whether the `optimizers` of the wrappers can be averaged.

    Args:
        optimizers: The optimizers that update any wrapper.
        unseen: Those of them that have not stepped yet.
        unsharded: The parameters of the wrappers, or none if they are sharded.
        observed: A problem that their steps have shown, or "".
        is_forced: Whether the user accepts an optimizer that has no family.
    """
    named, family_error = _name_families(optimizers)
    obstacle = ""
    if not optimizers:
        obstacle = NO_OPTIMIZER
    elif any(overlaps(each, optimizers) for each in optimizers):
        obstacle = "several optimizers update the same parameters"
    elif _may_step_copies(unsharded, optimizers):
        obstacle = MASTER_COPIES
    unknown = "" if is_forced or family_error else _find_unknown(optimizers)
    # Only a safe step shows whether a class of the program communicates.
    must_wait = any(not has_known_step(each) or overlaps(each, optimizers) for each in unseen)
    # It estimates the curvature from differences of gradients, which rounding would drown.
    has_lbfgs = any(isinstance(each, torch.optim.LBFGS) for each in optimizers)
    obstacle = obstacle or observed or unknown
    return Check(obstacle, must_wait, False, named, family_error, has_lbfgs)


def agree(checks: Sequence[Check]) -> Check:
    """Combines the checks of all ranks. Raises ConfigurationError for wrong families."""
    # The maximum is empty or False only if it is so on all ranks.
    joint = Check(*map(max, zip(*checks, strict=True)))
    if any(check.parameters != joint.parameters for check in checks):
        return joint._replace(obstacle="the optimizers of the ranks update different parameters")
    for rank, check in enumerate(checks):
        if check.family_error:
            raise ConfigurationError(f"rank {rank}: {check.family_error}")
    if joint.obstacle:  # optimizers that overlap or are sharded have no common order
        return joint
    for rank, check in enumerate(checks):
        if check.families != checks[0].families:
            raise ConfigurationError(
                f"ranks disagree on the optimizer families: rank 0 has {checks[0].families}, and "
                f"rank {rank} has {check.families}. Give {families.VARIABLE} and lasgd_family the "
                "same values on all machines"
            )
    return joint


def find_skipped(statuses: Mapping[int, Status]) -> str:
    """Describes ranks that have skipped more than a few optimizer steps, or returns ""."""
    steps = [status.steps for status in statuses.values()]
    if max(steps) - min(steps) > MAX_LEAD:
        return "some ranks keep skipping optimizer steps. All-reduce the condition for skipping"
    return ""


def _may_step_copies(parameters: Sequence[Tensor], optimizers: Sequence[Optimizer]) -> bool:
    """Returns whether the optimizers may have master copies in place of some `parameters`.

    Those would take local steps, and a return to exact steps could not make them equal.
    """
    own = set(parameters)
    stepped = set(optimizer_parameters(optimizers))
    return any(each.requires_grad for each in stepped - own) and bool(own - stepped)


def _name_families(optimizers: Iterable[Optimizer]) -> tuple[str, str]:
    """Returns the names of the optimizers' families, and why they are invalid or else ""."""
    try:
        found = list(map(families.find_family, optimizers))
    except ConfigurationError as error:
        return "", str(error)
    return ", ".join(family.name if family else "none" for family in found), ""


def _find_unknown(optimizers: Iterable[Optimizer]) -> str:
    """Describes an optimizer that has no family, or returns ""."""
    for optimizer in optimizers:
        if families.find_family(optimizer) is None:
            return families.describe_missing(optimizer)
    return ""


def overlaps(optimizer: Optimizer, optimizers: Sequence[Optimizer]) -> bool:
    """Returns whether another of the `optimizers` updates a parameter of this one."""
    others = optimizer_parameters(each for each in optimizers if each is not optimizer)
    return not set(others).isdisjoint(optimizer_parameters([optimizer]))

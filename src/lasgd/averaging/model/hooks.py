"""The callbacks through which a replica queries and notifies the code that trains it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from lasgd.averaging.tensors.flat_layout import ModelFragment
from lasgd.averaging.tensors.fragment_views import FragmentViews

TensorTest = Callable[[Tensor], bool]


@dataclass(frozen=True, kw_only=True)
class ReplicaHooks:
    """The callbacks of a `Replica`. The defaults suit a lone rank without an optimizer state."""

    # Called on the training thread

    on_recovery: Callable[[], None] = lambda: None
    """Called after a diverged model has been overwritten with the other ranks' mean."""
    on_apply: Callable[[ModelFragment], None] = lambda fragment: None
    """Called for each fragment whose correction is applied to the model."""
    may_merge: Callable[[], bool] = lambda: True
    """Returns whether the pending corrections may be applied now. Otherwise they are deferred."""
    tensors_in_use: Callable[[], TensorTest | None] = lambda: None
    """Returns a predicate that selects the tensors that a backward pass may still need, or None if
    it needs no tensor. The corrections of the selected tensors stay in the residual."""

    # Called on the communicator thread

    on_mean: Callable[[FragmentViews, Callable[[], Tensor]], None] = lambda views, get_mean: None
    """Called with a getter of each mean to which this rank has contributed."""
    outer_momentum: Callable[[Tensor], float] | None = None
    """Returns the outer momentum of a parameter, in place of the algorithm's setting."""
    lr_scale: Callable[[], float] = lambda: 1.0
    """Returns the factor by which weighting by speed or by shard lengthens local steps. The drift
    that this causes is no sign of divergence."""
    training_stage: Callable[[], object] = lambda: 0
    """Returns a value that changes when earlier drift is no longer comparable, for example when
    more layers are trained."""


NO_HOOKS = ReplicaHooks()

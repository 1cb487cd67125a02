"""Saves and restores the part of a replica that is not in the model's own `state_dict`.

residual        the corrections that have not been applied yet, (D,) on the CPU
latest_mean     (D,) on the CPU, all NaN until every fragment has one; only with `keeps_mean`
is_recovering   whether the rank was collecting the other ranks' mean
"""

from __future__ import annotations

import math
import time
from typing import Any

import torch
from torch import Tensor

from lasgd.library.common.devices import HostCopies
from lasgd.library.common.errors import ConfigurationError, PeerError
from lasgd.library.core.fragment_state import ResidualState
from lasgd.library.core.fragment_store import FragmentStore
from lasgd.library.core.rank_counters import RankCounters
from lasgd.library.core.replica_recovery import Recovery


@torch.no_grad()
def wait_state(
    store: FragmentStore,
    recovery: Recovery,
    counters: RankCounters,
    timeout_s: float,
    copies: HostCopies,
    has_mean: bool,
) -> dict[str, Any]:
    """Returns a copy of the state, which is valid once the `copies` are.

    Call it at a step boundary. Without `has_mean`, it leaves out the latest mean.

    Raises PeerError if the communicator does not release the lock within `timeout_s`.
    """
    begin_s = time.perf_counter()
    if not store.lock.acquire(timeout=timeout_s):
        raise PeerError(
            f"the communicator did not release the residual within {timeout_s:g} s, so its "
            "state cannot be saved. Raise timeout_s if the machine is busy"
        )
    counters.add_wait(time.perf_counter() - begin_s)
    try:
        residual = _copy_corrections(store, copies)
        state = {"residual": residual, "is_recovering": recovery.is_recovering}
        if store.latest_mean is not None and has_mean:
            mean = store.latest_mean.view()
            if mean is None:
                state["latest_mean"] = torch.full(residual.shape, math.nan)
            else:
                state["latest_mean"] = store.copy_mean(mean, copies)
        return state
    finally:
        store.lock.release()


def _copy_corrections(store: FragmentStore, copies: HostCopies) -> Tensor:
    """Returns a CPU copy of the residual, with zeros wherever it holds no correction."""
    fences = store.fences
    # Of what is read here, the training stream writes only remainders.
    if any(entry.state is ResidualState.REMAINDER for entry in store.states):
        fences.before_direct_access()
    else:
        fences.before_training_access()

    residual = fences.host_buffer(store.layout.size, store.layout.dtype)
    for entry in store.states:
        views = entry.views
        target = residual[views.fragment.begin : views.fragment.end]
        # Otherwise the memory holds weights or outdated values, which must not be added to x.
        if entry.state in (ResidualState.CORRECTION, ResidualState.REMAINDER):
            copies.add(views.residual_parameters, out=target[: views.parameter_end])
            # The residual is loaded as a remainder, which covers parameters but not buffers.
            target = target[views.parameter_end :]
        target.zero_()
    fences.after_training_access()
    return residual


@torch.no_grad()
def load_state(store: FragmentStore, state: dict[str, Any]) -> None:
    """Restores the residual and the latest mean from `wait_state`, before the first round.

    Raises ConfigurationError if they belong to a model of another size.
    """
    if state["residual"].shape != store.residual.shape:
        raise ConfigurationError(
            f"the checkpoint's residual has {state['residual'].numel()} elements, this model's "
            f"has {store.residual.numel()}; resume with the model that the checkpoint was "
            "saved from"
        )
    latest = store.latest_mean
    with store.lock:
        store.fences.before_direct_access()
        store.residual.copy_(state["residual"])
        for entry in store.states:
            entry.move("load")
        if latest is not None and "latest_mean" in state:
            if bool(state["latest_mean"].isnan().all()):
                # The checkpoint precedes the end of the first cycle, so the model stands in for
                # the mean, as it does at the start of a run.
                store.read_model(latest.values)
            else:
                latest.load(state["latest_mean"])
        store.fences.after_training()

"""Synchronous SGD: every step waits for the mean of all ranks' gradients.

Source: J. Chen, X. Pan, R. Monga, S. Bengio, R. Jozefowicz, "Revisiting Distributed Synchronous
SGD" (2016), arXiv 1604.00981, without backup workers; the all-reduce of P. Goyal et al. (2017),
arXiv 1706.02677.

    gradient     g_i of this rank's batch
    average      g   = (1/n) sum_j g_j            all-reduce; every rank waits for it
    update       x_i <- optimizer(x_i, g)         the same on every rank, so replicas never differ

n is `world_size`. Difference from the sources: buffers (BatchNorm's statistics) are averaged with
the gradients.
"""

from __future__ import annotations

import torch

from lasgd.averaging.agreement.run_state import RunState
from lasgd.averaging.interface.requests import (
    AllReduceInput,
    AllReduceMean,
    AllReduceResult,
    ComputeGradient,
    FailedResponse,
    Requests,
    StepOptimizer,
)
from lasgd.averaging.model.fragment_store import FragmentStore
from lasgd.averaging.model.replica import Replica
from lasgd.averaging.tensors.flat_layout import real_view


def compute(replica: Replica, run_state: RunState) -> Requests:
    """Takes synchronous data-parallel steps until the run ends."""
    while run_state.end is None:
        yield ComputeGradient()
        outcome = yield AllReduceMean(read_gradients(replica.store))
        run_state.agree(outcome)
        write_gradients(replica.store, outcome)
        yield StepOptimizer()


@torch.no_grad()
def read_gradients(store: FragmentStore) -> AllReduceInput:
    """Returns a flat copy of all gradients (zeros for missing ones), followed by the buffers.

    If any value is NaN or Inf, it returns zeros of weight 0. Call it on the training thread, with a
    store that has a single fragment.
    """
    (entry,) = store.states
    views = entry.views
    store.fences.after_training()  # orders the read after the backward pass
    with store.fences.side_stream():
        store.fences.before_communicator_access()
        for group in views.parameter_groups:
            for view, rows in zip(group.sent, group.rows, strict=True):
                gradient = rows.slot.tensor().grad
                if gradient is None:
                    view.zero_()
                else:
                    view.copy_(real_view(gradient))
        views.read_model(views.buffer_groups)
        is_finite = store.is_finite(views.sent)
        if not is_finite:
            views.sent.zero_()
        values = store.to_host(views.sent)
    return AllReduceInput(values, weight=float(is_finite), is_gradient=True)


@torch.no_grad()
def write_gradients(store: FragmentStore, outcome: AllReduceResult | FailedResponse) -> None:
    """Writes a mean into every parameter's `.grad`, and into the buffers, unless the round failed.

    Call it on the training thread, with a store that has a single fragment. The mean passes through
    the residual's memory, which must not hold a correction.
    """
    if isinstance(outcome, FailedResponse) or outcome.values is None:
        return
    (entry,) = store.states
    views = entry.views
    with store.fences.side_stream():
        store.fences.before_communicator_access()
        views.residual.copy_(outcome.values)  # the host waits for this copy, so no fence is needed
    for group in views.parameter_groups:
        for gradient, rows in zip(group.residual, group.rows, strict=True):
            parameter = rows.slot.tensor()
            if parameter.grad is None:
                parameter.grad = torch.empty_like(parameter)
            real_view(parameter.grad).copy_(gradient)
    views.replace_buffers()

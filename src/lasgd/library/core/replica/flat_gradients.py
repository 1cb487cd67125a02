"""Copies a model's gradients to and from a flat vector, for synchronous SGD.

Both functions run on the training thread, and need a store with a single fragment. The mean
passes through the residual's memory, which must not hold a correction.
"""

from __future__ import annotations

import torch
from torch import Tensor

from lasgd.library.core.collectives.algorithm_requests import AllReduceInput
from lasgd.library.core.replica.fragment_store import FragmentStore
from lasgd.library.core.tensors.flat_layout import real_view


@torch.no_grad()
def read_gradients(store: FragmentStore) -> AllReduceInput:
    """Returns a flat copy of all gradients (zeros for missing ones), followed by the buffers.

    If any value is NaN or Inf, it returns zeros of weight 0.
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
def write_gradients(store: FragmentStore, mean: Tensor) -> None:
    """Writes the flat `mean` into every parameter's `.grad`, and into the buffers."""
    (entry,) = store.states
    views = entry.views
    with store.fences.side_stream():
        store.fences.before_communicator_access()
        views.residual.copy_(mean)  # the host waits for this copy, so no fence is needed
    for group in views.parameter_groups:
        for gradient, rows in zip(group.residual, group.rows, strict=True):
            parameter = rows.slot.tensor()
            if parameter.grad is None:
                parameter.grad = torch.empty_like(parameter)
            real_view(parameter.grad).copy_(gradient)
    views.replace_buffers()

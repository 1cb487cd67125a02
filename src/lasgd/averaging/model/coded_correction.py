"""The correction of a compressed round, which needs neither the snapshot nor the mean.

With u the decoded update of the mean, and d the progress that this rank has effectively sent:

    (m - s) + beta (m - m') = (1 + beta) u - d

That spares the passes that would rebuild s and read m, which on a host are bound by its memory.
After such a round, the send buffer holds d in place of s, so only this module may read it.
"""

from __future__ import annotations

import torch
from torch import Tensor

from lasgd.averaging.interface.requests import AllReduceInput, AllReduceResult, Momenta
from lasgd.averaging.model.fragment_state import FragmentState, ResidualState
from lasgd.averaging.tensors.fragment_views import FragmentViews


def add_coded_correction(entry: FragmentState, outcome: AllReduceResult, momenta: Momenta) -> None:
    """Adds the correction and its outer momentum to the residual. Call it under the lock."""
    views = entry.views
    mean = outcome.values
    add_update = outcome.add_update
    assert mean is not None and add_update is not None
    end = views.parameter_end
    factors = [(stop, 1 + beta) for stop, beta in momenta or [(end, 0.0)]]
    if not entry.is_pending:  # this memory may hold a copy of x or an applied correction
        views.residual_buffers.zero_()
    state = entry.state
    entry.move("correct")
    # A tile stays in a CPU's cache between its two terms.
    for tile in add_update.tiles(views.residual_parameters):
        residual = views.residual[tile]
        if state is ResidualState.REPLACEMENT:
            # The residual holds the weights. In this order, a rank that is alone keeps their bits.
            correction = views.sent[tile].neg_()
            add_update(correction, factors, tile.start)
            residual.add_(correction)
            continue
        if state is ResidualState.EMPTY:
            torch.neg(views.sent[tile], out=residual)
        else:
            residual.sub_(views.sent[tile])
        add_update(residual, factors, tile.start)
    # Buffers are corrected from the mean itself, which also gives their floors.
    if outcome.has_buffers and views.buffer_groups:
        views.residual_buffers.add_(mean[end:]).sub_(views.sent_buffers)
        views.set_floors(mean[end:])


def read_coded_correction(
    views: FragmentViews, sent: AllReduceInput, outcome: AllReduceResult, begin: int
) -> Tensor:
    """Returns u - d without the gain of a sparse round, for the parameters `[begin:]`."""
    add_update = outcome.add_update
    assert add_update is not None
    begin, _, _ = slice(begin, None).indices(views.parameter_end)
    tiles = add_update.tiles(views.sent_parameters, begin)
    first = tiles[0].start if tiles else begin  # a fragment may have only buffers
    gains = sent.momenta if outcome.is_sparse else ()
    factors = [(stop, 1 - beta) for stop, beta in gains or [(views.parameter_end, 0.0)]]
    correction = -views.sent_parameters[first:]
    add_update(correction, factors, first)
    return correction[begin - first :]

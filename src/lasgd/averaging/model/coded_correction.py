"""The correction of a compressed round, which needs neither the snapshot nor the mean.

With u the decoded update of the mean, and d the progress that this rank has effectively sent:

    (m - s) + beta (m - m') = (1 + beta) u - d

That spares the passes that would rebuild s and read m, which on a host are bound by its memory.
After such a round, the send buffer holds d in place of s, so only this module may read it.
"""

from torch import Tensor

from lasgd.averaging.interface.requests import AllReduceInput, AllReduceResult, Momenta
from lasgd.averaging.model.fragment_state import FragmentState
from lasgd.averaging.tensors.fragment_views import FragmentViews


def add_coded_correction(entry: FragmentState, outcome: AllReduceResult, momenta: Momenta) -> None:
    """Adds the correction and its outer momentum to the residual. Call it under the lock."""
    views = entry.views
    mean = outcome.values
    assert mean is not None and outcome.add_update is not None
    end = views.parameter_end
    entry.add_correction(mean.new_zeros(()).expand(end), has_buffers=False)  # r <- r - d
    factors = [(stop, 1 + beta) for stop, beta in momenta or [(end, 0.0)]]
    outcome.add_update(views.residual, factors)
    # Buffers are corrected from the mean itself, which also gives their floors.
    if outcome.has_buffers and views.buffer_groups:
        views.residual_buffers.add_(mean[end:]).sub_(views.sent_buffers)
        views.set_floors(mean[end:])


def read_coded_correction(
    views: FragmentViews, sent: AllReduceInput, outcome: AllReduceResult
) -> Tensor:
    """Returns u - d for the fragment's parameters, without the gain of a sparse round."""
    assert outcome.add_update is not None
    gains = sent.momenta if outcome.is_sparse else ()
    factors = [(stop, 1 - beta) for stop, beta in gains or [(views.parameter_end, 0.0)]]
    correction = -views.sent_parameters
    outcome.add_update(correction, factors)
    return correction

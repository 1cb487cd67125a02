"""The outer step, which turns the mean of a round into a correction of this rank's weights.

With s the rank's snapshot, m the mean, m' the previous mean and beta the outer momentum:

    fp32 round      r <- r + (m - s) + beta (m - m')
    int8 round      r <- r + (1 + beta) u - d
    sparse round    r <- r + u - d                  where u has been multiplied by 1 / (1 - beta)

u is the decoded update of the mean, and d the progress that this rank has effectively sent. The
second line equals the first. It spares the passes that would rebuild s and read m, which on a host
are bound by its memory. After such a round, the send buffer holds d in place of s, so only this
module may read it.

Error feedback spreads a sparse update over several rounds already. So a gain takes the place of
outer momentum there, which the owner of each chunk applies (compression/compressed_all_reduce.py).
update_rule/hyperparameters.py chooses beta.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from lasgd.averaging.interface.requests import AllReduceInput, AllReduceResult, Momenta
from lasgd.averaging.interface.status import RankCounters
from lasgd.averaging.model.fragment_state import FragmentState, ResidualState
from lasgd.averaging.model.fragment_store import FragmentStore
from lasgd.averaging.tensors.flat_layout import ModelFragment, Section
from lasgd.averaging.tensors.fragment_views import FragmentViews
from lasgd.system import devices


class OuterOptimizer:
    """Its only state is the store's latest mean. The communicator calls it."""

    def __init__(self, store: FragmentStore, counters: RankCounters):
        self.momentum_of: Callable[[Tensor], float] | None = None
        """Returns the outer momentum of a parameter, if each has its own."""
        self._store = store
        self._counters = counters

    def use_momenta(self, momentum_of: Callable[[Tensor], float]) -> None:
        """Gives each parameter its own outer momentum. Call it before the first round."""
        self.momentum_of = momentum_of

    def find_momenta(self, fragment: ModelFragment, momentum: float | None) -> Momenta:
        """Returns the outer momentum of a fragment's parameters, or nothing if all have 0.

        `momentum` is that of the round. Unless it is 0, `momentum_of` takes precedence.
        """
        momentum_of = self.momentum_of
        if momentum == 0 or (momentum is None and momentum_of is None):
            return []
        runs: list[tuple[int, float]] = []
        for rows in fragment.rows:
            if rows.slot.section is Section.BUFFER:
                continue
            beta = momentum or 0.0
            if rows.slot.name in self._counters.written_parameters:
                beta = 0.0  # it would amplify the masks or clamps that the script keeps applying
            elif momentum_of is not None:
                beta = momentum_of(rows.slot.tensor())
            # Neighbours with the same momentum form one range, which takes fewer kernels.
            if runs and runs[-1][1] == beta:
                runs.pop()
            runs.append((rows.end - fragment.begin, beta))
        return runs if any(beta for _, beta in runs) else []

    def step(self, entry: FragmentState, outcome: AllReduceResult, momenta: Momenta) -> None:
        """Adds the correction, with this rank's `momenta`, to the residual. It needs the lock."""
        if outcome.add_update is None:
            assert outcome.values is not None
            entry.add_correction(outcome.values, outcome.has_buffers)  # r <- r + (m - s)
            self.add_momentum(entry.views, outcome, momenta)
            return
        latest = self._store.latest_mean
        has_previous = latest is not None and latest.is_known(entry.views)
        _add_coded_correction(entry, outcome, momenta if has_previous else [])

    def add_momentum(
        self, views: FragmentViews, outcome: AllReduceResult, momenta: Momenta
    ) -> None:
        """Adds only beta (m - m') to the residual, if m' is known. It overwrites `views.sent`."""
        if momenta:
            assert self._store.latest_mean is not None, "created without keeps_mean"
            self._store.latest_mean.add_update(views, outcome, views.residual, momenta)

    def read_correction(
        self, views: FragmentViews, sent: AllReduceInput, outcome: AllReduceResult, begin: int
    ) -> Tensor:
        """Returns m - s without any gain, for the parameters `[begin:]`. Call it before `step`."""
        assert outcome.values is not None
        if outcome.add_update is not None:
            return _read_coded_correction(views, sent, outcome, begin)
        mean = outcome.values[: views.parameter_end][begin:]
        return devices.to_device(mean, views.sent.device) - views.sent_parameters[begin:]


def sparse_gains(momenta: Momenta) -> Momenta:
    """Returns the factors by which outer momentum would amplify an update over all later rounds."""
    return [(end, 1 / (1 - beta)) for end, beta in momenta]


def own_momenta(
    momenta: Momenta, sent: AllReduceInput, outcome: AllReduceResult, updating_share: float
) -> Momenta:
    """Returns the outer momentum that this rank adds in a round, which may be none.

    Only the ranks that have sent an update add it. They are the `updating_share` of all, so the
    mean gets beta.
    """
    if not sent.has_update or outcome.is_sparse:
        return []
    return [(end, beta / updating_share) for end, beta in momenta]


def _add_coded_correction(entry: FragmentState, outcome: AllReduceResult, momenta: Momenta) -> None:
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


def _read_coded_correction(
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

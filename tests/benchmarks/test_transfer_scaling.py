"""The traffic of a membership change, as benchmarks/resilience/transfer_scaling.py counts it."""

from __future__ import annotations

import pytest

from shared.counted_change import change_members


@pytest.mark.parametrize(("joining", "lost"), [(0.0, 1), (0.5, 0)])
def test_a_membership_change_costs_each_rank_a_constant_amount_per_member(joining, lost):
    # `change_members` also checks that the joining ranks have received the run state.
    traffic = change_members(32, joining=int(joining * 32), lost=lost)
    assert max(traffic) < 32 * 600, "the run state alone has more than 1,000 bytes"

"""What a fragment's residual holds, and the moves between."""

from itertools import product

import pytest
import torch

from lasgd.averaging.model.fragment_state import MOVES, FragmentState, ResidualState
from lasgd.averaging.tensors.flat_layout import FlatLayout
from lasgd.averaging.tensors.fragment_views import FragmentViews
from lasgd.errors import InternalError
from scripted_driver import Point

EVENTS = {event for _, event in MOVES}


def record(holds: ResidualState = ResidualState.EMPTY) -> FragmentState:
    layout = FlatLayout(Point([0.0]))
    [fragment] = layout.cut(1)
    return FragmentState(
        FragmentViews(fragment, torch.zeros(1), torch.zeros(0), torch.zeros(1)), state=holds
    )


@pytest.mark.parametrize("holds, event", sorted(product(ResidualState, EVENTS), key=str))
def test_a_move_is_in_the_table_or_raises_and_changes_nothing(holds, event):
    one = record(holds)
    if (holds, event) in MOVES:
        one.move(event)
        assert one.state is MOVES[holds, event]
    else:
        with pytest.raises(
            InternalError, match=f"{event!r} cannot happen when its residual is {holds.name}"
        ):
            one.move(event)
        assert one.state is holds


def test_a_correction_is_as_old_as_the_first_that_has_not_been_applied():
    one = record()
    for step in (3, 7):
        one.sent_step = step
        one.move("correct")
    assert one.pending_since_step == 3
    one.move("apply")
    one.sent_step = 9
    one.move("correct")
    assert one.pending_since_step == 9


@pytest.mark.parametrize(
    "before, after",
    [
        ((ResidualState.EMPTY, ResidualState.EMPTY), ResidualState.EMPTY),
        ((ResidualState.EMPTY, ResidualState.REMAINDER), ResidualState.REMAINDER),
        ((ResidualState.REMAINDER, ResidualState.CORRECTION), ResidualState.CORRECTION),
        ((ResidualState.REPLACEMENT, ResidualState.CORRECTION), ResidualState.REPLACEMENT),
    ],
)
def test_a_fragment_of_a_new_partition_holds_what_it_was_cut_from(before, after):
    one = record()
    one.continue_from([record(holds) for holds in before])
    assert one.state is after


def test_a_fragment_of_a_new_partition_is_as_old_as_the_oldest_correction_within():
    old = [
        record(ResidualState.CORRECTION),
        record(ResidualState.CORRECTION),
        record(ResidualState.EMPTY),
    ]
    for one, step in zip(old, (8, 5, 1), strict=True):
        one.pending_since_step = step
    one = record()
    one.continue_from(old)
    assert one.pending_since_step == 5

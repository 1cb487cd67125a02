"""A checkpoint is resumed by all ranks together, or refused by all, with what does not fit."""

from __future__ import annotations

import io

import pytest
import torch

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, batch, raise_any, small_model, train_step, wait_all
from lasgd.library.common.errors import ConfigurationError
from scripted_network import ScriptedNetwork


def attached(n: int = 2, **options) -> list[lasgd.Averaging]:
    network = ScriptedNetwork(n, deliver_at_once=True)
    options = {"samples": 10**4, "batch_size": 1, "timeout_s": LIMIT_S, **options}

    def rank(r: int) -> lasgd.Averaging:
        model = small_model()
        return lasgd.attach(
            model,
            torch.optim.SGD(model.parameters(), lr=0.1),
            group=network.group(r),
            **attach_arguments(**options),
        )

    return raise_any(wait_all([lambda r=r: rank(r) for r in range(n)]))


def loaded(changes: list[dict]) -> list:
    """What `load_state_dict` gives on each rank, whose state has been changed."""
    averagings = attached(len(changes))
    states = [
        averaging.state_dict() | change
        for averaging, change in zip(averagings, changes, strict=True)
    ]
    results = wait_all(
        [lambda r=r: averagings[r].load_state_dict(states[r]) for r in range(len(changes))]
    )
    for averaging in averagings:
        averaging.close()
    return results


def moment(round_: int, **others) -> dict:
    return {
        "round": round_,
        "agreed_samples": 10 * round_,
        "samples": 5 * round_,
        "local_steps": round_,
        **others,
    }


def test_parts_from_different_moments_are_refused_by_all_ranks_which_name_them():
    for error in loaded([moment(100), moment(400)]):
        assert isinstance(error, ConfigurationError)
        assert (
            "saved at different moments: rank 0 after 1,000, rank 1 after 4,000 samples of all "
            "ranks" in str(error)
        )
        assert "Save them after each of averaging.epochs(...)" in str(error)


@pytest.mark.parametrize(
    "why, first, second",
    [
        ("a few rounds later", moment(100), moment(110)),
        ("a straggler's next step", moment(1000), moment(1100, local_steps=20)),
        ("after the same epoch", moment(100, epochs_done=2), moment(400, epochs_done=2)),
        ("for the same checkpoint", moment(100, checkpoint=3), moment(400, checkpoint=3)),
    ],
)
def test_parts_that_were_saved_together_are_taken(why, first, second):
    assert loaded([first, second]) == [None, None]


def test_within_one_epoch_moments_can_still_be_different():
    halfway = {"epochs_done": 2, "is_within_epoch": True}
    assert all(
        isinstance(e, ConfigurationError)
        for e in loaded([moment(100, **halfway), moment(400, **halfway)])
    )


def test_parts_of_different_epochs_are_refused_however_short_the_epochs_are():
    assert all(
        isinstance(e, ConfigurationError)
        for e in loaded([moment(10, epochs_done=1), moment(15, epochs_done=2)])
    )


def test_a_part_that_does_not_fit_is_named_on_all_ranks():
    for error in loaded([{}, {"world_size": 3}]):
        assert isinstance(error, ConfigurationError)
        assert "rank 1: this state cannot be resumed: its world_size is 3, here it is 2" in str(
            error
        )


def test_the_ranks_agree_on_what_they_go_on_from():
    averagings = attached()
    states = [
        a.state_dict() | moment(100 + 5 * r, epochs_done=r, is_within_epoch=not r)
        for r, a in enumerate(averagings)
    ]
    raise_any(wait_all([lambda r=r: averagings[r].load_state_dict(states[r]) for r in range(2)]))
    assert [a.runtime.run_state.round for a in averagings] == [105, 105]
    assert [a.runtime.run_state.samples for a in averagings] == [1025, 1025]
    assert [next(a.epochs(3)) for a in averagings] == [1, 1]
    for averaging in averagings:
        averaging.close()


def test_a_state_goes_through_a_file_that_may_hold_only_values():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    group = ScriptedNetwork(1, deliver_at_once=True).group(0)
    averaging = lasgd.attach(model, optimizer, samples=30, batch_size=1, group=group)
    for _ in averaging.epochs(2):
        for _ in averaging.batches([batch(0)]):
            train_step(model, optimizer, 0)
    file = io.BytesIO()
    torch.save(averaging.state_dict(), file)
    averaging.finish()
    file.seek(0)
    [again] = attached(1, samples=30)
    again.load_state_dict(torch.load(file, weights_only=True))
    assert list(again.epochs(2)) == []
    again.finish()


def test_members_that_are_left_save_a_whole_checkpoint_with_the_samples_of_those_who_went():
    averagings = attached(3)
    counts = {0: 30, 1: 50, 2: 70}
    for rank, averaging in enumerate(averagings):
        averaging.runtime.counters.samples = counts[rank]
        averaging.runtime.run_state.load_state_dict(
            averaging.runtime.run_state.state_dict() | {"counted": list(counts.items())}
        )
        averaging.runtime.run_state.set_members([1, 2], some_lack_mean=False)
    states = [averaging.state_dict() for averaging in averagings[1:]]
    assert [(state["rank"], state["world_size"], state["samples"]) for state in states] == [
        (0, 2, 80),
        (1, 2, 70),
    ]
    for averaging in averagings:
        averaging.close()

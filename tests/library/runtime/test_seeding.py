"""Ranks whose scripts are seeded alike draw different numbers, and the same ones again when they
are run again.
"""

from __future__ import annotations

import random
import weakref

import numpy as np
import pytest
import torch

from helpers import alone, small_model, train_step
from lasgd.library.runtime import seeding
from lasgd.library.runtime.seeding import restore_common_seed, seed_per_rank


class Run:
    """Stands for an averaging."""


@pytest.fixture(autouse=True)
def own_generators(monkeypatch):
    monkeypatch.setattr(seeding, "_active_runs", weakref.WeakSet())
    before = torch.get_rng_state(), random.getstate(), np.random.get_state()
    yield
    torch.set_rng_state(before[0])
    random.setstate(before[1])
    np.random.set_state(before[2])


def drawn_after(rank: int | None, seed: int = 0) -> tuple:
    torch.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)
    if rank is not None:
        seed_per_rank(rank, Run())
    return drawn()


def drawn() -> tuple:
    return torch.rand(()).item(), random.random(), np.random.rand()


def test_ranks_draw_apart_from_each_other_from_every_generator():
    draws = [drawn_after(rank) for rank in range(4)]
    assert all(len(set(of_one_generator)) == 4 for of_one_generator in zip(*draws, strict=True))


def test_rank_0_draws_what_a_single_process_would():
    assert drawn_after(0) == drawn_after(None)


def test_a_run_can_be_repeated_and_another_seed_gives_another_one():
    assert drawn_after(3) == drawn_after(3)
    assert not set(drawn_after(3)) & set(drawn_after(3, seed=1))


def test_after_a_run_all_ranks_draw_the_same_numbers_but_not_those_of_the_run():
    def after_runs_of(rank: int) -> list[tuple]:
        numbers = [drawn_after(None)]
        for _ in range(2):
            run = Run()
            seed_per_rank(rank, run)
            for _ in range(rank):  # ranks take different numbers of steps
                drawn()
            restore_common_seed(run)
            numbers.append(drawn())
            restore_common_seed(run)  # it is closed when other numbers have been drawn already
            numbers.append(drawn())
        return numbers

    numbers = after_runs_of(0)
    assert numbers == after_runs_of(1) == after_runs_of(2)
    assert len(set(numbers)) == 5


def test_ranks_draw_apart_until_the_last_run_of_the_process_has_ended():
    def within_and_after_the_second_of(rank: int) -> tuple[tuple, tuple]:
        first, second = Run(), Run()
        drawn_after(None)
        seed_per_rank(rank, first)
        seed_per_rank(rank, second)
        restore_common_seed(first)
        within = drawn()
        restore_common_seed(second)
        return within, drawn()

    (within_0, after_0), (within_1, after_1) = map(within_and_after_the_second_of, range(2))
    assert not set(within_0) & set(within_1)
    assert after_0 == after_1


@pytest.mark.parametrize("is_closed", [False, True])
def test_what_is_drawn_after_training_does_not_depend_on_the_number_of_steps(is_closed):
    def after_steps(n: int) -> tuple:
        model = small_model()
        random.seed(0)
        np.random.seed(0)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        averaging = alone(model, optimizer)
        for _ in range(n):
            drawn()
            train_step(model, optimizer, 0)
        if is_closed:
            averaging.close()
        else:
            averaging.stop()
            averaging.runtime.wait_end()
        after = drawn()
        averaging.close()
        return after

    assert after_steps(1) == after_steps(3)

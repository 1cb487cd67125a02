"""Ranks that are seeded alike draw different numbers in their loops, and equal ones outside."""

import random

import numpy as np
import pytest
import torch

from helpers import alone, small_model, train_step
from lasgd.elastic.data.seeding import RunSeeds


@pytest.fixture(autouse=True)
def own_generators():
    before = torch.get_rng_state(), random.getstate(), np.random.get_state()
    yield
    torch.set_rng_state(before[0])
    random.setstate(before[1])
    np.random.set_state(before[2])


def attached(rank: int, seed: int = 0) -> RunSeeds:
    torch.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)
    return RunSeeds(rank)


def drawn() -> tuple:
    return torch.rand(()).item(), random.random(), np.random.rand()


def drawn_in_loop(seeds: RunSeeds, steps: int = 1) -> tuple:
    return [drawn() for _ in seeds.iterate(range(steps))][-1]


def test_ranks_draw_apart_from_each_other_from_every_generator():
    draws = [drawn_in_loop(attached(rank)) for rank in range(4)]
    assert all(len(set(of_one_generator)) == 4 for of_one_generator in zip(*draws, strict=True))


def test_rank_0_draws_what_a_single_process_would():
    attached(0)
    assert drawn() == drawn_in_loop(attached(0))


def test_a_run_can_be_repeated_and_another_seed_gives_another_one():
    assert drawn_in_loop(attached(3)) == drawn_in_loop(attached(3))
    assert not set(drawn_in_loop(attached(3))) & set(drawn_in_loop(attached(3, seed=1)))


def test_ranks_agree_on_a_split_outside_the_loop_even_if_the_run_is_never_closed():
    def splits_of(rank: int) -> list[tuple]:
        seeds = attached(rank)
        splits = [drawn()]
        drawn_in_loop(seeds, steps=1 + rank)
        splits.append(drawn())
        for _ in seeds.iterate(range(5)):
            break
        return [*splits, drawn()]

    assert splits_of(0) == splits_of(1) == splits_of(2)
    assert len(set(splits_of(0))) == 3


def test_no_epoch_repeats_the_numbers_of_another_epoch_or_rank():
    draws = []
    for rank in range(3):
        seeds = attached(rank)
        for _ in seeds.iterate(range(3)):
            draws += [drawn(), drawn_in_loop(seeds)]
    assert len(set(draws)) == 18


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

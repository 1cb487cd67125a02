"""Whatever DDP keeps equal and averaging leaves alone ends the averaging once it differs."""

import pytest
import torch

from lasgd.ddp.checks.unaveraged import (
    HAS_MASK,
    INTERVAL_PASSES,
    UnaveragedState,
    Watched,
    sum_hyperparameters,
)
from lasgd.ddp.program.shared_rates import SharedRates
from lasgd.ddp.ranks.reports import Status


class Machine:
    def __init__(self, prepare):
        generator = torch.Generator().manual_seed(0)
        self.frozen = torch.randn(300, 100, generator=generator).bfloat16()
        self.buffer = torch.zeros(3, dtype=torch.int64)
        self.weight = torch.randn(200, 100, generator=generator)
        self.optimizer = torch.optim.AdamW([self.weight], torch.tensor(0.01))
        self.group = self.optimizer.param_groups[0]
        self.masks = []
        prepare(self)
        buffers = [Watched("buffers", lambda: self.buffer)]
        self.state = UnaveragedState(
            [self.frozen], lambda: self.masks, buffers, [self.weight], [0, 1]
        )

    def status(self):
        numbers = sum_hyperparameters([self.optimizer])
        return self.state.add_pass(Status("pass", hyperparameters=numbers))


def nothing(machine):
    pass


def find_problem(change, other_change=nothing, prepare=nothing, other_prepare=None):
    machines = Machine(prepare), Machine(other_prepare or prepare)
    change(machines[0])
    other_change(machines[1])
    for _ in range(INTERVAL_PASSES):
        statuses = {rank: each.status() for rank, each in enumerate(machines)}
        (problem,) = {each.state.find_problem(statuses) for each in machines}
        if problem:
            return problem
    return ""


CHANGES = {
    "'lr'": lambda machine: machine.group["lr"].mul_(1.001),
    "'weight_decay'": lambda machine: machine.group.update(weight_decay=0.0),
    "'betas'": lambda machine: machine.group.update(betas=(0.8, 0.999)),
    "frozen weights": lambda machine: machine.frozen[7].add_(1),
    "buffers": lambda machine: setattr(machine, "buffer", torch.ones(4)),
    "the modules hold": lambda machine: machine.masks.append(machine.weight > 0),
    "masks": lambda machine: machine.weight[:9].mul_(-0.0),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_is_named_unless_all_machines_make_it(name):
    assert name in find_problem(CHANGES[name])
    assert name in find_problem(nothing, CHANGES[name])
    assert not find_problem(CHANGES[name], CHANGES[name])


def test_trained_weights_and_the_rounding_of_a_schedule_may_differ():
    assert not find_problem(lambda machine: machine.weight.add_(0.1))
    assert not find_problem(lambda machine: machine.group.update(weight_decay=0.01 + 1e-12))


def test_frozen_weights_that_have_always_differed_are_the_programs_own():
    assert not find_problem(nothing, other_prepare=CHANGES["frozen weights"])


def test_scattered_zeros_are_a_mask_even_if_it_is_equal_so_far():
    def mask(machine):
        machine.weight[machine.weight.abs() < 0.1] = 0

    assert find_problem(nothing, prepare=mask) == HAS_MASK


def test_a_matrix_that_begins_with_zeros_is_no_mask():
    # Only some units and tokens have had a gradient, and not the same on both machines.
    assert not find_problem(
        lambda machine: machine.weight[::2, ::3].fill_(0.1),
        lambda machine: machine.weight[:, ::5].fill_(0.1),
        lambda machine: machine.weight.zero_(),
    )

    def step(machine):
        machine.weight.add_(0.01)

    assert not find_problem(step, step, lambda machine: torch.nn.init.eye_(machine.weight))


def test_after_a_difference_a_step_has_the_rates_of_rank_0_and_the_program_keeps_its_own():
    groups = [{"params": [torch.zeros(1)], "lr": lr} for lr in (0.1, 0.3)]
    optimizer = torch.optim.SGD(groups)
    rates = SharedRates()
    statuses = {0: Status("pass", rates=[0.8], hyperparameters={"lr": 0.8})}
    for other, expected in [(0.8, [0.1, 0.3]), (0.4, [0.2, 0.6]), (0.8, [0.2, 0.6])]:
        rates.follow([optimizer], statuses | {1: Status("pass", hyperparameters={"lr": other})})
        rates.before_step(optimizer)
        rates.before_step(optimizer)
        assert [group["lr"] for group in optimizer.param_groups] == pytest.approx(expected)
        rates.after_step()
        assert [group["lr"] for group in optimizer.param_groups] == [0.1, 0.3]

"""What a program's steps and batches show about its loop."""

from __future__ import annotations

import copy
import gc
import itertools
import weakref

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from lasgd.launcher.instrumentation.passes import Draw, Pass
from lasgd.launcher.instrumentation.stage import checksum
from lasgd.launcher.instrumentation.training_loop import MAX_IDLE_STEPS, TrainingLoop


class EndlessLoader(DataLoader):
    """Has epochs of two batches, and one iterator for all of them, as Ultralytics does."""

    def __init__(self):
        super().__init__(torch.zeros(16, 2), batch_sampler=itertools.repeat(list(range(8))))

    def __len__(self):
        return 2


class Program:
    """Makes the calls that the patches would."""

    def __init__(self):
        self.loop = TrainingLoop()
        self.model = self.register(nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3)))
        self.optimizer = torch.optim.SGD(self.model.parameters())
        self.data = torch.zeros(40, 2)

    def register(self, model):
        for module in reversed(list(model.modules())):
            self.loop.add_module(module)
        return model

    def begin(self, data=None, batch_size=8):
        return Pass(DataLoader(self.data if data is None else data, batch_size))

    def deliver(self, *passes):
        for pass_ in passes:
            pass_.draw(lambda: list(range(8)))
            self.loop.record_batch(pass_, pass_.deliver(lambda: None)[1])

    def step(self, *passes, optimizer=None):
        self.deliver(*passes)
        return self.loop.record_step(optimizer or self.optimizer)


@pytest.fixture
def program():
    return Program()


def test_the_training_loader_is_the_last_one_before_the_first_step(program):
    validation, training = program.begin(torch.zeros(400, 2)), program.begin()
    assert not program.loop.expects_step(training)
    program.step(validation, training)
    assert program.loop.expects_step(training) and not program.loop.expects_step(validation)


def test_validation_and_a_rebuilt_loader_begin_no_stage_but_other_data_does(program):
    program.step(program.begin())
    stage = program.loop.stage
    program.step(program.begin(), program.begin(torch.zeros(9, 2)))
    assert program.loop.is_in(stage) and program.loop.passes == 2
    program.step(program.begin(batch_size=4))
    assert not program.loop.is_in(stage)


def test_an_evaluation_on_the_training_loader_expects_no_step(program):
    program.step(program.begin())
    assert program.loop.stage.min_part == 4 and program.loop.expects_step(program.begin())
    with torch.no_grad():
        assert not program.loop.expects_step(program.begin())
    program.model[1].eval()
    assert not program.loop.expects_step(program.begin())


def test_a_pass_continues_after_an_evaluation_that_leaves_the_model_in_its_mode(program):
    pass_ = program.begin()
    program.step(pass_)
    program.loop.stage.models[0].eval()
    assert program.loop.expects_step(pass_)


def test_an_evaluation_before_a_step_whose_batch_was_loaded_ahead_begins_no_stage(program):
    training, validation = program.begin(), program.begin(torch.zeros(16, 2))
    program.step(training, training)
    program.step(validation, validation)
    assert program.loop.current is training and program.loop.passes == 1


def test_two_loaders_that_supply_every_step_are_not_divided_also_in_the_next_epoch(program):
    first, second = program.begin(), program.begin()
    program.step(first, second)
    program.step(first, second)
    assert program.loop.current is None
    program.step(program.begin(), program.begin())
    assert program.loop.current is None


@pytest.mark.parametrize("loaded_ahead", [0, 3])
def test_an_endless_validation_loader_before_every_step_is_not_trained_on(program, loaded_ahead):
    loader = EndlessLoader()
    training, validation = program.begin(), Pass(loader)
    for _ in range(loaded_ahead):
        validation.draw(lambda: list(range(8)))
    program.step(training)
    for _ in range(3):
        program.step(validation, validation, training)
        assert program.loop.current is training


def test_an_endless_loader_that_supplies_every_step_is_a_second_training_loader(program):
    loader = EndlessLoader()
    first, second = program.begin(), Pass(loader)
    program.step(first)
    program.step(first, second)
    for _ in range(3):
        program.step(first, second)
        assert program.loop.current is None


def test_a_loader_that_was_read_into_a_list_is_forgotten(program):
    program.step(program.begin())
    for _ in range(MAX_IDLE_STEPS + 1):
        assert program.loop.current is not None
        program.step()
    assert program.loop.current is None and program.loop.step_samples == 1


def test_a_step_counts_the_samples_of_all_its_accumulated_batches(program):
    pass_ = program.begin()
    program.step(pass_)
    program.step(pass_, pass_, pass_)
    assert program.loop.step_samples == 24


def test_a_new_optimizer_replaces_one_of_the_same_parameters_unless_that_steps_again(program):
    program.step()
    other = torch.optim.Adam(program.model.parameters())
    assert program.step(optimizer=other) and program.loop.stage.optimizers == [other]
    assert not program.step() and program.step(optimizer=other)
    assert program.loop.stage.optimizers == [other, program.optimizer]


def test_an_optimizer_that_no_longer_steps_is_forgotten(program):
    program.step()
    other = torch.optim.Adam([torch.zeros(1, requires_grad=True)])
    are_loop_steps = [program.step(optimizer=other) for _ in range(MAX_IDLE_STEPS + 2)]
    assert are_loop_steps[-1] and not are_loop_steps[0]
    assert list(program.loop.stage.parameters) == ["tensor 0"]


def test_unfreezing_begins_a_stage(program):
    program.model[0].requires_grad_(False)
    program.step()
    stage = program.loop.stage
    assert list(stage.parameters) == ["1.weight", "1.bias"]
    program.model[0].requires_grad_(True)
    program.step()
    assert not program.loop.is_in(stage) and len(program.loop.stage.parameters) == 4


def test_a_teacher_and_frozen_weights_are_copied_but_not_averaged(program):
    program.model[0].bias.requires_grad_(False)
    teacher = program.register(copy.deepcopy(program.model))
    program.step()
    stage = program.loop.stage
    untrained = set(map(id, stage.untrained_tensors().values()))
    assert stage.models == [program.model]
    assert untrained == set(
        map(id, [program.model[0].bias, *teacher.state_dict(keep_vars=True).values()])
    )


def test_a_loop_without_helpers_keeps_no_deleted_model_alive(program):
    program.step(program.begin())
    weight = weakref.ref(program.model[0].weight)
    del program.model, program.optimizer
    gc.collect()
    assert weight() is None


def test_a_checksum_tells_masks_apart_and_ignores_the_memory_format():
    mask = torch.rand(4, 8, 3, 3, generator=torch.Generator().manual_seed(0)) < 0.5
    assert checksum(mask) != checksum(mask.flip(0))
    assert checksum(mask) == checksum(mask.contiguous(memory_format=torch.channels_last))
    assert checksum(torch.tensor(1.0, dtype=torch.bfloat16)) != checksum(torch.ones(40_000))


def test_helpers_take_whole_batches_from_the_far_end_and_the_order_stays():
    loader = DataLoader(range(12), 2)
    pass_, sampler = Pass(loader), iter(loader.batch_sampler)
    own, given = [], []
    for _ in range(6):
        pass_.read_ahead(sampler.__next__)
        own += pass_.draw(sampler.__next__)
        given += pass_.take_from_far_end()
    assert own == list(range(12)) and pass_.is_exhausted
    assert sorted(own[:6] + given[:6]) == list(range(12))


def test_a_sampler_whose_indices_are_no_integers_is_not_divided():
    pass_ = Pass(DataLoader(range(12), 2))
    assert pass_.draw(lambda: [("a", 1), ("b", 2)]) == [("a", 1), ("b", 2)]
    assert not pass_.is_indexed and pass_.in_flight[0] == Draw([], 0)

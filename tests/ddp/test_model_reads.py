"""Which looks at a model are pauses."""

import contextlib
import copy
import pickle
import random
import threading

import pytest
import torch
from torch import nn

from lasgd.ddp.pauses.frequency import CallSite, Moment
from lasgd.ddp.pauses.model_reads import ModelReads
from lasgd.system.threads import TrainingThread


def pauses(steps):
    place = CallSite()
    return [step for step in steps if place.is_pause(Moment(step, (step,)))]


@pytest.mark.parametrize("interval", [2, 3, 15, 1000])
def test_a_validation_at_any_interval_is_a_pause(interval):
    steps = list(range(interval, 40 * interval, interval))
    assert pauses(steps) == steps


def test_a_look_in_every_step_pauses_twice():
    assert pauses(range(50, 500)) == [50, 51]


@pytest.mark.parametrize(("interval", "count"), [(1, 2), (5, 20)])
def test_a_look_after_each_micro_batch_counts_once_per_step(interval, count):
    place = CallSite()
    steps = range(0, 20 * interval, interval)
    moments = [Moment(4 * step + batch, (step,)) for step in steps for batch in range(4)]
    assert sum(map(place.is_pause, moments)) == count


def test_a_last_validation_just_after_a_regular_one_is_a_pause():
    assert pauses([100, 200, 201]) == [100, 200, 201]


def test_a_place_that_has_stopped_looking_in_every_step_pauses_again():
    assert pauses([*range(10), 25, 50]) == [0, 1, 25, 50]


def test_a_look_in_a_random_half_of_the_steps_rarely_pauses():
    chance = random.Random(0)
    assert len(pauses(step for step in range(10_000) if chance.random() < 0.5)) < 50


def test_a_look_in_every_step_of_a_generator_is_frequent_despite_five_of_its_critic():
    place = CallSite()
    looks = [place.is_pause(Moment(6 * step, (5 * step, step))) for step in range(50)]
    assert looks == [True, True] + [False] * 48


def test_an_optimizer_that_steps_once_per_epoch_does_not_make_validations_frequent():
    place = CallSite()
    assert all(place.is_pause(Moment(20 * epoch, (20 * epoch, epoch))) for epoch in range(9))


@pytest.mark.parametrize(("interval", "count"), [(1, 0), (10, 0), (11, 19), (500, 19)])
def test_listing_the_parameters_is_a_pause_only_if_it_is_rare(interval, count):
    place = CallSite()
    steps = range(0, 20 * interval, interval)
    assert sum(place.is_rare(Moment(step, (step,)), False) for step in steps) == count


def test_a_line_that_logs_the_gradients_before_a_step_pauses_only_once():
    place = CallSite()
    assert sum(place.is_rare(Moment(step, (step,)), True) for step in range(20, 500, 20)) == 1


class Counter:
    is_possible = True
    awaits_step = False
    now = Moment(100, (100,))
    count = 0

    other_threads = 0

    def report_other_thread(self):
        self.other_threads += 1

    def wait_mean(self, is_shared):
        self.count += 1


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList([nn.Linear(2, 2)])

    def forward(self, x):
        with torch.no_grad():
            self.blocks[0].eval()(x)
        return self.blocks[0](x)


@pytest.fixture
def watched():
    model, counter = Model(), Counter()
    looks = ModelReads([model], counter, TrainingThread())
    yield model, counter
    looks.close()


@pytest.mark.parametrize(
    "look",
    [
        nn.Module.cpu,
        copy.deepcopy,
        pickle.dumps,
        lambda model: model.eval(),
        lambda model: model.state_dict(),
        lambda model: list(model.parameters()),
        lambda model: list(model.modules()),
        lambda model: list(model.named_modules()),
        lambda model: model.apply(id),
        lambda model: torch.no_grad()(model.__call__)(torch.ones(2)),
        lambda model: torch.no_grad()(model.blocks[0].__call__)(torch.ones(2)),
    ],
)
def test_these_are_looks(watched, look):
    model, counter = watched
    look(model)
    assert counter.count >= 1


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize(
    ("add", "remove"),
    [
        (nn.utils.weight_norm, nn.utils.remove_weight_norm),
        (nn.utils.spectral_norm, nn.utils.remove_spectral_norm),
        (
            nn.utils.parametrizations.weight_norm,
            lambda layer: nn.utils.parametrize.remove_parametrizations(layer, "weight"),
        ),
    ],
)
def test_removing_a_reparametrization_is_a_look_and_training_with_it_is_not(add, remove):
    model, counter = Model(), Counter()
    counter.now = Moment(0, (0,))
    add(model.blocks[0])
    with contextlib.closing(ModelReads([model], counter, TrainingThread())):
        model(torch.ones(2))
        assert counter.count == 0
        remove(model.blocks[0])
    assert counter.count >= 1


def test_training_other_models_and_other_threads_do_not_look(watched):
    model, counter = watched
    counter.now = Moment(0, (0,))
    model.train()(torch.ones(2))
    Model().eval().state_dict()
    thread = threading.Thread(target=model.state_dict)
    thread.start()
    thread.join()
    assert counter.count == 0 and counter.other_threads >= 1


def test_a_deferred_action_precedes_a_direct_use_of_a_parameter():
    model, layer, read_attribute = Model(), nn.Linear(2, 2), nn.Module.__getattr__
    looks = ModelReads([model], Counter(), TrainingThread())
    looks.defer(looks.close)
    assert looks.watches(model)
    assert layer.weight.shape == (2, 2)
    assert not looks.watches(model) and nn.Module.__getattr__ is read_attribute


def test_calling_a_layer_at_any_depth_is_a_look():
    layer, counter = nn.Linear(2, 2), Counter()
    model = nn.Sequential(nn.Sequential(nn.Sequential(layer, nn.ReLU())))
    with contextlib.closing(ModelReads([model], counter, TrainingThread())), torch.no_grad():
        layer(torch.ones(2))
    assert counter.count == 1


def test_a_rare_forward_pass_with_gradients_pauses_unless_its_line_trains(watched):
    model, counter = watched
    counts = []
    for step in range(100, 200, 20):
        counter.now = Moment(step, (step,))
        model(torch.ones(2))  # which no backward pass follows
        counts.append(counter.count)
        model(torch.ones(2))
    assert counts == [1, 3, 4, 5, 6]


def test_a_line_that_trains_with_gradients_may_validate_without_them(watched):
    model, counter = watched
    for step in range(60):
        counter.now = Moment(step, (step,))
        for has_gradients in [True] if step % 20 else [False, True]:
            with torch.set_grad_enabled(has_gradients):
                model(torch.ones(2))
    assert counter.count == 3


def test_listing_the_buffers_is_no_look_since_ddp_does_that_in_its_forward_pass(watched):
    model, counter = watched
    list(model.named_buffers())
    assert counter.count == 0


def test_a_pickle_does_not_refer_to_lasgd(watched):
    assert b"lasgd" not in pickle.dumps(watched[0])

"""After a single write all ranks take the leader's values, and recurring ones are not amplified.

In virtual time.

The gradient is constant, so every step moves each weight by a known amount, and any amplified write
would show.
"""

from collections.abc import Callable
from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import lasgd
from faults.schedule import Fault
from faults.scripts import Machine, run_script
from helpers import slow
from lasgd.averaging.model.recovery import Recovery
from simulated_device import current_device
from simulated_devices import also_on_devices

WIRES = (
    "sparse",
    pytest.param("fp32", marks=pytest.mark.slow),
    pytest.param("int8", marks=pytest.mark.slow),
)
STEPS, LR = 60, 1e-3
"""The steps of the average rank, and a learning rate at which SGD with momentum moves a weight by
0.01 per step."""
TRAINED = 0.01 * STEPS
"""An upper bound on how far a run moves a weight."""


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(32, 32))
        self.other = nn.Parameter(torch.ones(32, 32))
        self.register_buffer("mask", torch.ones(32))


@dataclass
class Rank:
    """The state of a script, as its callbacks see it."""

    machine: Machine
    model: Model
    optimizer: torch.optim.Optimizer
    averaging: lasgd.Averaging
    step: int = 0
    epoch: int = 0


Callback = Callable[[Rank], object]


def train(
    *,
    started: Callback = id,
    stepped: Callback = id,
    epoch_done: Callback = id,
    wire: str = "sparse",
    epochs: int = 2,
    steps: int = STEPS,
    saves: bool = False,
    create_model: Callable[[], Model] = Model,
    step_s: tuple[float, ...] = (0.4, 0.5),
    **options,
):
    """Returns the final model of the run, after checking that it is identical on all ranks, and the
    warnings.
    """

    def script(machine: Machine) -> Model:
        model = create_model().to(current_device())
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
        config = lasgd.AveragingConfig(wire=wire, transport="zeromq")
        run = machine.folder if saves else None
        # Gradients without noise give the faster rank the same correction in every round, which
        # the default weighting would sooner or later take for unlike data.
        settings = {"config": config, "run": run, "weighting": "samples"}
        samples = steps * len(step_s)
        averaging = lasgd.attach(model, optimizer, samples=samples, batch_size=1, **settings)
        rank = Rank(machine, model, optimizer, averaging)
        started(rank)
        with averaging:
            for rank.epoch in averaging.epochs(epochs):
                for _ in averaging.batches(range(1000)):
                    machine.compute()
                    for parameter in model.parameters():
                        if parameter.requires_grad:
                            parameter.grad = -torch.ones_like(parameter)
                    optimizer.step()
                    rank.step += 1
                    with torch.no_grad():
                        stepped(rank)
                if rank.epoch < epochs - 1:
                    with torch.no_grad():
                        epoch_done(rank)
        return model

    results = run_script(script, step_s, **options)
    first, *others = [model.cpu() for model in results.values.values()]
    for other in others:
        torch.testing.assert_close(other.state_dict(), first.state_dict(), rtol=0, atol=0)
    return first.requires_grad_(False), results.warnings


def assert_trained_from(tensor: torch.Tensor, start: float, bound: float = TRAINED) -> None:
    assert start < tensor.mean() < start + bound
    # sparse rounds are uneven
    assert start - bound / 10 < tensor.min() and tensor.max() < start + 2 * bound


@pytest.mark.parametrize("wire", WIRES)
def test_weights_that_are_swapped_in_between_two_steps_never_reach_the_other_ranks(wire):
    def evaluate(rank: Rank) -> None:
        if rank.machine.index == 0 and rank.step % 10 == 5:
            trained = {name: tensor.clone() for name, tensor in rank.model.state_dict().items()}
            rank.model.load_state_dict({name: tensor * 0 + 1e6 for name, tensor in trained.items()})
            rank.machine.compute(6)
            rank.model.load_state_dict(trained)

    def pause(rank: Rank) -> None:
        if rank.machine.index == 0 and rank.step % 10 == 5:
            rank.machine.compute(6)

    swapped, warnings = train(stepped=evaluate, wire=wire)
    assert torch.equal(swapped.weight, train(stepped=pause, wire=wire)[0].weight) and not warnings


def test_asking_for_the_mean_while_other_weights_are_swapped_in_keeps_the_final_average():
    def script(machine: Machine) -> tuple[torch.Tensor, ...]:
        model = Model()
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
        with lasgd.attach(model, optimizer, samples=40, batch_size=1) as averaging:
            while not averaging.finished:
                machine.compute()
                model.weight.grad = torch.full_like(model.weight, -1.0 - machine.index)
                optimizer.step()
            trained, model.weight.data = model.weight.data, torch.full((32, 32), 1e6)
            mean = averaging.mean_weights()["weight"]
            assert model.weight.min() == 1e6
            model.weight.data = trained
        return model.weight.detach(), mean

    (weight, mean), (other_weight, _) = run_script(script).values.values()
    assert torch.equal(weight, other_weight)
    assert_trained_from(mean, 1.0)
    assert_trained_from(weight, 1.0)


@pytest.mark.parametrize("wire", WIRES)
def test_weights_that_are_loaded_after_attach_are_where_training_starts(wire):
    model, warnings = train(
        started=lambda rank: nn.init.constant_(rank.model.weight, 100.0), wire=wire
    )
    assert_trained_from(model.weight, 100.0)
    assert not warnings


@pytest.mark.parametrize("wire", WIRES)
@pytest.mark.slow
def test_different_initializations_from_data_give_that_of_the_leader(wire):
    model, _ = train(
        started=lambda rank: nn.init.constant_(rank.model.weight, 100.0 + 50 * rank.machine.index),
        wire=wire,
    )
    assert_trained_from(model.weight, 100.0)


@pytest.mark.parametrize("wire", WIRES)
@pytest.mark.parametrize("step_s", [(0.4, 0.5), (0.4, 0.4, 2.0)], ids=["similar", "straggler"])
@pytest.mark.slow
def test_a_rollback_that_ranks_make_at_different_moments_counts_once(wire, step_s):
    def roll_back(rank: Rank) -> None:
        rank.machine.compute(5 * (rank.machine.index == 0))  # it evaluates first
        rank.model.weight.fill_(-100.0)

    model, warnings = train(epoch_done=roll_back, wire=wire, step_s=step_s)
    # The mean advances as fast as the fastest rank, which takes more than the average steps.
    speeds = [min(step_s) / seconds for seconds in step_s]
    bound = TRAINED * len(speeds) / sum(speeds)
    assert_trained_from(model.weight, -100.0, bound)
    assert_trained_from(model.other, 1.0, bound)
    assert not warnings


@pytest.mark.parametrize(
    ("seed", "wire", "step_s", "fault"),
    [
        (54, "fp32", (0.4, 0.5), Fault("freeze", (1,), 10.8, 4.0)),
        slow(0, "fp32", (0.4, 0.4, 1.2), Fault("partition", (1,), 8.6, 4.0)),
        slow(47, "sparse", (0.4, 0.4, 1.2), Fault("freeze", (2,), 11.3, 4.0)),
        slow(73, "sparse", (0.4, 0.4, 1.2), Fault("partition", (0,), 11.8, 4.0)),
    ],
    ids=["while away", "while catching up", "just before the merge", "on both sides"],
)
def test_a_rollback_on_a_rank_that_has_missed_rounds_counts_once(seed, wire, step_s, fault):
    def roll_back(rank: Rank) -> None:
        rank.machine.compute(2 * (rank.machine.index == 0))
        rank.model.weight.fill_(-100.0)

    model, _ = train(
        epoch_done=roll_back, wire=wire, step_s=step_s, steps=40, faults=[fault], seed=seed
    )
    assert_trained_from(model.weight, -100.0)


@pytest.mark.slow
def test_a_rank_that_joins_at_the_very_end_does_not_repeat_the_writes_of_past_epochs():
    late_steps = []

    def roll_back(rank: Rank) -> None:
        if rank.averaging.has_joined and rank.averaging.finished:
            late_steps.append(rank.step)
        rank.model.weight.fill_(-100.0)

    fault = Fault("crash", (0,), 13.6, 1.0)
    model, _ = train(epoch_done=roll_back, wire="fp32", steps=40, faults=[fault], seed=8)
    assert late_steps == [0]
    assert_trained_from(model.weight, -100.0)


@pytest.mark.parametrize("wire", WIRES)
def test_a_rollback_keeps_nothing_of_the_large_updates_before_it(wire):
    def script(machine: Machine) -> torch.Tensor:
        model = Model()
        generator = torch.Generator().manual_seed(machine.index)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.9)
        config = lasgd.AveragingConfig(wire=wire)
        with lasgd.attach(model, optimizer, samples=50, batch_size=1, config=config) as averaging:
            for epoch in averaging.epochs(2):
                for _ in averaging.batches(range(1000)):
                    machine.compute()
                    for parameter in model.parameters():
                        parameter.grad = torch.randn(32, 32, generator=generator) * (epoch == 0)
                    optimizer.step()
                if epoch == 0:
                    machine.compute(6 * (machine.index == 0))  # it evaluates first
                    model.load_state_dict(Model().state_dict())
                    optimizer.state.clear()
        return torch.cat([model.weight, model.other]).detach()

    for weights in run_script(script, (0.4, 0.5)).values.values():
        torch.testing.assert_close(weights, torch.ones(64, 32), rtol=0, atol=1e-3)


def test_a_rollback_that_the_leader_makes_after_another_rank_has_stopped_is_kept():
    def roll_back_and_stop(rank: Rank) -> None:
        rank.machine.compute(20 * (rank.machine.index == 0))  # it evaluates first
        rank.model.weight.fill_(-100.0)
        rank.averaging.stop(final_average=True)

    model, _ = train(epoch_done=roll_back_and_stop, steps=20)
    assert model.weight.eq(-100.0).all()


@pytest.mark.parametrize("swaps_back", [False, True])
def test_a_load_after_the_final_average_has_begun_is_kept(swaps_back):
    def script(machine: Machine) -> float:
        model = Model()
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
        with lasgd.attach(model, optimizer, samples=6, batch_size=1) as averaging:
            while not averaging.finished:
                machine.compute()
                optimizer.step()
            model.weight.data.fill_(5.0)
            machine.compute(20)  # so long that the final average begins without this rank
            if swaps_back:
                model.weight.data.fill_(1.0)
        return model.weight.mean().item()

    results = run_script(script)
    assert set(results.values.values()) == {1.0 if swaps_back else 5.0} and not results.warnings


def partly_frozen() -> Model:
    model = Model()
    model.other.requires_grad_(False)
    return model


@also_on_devices(wire=["int8"])
@pytest.mark.parametrize("wire", WIRES)
def test_weights_that_are_loaded_while_others_are_unfrozen_count_once(wire):
    def begin_second_stage(rank: Rank) -> None:
        rank.model.other.requires_grad_(True)
        rank.machine.compute(2 * (rank.machine.index == 0))
        rank.model.weight.fill_(-100.0)
        rank.model.other.fill_(-100.0)

    model, _ = train(
        create_model=partly_frozen,
        epoch_done=begin_second_stage,
        wire=wire,
        steps=40,
        step_s=(1.2, 0.4),
    )
    assert_trained_from(model.weight, -100.0)
    assert_trained_from(model.other, -100.0)


@pytest.mark.slow
def test_a_run_ends_although_one_rank_writes_and_unfreezes_in_its_last_steps():
    def script(machine: Machine) -> Model:
        model = partly_frozen()
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
        loader = DataLoader(range(30), sampler=lasgd.ElasticSampler(range(30)))
        with lasgd.attach(model, optimizer, samples=30, batch_size=1) as averaging:
            for step, _ in enumerate(averaging.batches(loader)):
                if (machine.index, step) == (0, 10):
                    model.other.requires_grad_(True)
                    model.weight.data.fill_(3.0)
                machine.compute()
                optimizer.zero_grad()
                (model.weight + model.other).sum().backward()
                optimizer.step()
        return model

    first, second = run_script(script, limit_s=60.0).values.values()
    torch.testing.assert_close(first.state_dict(), second.state_dict(), rtol=0, atol=0)
    assert first.weight.mean().item() == pytest.approx(3.0, abs=0.2)


@pytest.mark.slow
def test_a_scaling_of_the_weights_counts_once():
    model, _ = train(epoch_done=lambda rank: rank.model.weight.mul_(100.0))
    assert 100 < model.weight.mean() < 100 * (1 + TRAINED / 2) + TRAINED


def test_a_write_to_a_single_element_is_not_amplified():
    model, _ = train(epoch_done=lambda rank: rank.model.weight.data[3, 7].fill_(10.0))
    assert 10 <= model.weight[3, 7] < 10 + TRAINED


@pytest.mark.slow
def test_a_write_that_keeps_the_norm_is_not_amplified():
    model, _ = train(epoch_done=lambda rank: rank.model.weight[3].neg_())
    assert -1 - TRAINED / 2 < model.weight[3].mean() < -1 + TRAINED / 2


@pytest.mark.parametrize("writer", [0, 1])
def test_a_write_of_the_leader_counts_and_that_of_another_rank_is_undone_with_a_warning(writer):
    def write(rank: Rank) -> None:
        if rank.machine.index == writer and rank.step == 10:
            rank.model.weight.fill_(101.0)

    model, warnings = train(stepped=write, steps=30)
    assert_trained_from(model.weight, (101.0, 1.0)[writer])
    assert ["'weight' outside of optimizer.step() was undone" in each for each in warnings] == [
        True
    ] * writer


@pytest.mark.slow
@pytest.mark.parametrize("crash_s", [12.0, 13.0, 14.0])
def test_the_loss_of_the_leader_during_a_rollback_neither_mixes_nor_amplifies_it(crash_s):
    def roll_back(rank: Rank) -> None:
        rank.machine.compute(4 * (rank.machine.index > 0))
        rank.model.weight.fill_(-100.0)
        rank.model.other.fill_(-100.0)

    faults = [Fault("kill", (0,), crash_s)]
    model, _ = train(epoch_done=roll_back, step_s=(0.4,) * 3, faults=faults)
    assert_trained_from(model.weight, -100.0, bound=2 * TRAINED)
    assert_trained_from(model.other, -100.0, bound=2 * TRAINED)


def test_a_write_keeps_the_optimizer_state_of_all_ranks():
    def check(rank: Rank) -> None:
        assert rank.optimizer.state

    train(stepped=check, epoch_done=lambda rank: rank.model.weight.fill_(5.0), steps=30)


@pytest.mark.parametrize("wire", WIRES)
def test_masked_weights_stay_near_zero_and_the_others_learn_at_full_speed_with_a_warning(wire):
    mask = torch.arange(32) % 4 == 0
    model, warnings = train(
        stepped=lambda rank: rank.model.weight.data.mul_(mask), wire=wire, steps=100
    )
    # The last corrections, of a few steps each, follow the last mask.
    assert model.weight[:, ~mask].abs().max() < 0.05
    # Each step adds 0.01, except for about ten while the momentum builds up.
    assert model.weight[:, mask].mean() - 1 == pytest.approx(0.9, rel=0.15)
    assert warnings and all("keeps changing 'weight'" in warning for warning in warnings)


@pytest.mark.parametrize("wire", WIRES)
def test_a_clamp_on_one_parameter_leaves_the_others_their_outer_momentum(wire):
    momenta = {}

    def record_momenta(rank):
        def init_group(group, *lists):
            momenta.update(dict.fromkeys(map(names.get, group["params"]), group["momentum"]))
            return torch.optim.SGD._init_group(rank.optimizer, group, *lists)

        names = {parameter: name for name, parameter in rank.model.named_parameters()}
        rank.optimizer._init_group = init_group

    train(started=record_momenta, stepped=lambda rank: rank.model.weight.clamp_(max=1.0), wire=wire)
    assert momenta["weight"] == 0.9 and momenta["other"] < 0.85


def test_a_clamp_on_one_parameter_costs_no_recovery(monkeypatch):
    reasons = []
    monkeypatch.setattr(Recovery, "start", lambda recovery, reason: reasons.append(reason))
    train(stepped=lambda rank: rank.model.weight.clamp_(max=1.0), steps=30)
    assert not reasons


@pytest.mark.parametrize("wire", WIRES)
@pytest.mark.slow
def test_weight_decay_that_the_script_applies_itself_is_not_amplified(wire):
    """Steps add 0.01 and the decay removes a twentieth, so the weights settle at 0.19."""
    model, _ = train(stepped=lambda rank: rank.model.weight.mul_(0.95), wire=wire, steps=150)
    assert model.weight.mean() == pytest.approx(0.19, abs=0.02)


@pytest.mark.parametrize("wire", WIRES)
@pytest.mark.slow
def test_ranks_that_keep_writing_different_values_end_with_their_mean(wire):
    model, _ = train(
        stepped=lambda rank: rank.model.weight.fill_(10.0 * rank.machine.index), wire=wire
    )
    assert (
        model.weight.mean() == pytest.approx(5.0, abs=0.5) and (model.weight - 5).abs().max() <= 5
    )


@pytest.mark.parametrize("writer", [0, 1])
def test_a_write_in_the_last_steps_is_kept_from_the_leader_and_undone_from_another_rank(writer):
    def write(rank: Rank) -> None:
        if rank.averaging.rank == writer and rank.step == 7:
            rank.model.weight.data[3, 7] = 100.0

    model, warnings = train(stepped=write, steps=10, epochs=1)
    assert model.weight[3, 7].item() == pytest.approx((100.0, 1.0)[writer], abs=0.1)
    assert len(warnings) == writer and all("was undone" in each for each in warnings)


@pytest.mark.parametrize(
    ("steps", "wire", "bytes_per_s"),
    [
        ((20, 25), "sparse", 1e3),
        slow((20, 50), "int8", 8e3),
        slow(range(10, 90, 25), "int8", 8e3),
    ],
    ids=["twice in a row", "during a transfer", "now and then"],
)
def test_additions_that_all_ranks_make_at_the_same_steps_count_once_each(steps, wire, bytes_per_s):
    def script(machine: Machine) -> torch.Tensor:
        model = nn.ParameterList([torch.zeros(64, 64), torch.zeros(128, 128)])
        generator = torch.Generator().manual_seed(machine.index)
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
        config = lasgd.AveragingConfig(wire=wire, transport="zeromq")
        with lasgd.attach(model, optimizer, samples=999, batch_size=1, config=config) as averaging:
            for step in range(max(steps) + 30):
                machine.compute()
                for parameter in model:
                    parameter.grad = torch.randn(parameter.shape, generator=generator)
                model[0].grad[7] = 0.0
                optimizer.step()
                model[0].data[7] += step in steps
            row = model[0].data[7].clone()
            averaging.stop(final_average=True)
        return torch.cat([row, model[0].data[7]])

    for values in run_script(script, bytes_per_s=bytes_per_s).values.values():
        assert (values - len(steps)).abs().max() < 0.01  # int8 rounds to about 1 / 256


@pytest.mark.parametrize(
    "fault", [Fault("join", (2,), 8.0), Fault("crash", (0, 1), 15.0, 1.0)], ids=["join", "resume"]
)
def test_loading_initial_weights_after_attach_does_not_roll_back_a_run_in_progress(fault):
    def load(rank: Rank) -> None:
        nn.init.constant_(rank.model.weight, 1.0)

    model, warnings = train(started=load, faults=[fault], saves=True, wire="fp32")
    without_load, _ = train(faults=[fault], saves=True, wire="fp32")
    assert torch.equal(model.weight, without_load.weight)
    assert any("has overwritten 'weight'" in warning for warning in warnings)


@pytest.mark.parametrize("wire", WIRES)
@pytest.mark.parametrize("when", ["started", "epoch_done"])
@pytest.mark.slow
def test_masks_that_differ_between_ranks_end_as_that_of_the_leader(wire, when):
    def prune(rank: Rank) -> None:
        rank.model.mask = rank.model.mask * (
            torch.arange(32) != 16 * rank.machine.index + min(rank.step // 4, 15)
        )

    model, _ = train(**{when: prune}, wire=wire)
    assert set(model.mask.tolist()) == {0.0, 1.0}
    assert model.mask[16:].all()


@also_on_devices(wire=["fp32"])
@pytest.mark.parametrize("wire", WIRES)
def test_gradual_pruning_counts_once_each_time_and_keeps_the_mask_binary_on_unequal_ranks(wire):
    def prune(rank: Rank) -> None:
        remaining = (rank.model.mask == 1).nonzero()
        rank.model.mask[remaining[rank.machine.index]] = 0.0

    model, _ = train(epoch_done=prune, wire=wire, epochs=4, steps=80, step_s=(0.4, 0.7, 0.9))
    assert model.mask.tolist() == [0.0] * 3 + [1.0] * 29


def test_a_mask_that_changes_in_every_step_stays_binary():
    def prune(rank: Rank) -> None:
        assert set(rank.model.mask.tolist()) <= {0.0, 1.0}
        rank.model.mask[min(rank.step, 30)] = 0.0

    model, warnings = train(stepped=prune, steps=20, wire="fp32")
    assert set(model.mask.tolist()) == {0.0, 1.0} and not warnings


@pytest.mark.slow
@pytest.mark.parametrize("is_expanded", [False, True])
def test_a_script_may_assign_a_buffer_that_cannot_be_changed_in_place(is_expanded):
    def prune(rank: Rank) -> None:
        with torch.inference_mode(not is_expanded):
            mask = torch.tensor(2.0 + rank.machine.index).expand(32)
            rank.model.mask = mask if is_expanded else mask.clone()

    model, warnings = train(epoch_done=prune, steps=30)
    assert model.mask.tolist() == [2.0] * 32 and not warnings


@pytest.mark.slow
@pytest.mark.parametrize("first_step", [1, 8])
def test_a_running_statistic_that_begins_like_a_mask_is_averaged(first_step):
    def create_model() -> Model:
        model = Model()
        model.register_buffer("covariance", torch.eye(4))
        return model

    def update(rank: Rank) -> None:
        if rank.step >= first_step:
            rank.model.covariance.lerp_(torch.full((4, 4), 4.0 * rank.machine.index), 0.2)

    model, _ = train(create_model=create_model, stepped=update, wire="fp32", steps=30)
    assert model.covariance.mean() == pytest.approx(2.0, abs=0.6)


@pytest.mark.parametrize("wire", WIRES)
def test_counters_and_running_statistics_follow_the_steps_of_the_average_rank(wire):
    def create_model() -> Model:
        model = Model()
        model.register_buffer("float_steps", torch.zeros(()))
        model.register_buffer("integer_steps", torch.zeros((), dtype=torch.int64))
        model.register_buffer("running", torch.zeros(4))
        return model

    steps = {}

    def count(rank: Rank) -> None:
        rank.model.float_steps += 1
        rank.model.integer_steps += 1
        rank.model.running.lerp_(torch.full((4,), 1.0 + 2 * rank.machine.index), 0.2)
        steps[rank.averaging.rank] = rank.step

    model, _ = train(stepped=count, create_model=create_model, wire=wire, step_s=(0.4, 0.4))
    assert model.float_steps == pytest.approx(sum(steps.values()) / 2, abs=1e-3)
    assert model.integer_steps == steps[0]
    assert model.running.mean() == pytest.approx(2.0, abs=0.25)


@pytest.mark.slow
def test_a_joining_rank_receives_a_boolean_mask_that_the_script_has_reassigned():
    def create_model() -> Model:
        model = Model()
        model.register_buffer("is_kept", torch.ones(4, dtype=torch.bool))
        return model

    def prune(rank: Rank) -> None:
        if rank.step == 3 and not rank.averaging.has_joined:
            rank.model.is_kept = torch.tensor([True, False, True, False])

    def record(rank: Rank) -> None:
        if rank.averaging.has_joined:
            received.append(rank.model.is_kept.tolist())

    received = []
    train(
        create_model=create_model, started=record, stepped=prune, faults=[Fault("join", (2,), 8.0)]
    )
    assert received == [[True, False, True, False]]


@pytest.mark.slow
def test_buffers_that_the_first_forward_pass_resizes_end_as_those_of_one_rank():
    def observe(rank: Rank) -> None:
        rank.model.mask.resize_(50).fill_(rank.step + 1000 * rank.averaging.rank)
        assert rank.averaging.mean_model().mask.shape == (50,)

    def check_shape(rank: Rank) -> None:
        assert rank.model.mask.shape == ((50,) if rank.averaging.has_joined else (32,))

    model, _ = train(
        stepped=observe, started=check_shape, saves=True, faults=[Fault("join", (2,), 8.0)]
    )
    assert model.mask.shape == (50,) and 0 < model.mask[0] < 1000


@pytest.mark.slow
@pytest.mark.parametrize("style", ["closure", "two optimizers"])
def test_writes_within_a_local_step_are_not_amplified(style):
    def script(machine: Machine) -> torch.Tensor:
        model = Model()
        groups = (
            [[model.weight], [model.other]]
            if style == "two optimizers"
            else [list(model.parameters())]
        )
        first, *others = optimizers = [
            torch.optim.SGD(group, lr=LR, momentum=0.9) for group in groups
        ]

        def decay() -> None:
            model.weight.data.mul_(0.95)

        with lasgd.attach(model, optimizers, samples=300, batch_size=1) as averaging:
            for _ in averaging.batches(range(1000)):
                machine.compute()
                for parameter in model.parameters():
                    parameter.grad = -torch.ones_like(parameter)
                first.step(None if others else decay)
                for other in others:
                    decay()
                    other.step()
        return model.weight.detach()

    assert run_script(script).values[0].mean() == pytest.approx(0.195, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pre", "post"])
def test_writes_in_the_scripts_own_optimizer_hooks_are_not_amplified(kind):
    def script(machine: Machine) -> torch.Tensor:
        model = Model()
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)

        def mask(*_: object) -> None:
            model.weight.data[:16] = 0.0

        if kind == "post":
            optimizer.register_step_post_hook(mask)
        config = lasgd.AveragingConfig(wire="sparse")
        with lasgd.attach(model, optimizer, samples=80, batch_size=1, config=config) as averaging:
            if kind == "pre":
                optimizer.register_step_pre_hook(mask)
            for _ in averaging.batches(range(1000)):
                machine.compute()
                model.weight.grad = -torch.ones_like(model.weight)
                optimizer.step()
        return model.weight.detach()

    assert run_script(script).values[0][:16].abs().max() < 0.05


@also_on_devices(wire=["fp32"])
@pytest.mark.parametrize("wire", WIRES)
def test_a_rollback_right_after_a_step_that_gave_nan_on_all_ranks_continues_the_run(wire):
    def spoil_and_roll_back(rank: Rank) -> None:
        if rank.step == 19:
            rank.optimizer.param_groups[0]["lr"] = float("nan")
        if rank.step == 20:
            rank.machine.compute(4)
            rank.optimizer.param_groups[0]["lr"] = LR
            for parameter in rank.model.parameters():
                parameter.fill_(-100.0)

    model, _ = train(stepped=spoil_and_roll_back, wire=wire, step_s=(0.4, 0.4))
    assert_trained_from(model.weight, -100.0)


@also_on_devices()
@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [Fault("crash", (0, 1), 15.0, 1.0), Fault("join", (2,), 13.0)],
    ids=["resume", "join"],
)
def test_a_write_at_the_end_of_an_epoch_survives_a_resume_or_a_join_at_that_moment(fault):
    def write(rank: Rank) -> None:
        rank.machine.compute(10)
        rank.model.weight.fill_(100.0)

    model, _ = train(epoch_done=write, faults=[fault], saves=True, step_s=(0.4, 0.4))
    assert_trained_from(model.weight, 100.0, bound=1.0)


@pytest.mark.parametrize("wire", WIRES)
def test_a_write_after_every_short_epoch_does_not_slow_training_down(wire):
    def halve(rank: Rank) -> None:
        rank.model.weight.mul_(0.5)

    model, warnings = train(epoch_done=halve, wire=wire, epochs=8, steps=8 * 25)
    # Under DDP, an epoch adds 0.25, so the weight approaches w = w / 2 + 0.25.
    assert model.weight.mean().item() == pytest.approx(0.5, rel=0.08)
    assert warnings and all(
        "those parameters get no outer momentum" in warning for warning in warnings
    )

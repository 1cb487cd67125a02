"""Attached ranks reach DDP's result with unusual models and optimizers.

The tests run the rounds, one per step.
"""

import contextlib
import logging
from dataclasses import replace

import pytest
import torch
from torch import nn

import lasgd
import optimizer_tasks as tasks
from helpers import raise_any, record_resets, small_model, train_step, values, wait_all
from lasgd.averaging.interface.requests import AllReduceResult
from lasgd.errors import ConfigurationError
from scripted_network import ScriptedNetwork

pytestmark = pytest.mark.usefixtures("equal_speeds")


@contextlib.contextmanager
def attached(pairs, **options):
    """Attaches each (model, optimizers) as a rank whose communicator never begins."""
    config = lasgd.AveragingConfig(wire="fp32", **options)
    network = ScriptedNetwork(len(pairs), deliver_at_once=True)

    def attach(rank):
        return lasgd.attach(
            *pairs[rank], samples=10**9, batch_size=1, group=network.group(rank), config=config
        )

    averagings = raise_any(wait_all([lambda rank=rank: attach(rank) for rank in range(len(pairs))]))
    for averaging in averagings:
        averaging.runtime.communicator.begin = lambda: None
    try:
        yield averagings
    finally:
        for averaging in averagings:
            del averaging.runtime.communicator.begin
            averaging.close()


def run_round(averagings) -> None:
    replicas = [averaging.runtime.replica for averaging in averagings]
    fragments = [replica.next_fragment() for replica in replicas]
    inputs = [
        replica.snapshot(fragment) for replica, fragment in zip(replicas, fragments, strict=True)
    ]
    mean = sum(sent.values for sent in inputs) / sum(sent.weight for sent in inputs)
    for averaging, fragment, sent in zip(averagings, fragments, inputs, strict=True):
        averaging.runtime.replica.correct(fragment, sent, AllReduceResult(mean), momentum=None)


def generators():
    return [torch.Generator().manual_seed(rank) for rank in range(2)]


def error_with_ddp(task) -> float:
    sources = generators()
    for _ in range(task.steps):
        (sum(task.loss(task.model, source) for source in sources) / 2).backward()
        task.step()
    return task.error()


def error_with_lasgd(pair, before_step=lambda step: None) -> tuple[float, int]:
    """Returns rank 0's error and the number of resets."""
    sources, resets = generators(), []
    with attached([(task.model, task.optimizers) for task in pair]) as averagings:
        for averaging in averagings:
            record_resets(averaging, resets)
        for step in range(pair[0].steps):
            before_step(step)
            for task, source in zip(pair, sources, strict=True):
                task.loss(task.model, source).backward()
                task.step()
            run_round(averagings)
    return pair[0].error(), len(resets)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "steps", "max_ratio"),
    # One seed and a shortened run, so the tolerances are wide.
    [
        ("bfloat16 parameters, AdamW", 200, 1.0),
        ("rare head, AdamW", 600, 1.05),
        ("rare head, SGD", 600, 1.0),
        ("perceptron, Muon with AdamW", 200, 1.1),
    ],
)
def test_the_error_is_that_of_ddp_and_no_rank_is_reset(name, steps, max_ratio):
    reference, *pair = (replace(tasks.TASKS[name](0), steps=steps) for _ in range(3))
    error, resets = error_with_lasgd(pair)
    assert resets == 0
    assert error <= max_ratio * error_with_ddp(reference)


@pytest.mark.slow
def test_a_rare_head_whose_gradient_is_zero_in_between_causes_no_reset():
    pair = [
        replace(tasks.TASKS["rare head with zero gradients, AdamW"](0), steps=300) for _ in range(2)
    ]
    assert error_with_lasgd(pair)[1] == 0


@pytest.mark.slow
def test_a_rank_with_rare_heads_that_does_diverge_is_reset_and_says_so(caplog):
    pair = [replace(tasks.TASKS["rare head, SGD"](0), steps=350) for _ in range(2)]

    def before_step(step):
        pair[1].optimizers[0].param_groups[0]["lr"] = 100.0 if 300 <= step < 304 else 0.2

    assert error_with_lasgd(pair, before_step)[1] >= 1
    assert values(pair[0].model).abs().max() < 2
    assert (
        "rank 1 of 2: round 1: this rank diverged from the mean. Its weights have been reset"
        in caplog.text
    )


def test_an_optimizer_that_starts_late_causes_no_reset():
    models = [small_model() for _ in range(2)]
    optimizers = [
        [torch.optim.AdamW(m[0].parameters(), 1e-2), torch.optim.AdamW(m[2].parameters(), 1e-5)]
        for m in models
    ]
    with attached(list(zip(models, optimizers, strict=True))) as averagings:
        for step in range(60):
            for rank, (late, early) in enumerate(optimizers):
                train_step(models[rank], early, 100 * rank + step)
                if step >= 30 + 10 * rank:
                    late.step()
                late.zero_grad()
            run_round(averagings)
            assert all(averaging.runtime.replica.is_healthy for averaging in averagings)


def test_a_warm_up_that_begins_later_on_one_rank_causes_no_reset():
    models = [small_model() for _ in range(2)]
    optimizers = [torch.optim.AdamW(model.parameters(), 1e-2) for model in models]
    with attached(
        [(model, [each]) for model, each in zip(models, optimizers, strict=True)]
    ) as averagings:
        for step in range(30):
            # the global step, and with it the rate, may lag and jump
            for rank, optimizer in enumerate(optimizers):
                optimizer.param_groups[0]["lr"] = 1e-2 if step >= 12 + 3 * rank else 1e-5
                train_step(models[rank], optimizer, 100 * rank + step)
            run_round(averagings)
            assert all(averaging.runtime.replica.is_healthy for averaging in averagings)


def test_each_parameter_group_has_its_own_outer_momentum_and_the_leader_logs_them(caplog):
    def make():
        model = nn.ParameterList(nn.Parameter(torch.zeros(4, 2)) for _ in range(3))
        sgd, adamw, adafactor = ([parameter] for parameter in model)
        return model, [
            torch.optim.SGD(sgd, 0.1, 0.9),
            torch.optim.AdamW(adamw),
            torch.optim.Adafactor(adafactor),
        ]

    pairs = [make(), make()]
    with caplog.at_level(logging.WARNING), attached(pairs) as averagings:
        for cycle in range(2):
            for model, _ in pairs:
                for parameter in model:
                    parameter.data.fill_(cycle)
            for _ in range(4):
                run_round(averagings)
        averagings[0].runtime.replica.merge()
    assert [parameter.unique().item() for parameter in pairs[0][0]] == pytest.approx(
        [1 + 0.9**4, 1.5, 1.0]
    )
    assert caplog.messages == [
        "with dense rounds and a cycle of 4 steps, each of 2 replicas steps SGD with lr x 1.72, "
        "momentum 0.9 -> 0.5, outer momentum 0.656; AdamW with lr x 0.648, betas (0.9, 0.999) -> "
        "(0.5, 0.999), weight_decay 0.01 -> 0.00771, outer momentum 0.5; Adafactor with your "
        "hyperparameters"
    ]


def last_step_sizes(uses: list[bool], local: bool = False) -> list[float]:
    """Returns Adam's last step, in units of lr, for a parameter that is always used and one that
    `uses` describes.
    """
    pairs = []
    for _ in range(2):
        model = nn.ParameterList(
            nn.Parameter(torch.zeros(4, dtype=torch.float64)) for _ in range(2)
        )
        model._ddp_params_and_buffers_to_ignore = ["1"] * local
        pairs.append((model, torch.optim.Adam(model.parameters(), 1.0)))
    (model, optimizer), before = pairs[0], None
    with attached(pairs):
        for is_used in uses:
            before = values(model)
            sum(parameter.sum() for parameter in list(model)[: 1 + is_used]).backward()
            optimizer.step()
            optimizer.zero_grad()
            assert [len(group["params"]) for group in optimizer.param_groups] == [2]
    return (before - values(model))[::4].tolist()


def test_only_an_irregularly_used_parameter_takes_longer_steps_and_a_local_one_takes_the_users():
    usual = 2**0.375 * 0.5
    irregular = [step in (20, 50, 95, 99) for step in range(100)]
    assert last_step_sizes(irregular) == pytest.approx([usual, 1.53 * usual], rel=0.01)
    assert last_step_sizes([step % 10 == 9 for step in range(100)]) == pytest.approx(
        [usual, usual], rel=0.01
    )
    assert last_step_sizes(irregular, local=True) == pytest.approx([usual, 1.0])


@pytest.mark.parametrize(
    ("dtype", "lr"), [(torch.float32, 0.1), (torch.bfloat16, 0.1), (torch.bfloat16, 1e-6)]
)
def test_an_optimizer_with_a_master_copy_is_refused_in_its_third_step(dtype, lr):
    models = [nn.Linear(4, 4, dtype=dtype) for _ in range(2)]
    pairs = [(model, tasks.MasterCopySGD(model.parameters(), lr)) for model in models]

    def step():
        models[0](torch.ones(4, dtype=dtype)).square().sum().backward()
        pairs[0][1].step()

    with attached(pairs):
        step()
        step()
        with pytest.raises(
            ConfigurationError, match="MasterCopySGD overwrites the parameters from its own copy"
        ):
            step()


def test_an_optimizer_that_masks_most_weights_is_not_taken_for_one_with_a_master_copy():
    class Masking(torch.optim.Optimizer):
        @torch.no_grad()
        def step(self, closure=None):
            (weight,) = self.param_groups[0]["params"]
            weight.sub_(weight.grad, alpha=0.01)
            weight[1:] = 0.0

    models = [nn.Linear(4, 4, bias=False) for _ in range(2)]
    pairs = [(model, Masking(model.parameters(), {"lr": 0.01})) for model in models]
    with attached(pairs):
        for _ in range(4):
            models[0](torch.ones(4)).sum().backward()
            pairs[0][1].step()
            assert not models[0].weight[1:].any()


def test_probing_an_optimizer_that_updates_in_place_changes_neither_the_weights_nor_what_is_sent():
    sent = []

    class Custom(torch.optim.SGD):
        def step(self, closure=None):
            if self is pairs[0][1]:
                replica = averagings[0].runtime.replica
                sent.append(replica.snapshot_of_copy(replica.fragments[0]).values.clone())
            super().step()

    models = [small_model() for _ in range(3)]
    pairs = [(model, Custom(model.parameters(), 0.1)) for model in models]
    with attached(pairs[:2], fragments=1, algorithm_settings={"outer_momentum": 0.0}) as averagings:
        for step in range(10):
            expected = values(models[2])
            train_step(*pairs[0], step)
            train_step(*pairs[2], step)
            torch.testing.assert_close(sent[-1], expected)

"""Optimizers get outer momentum only while they follow one objective."""

import warnings

import pytest
import torch
from torch.autograd import grad
from torch.utils.checkpoint import checkpoint

import lasgd
from faults.scripts import Machine, run_script
from lasgd.averaging.optimizer.override import HyperparameterOverride
from lasgd.averaging.update_rule.hyperparameters import Conditions

CONDITIONS = Conditions(ranks=8, members=8)
MOMENTUM = 0.75


class Program:
    """Runs calls such as ".a.b": "." is a backward pass, and a letter the step of an optimizer.

    A capital letter steps with a closure that runs a backward pass.
    """

    def __init__(self, outer_momentum: float | None = None):
        self.weights = {name: torch.nn.Parameter(torch.zeros(())) for name in "abc"}
        self.optimizers = {
            name: torch.optim.SGD([weight], lr=1.0) for name, weight in self.weights.items()
        }
        optimizers = list(self.optimizers.values())
        self.override = HyperparameterOverride(optimizers, lambda: CONDITIONS, outer_momentum)

    def backward(self) -> None:
        for optimizer in self.optimizers.values():
            optimizer.zero_grad(set_to_none=False)
        with torch.enable_grad():
            sum(1.0 * weight for weight in self.weights.values()).backward()

    def run(self, calls: str) -> set[float]:
        """Returns the outer momenta of the weights after the calls."""
        for call in calls:
            if call == ".":
                self.backward()
            else:
                self.optimizers[call.lower()].step(self.backward if call.isupper() else None)
        return set(map(self.override.outer_momentum_of, self.weights.values()))


GAMES = {
    "alternating": ".a.b",
    "several steps of the critic": ".a.a.a.b",
    "accumulation": "..a..b",
    "closures": "AB",
    "two optimizers against one": ".ab.c",
    "a critic that begins late": ".ab.ab.ab.c",
}


@pytest.mark.parametrize("calls", GAMES.values(), ids=GAMES)
def test_optimizers_that_take_turns_have_no_outer_momentum_from_their_first_turns_on(calls):
    program = Program()
    assert program.run(calls) == {0}
    assert [program.run(call) for call in 2 * calls] == [{0}] * 2 * len(calls)


ONE_OBJECTIVE = {
    "together": ".abc.abc",
    "accumulation": "...abc...abc",
    "a closure": "AbcAbc",
    "one steps less often": ".a.a.ab.a.a.ab",
    "a GradScaler skips the first": ".ab.b.ab",
    "a GradScaler skips the second": ".ab.a.ab",
}


@pytest.mark.parametrize("calls", ONE_OBJECTIVE.values(), ids=ONE_OBJECTIVE)
def test_optimizers_that_step_together_always_have_outer_momentum(calls):
    program = Program()
    assert [program.run(call) for call in calls] == [{MOMENTUM}] * len(calls)


def test_outer_momentum_follows_the_phases_of_a_program():
    program = Program()
    assert program.run(".ab.ab") == {MOMENTUM}
    assert program.run(".a.b.a") == {0}
    assert program.run(".ab.ab") == {MOMENTUM}


def test_steps_without_outer_momentum_have_their_full_length():
    program = Program()
    program.run(".a.b.a.b")
    # The very first step precedes the evidence. It is too short, and nothing amplifies it.
    assert program.weights["a"].item() == -(1 - MOMENTUM) - 1
    assert program.weights["b"].item() == -2


def test_an_outer_momentum_that_the_user_has_chosen_is_kept():
    assert Program(outer_momentum=0.25).run(".a.b.a.b") == {0.25}


def test_optimizers_may_step_in_inference_mode():
    program = Program()
    for name in "ab":
        program.backward()
        with torch.inference_mode():
            program.run(name)
    assert program.run("") == {0}


@pytest.mark.parametrize(("maximizes", "momentum"), [((False, True), 0), ((True, True), MOMENTUM)])
def test_groups_that_step_in_opposite_directions_have_no_outer_momentum(maximizes, momentum):
    weights = [torch.nn.Parameter(torch.zeros(())) for _ in maximizes]
    pairs = zip(weights, maximizes, strict=True)
    optimizer = torch.optim.SGD([{"params": [weight], "maximize": each} for weight, each in pairs])
    override = HyperparameterOverride([optimizer], lambda: CONDITIONS)
    assert list(map(override.outer_momentum_of, weights)) == [momentum, momentum]


def momenta_after(steps, iteration):
    """Returns the outer momenta of two optimizers that step together after each `iteration`."""
    weights = [torch.nn.Parameter(torch.ones(4)) for _ in range(2)]
    optimizers = [torch.optim.SGD([weight], lr=0.01) for weight in weights]
    override = HyperparameterOverride(optimizers, lambda: CONDITIONS)
    for step in range(steps):
        iteration(*weights, step)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    override.close()
    return set(map(override.outer_momentum_of, weights))


def with_all_passes_first(generator, critic, step):
    (generator @ critic).backward()
    critic.grad = None
    (-generator.detach() @ critic).backward()


def with_assigned_gradients(generator, critic, step):
    (generator.grad,) = torch.autograd.grad(generator @ critic, generator)
    (critic.grad,) = torch.autograd.grad(-generator @ critic, critic)


@pytest.mark.parametrize("iteration", [with_all_passes_first, with_assigned_gradients])
@pytest.mark.parametrize("steps", [1, 2, 5])
def test_players_that_step_together_after_their_own_passes_have_no_outer_momentum(iteration, steps):
    assert momenta_after(steps, iteration) == {0}


class ScaledGradient(torch.autograd.Function):
    @staticmethod
    def forward(context, values, factor):
        context.factor = factor
        return values.view_as(values)

    @staticmethod
    def backward(context, gradient):
        return context.factor * gradient, None


@pytest.mark.parametrize(("slope", "momentum"), [(-0.1, 0), (0.1, MOMENTUM)])
def test_a_gradient_reversal_that_grows_from_zero_leaves_no_outer_momentum(slope, momentum):
    def iteration(features, critic, step):
        (ScaledGradient.apply(features, slope * step) @ critic).backward()

    assert momenta_after(3, iteration) == {momentum}


def negating_the_gradient(generator, critic, step):
    (generator @ critic).backward()
    generator.grad.neg_()


def assigning_a_clipped_negative(generator, critic, step):
    (generator @ critic).backward()
    generator.grad = -generator.grad
    torch.nn.utils.clip_grad_norm_([generator, critic], 0.1)


def with_a_hook_of_an_activation(generator, critic, step):
    sample = 2 * generator
    sample.register_hook(lambda gradient: -0.1 * gradient)
    (sample @ critic).backward()


def with_a_hook_of_a_parameter(generator, critic, step):
    if step == 0:
        generator.register_hook(torch.neg)
    (generator @ critic).backward()


def with_a_hook_of_a_module(generator, critic, step):
    module = torch.nn.Identity()
    module.register_full_backward_hook(lambda module, inputs, outputs: (-inputs[0],))
    (module(generator) @ critic).backward()


NEGATIONS = [
    negating_the_gradient,
    assigning_a_clipped_negative,
    with_a_hook_of_an_activation,
    with_a_hook_of_a_parameter,
    with_a_hook_of_a_module,
]


@pytest.mark.parametrize("iteration", NEGATIONS)
def test_a_gradient_that_is_negated_by_hand_leaves_no_outer_momentum(iteration):
    assert momenta_after(2, iteration) == {0}


def maximizing_by_hand(first, second, step):
    (first @ second).backward()
    torch._foreach_neg_([first.grad, second.grad])


def with_noise_and_a_clamping_hook(first, second, step):
    hidden = 2 * first
    hidden.register_hook(lambda gradient: gradient.clamp(-0.1, 0.1))
    (hidden[0] * second[0]).backward()
    first.grad[0] -= 10


@pytest.mark.parametrize("iteration", [maximizing_by_hand, with_noise_and_a_clamping_hook])
def test_other_changes_of_gradients_keep_the_outer_momentum(iteration):
    assert momenta_after(20, iteration) == {MOMENTUM}


def update_of_one_optimizer(iteration, momentum=0.0, steps=8):
    """Returns the outer momentum and the description of one RMSprop for two networks."""
    generator, critic = torch.nn.Linear(4, 4), torch.nn.Linear(4, 1)
    parameters = [*generator.parameters(), *critic.parameters()]
    optimizer = torch.optim.RMSprop(parameters, momentum=momentum)
    override = HyperparameterOverride([optimizer], lambda: CONDITIONS)
    for step in range(steps):
        with torch.autocast("cpu"):
            iteration(generator(torch.ones(2, 4)), generator, critic, step)
        optimizer.step()
        optimizer.zero_grad()
    override.close()
    return override.outer_momentum_of(critic.weight), override.describe(CONDITIONS)


def discarding_a_gradient(fake, generator, critic, step):
    critic(fake).sum().backward()
    critic.zero_grad()
    (-critic(fake.detach())).sum().backward()


def naming_the_inputs(fake, generator, critic, step):
    score = critic(fake).sum()
    score.backward(inputs=generator.parameters(), retain_graph=True)
    (-score).backward(inputs=list(critic.parameters()))


def with_an_imported_function(fake, generator, critic, step):
    score = critic(fake).sum()
    (generator.weight.grad,) = grad(score, generator.weight, retain_graph=True)
    (critic.weight.grad,) = grad(-score, critic.weight)


def with_functional_gradients(fake, generator, critic, step):
    for sign, module in ((1, generator), (-1, critic)):
        module.weight.grad = sign * torch.func.grad(torch.sum)(module.weight.detach())


def freezing_within_one_pass(fake, generator, critic, step):
    score = critic.requires_grad_(False)(fake)
    (score - critic.requires_grad_(True)(fake.detach())).sum().backward()


def taking_turns(fake, generator, critic, step):
    is_critics_turn = step % 6 < 5
    (-critic(fake.detach()) if is_critics_turn else critic(fake)).sum().backward()


def reversing_in_compiled_code(fake, generator, critic, step):
    def play(noise):
        critic(ScaledGradient.apply(generator(noise), -1)).sum().backward()

    with warnings.catch_warnings(action="ignore"):  # the compiler reads `.grad` of the loss
        torch.compile(play, backend="aot_eager")(torch.ones(2, 4))


@pytest.mark.parametrize(
    "iteration",
    [
        discarding_a_gradient,
        naming_the_inputs,
        with_an_imported_function,
        with_functional_gradients,
        freezing_within_one_pass,
        taking_turns,
        pytest.param(reversing_in_compiled_code, marks=[pytest.mark.slow, pytest.mark.smoke]),
    ],
)
def test_an_optimizer_without_momentum_is_left_unchanged_if_it_may_play_a_game(iteration):
    momentum, description = update_of_one_optimizer(iteration)
    assert momentum == 0
    assert description.startswith("RMSprop with your hyperparameters, because")


def test_an_optimizer_with_momentum_is_adapted_although_it_may_play_a_game():
    assert update_of_one_optimizer(discarding_a_gradient, momentum=0.9)[0] == MOMENTUM


def accumulating(fake, generator, critic, step):
    critic(fake).sum().backward(retain_graph=True)
    critic(fake).square().sum().backward()


def with_reentrant_checkpointing(fake, generator, critic, step):
    checkpoint(critic, fake, use_reentrant=True).sum().backward()


@pytest.mark.parametrize("iteration", [accumulating, with_reentrant_checkpointing])
def test_an_optimizer_without_momentum_is_adapted_if_its_passes_are_alike(iteration):
    assert update_of_one_optimizer(iteration)[0] == MOMENTUM


def test_the_hooks_of_a_parameter_are_the_programs_own_after_a_look():
    weight = torch.nn.Parameter(torch.ones(4))
    weight.register_hook(torch.abs)
    HyperparameterOverride([torch.optim.SGD([weight])], lambda: CONDITIONS).close()
    assert list(weight._backward_hooks.values()) == [torch.abs]
    assert not weight._post_accumulate_grad_hooks


def test_all_ranks_of_attach_notice_a_game_before_their_first_step_boundary():
    def script(machine: Machine) -> set[float]:
        model = torch.nn.ParameterList([torch.ones(8), torch.ones(8)])
        optimizers = [torch.optim.RMSprop([weight]) for weight in model]
        momenta = set()
        with lasgd.attach(model, optimizers, samples=20, batch_size=1) as averaging:
            while not averaging.finished:
                machine.compute()
                for optimizer, sign in zip(optimizers, (1, -1), strict=True):
                    optimizer.zero_grad()
                    (sign * model[0] @ model[1]).backward()
                    optimizer.step()
                momenta.update(map(averaging.runtime.averager.override.outer_momentum_of, model))
        return momenta

    assert list(run_script(script).values.values()) == [{0}, {0}]

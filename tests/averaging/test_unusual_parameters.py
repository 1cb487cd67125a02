"""Parameters of any scale, update frequency and dtype learn under compressed rounds.

In virtual time.
"""

from collections.abc import Callable

import pytest
import torch
from torch import nn

import lasgd
from faults.scripts import Machine, run_script
from lasgd.averaging.update_rule.hyperparameters import NOISE_EXPONENT

STEPS = 60


def train(
    create: Callable[[], tuple[nn.Module, torch.optim.Optimizer]],
    loss_of: Callable[[nn.Module, torch.Generator], torch.Tensor],
    wire: str = "sparse",
    steps: int = STEPS,
) -> tuple[nn.Module, nn.Module]:
    """Returns the final model of two ranks, and their mean at the last step."""

    def script(machine: Machine) -> tuple[nn.Module, nn.Module]:
        (model, optimizer), generator = create(), torch.Generator().manual_seed(machine.index)
        config = lasgd.AveragingConfig(wire=wire)
        with lasgd.attach(
            model, optimizer, samples=2 * steps, batch_size=1, config=config
        ) as averaging:
            while not averaging.finished:
                loss_of(model, generator).backward()
                machine.compute()
                optimizer.step()
                optimizer.zero_grad()
                if averaging.progress < 0.95:
                    mean = averaging.mean_model()
        return model, mean

    first, second = run_script(script).values.values()
    torch.testing.assert_close(first[0].state_dict(), second[0].state_dict(), rtol=0, atol=0)
    return first


@pytest.mark.parametrize("wire", ["sparse", "int8"])
@pytest.mark.parametrize("scale", [1e-8, 1e6])
@pytest.mark.slow
def test_a_parameter_of_another_scale_and_its_neighbours_all_reach_the_mean(wire, scale):
    def create() -> tuple[nn.Module, torch.optim.Optimizer]:
        model = nn.ParameterDict(
            {"constant": torch.zeros(1), "near": torch.zeros(30), "rest": torch.zeros(64, 32)}
        )
        groups = [
            {"params": [model["constant"]], "lr": 0.01 * scale},
            {"params": [model["near"], model["rest"]]},
        ]
        return model, torch.optim.Adam(groups, lr=0.01, eps=0.0)

    def loss_of(model: nn.Module, generator: torch.Generator) -> torch.Tensor:
        noise = 1 + 0.3 * torch.randn(30, generator=generator)
        return -model["constant"].sum() - (noise * model["near"]).sum() - model["rest"].sum()

    _, mean = train(create, loss_of, wire)
    progress = mean["rest"].mean().item()
    assert progress > 0.25 * 0.01 * STEPS
    assert mean["constant"].item() / scale == pytest.approx(progress, rel=0.5)
    assert mean["near"].mean().item() == pytest.approx(progress, rel=0.5)


@pytest.mark.slow
def test_rows_that_few_batches_touch_move_nearly_as_far_with_adagrad_as_under_ddp():
    rows = 8

    def create() -> tuple[nn.Module, torch.optim.Optimizer]:
        model = nn.Embedding.from_pretrained(torch.zeros(rows, 4), freeze=False)
        return model, torch.optim.Adagrad(model.parameters(), lr=0.1)

    def loss_of(model: nn.Module, generator: torch.Generator) -> torch.Tensor:
        return -model(torch.randint(rows, (1,), generator=generator)).sum()

    reference, optimizer = create()
    generators = [torch.Generator().manual_seed(rank) for rank in range(2)]
    for _ in range(STEPS):
        (sum(loss_of(reference, generator) for generator in generators) / 2).backward()
        optimizer.step()
        optimizer.zero_grad()
    model, _ = train(create, loss_of)
    # Adagrad moves a row by the square root of its updates, of which a rank sees half. The update
    # rule makes up for that with a lower exponent.
    expected = reference.weight.mean().item() * 2 ** (NOISE_EXPONENT - 1 / 2)
    assert model.weight.mean().item() == pytest.approx(expected, rel=0.1)


@pytest.mark.slow
def test_a_complex_parameter_learns_exactly_like_its_real_and_imaginary_parts():
    def final_weight(initial: torch.Tensor) -> torch.Tensor:
        def create() -> tuple[nn.Module, torch.optim.Optimizer]:
            model = nn.ParameterDict({"weight": initial.clone(), "bias": torch.zeros(4)})
            return model, torch.optim.Adam(model.parameters(), lr=0.01)

        def loss_of(model: nn.Module, generator: torch.Generator) -> torch.Tensor:
            target = 1 + torch.randn(16, 16, 2, generator=generator)
            return (real_view(model["weight"]) - target).square().sum() + (
                model["bias"] - 1
            ).square().sum()

        return real_view(train(create, loss_of)[0]["weight"])

    def real_view(tensor: torch.Tensor) -> torch.Tensor:
        return torch.view_as_real(tensor) if tensor.is_complex() else tensor

    learned = final_weight(torch.zeros(16, 16, dtype=torch.complex64))
    assert learned.mean() > 0.2 and torch.equal(learned, final_weight(torch.zeros(16, 16, 2)))

"""The sequences that a schedule-free optimizer keeps on each rank stay together."""

import pytest
import torch

import lasgd
from faults.scripts import Machine, run_script


def distance_between_ranks(family: str | None) -> float:
    """Returns how far apart the weights are that two ranks evaluate, after noisy steps."""
    from schedulefree import AdamWScheduleFree

    def script(machine: Machine) -> torch.Tensor:
        model = torch.nn.ParameterList([torch.zeros(64)])
        optimizer = AdamWScheduleFree(model.parameters(), lr=0.01)
        if family:
            optimizer.lasgd_family = family
        optimizer.train()
        generator = torch.Generator().manual_seed(machine.index)
        with lasgd.attach(model, optimizer, samples=800, batch_size=1) as averaging:
            while not averaging.finished:
                machine.compute()
                model[0].grad = torch.randn(64, generator=generator)
                optimizer.step()
        optimizer.eval()
        return model[0].detach()

    first, second = run_script(script, (0.1, 0.1)).values.values()
    return (first - second).norm().item()


@pytest.mark.slow
@pytest.mark.smoke
def test_the_evaluated_weights_do_not_drift_apart():
    # Without the correction, the distance is a random walk of 400 steps instead of about a cycle.
    assert distance_between_ranks(None) < distance_between_ranks("unchanged") / 3

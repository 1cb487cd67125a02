"""Scripts that train in stages: one optimizer, attached again after each run."""

import pytest
import torch

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, raise_any, small_model, train_step, wait_all
from lasgd.errors import ConfigurationError
from scripted_network import ScriptedNetwork

OPTIONS = {"samples": 40, "batch_size": 1, "timeout_s": LIMIT_S}


class RecordingAdamW(torch.optim.AdamW):
    def _init_group(self, group, *lists):
        self.rates.append(group["lr"])
        return super()._init_group(group, *lists)


@pytest.mark.parametrize("algorithm", ["lasgd", "local_sgd"])
@pytest.mark.usefixtures("equal_speeds", "with_local_sgd")
def test_the_second_run_steps_as_the_first_with_the_same_optimizer(algorithm):
    networks = [ScriptedNetwork(2, deliver_at_once=True) for _ in range(2)]
    models = [small_model(seed=rank) for rank in range(2)]

    def rank(number: int) -> list[float]:
        model, seen, own = models[number], [], ([], [])
        optimizer = RecordingAdamW(model.parameters(), lr=1e-3)
        optimizer.register_step_pre_hook(lambda *_: seen.append(optimizer.param_groups[0]["lr"]))
        averagings = []
        for network, steps in zip(networks, own, strict=True):
            group = network.group(number)
            averagings.append(
                lasgd.attach(
                    model,
                    optimizer,
                    group=group,
                    algorithm=algorithm,
                    **attach_arguments(**OPTIONS),
                )
            )
            optimizer.rates = steps
            for seed in averagings[-1].batches(range(100 * number, 100 * number + 40)):
                train_step(model, optimizer, seed)
            assert optimizer.param_groups[0]["lr"] == 1e-3
        averagings[-1].close()
        assert set(own[0]) == set(own[1]), "the second run adapts its steps as the first did"
        assert (own[0][0] != 1e-3) == (algorithm == "lasgd")
        return seen

    for seen in raise_any(wait_all([lambda number=number: rank(number) for number in range(2)])):
        assert set(seen) == {1e-3}  # what anybody sees before the rank's own numbers are put in
    assert all(
        torch.equal(*pair)
        for pair in zip(models[0].parameters(), models[1].parameters(), strict=True)
    )


def test_an_optimizer_whose_run_goes_on_is_refused_until_that_is_closed():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def attached() -> lasgd.Averaging:
        group = ScriptedNetwork(1, deliver_at_once=True).group(0)
        return lasgd.attach(model, optimizer, group=group, **attach_arguments(**OPTIONS))

    never_begun = attached()
    running = attached()
    with pytest.raises(ConfigurationError, match="closed"):
        never_begun.__enter__()
    train_step(model, optimizer, seed=0)
    with pytest.raises(ConfigurationError, match="belongs to a run that is in progress"):
        attached()
    running.close()
    attached().close()

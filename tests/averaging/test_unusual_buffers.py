"""Buffers whose plain float32 mean would be wrong give DDP's result.

In virtual time.
"""

from collections.abc import Callable, Sequence

import pytest
import torch
from torch import nn

import lasgd
from faults.schedule import Fault
from faults.scripts import Machine, run_script

STEPS = 20


def train(
    create: Callable[[], nn.Module],
    forward: Callable[[nn.Module, int, int], object],
    step_s: Sequence[float] = (0.4, 0.4),
    wire: str = "fp32",
    faults: Sequence[Fault] = (),
    steps: int = STEPS,
    warning: str | None = None,
) -> list[nn.Module]:
    """Returns the final model and the mean during the run, which leaves the weights unchanged.

    `forward` gets the model, the rank and the step. Some rank must log the `warning`.
    """

    def script(machine: Machine) -> list[nn.Module]:
        model = create()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        config = lasgd.AveragingConfig(wire=wire, transport="zeromq")
        step = 0
        means = []
        with lasgd.attach(
            model, optimizer, samples=len(step_s) * steps, batch_size=1, config=config
        ) as averaging:
            while not averaging.finished:
                forward(model, machine.index, step)
                machine.compute()
                optimizer.step()
                step += 1
                if step == STEPS - 5:
                    means.append(averaging.mean_model())
        return [model, *means]

    results = run_script(script, step_s, faults=faults)
    assert warning is None or any(warning in message for message in results.warnings)
    first, *others = results.values.values()
    for other in others:
        torch.testing.assert_close(first[0].state_dict(), other[0].state_dict(), rtol=0, atol=0)
    return first


def with_buffer(values: torch.Tensor) -> Callable[[], nn.Module]:
    def create() -> nn.Module:
        model = nn.Linear(4, 4)
        model.register_buffer("table", values.clone())
        return model

    return create


@pytest.mark.parametrize(
    "normalize", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm]
)
def test_singular_vectors_of_opposite_sign_do_not_cancel(normalize):
    def create() -> nn.Module:
        layer = nn.Linear(4, 4, bias=False)
        layer.weight.data = torch.ones(4, 4) + torch.eye(4)
        return normalize(layer)

    def forward(model: nn.Module, rank: int, step: int) -> None:
        for vector in model.buffers():
            vector.copy_(torch.tensor([1.0, 1.0, 1.0, 1.0 + step]) * (-1) ** rank)
        with torch.no_grad():
            model(torch.eye(4))

    for model in train(create, forward):
        weight = model.eval()(torch.eye(4))
        assert torch.linalg.matrix_norm(weight, 2).item() == pytest.approx(1.0, abs=0.1)


@pytest.mark.parametrize("wire", ["fp32", "sparse"])
def test_constants_in_a_float64_buffer_keep_their_precision(wire):
    timestamps = 1_700_000_050.0 + 1001 * torch.arange(32, dtype=torch.float64)
    for model in train(with_buffer(timestamps), lambda *_: None, step_s=(0.4,) * 3, wire=wire):
        assert torch.equal(model.table, timestamps)


@pytest.mark.parametrize(
    "initial",
    [torch.zeros(0), torch.zeros(8, dtype=torch.long), torch.zeros(8, dtype=torch.bool)],
    ids=["resized", "integers", "booleans"],
)
def test_a_buffer_that_cannot_be_averaged_ends_as_that_of_the_leader_with_a_warning(initial):
    def forward(model: nn.Module, rank: int, step: int) -> None:
        if step == 0:
            model.table = torch.arange(8).add(rank).to(initial.dtype)

    model, _ = train(with_buffer(initial), forward, warning="'table' cannot be averaged")
    assert torch.equal(model.table, torch.arange(8).to(initial.dtype))


@pytest.mark.parametrize("is_shifted", [False, True], ids=["ring", "shifted"])
@pytest.mark.parametrize("initial", [0.0, 0.5])
def test_a_queue_holds_only_entries_that_a_rank_has_added(is_shifted, initial):
    def forward(model: nn.Module, rank: int, step: int) -> None:
        entry = torch.tensor([100.0 * rank + step + 1])
        if is_shifted:
            model.table = torch.cat([entry, model.table[:-1]])
        else:
            model.table[step % 8] = entry
        if step >= 12:  # the first entries may have been averaged
            assert sorted(model.table - 100 * rank) == list(range(step - 6, step + 2))

    for model in train(with_buffer(torch.full((8,), initial)), forward):
        assert model.table.sort().values.diff().eq(1).all()

"""Buffers whose plain float32 mean would be wrong give DDP's result.

In virtual time.
"""

from __future__ import annotations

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


def test_running_statistics_in_a_float64_buffer_are_averaged():
    def forward(model: nn.Module, rank: int, step: int) -> None:
        model.table.mul_(0.5).add_(1.0 + rank)

    model, _ = train(with_buffer(torch.zeros(2, dtype=torch.float64)), forward)
    assert model.table.tolist() == pytest.approx([3.0, 3.0], abs=0.5)


@pytest.mark.parametrize(
    "initial",
    [torch.zeros(0), torch.zeros(1), torch.zeros(8, dtype=torch.long)],
    ids=["empty", "resized", "integers"],
)
def test_all_ranks_train_with_the_buffer_of_the_rank_that_has_filled_it_first(initial):
    used = {}

    def forward(model: nn.Module, rank: int, step: int) -> None:
        if step == 0:
            model.table = torch.arange(8).add(rank).to(initial.dtype)
        used[rank] = model.table.tolist()

    train(with_buffer(initial), forward, step_s=(0.8, 0.3, 0.6))
    assert used == {rank: list(range(1, 9)) for rank in range(3)}


def test_a_rank_that_joins_and_fills_a_buffer_gets_the_values_of_the_others():
    used = {}

    def forward(model: nn.Module, rank: int, step: int) -> None:
        if step == 0:
            model.table = torch.arange(8.0) + rank
        used[rank] = model.table.tolist()

    join = Fault("join", at_s=6.0, machines=(2,))
    train(with_buffer(torch.zeros(0)), forward, step_s=(0.3, 0.6), faults=[join], steps=60)
    assert used == {rank: list(range(8)) for rank in range(3)}


def test_ranks_that_return_get_the_buffer_on_which_the_others_have_agreed_meanwhile():
    used = {}

    def forward(model: nn.Module, rank: int, step: int) -> None:
        if step == 0:
            model.table = torch.arange(8.0) + rank
        used[rank] = model.table.tolist()

    # Ranks 1 and 2 have agreed by then, and rank 0 has not.
    partition = Fault("partition", at_s=7.0, machines=(1, 2), duration_s=30.0)
    train(with_buffer(torch.zeros(0)), forward, (2.0, 0.5, 0.7), faults=[partition], steps=80)
    assert used[0] == used[1] == used[2]


@pytest.mark.parametrize("second_write", [1, 4])
def test_a_broadcast_does_not_undo_a_later_write_to_a_filled_buffer(second_write):
    used = {}

    def forward(model: nn.Module, rank: int, step: int) -> None:
        if step == 0:
            model.table = torch.arange(8.0) + rank
        if step == second_write:
            model.table.fill_(9.0)
        used[rank] = model.table.tolist()

    train(with_buffer(torch.zeros(0)), forward)
    assert used == {rank: [9.0] * 8 for rank in range(2)}


def test_ranks_that_give_a_buffer_different_shapes_get_a_warning():
    def forward(model: nn.Module, rank: int, step: int) -> None:
        model.table = torch.arange(6.0).view(2 + rank, -1)

    train(with_buffer(torch.zeros(0)), forward, warning="'table' another shape on each rank")

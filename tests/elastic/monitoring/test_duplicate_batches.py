"""Ranks that begin with the same batch are named, however the batch reaches the model."""

import copy
import pickle
import warnings

import numpy as np
import pytest
import torch
from torch import nn

import lasgd
from attach_options import attach_arguments
from helpers import LIMIT_S, alone, batch, raise_any, small_model, wait_all
from lasgd.averaging.interface.status import HEADER_COLUMNS, RankCounters, RankMetricField
from lasgd.elastic.loop.usage_checks import DuplicateBatchDetector
from scripted_network import ScriptedNetwork


def warnings_for(seeds: list[int], by_hand: bool, named: bool = False) -> list[str]:
    """Trains a rank for each seed, which says what its batches are; returns the warnings of all of
    them.
    """
    n = len(seeds)
    network = ScriptedNetwork(n, deliver_at_once=True)
    models = [small_model() for _ in range(n)]
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.0) for model in models]
    options = {"samples": 10**9, "batch_size": 1, "timeout_s": LIMIT_S}
    compared: set[int] = set()

    def rank(r: int) -> None:
        averaging = lasgd.attach(
            models[r], optimizers[r], group=network.group(r), **attach_arguments(**options)
        )
        data = [batch(100 * seeds[r] + k) for k in range(3)]
        while not averaging.finished:
            for x, y in data if by_hand else averaging.batches(data):
                output = models[r](input=x) if named else models[r](x)
                nn.functional.mse_loss(output, y).backward()
                has_heard_of_others = averaging.runtime.run_state.round > 3
                optimizers[r].step()
                if has_heard_of_others:
                    compared.add(r)
                if len(compared) == n:
                    averaging.stop()
        averaging.finish()

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        raise_any(wait_all([lambda r=r: rank(r) for r in range(n)]))
    return [str(warning.message) for warning in caught]


@pytest.mark.parametrize("by_hand", [False, True], ids=["batches", "a loop by hand"])
@pytest.mark.parametrize("named", [False, True], ids=["x", "input=x"])
def test_every_rank_names_those_that_begin_with_the_same_batch(by_hand, named):
    said = warnings_for([7, 1, 7], by_hand, named)
    assert len(said) == 3
    assert all(text.startswith("ranks 0, 2 have begun with the same batch") for text in said)


@pytest.mark.parametrize("by_hand", [False, True], ids=["batches", "a loop by hand"])
def test_ranks_with_data_of_their_own_get_no_warning(by_hand):
    assert warnings_for([7, 1, 3], by_hand) == []


def test_an_evaluation_before_the_first_step_is_not_taken_for_the_first_batch():
    model = small_model()
    averaging = alone(model, torch.optim.SGD(model.parameters(), lr=0.1))
    with torch.no_grad():
        model(batch(0)[0])
    model.eval()(batch(0)[0])
    assert not averaging.runtime.counters.first_batch
    model.train()(batch(0)[0])
    assert averaging.runtime.counters.first_batch
    assert not model._forward_pre_hooks
    averaging.close()


def test_a_model_can_be_copied_and_saved_before_its_first_step():
    model = small_model()
    averaging = alone(model, torch.optim.SGD(model.parameters(), lr=0.1))
    for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        other(batch(0)[0])
    assert not averaging.runtime.counters.first_batch
    averaging.close()
    assert not model._forward_pre_hooks


class Net(nn.Module):
    """Code of one's own, which alone torch compiles."""

    def __init__(self):
        super().__init__()
        self.layers = small_model()

    def forward(self, x):
        return self.layers(x)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # torch's own, of its compiler
@pytest.mark.parametrize(
    "way", ["torch.compile(model)", "model.compile()", "attached after torch.compile"]
)
def test_a_model_may_be_compiled_as_one_graph(way):
    torch._dynamo.reset()
    model = Net()
    called = (
        torch.compile(model, backend="eager", fullgraph=True) if way != "model.compile()" else model
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    averaging = alone(called if way.startswith("attached") else model, optimizer, samples=10)
    if way == "model.compile()":
        model.compile(backend="eager", fullgraph=True)
    for x, y in averaging.batches([batch(0), batch(1)]):
        nn.functional.mse_loss(called(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    x, _ = batch(0)
    torch.testing.assert_close(averaging.mean_model()(x), model(x))
    averaging.finish()


def test_duplicates_are_named_by_their_ranks_even_if_the_members_have_gaps():
    table = np.zeros((3, HEADER_COLUMNS))
    table[:, RankMetricField.FIRST_BATCH] = [7, 8, 8]
    detector = DuplicateBatchDetector(small_model(), RankCounters(1), begin=lambda: None)
    with pytest.warns(UserWarning, match="ranks 3, 5 have begun with the same batch"):
        detector.compare((0, 3, 5), table)

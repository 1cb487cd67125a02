"""With weighting by shard, Adam reaches the optimum of the mean loss although each rank has another
one.
"""

import functools

import numpy as np
import pytest
import torch
from torch import nn

from lasgd.averaging.interface.requests import AllReduceResult
from lasgd.averaging.interface.status import Health, RankCounters, RankRequestFlags, header_row
from lasgd.averaging.model.replica import Replica
from lasgd.elastic.loop.drift_correction import DriftCorrection
from lasgd.elastic.progress.weighting import ShardWeighting

# Each element is steep on one rank and flat on the other, which Adam's own normalization cannot
# see.
CURVATURES = torch.tensor([[3.0, 1.0, 0.0], [1.0, 3.0, 0.0]])
TARGETS = (1.0, -1.0)


def adam(parameters):
    return torch.optim.Adam(parameters, 0.01, (0.5, 0.99))


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.02, momentum=0.5)


def train(
    is_active: bool, step, create=adam, rounds=300, before_round=lambda *_: None
) -> torch.Tensor:
    models = [nn.ParameterList([torch.zeros(3)]) for _ in TARGETS]
    replicas = [Replica(model, RankCounters(1, rank)) for rank, model in enumerate(models)]
    optimizers = [create(model.parameters()) for model in models]
    weightings = [ShardWeighting() for _ in TARGETS]
    corrections = []
    for optimizer, replica, weighting in zip(optimizers, replicas, weightings, strict=True):
        if not is_active:
            break
        corrections.append(DriftCorrection([optimizer], replica, weighting))
    for round_ in range(rounds):
        for model, optimizer, curvature, target in zip(
            models, optimizers, CURVATURES, TARGETS, strict=True
        ):
            step(
                optimizer,
                lambda x=model[0], a=curvature, b=target: setattr(x, "grad", a * (x.detach() - b)),
            )
        before_round(round_, *(replica.counters for replica in replicas))
        table = np.array(
            [header_row(replica.counters, 1.0, Health.HEALTHY, 0.0, 1) for replica in replicas]
        )
        for replica, weighting in zip(replicas, weightings, strict=True):
            replica.counters.local_steps += 1
            weighting.update((0, 1), table)
        sent = [replica.snapshot(replica.fragments[0]) for replica in replicas]
        mean = AllReduceResult((sent[0].values + sent[1].values) / 2)
        for correction, replica, own in zip(corrections, replicas, sent, strict=False):
            read = functools.partial(replica.read_correction, own, mean)
            correction.add_drift(replica.store.states[0].views, read)
        for replica, own in zip(replicas, sent, strict=True):
            replica.correct(replica.fragments[0], own, mean)
            replica.merge()
    return models[0][0]


STEPS = {
    "backward": lambda optimizer, backward: (backward(), optimizer.step()),
    "closure": lambda optimizer, backward: optimizer.step(backward),
    "named closure": lambda optimizer, backward: optimizer.step(closure=backward),
}


@pytest.mark.slow
@pytest.mark.parametrize("step", STEPS)
def test_corrected_adam_reaches_the_optimum_of_the_mean_loss_and_leaves_unused_elements_alone(step):
    x = train(True, STEPS[step])
    # the decay of the control variate leaves a small bias
    assert x[:2].tolist() == pytest.approx([0.5, -0.5], abs=0.1)
    assert x[2] == 0


def test_uncorrected_adam_stays_near_the_midpoint_of_the_ranks_optima():
    assert train(False, STEPS["backward"]).abs().max() < 0.05


def test_corrected_sgd_reaches_the_optimum_with_gradients_that_have_almost_vanished():
    x = train(True, STEPS["backward"], sgd)
    assert x[:2].tolist() == pytest.approx([0.5, -0.5], abs=0.01)
    assert x.grad.abs().max() < 0.3  # 1.5 without the correction


def test_the_mean_is_not_biased_if_one_rank_is_ready_before_the_other():
    def before_round(round_: int, first: RankCounters, second: RankCounters) -> None:
        if round_ < 20:
            second.request(RankRequestFlags.CORRECT_DRIFT, is_wanted=False)

    x = train(True, STEPS["backward"], sgd, 80, before_round)
    assert x[:2].tolist() == pytest.approx([0.5, -0.5], abs=0.01)
    assert x.grad.abs().max() < 0.3

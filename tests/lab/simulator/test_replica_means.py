"""Which vector of a virtual run is kept for evaluation, and how far the replicas are apart then."""

import math

import pytest
import torch
from torch import Tensor

from lasgd.algorithms import registry
from lasgd.lab.simulator.recipe_run import consensus_distance, mean_replica, shared_model
from quadratics import Run

TARGETS = [[-2.0, 1.0], [0.5, 3.0], [4.5, -1.0], [1.0, 1.0]]
WAIT_FOR_ALL = ["local_sgd", "sync_sgd"]
WRITING = [name for name in registry.names() if registry.find(name).uses_p2p]


class WatchedRun(Run):
    """Keeps the shared model after each round, with all replicas at that moment."""

    def __init__(self, name: str, **options):
        self.kept: list[tuple[Tensor, Tensor]] = []
        super().__init__(name, TARGETS, lr=0.1, steps=20, on_round=self._keep, **options)
        assert len(self.kept) >= 4

    def _keep(self) -> None:
        self.kept.append((shared_model(self.replicas).clone(), self.xs))


@pytest.mark.parametrize("name", WAIT_FOR_ALL)
@pytest.mark.usefixtures("with_local_sgd")
def test_where_all_wait_for_each_other_the_replica_is_kept_as_the_next_gradient_finds_it(name):
    for mean, xs in WatchedRun(name, steps_per_round=2).kept:
        assert all(torch.equal(mean, x) for x in xs)


@pytest.mark.parametrize("name", [*WRITING, "plain_lasgd"])
def test_without_a_latest_mean_the_mean_of_all_replicas_of_one_moment_is_kept(name):
    for mean, xs in WatchedRun(name, step_s=[1.0, 1.3, 0.8, 3.0]).kept:
        torch.testing.assert_close(mean, xs.mean(0), rtol=0, atol=1e-14)


def test_with_outer_momentum_the_latest_mean_is_kept_as_on_real_ranks():
    run = WatchedRun("lasgd", settings={"outer_momentum": 0.5}, round_s=0.4, stop_at_s=10.0)
    mean, _ = run.kept[-1]
    assert torch.equal(mean, run.replicas[0].latest_mean.values)


class Held:
    def __init__(self, *values: float):
        self.values = torch.tensor(values)

    def parameters(self) -> Tensor:
        return self.values.clone()


def test_the_distance_is_the_root_of_the_mean_square_and_leaves_out_what_is_not_finite():
    replicas = [Held(0.0, 0.0), Held(6.0, 8.0)]
    assert consensus_distance(replicas) == pytest.approx(5.0)
    assert consensus_distance([*replicas, Held(math.nan, 1.0)]) == pytest.approx(5.0)
    assert mean_replica([*replicas, Held(math.inf, 1.0)]).tolist() == [3.0, 4.0]
    assert consensus_distance([replicas[1]] * 3) == 0.0
    assert math.isnan(consensus_distance([Held(math.nan)]))
    assert math.isnan(mean_replica([Held(math.nan)]).item())

"""Ranks whose copies of one model have different dtypes."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

import lasgd
from helpers import LIMIT_S, batch, raise_any, wait_all
from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.errors import ConfigurationError
from lasgd.network.messaging.secret import Secret
from lasgd.network.messaging.store_server import StoreServer
from lasgd.records.folder.run_info import read_run
from scripted_network import ScriptedNetwork
from training_runs import wait_until

FP32, BF16, FP16 = torch.float32, torch.bfloat16, torch.float16


class Model(nn.Module):
    """Its first layer and its frozen scale have `dtype`, and its other tensors float32."""

    def __init__(self, dtype: torch.dtype, seed: int):
        super().__init__()
        torch.manual_seed(seed)
        self.first = nn.Linear(4, 64).to(dtype)
        self.scale = nn.Parameter(torch.rand(64).to(dtype), requires_grad=False)
        self.norm = nn.BatchNorm1d(64)
        self.last = nn.Linear(64, 2)

    def forward(self, x):
        hidden = self.first(x.to(self.scale.dtype)) * self.scale
        return self.last(self.norm(hidden.float()))


def train(model, optimizer, averaging) -> None:
    for seed in averaging.batches(range(100 * averaging.rank, 100 * averaging.rank + 100)):
        x, _ = batch(seed)
        nn.functional.mse_loss(model(x), x[:, :2]).backward()
        optimizer.step()
        optimizer.zero_grad()


def launch(dtypes, samples=120, wire="fp32", lr=0.002, **options) -> list:
    """Returns the model and the averaging of each rank, or what it has raised."""
    network = ScriptedNetwork(len(dtypes), deliver_at_once=True)
    models = [Model(dtype, seed) for seed, dtype in enumerate(dtypes)]
    # The default pace would depend on the speed of this machine.
    config = lasgd.AveragingConfig(wire=wire, steps_per_round=1)
    options |= {"samples": samples, "batch_size": 1, "config": config}

    def rank(r):
        optimizer = torch.optim.SGD(models[r].parameters(), lr=0.002, momentum=0.9)
        with lasgd.attach(models[r], optimizer, group=network.group(r), **options) as averaging:
            optimizer.param_groups[0]["lr"] = lr  # in place of that of a checkpoint
            train(models[r], optimizer, averaging)
        return models[r], averaging

    return wait_all([lambda r=r: rank(r) for r in range(len(dtypes))])


def assert_rounded(model: nn.Module, exact: nn.Module) -> None:
    for name, tensor in model.state_dict().items():
        assert torch.equal(tensor, exact.state_dict()[name].to(tensor.dtype)), name


def loss(model: nn.Module) -> float:
    x, _ = batch(999, size=256)
    return nn.functional.mse_loss(model(x), x[:, :2]).item()


@pytest.mark.parametrize("wire", ["fp32", "int8", "sparse"])
@pytest.mark.parametrize("dtypes", [(FP32, BF16, FP16), (BF16, FP32, FP32)], ids=str)
def test_every_rank_ends_with_the_same_average_rounded_to_its_own_dtype(
    dtypes, wire, equal_speeds, monkeypatch
):
    # A busy machine looks like a slow link, whose last sparse mean would replace the average.
    monkeypatch.setattr("lasgd.elastic.progress.shared_state.is_too_slow", lambda *_: False)
    results = raise_any(launch(dtypes, wire=wire))
    exact, _ = results[dtypes.index(FP32)]
    for model, _ in results:
        assert_rounded(model, exact)

    assert torch.equal(exact.scale, Model(dtypes[0], seed=0).scale.float())
    assert loss(exact) < loss(Model(FP32, seed=0)) / 2


def test_float64_on_only_one_rank_is_refused():
    for error in launch([FP32, torch.float64]):
        assert isinstance(error, ConfigurationError) and "float64" in str(error)


def test_a_checkpoint_is_resumed_in_other_precisions(tmp_path, equal_speeds):
    before = raise_any(launch([FP32, FP32], samples=120, run=tmp_path))
    assert read_run(tmp_path).replicas_identical is True
    after = raise_any(launch([BF16, FP32], samples=140, lr=0.0, run=tmp_path))
    assert [averaging.runtime.run_state.resumed_samples >= 120 for _, averaging in after] == [1, 1]
    assert_rounded(after[0][0], after[1][0])
    # Without steps, the parameters are those of the checkpoint, up to the rounding to 16 bits.
    resumed, saved = (list(each.parameters()) for each in (after[1][0], before[0][0]))
    torch.testing.assert_close(resumed, saved, rtol=torch.finfo(BF16).eps, atol=1e-6)
    assert read_run(tmp_path).replicas_identical is None  # they cannot be compared bit for bit


def test_all_initial_ranks_take_the_outer_momentum_that_16_bits_need():
    network = ScriptedNetwork(2, deliver_at_once=True)
    layers = [(nn.Linear(8, 8).to(dtype), nn.Linear(8, 8)) for dtype in (FP32, BF16)]

    def momenta(r):
        optimizer = torch.optim.Adam([{"params": layer.parameters()} for layer in layers[r]])
        options = {"samples": 10, "batch_size": 1, "timeout_s": LIMIT_S, "group": network.group(r)}
        with lasgd.attach(list(layers[r]), optimizer, **options) as averaging:
            override = averaging.runtime.averager.override
            averaging.stop(final_average=True)
            return [override.outer_momentum_of(layer.weight) for layer in layers[r]]

    reduced = pytest.approx(1 - 2 ** (-3 / 8))
    assert raise_any(wait_all([lambda: momenta(0), lambda: momenta(1)])) == [[reduced, 0.5]] * 2


def test_a_rank_with_another_dtype_joins_and_gets_the_frozen_weights(monkeypatch):
    monkeypatch.setenv("LASGD_SECRET", "0123456789abcdef" * 4)
    models = [Model(FP32, seed=0), Model(BF16, seed=1)]
    runs: list[lasgd.Averaging] = []

    def join(model) -> None:
        config = lasgd.AveragingConfig(lighthouse=server.address)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9)
        with lasgd.attach(model, optimizer, seconds=60, batch_size=1, config=config) as averaging:
            runs.append(averaging)
            train(model, optimizer, averaging)

    service, secret = MembershipService(is_new=True), Secret.from_environment()
    with StoreServer("127.0.0.1", 0, secret, [service]) as server, ThreadPoolExecutor() as pool:
        first = pool.submit(join, models[0])
        wait_until(lambda: runs and runs[0].runtime.run_state.round, "the first rank trains")
        second = pool.submit(join, models[1])
        wait_until(lambda: len(runs) == 2 or second.done(), "the second rank has joined or failed")
        runs[0].stop(final_average=True)
        first.result(), second.result()
    assert_rounded(models[1], models[0])

"""A link that is too slow for a run gets advice, and the run goes on averaging. In virtual time."""

import logging

import numpy as np
import pytest
import torch
from torch import nn

import lasgd
from faults.scripts import Machine, run_script
from lasgd.averaging.interface.requests import AllReduceResult
from lasgd.averaging.interface.status import HEADER_COLUMNS, RankStatusField
from lasgd.elastic.monitoring.round_warnings import RoundWarnings, expected_speedup
from lasgd.elastic.progress.shared_state import SharedRunState

LR = 1e-3
ADVICE = "the link is too slow for this run"


def test_the_speedup_grows_with_the_transfers_up_to_the_combined_speed():
    speedups = [expected_speedup(4, transfers) for transfers in (0, 0.1, 1, 10, 1e9)]
    assert speedups == sorted(speedups)
    assert speedups[0] < 1e-6 and speedups[-1] == pytest.approx(4)


@pytest.mark.parametrize(
    ("samples", "bytes_per_s", "warnings"),
    [
        pytest.param(300, 2e3, 1, id="the model takes three times as long as the run"),
        pytest.param(10**6, 2e3, 1, id="the loop ends long before its budget"),
        pytest.param(300, 1e5, 0, id="a sufficient link", marks=pytest.mark.slow),
    ],
)
def test_a_run_on_a_slow_link_ends_with_identical_replicas_and_at_most_one_warning(
    samples, bytes_per_s, warnings
):
    def script(machine: Machine) -> tuple[torch.Tensor, bool]:
        model = nn.Linear(512, 256, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
        config = lasgd.AveragingConfig(transport="zeromq")
        averaging = lasgd.attach(model, optimizer, samples=samples, batch_size=1, config=config)
        for step in averaging.batches(range(1000)):
            machine.compute()
            model.weight.grad = -torch.ones_like(model.weight)
            optimizer.step()
            if step == 200:
                averaging.stop(final_average=True)
        averaging.finish()
        return model.weight.detach(), averaging.is_leader

    results = run_script(script, (0.8, 0.4), bytes_per_s=bytes_per_s)
    (first, first_leads), (second, second_leads) = results.values[0], results.values[1]
    assert torch.equal(first, second) and first.mean() > 0
    assert first_leads and not second_leads
    assert sum(ADVICE in warning for warning in results.warnings) == warnings


def progress_at_warning(
    caplog, transfer_s: float, run_s: float, speeds=(1, 1), jitter_s: float = 0.0, seed: int = 0
) -> float | None:
    """Runs rounds with steps of 0.1 s, in which the link carries the model in `transfer_s`."""
    generator = np.random.default_rng(seed)
    options = {"fragments": 4, "wire": "auto", "model_size": (10**8, 4)}
    state = SharedRunState(len(speeds), None, seconds=run_s, **options)
    warnings = RoundWarnings(0, state)
    caplog.set_level(logging.WARNING, "lasgd")
    caplog.clear()
    elapsed_s = 0.0
    round_s = 0.0
    while state.end is None:
        table = np.zeros((len(speeds), HEADER_COLUMNS))
        table[:, RankStatusField.LOCAL_STEPS] = np.multiply(speeds, 10 * elapsed_s)
        table[:, RankStatusField.SAMPLES] = table[:, RankStatusField.LOCAL_STEPS]
        table[:, RankStatusField.STEP_S] = np.divide(0.1, speeds)
        table[:, RankStatusField.WEIGHT] = 1
        table[:, RankStatusField.ELAPSED_S] = elapsed_s
        table[:, RankStatusField.IS_TYPICAL] = 1
        table[:, RankStatusField.ROUND_S] = round_s
        load = state.round_format.controller.size_ratio(state.codec) / options["fragments"]
        round_s = 0.01 + transfer_s * load + generator.exponential(jitter_s)
        elapsed_s += max(0.1, round_s)
        state.agree(AllReduceResult(None, torch.from_numpy(table)))
        warnings.check_link(table)
        if ADVICE in caplog.text:
            return state.progress
    return None


@pytest.mark.parametrize(("run_s", "latest"), [(50, 0.2), (10_000, 0.01)])
def test_the_warning_comes_early(caplog, run_s, latest):
    progress = progress_at_warning(caplog, transfer_s=10 * run_s, run_s=run_s)
    assert progress is not None and progress < latest


def test_weak_peers_and_short_runs_need_a_faster_link(caplog):
    assert progress_at_warning(caplog, 100, run_s=50) is None
    assert progress_at_warning(caplog, 100, run_s=50, speeds=(1, 0.1))
    assert progress_at_warning(caplog, 100, run_s=15)


@pytest.mark.parametrize("seed", range(6))
def test_jitter_on_a_fast_link_causes_no_warning(caplog, seed):
    assert progress_at_warning(caplog, 4.0, run_s=200, jitter_s=0.1, seed=seed) is None


@pytest.mark.slow
def test_adam_moves_as_far_in_sparse_rounds_as_in_dense_ones():
    def moved(wire: str) -> float:
        def script(machine: Machine) -> float:
            weights = nn.ParameterList([torch.zeros(32, 32)])
            optimizer = torch.optim.Adam(weights.parameters(), lr=LR)
            config = lasgd.AveragingConfig(wire=wire)
            averaging = lasgd.attach(weights, optimizer, samples=600, batch_size=1, config=config)
            for _ in averaging.batches(range(1000)):
                machine.compute()
                weights[0].grad = -torch.ones(32, 32)
                optimizer.step()
            averaging.finish()
            return weights[0].mean().item()

        return run_script(script, (0.4,) * 4).values[0]

    # The decay and the steps that are still unsent at the end cost a little.
    assert 0.75 < moved("sparse") / moved("fp32") < 1.05

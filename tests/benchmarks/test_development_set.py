"""Tests the tasks and the bars of development_set.py."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
import torch

from helpers import needs_muon


def test_a_bar_compares_equal_seeds_and_a_diverged_run_misses_it():
    from accuracy.development_set import bars

    losses = {
        "gpt | DDP 1 | 0": 2.0,
        "gpt | DDP 1 | 1": 2.1,
        "gpt | DDP 1.75 | 0": 1.0,
        "gpt | DDP 1.75 | 1": 2.0,
        "gpt | 1, 1/2, 1/4 | 0": 1.01,
        "gpt | 1, 1/2, 1/4 | 1": 2.04,
        "gpt | 1, 1/4, 1/4, 1/4 | 0": None,
    }
    found = {bar.what: bar for bar in bars({name: {"loss": x} for name, x in losses.items()})}
    against_ddp = found["gpt (2 seeds), 1, 1/2, 1/4: loss above DDP"]
    assert against_ddp.value == pytest.approx(1.5) and against_ddp.holds
    assert found["gpt (2 seeds), 1, 1/2, 1/4: loss above the fastest machine alone"].at_most == 5
    assert found["gpt (1 seed), 1, 1/4, 1/4, 1/4: loss above DDP"].holds is False
    assert len(found) == 4


def test_the_expected_speedup_is_close_to_that_of_the_best_task_wherever_averaging_helps():
    from shared.development_tables import speedup_data
    from shared.reporting import read_results

    points = [point for mix in speedup_data(read_results()).values() for point in mix]
    helped = [point for point in points if point["estimate"] > 1]
    assert len(helped) >= 7
    for point in helped:
        assert point["estimate"] == pytest.approx(point["highest"], rel=0.2)


def test_a_speedup_is_the_ratio_of_the_times_to_the_same_loss():
    from shared.development_speedups import speedup_over_alone, speedup_over_rival

    losses = {
        "gpt | DDP 1 | 0": 2.0,
        "gpt x4 | DDP 1 | 0": 1.0,
        "gpt | 4 ranks | 0": 1.5,
        "gpt | 4 ranks | 1": 9.0,  # one machine alone lacks this seed
        "gpt x0.5 | 4 ranks | 0": 1.7,
        "gpt | rival on 4 ranks | 0": 1.6,
        "gpt | 16 ranks | 0": 0.9,
    }
    runs = {name: {"loss": loss} for name, loss in losses.items()}
    assert speedup_over_alone(runs, "gpt", "4 ranks") == (2.0, False)
    assert speedup_over_alone(runs, "gpt", "16 ranks") == (4, True)
    assert speedup_over_rival(runs, "gpt", "4 ranks") == (pytest.approx(math.sqrt(2)), False)
    assert speedup_over_alone(runs, "lora", "4 ranks") is None


@pytest.mark.parametrize("shape", [(16, 48), (48, 16)])
@needs_muon
def test_muon_in_float32_takes_the_steps_of_pytorchs(shape):
    from shared.float32_muon import Float32Muon

    generator = torch.Generator().manual_seed(0)
    own, theirs = (torch.ones(shape) for _ in range(2))
    optimizers = [
        Float32Muon([own], lr=0.1, weight_decay=0.1),
        torch.optim.Muon([theirs], lr=0.1, weight_decay=0.1, adjust_lr_fn="match_rms_adamw"),
    ]
    for _ in range(3):
        own.grad = theirs.grad = torch.randn(shape, generator=generator)
        for optimizer in optimizers:
            optimizer.step()
    # bfloat16 has eight bits, and the iteration amplifies its rounding errors.
    assert (own - theirs).norm() < 0.05 * (theirs - 1).norm()


@pytest.mark.parametrize(("bits", "lowest_error"), [(1, 0.3634), (2, 0.1175), (4, 0.0095)])
def test_the_rivals_quantizer_is_nearly_optimal_for_normal_values(bits, lowest_error):
    """The lowest errors are from J. Max, "Quantizing for Minimum Distortion" (1960)."""
    from shared.decoupled_diloco import quantize

    values = torch.randn(20_000, generator=torch.Generator().manual_seed(0))
    quantized = quantize(values, bits)
    assert len(quantized.unique()) == 2**bits
    assert (quantized - values).square().mean() < 1.2 * lowest_error


def test_radial_averaging_keeps_the_mean_norm_of_orthogonal_updates():
    from shared.decoupled_diloco import radial_mean

    mean = radial_mean(torch.tensor([[3.0, 0.0], [0.0, 1.0]]), torch.tensor([0.5, 0.5]))
    assert mean.tolist() == pytest.approx([math.sqrt(2), math.sqrt(2)])


def test_the_rival_weights_ranks_by_their_new_steps_and_leaves_out_those_without():
    from shared.decoupled_diloco import START, Fragment

    replicas = [torch.zeros(1) for _ in range(3)]
    fragment = Fragment(replicas, False, START | {"outer_lr": 1.0, "outer_momentum": 0.0})
    for replica, value in zip(replicas, (4.0, 8.0, 100.0), strict=True):
        replica.fill_(value)
    fragment.merge(torch.tensor([3.0, 1.0, 0.0]))
    fragment.receive()
    assert [float(replica) for replica in replicas] == pytest.approx([5.0] * 3)


@pytest.mark.slow
def test_three_slow_ranks_improve_on_the_fast_one_alone():
    from shared.development_clusters import Cluster
    from shared.development_runs import train_lasgd, train_synchronously
    from shared.development_tasks import find_task

    task = replace(find_task("words"), steps=120, held_out_samples=4000)
    together = train_lasgd(task, Cluster((1, 0.25, 0.25, 0.25)), task.lr, seed=0)
    assert math.isfinite(together) and together < train_synchronously(task, 1, task.lr, seed=0)


def test_a_task_has_one_column_even_if_its_clusters_have_different_numbers_of_seeds():
    from shared.development_tables import loss_rows

    def bar(what: str, value: float) -> dict:
        return {"what": f"{what}: loss above DDP", "value": value, "holds": value < 2}

    stored = [bar("gpt (3 seeds), 4 ranks", 1.0), bar("gpt (1 seed), 16 ranks, D = 400", 3.0)]
    head, *rows = loss_rows({"development_set": {"bars": stored}}, "DDP")
    column = head.index("gpt")
    assert [(row[0], row[1], row[column]) for row in rows] == [
        ("4 ranks", "3", "+1.0 %"),
        ("16 ranks, D = 400", "1", "**+3.0 %**"),
    ]

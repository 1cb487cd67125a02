"""Tests the parts of the paper's experiment on which its conclusions rest."""

import math

import numpy as np
import pytest

from accuracy import paper_claim
from shared import paper_simulation, patch_network
from shared.coordinate_search import search_lr
from shared.interpolation import Estimate, time_to_reach
from shared.paper_report import PaperResults
from shared.paper_setups import HEADLINE, JOINT_BATCH, RESNET50_BYTES, STEP_S, Cluster, Setup

SAMPLES = 256
SLOW_LINK = Cluster(8, 1)


@pytest.fixture
def images(tmp_path, monkeypatch):
    monkeypatch.setattr(patch_network, "HELD_OUT", 4)
    generator = np.random.default_rng(0)
    for split, count in (("train", SAMPLES + 4), ("val", 4)):
        np.save(tmp_path / f"{split}.npy", generator.integers(0, 256, (count, 3, 32, 32), np.uint8))
        np.save(tmp_path / f"{split}_labels.npy", generator.integers(0, 10, count))
    patch_network.cache_features(tmp_path)
    return tmp_path


def duration_s(setup, images):
    task = patch_network.PatchCifar(images, JOINT_BATCH // setup.cluster.ranks, setup.seed)
    return paper_simulation.duration_s(setup, task)


def test_ddp_overlaps_the_all_reduce_of_the_small_model_like_that_of_resnet50(images, monkeypatch):
    monkeypatch.setattr(paper_simulation, "JITTER", 0.0)
    steps = 20
    cluster = Cluster(8, 5)
    seconds = duration_s(Setup("sync_sgd", cluster, steps * JOINT_BATCH / SAMPLES), images)
    # The all-reduce of fp16 begins after the forward pass. The run may notice its end a step late.
    assert seconds / steps == pytest.approx(STEP_S * (1 / 3 + cluster.delay / 2), rel=0.07)


def test_a_round_of_sgp_takes_one_step_and_one_message_on_a_slow_link(images):
    steps = 100  # competing messages need a while to drive the ranks apart
    seconds = duration_s(Setup("sgp", SLOW_LINK, steps * JOINT_BATCH / SAMPLES), images)
    message_s = 8 * RESNET50_BYTES / (1e9 * SLOW_LINK.gbit)
    assert seconds / steps == pytest.approx(STEP_S + message_s, rel=0.05)


@pytest.mark.parametrize("method", ["sync_sgd", "sgp"])
def test_a_synchronous_run_takes_as_long_without_real_gradients(method, images):
    setup = Setup(method, Cluster(8, 10, has_straggler=True), epochs=2)
    trained = paper_claim.train(setup, images, 0.1)
    assert duration_s(setup, images) == trained["seconds"]


def test_a_less_accurate_method_is_compared_with_a_shorter_synchronous_run():
    runs = {
        str(Setup("sync_sgd", HEADLINE, 2)): {"seconds": 100, "top1": 76},
        str(Setup("sync_sgd", HEADLINE, 4)): {"seconds": 200, "top1": 80},
        str(Setup("osgp", HEADLINE, 4)): {"seconds": 100, "top1": 78},
    }
    speedup = PaperResults(runs, epochs=4).speedup("osgp", HEADLINE)
    assert speedup == (pytest.approx(math.sqrt(2)), "")


def test_a_loss_outside_the_measured_ones_gives_only_a_bound():
    runs = [(10, 3.0), (20, 2.0)]
    assert time_to_reach(4.0, runs) == Estimate(10, "<")
    assert time_to_reach(1.0, runs) == Estimate(20, ">")
    assert str(time_to_reach(1.0, runs).inverse()) == "< 0.05"


@pytest.mark.parametrize("first_lr", [1 / 64, 1 / 4, 16])
def test_the_best_learning_rate_is_found_even_from_one_that_diverges(first_lr):
    def loss_of(lr):
        return math.inf if lr > 1 else abs(math.log2(lr) + 2)

    assert search_lr(loss_of, first_lr) == 1 / 4

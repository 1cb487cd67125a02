"""The warning for runs whose stale averages leave the learning rate a small stability margin."""

from __future__ import annotations

import pytest

from lasgd.library.core.stability_analysis import MeanStabilityModel, ReplicaDriftModel
from lasgd.recipe.display.live import run_warnings
from lasgd.recipe.display.lr_headroom import (
    MIN_STABILITY_MARGIN,
    run_stability_margin,
    split_momentum,
    stability_margin,
)
from lasgd.recipe.settings import TrainSettings


def run(
    staleness: float, rounds: int, cut: int, steps: int = 1000, ranks: int = 2, **settings
) -> dict:
    """run.json as far as it matters; every further rank took a tenth of the steps and of the
    staleness.
    """

    def rank(number: int) -> dict:
        share = 1.0 if number == 0 else 0.1
        late = {"mean": staleness * share, "max": 20}
        return {
            "rank": number,
            "local_steps": int(steps * share),
            "rounds": rounds,
            "staleness_steps": late,
        }

    return {
        "algorithm": "lasgd",
        "settings": {"momentum": 0.9, "outer_momentum": None, "fragments": "auto", "lr": 0.1}
        | settings,
        "fragments": cut,
        "ranks": [rank(number) for number in range(ranks)],
    }


# Settings, staleness and steps per round of measured runs, and what became of those runs.
@pytest.mark.slow
@pytest.mark.parametrize(
    ("momentum", "outer", "fragments", "staleness", "steps_per_round", "is_enough"),
    [
        (0.9, 0.0, 1, 11, 10.0, False),  # 11.5 points behind
        (0.5, 0.8, 1, 2, 1.0, False),  # 9 points behind
        (0.9, 0.0, 10, 2, 1.0, True),
        (0.5, 0.8, 10, 2, 1.0, True),
        (0.5, 0.8, 4, 1, 1.0, True),
        # without momentum a whole vector that is late leaves half of it
        (0.0, 0.0, 1, 11, 10.0, True),
    ],
)
def test_the_margin_is_small_where_learning_was_clearly_worse(
    momentum, outer, fragments, staleness, steps_per_round, is_enough
):
    assert (
        min(stability_margin(momentum, outer, fragments, staleness, steps_per_round))
        >= MIN_STABILITY_MARGIN
    ) is is_enough


@pytest.mark.slow
def test_the_margin_is_either_limit_over_that_of_synchronous_sgd():
    of_ranks = ReplicaDriftModel(4, 1, 0.5).limit()
    of_mean = MeanStabilityModel(4, 1, 0.5, 0.8).limit()
    assert stability_margin(0.5, 0.8, 4, 2, 1.0) == pytest.approx((of_ranks / 3.8, of_mean / 3.8))
    of_mean = MeanStabilityModel(1, 1, 0.5, 0.8).limit()
    assert stability_margin(0.5, 0.8, 1, 2, 1.0).mean == pytest.approx(of_mean / 3.8)
    assert stability_margin(0.5, 0.0, 4, 2, 1.0) == pytest.approx(
        (min(1.0, ReplicaDriftModel(4, 1, 0.5).limit() / 3.0), 1.0)
    )


def test_the_margin_can_be_computed_for_very_long_cycles():
    assert 0 < min(stability_margin(0.5, 0.8, 20, 2, 1000.0)) <= 1


@pytest.mark.slow
def test_momentum_is_taken_as_it_was_split():
    assert run_stability_margin(run(2.0, 1000, 10)) == stability_margin(0.5, 0.8, 10, 2, 1.0)
    assert run_stability_margin(run(2.0, 1000, 10, outer_momentum=0.0)) == stability_margin(
        0.9, 0.0, 10, 2, 1.0
    )
    assert run_stability_margin(run(11.0, 100, 1, fragments=1)) == stability_margin(
        0.9, 0.0, 1, 11, 10.0
    )


@pytest.mark.parametrize("ranks", [1, 2, 4, 16])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"momentum": 0.0},
        {"momentum": 0.6},
        {"fragments": 1},
        {"boost": 0.0},
        {"boost": 2.0},
        {"outer_momentum": 0.3},
    ],
)
def test_recorded_settings_give_the_momenta_that_the_run_used(ranks, options):
    settings = TrainSettings(ranks=ranks, **options)
    used = (settings.local_momentum, settings.algorithm_settings()["outer_momentum"])
    assert split_momentum(settings.model_dump(mode="json"), ranks) == used


def test_the_rank_whose_means_came_latest_counts():
    assert run_stability_margin(run(11.0, 100, 1, fragments=1, ranks=4)) == run_stability_margin(
        run(11.0, 100, 1, fragments=1, ranks=2)
    )


def test_one_rank_has_no_margin():
    assert run_stability_margin(run(11.0, 100, 1, fragments=1, ranks=1)) is None


@pytest.mark.parametrize(
    "changes",
    [
        {"algorithm": "sync_sgd"},
        {"settings": {}},
        {"settings": None},
        {"fragments": None},
        {"ranks": []},
    ],
)
def test_a_run_without_stale_averages_has_no_margin(changes):
    assert run_stability_margin(run(11.0, 100, 1) | changes) is None


def test_a_run_without_a_round_has_no_margin():
    assert run_stability_margin(run(0.0, 0, 1)) is None


BESIDE = {"replicas_identical": True, "padding_overrun": 0.0}


def test_the_summary_warns_below_a_tenth_and_only_there():
    (said,) = run_warnings(run(11.0, 100, 1, fragments=1) | BESIDE)
    assert (
        "only 2% of the learning rate" in said
        and "the replicas can diverge from each other" in said
    )
    assert said.endswith("Use --fragments auto or --wire int8 or a lower --lr.")
    assert run_warnings(run(2.0, 1000, 10) | BESIDE) == []


def test_the_summary_advises_against_what_is_the_matter_and_nothing_that_is_so_already():
    (said,) = run_warnings(run(2.0, 1000, 1, outer_momentum=0.8, momentum=0.5) | BESIDE)
    assert "can make the mean diverge" in said
    assert "--outer-momentum 0" in said and "int8" not in said
    (said,) = run_warnings(run(51.0, 20, 1, outer_momentum=0.0, wire="int8") | BESIDE)
    assert "less than 1% of the learning rate" in said
    assert said.endswith("Use a lower --lr.")

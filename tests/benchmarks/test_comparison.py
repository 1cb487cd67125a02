"""Tests the commands, stored records and bars of comparison.py."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from lasgd.library.common.errors import ConfigurationError
from lasgd.recipe.settings import TrainSettings


def run(
    label, condition="slow", seed=0, seconds=10.0, top1=0.8, status="finished", budget="900 samples"
):
    """A run that gets to `top1` in a straight line, in `seconds`."""
    curve = [[seconds * part / 10, 100 * part, top1 * part / 10, None] for part in range(1, 11)]
    rates = {"steps_per_s": 1000 / seconds}
    common = {
        "algorithm": label,
        "condition": condition,
        "seed": seed,
        "status": status,
        "final_top1": top1,
    }
    common["budget"] = budget
    return common | rates | {"curve": curve if status == "finished" else []}


def bars_by_label(study, runs):
    from accuracy.comparison import bars

    return {bar.what: bar for bar in bars(study, runs)}


def test_lasgd_is_compared_with_the_reference_the_blocking_ones_and_the_others():
    runs = [
        run("lasgd"),
        run("sync_sgd", seconds=39.0),
        run("local_sgd:steps-per-round=10", seconds=11.0),
    ]
    runs += [run("ad_psgd", seconds=9.5), run("peer:torchft_diloco", top1=0.5)]
    bars = bars_by_label("cifar10", runs)
    ddp = bars["slow, 900 samples: speedup over sync_sgd (DDP)"]
    assert (round(ddp.value, 2), ddp.holds) == (3.9, False)
    assert bars["slow, 900 samples: speedup over local_sgd:steps-per-round=10"].holds is False
    assert bars["slow, 900 samples: not 10 % later than ad_psgd"].holds is True
    late = bars["slow, 900 samples: speedup over peer:torchft_diloco"]
    assert (late.value, late.holds) == (math.inf, True)


def test_lasgd_is_compared_with_torchs_own_ddp_as_to_the_reference():
    bars = bars_by_label(
        "cifar10",
        [run("lasgd"), run("sync_sgd", seconds=50.0), run("peer:torch_ddp", seconds=39.0)],
    )
    held = [
        bars[f"slow, 900 samples: speedup over {name}"].holds
        for name in ("sync_sgd (DDP)", "peer:torch_ddp")
    ]
    assert held == [True, False]


def test_lasgd_is_held_at_its_best_settings_as_the_others_are_and_to_ddp_at_its_defaults_too():
    best = "lasgd:outer-momentum=0.8:momentum=0.5"
    runs = [run("lasgd", seconds=12.0) | {"final_loss": 1.4}, run(best) | {"final_loss": 1.3}]
    bars = bars_by_label(
        "cifar10", [*runs, run("sync_sgd", seconds=45.0), run("ad_psgd", seconds=9.5)]
    )
    assert bars[f"slow, 900 samples, {best}: speedup over sync_sgd (DDP)"].value == pytest.approx(
        4.5
    )
    assert bars[
        "slow, 900 samples, lasgd at its defaults: speedup over sync_sgd (DDP)"
    ].value == pytest.approx(3.75)
    assert bars[f"slow, 900 samples, {best}: not 10 % later than ad_psgd"].holds is True
    assert not any("than lasgd" in what for what in bars)


def test_lasgd_that_never_reaches_the_target_misses_every_bar():
    bars = bars_by_label(
        "cifar10", [run("lasgd", top1=0.5), run("sync_sgd"), run("ad_psgd", top1=0.5)]
    )
    assert bars["slow, 900 samples: speedup over sync_sgd (DDP)"].holds is False
    assert bars["slow, 900 samples: not 10 % later than ad_psgd"].holds is False


def test_an_entry_with_a_failed_run_was_not_measured():
    runs = [run("lasgd"), run("sync_sgd"), run("ad_psgd"), run("ad_psgd", seed=1, status="failed")]
    assert (
        bars_by_label("cifar10", runs)["slow, 900 samples: not 10 % later than ad_psgd"].holds
        is None
    )


def test_a_condition_without_the_reference_is_not_measured_and_not_passed_over():
    assert (
        bars_by_label("cifar10", [run("lasgd")])[
            "slow, 900 samples: speedup over sync_sgd (DDP)"
        ].holds
        is None
    )


def test_a_run_that_was_cut_short_is_not_kept():
    from accuracy.comparison import merge_runs

    cut, failed = run("osgp", status="interrupted"), run("sgp", status="failed")
    assert merge_runs([cut], [failed]) == [failed]


def test_a_run_that_is_found_again_keeps_the_commit_at_which_it_was_made():
    from accuracy.comparison import merge_runs

    made, again = run("lasgd") | {"commit": "old"}, run("lasgd", seconds=9.0) | {"commit": "new"}
    assert merge_runs([made], [run("lasgd") | {"commit": "new"}]) == [made]
    assert merge_runs([made], [again]) == [again]


def test_one_seed_that_misses_the_target_is_a_miss():
    runs = [run("lasgd"), run("lasgd", seed=1, top1=0.7), run("sync_sgd"), run("sync_sgd", seed=1)]
    assert (
        bars_by_label("cifar10", runs)["slow, 900 samples: speedup over sync_sgd (DDP)"].value
        == 0.0
    )


def test_gossip_is_compared_with_synchronous_sgd_in_points():
    runs = [
        run("sync_sgd", "fast"),
        run("ad_psgd", "fast", top1=0.79),
        run("sgp", "fast", top1=0.77),
    ]
    bars = bars_by_label("digits", runs)
    assert bars["fast: ad_psgd behind sync_sgd, 1 seeds"].holds is True
    assert bars["fast: sgp behind sync_sgd, 1 seeds"].holds is False
    assert bars["fast: parameter_server behind sync_sgd, 0 seeds"].holds is None


def test_digits_without_a_run_at_equal_samples_are_not_measured_and_not_passed_over():
    bars = bars_by_label(
        "digits", [run("sync_sgd", "fast", budget="30 seconds"), run("ad_psgd", "slow")]
    )
    assert len(bars) == 3
    assert all(bar.holds is None for bar in bars.values())


def test_runs_made_again_replace_earlier_ones_and_others_stay():
    from accuracy.comparison import merge_runs

    earlier = [run("lasgd"), run("sync_sgd"), run("lasgd", seed=1)]
    runs = merge_runs(earlier, [run("lasgd", seconds=5.0), run("osgp")])
    assert [(r["algorithm"], r["seed"]) for r in runs] == [
        ("lasgd", 0),
        ("sync_sgd", 0),
        ("lasgd", 1),
        ("osgp", 0),
    ]
    assert runs[0]["curve"][-1][0] == 5.0


def test_a_peer_is_started_with_what_all_share_and_its_own():
    from accuracy.comparison import peer_entry

    entry = peer_entry("torchft_diloco:delay=0:fragments=1")
    settings = entry.settings(
        TrainSettings(samples=1000, ranks=4, checkpoints=0, device="cpu"), "slow", 3, lr=0.1
    )
    command = entry.command(settings, Path("here"))
    assert Path(command[1]).parts[-2:] == ("peers", "run.py")
    assert command[2] == "torchft_diloco"
    assert command[-4:] == ["--delay=0", "--fragments=1", "--out", "here"]
    assert {"--samples", "--condition", "--seed", "--lr"} <= set(command)
    assert not {"--algorithm", "--checkpoints", "--device"} & set(command)
    assert not entry.can_be_simulated


def test_runs_of_another_budget_are_compared_separately():
    from accuracy.comparison import merge_runs

    runs = [run("lasgd"), run("sync_sgd"), run("lasgd", budget="60 seconds", seconds=1.0)]
    assert merge_runs([], runs) == runs
    bars = bars_by_label("cifar10", runs)
    assert bars["slow, 900 samples: speedup over sync_sgd (DDP)"].value == pytest.approx(1.0)
    # its reference was not run
    assert bars["slow, 60 seconds: speedup over sync_sgd (DDP)"].holds is None


def test_a_condition_has_the_studys_seconds_unless_samples_are_asked_for():
    from accuracy.comparison import STUDIES, format_budget

    study = STUDIES["cifar10"]
    assert format_budget(study.budget("slow", None)) == "200 seconds"
    assert (
        format_budget(study.budget("slow", "samples"))
        == format_budget(study.budget("fast", None))
        == "60,000 samples"
    )
    with pytest.raises(ConfigurationError, match="none for 'fast'"):
        study.budget("fast", "seconds")


def test_a_learning_rate_that_is_tried_again_is_stored_once():
    from accuracy.comparison import merge_trials

    tried = {
        "algorithm": "lasgd",
        "condition": "slow",
        "lr": 0.1,
        "final_loss": 1.0,
        "final_top1": 0.5,
    }
    tried |= {"chosen": True, "at_edge": True, "virtual": True}
    stored = merge_trials([], [tried], "60 seconds")
    assert merge_trials(stored, [tried | {"final_loss": 0.9}], "60 seconds")[0]["final_loss"] == 0.9
    assert len(merge_trials(stored, [tried], "60 seconds")) == 1
    assert len(merge_trials(stored, [tried], "900 samples")) == 2


def test_every_studys_entries_can_be_read():
    from accuracy.comparison import STUDIES, select_entries

    for study in STUDIES.values():
        assert select_entries(study, None, TrainSettings(samples=1000), [])


def test_lasgd_is_compared_with_the_first_powersgd_entry_to_reach_the_best_synchronous_accuracy():
    label = "peer:torch_powersgd:matrix-rank={}".format
    runs = [
        run("lasgd"),
        run(label(1), seconds=5.0, top1=0.6),
        run(label(4), seconds=20.0),
        run(label(2), seconds=11.0),
    ]
    [(what, bar)] = bars_by_label("cifar10", runs).items()
    assert what.endswith(label(2)) and bar.value == pytest.approx(1.1) and bar.holds is False
    assert bars_by_label("cifar10", [*runs, run("sync_sgd", top1=0.3)])[what] == bar

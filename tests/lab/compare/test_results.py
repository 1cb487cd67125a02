"""Figures of run folders, targets, and results.json."""

from __future__ import annotations

import json
import math

import pytest

from compare_folders import plan, write_comparison, write_run_folder
from lasgd.lab.compare.plan import BASELINE, ComparisonEntry, PlannedRun
from lasgd.lab.compare.results import (
    EXIT_FILE,
    LOG_FILE,
    RunOutputCache,
    best_lr,
    compute_results,
    first_crossing,
    is_at_edge,
    read_run_output,
)

RISING = [
    {"wall_s": 1.0, "samples": 100, "top1": 0.2},
    {"wall_s": 3.0, "samples": 300, "top1": 0.6},
    {"wall_s": 4.0, "samples": 400, "top1": 0.5},
    {"wall_s": 6.0, "samples": 600, "top1": 0.9},
]
A, B = ComparisonEntry("a", "a"), ComparisonEntry("b", "b")


@pytest.mark.parametrize(
    ("target", "seconds", "samples"),
    [
        (0.4, 2.0, 200),  # half way from 0.2 to 0.6
        (0.6, 3.0, 300),
        (0.7, 5.0, 500),  # after the dip, half way from 0.5 to 0.9
        (0.55, 2.75, 275),  # the first time, not the second
        (0.1, 1.0, 100),  # nothing is known before the first evaluation
        (0.95, None, None),
    ],
)
def test_the_target_is_reached_between_two_evaluations(target, seconds, samples):
    assert first_crossing(RISING, target, "wall_s") == (
        None if seconds is None else pytest.approx(seconds)
    )
    assert first_crossing(RISING, target, "samples") == (
        None if samples is None else pytest.approx(samples)
    )


def test_an_evaluation_without_a_value_is_passed_over():
    broken = [RISING[0], {"wall_s": 2.0, "samples": 200, "top1": None}, RISING[1]]
    assert first_crossing(broken, 0.4, "wall_s") == pytest.approx(2.0)


def test_a_level_curve_divides_by_nothing():
    level = [{"wall_s": 1.0, "samples": 1, "top1": 0.4}, {"wall_s": 2.0, "samples": 2, "top1": 0.5}]
    assert first_crossing(level, 0.5, "wall_s") == 2.0


def test_metrics_are_read_in_the_order_of_samples(tmp_path):
    write_run_folder(tmp_path, PlannedRun(A, "fast", 0))
    path = tmp_path / "metrics.jsonl"
    path.write_text("".join(reversed(path.read_text().splitlines(keepends=True))))
    assert [line["samples"] for line in read_run_output(tmp_path).metrics] == [250, 500, 750, 1000]


def test_a_simulated_run_is_judged_by_its_virtual_clock(tmp_path):
    write_run_folder(tmp_path, PlannedRun(A, "fast", 0), virtual_s=99.0)
    (tmp_path / "metrics.jsonl").write_text(
        '{"wall_s": 1, "virtual_s": 50, "samples": 5, "top1": 0.5}\n'
    )
    result = read_run_output(tmp_path)
    assert result.summarize()["wall_s"] == 99.0
    assert first_crossing(result.metrics, 0.5, "wall_s") == 50


def test_steps_per_second_count_every_rank(tmp_path):
    write_run_folder(tmp_path, PlannedRun(A, "fast", 0), wall_s=10.0)
    assert read_run_output(tmp_path).summarize()["steps_per_s"] == pytest.approx(2 * 50 / 10)


def test_time_that_no_step_accounts_for_counts_against_the_algorithm(tmp_path):
    rank = {"local_steps": 50, "compute_s": 5.0, "waited_s": 0.0, "bytes_sent": 0}
    ranks = [rank | {"rank": 0, "staleness_steps": {"mean": 0.0, "max": 0.0}}]
    write_run_folder(tmp_path, PlannedRun(A, "fast", 0), wall_s=10.0, ranks=ranks)
    assert read_run_output(tmp_path).summarize()["steps_per_s"] == pytest.approx(50 / 10)


def test_independent_ranks_are_judged_by_their_own_time(tmp_path):
    ranks = [
        {"rank": 0, "local_steps": 50, "compute_s": 5.0},
        {"rank": 1, "local_steps": 50, "compute_s": 20.0},
    ]
    more = {"waited_s": 0.0, "staleness_steps": {"mean": 0.0, "max": 0.0}, "bytes_sent": 0}
    write_run_folder(
        tmp_path, PlannedRun(BASELINE, "fast", 0), wall_s=5.0, ranks=[rank | more for rank in ranks]
    )
    assert read_run_output(tmp_path).summarize()["steps_per_s"] == pytest.approx(50 / 5 + 50 / 20)


# A run folder in any state


def test_a_folder_that_is_not_there_is_a_run_that_is_missing(tmp_path):
    assert read_run_output(tmp_path / "none").status == "missing"


def test_a_run_that_left_nothing_failed_with_the_last_line_it_printed(tmp_path):
    (tmp_path / LOG_FILE).parent.mkdir()
    (tmp_path / LOG_FILE).write_text("Traceback ...\nImportError: no module named peers\n\n")
    (tmp_path / EXIT_FILE).write_text('{"code": 1, "took_s": 2.5, "reason": null}')
    result = read_run_output(tmp_path)
    assert (result.status, result.error) == (
        "failed",
        "exit code 1: ImportError: no module named peers",
    )
    assert result.took_s == 2.5


def test_a_run_without_an_exit_record_was_interrupted(tmp_path):
    (tmp_path / LOG_FILE).parent.mkdir()
    assert read_run_output(tmp_path).status == "interrupted"


def test_a_run_that_could_not_be_started_failed_with_that_reason(tmp_path):
    (tmp_path / EXIT_FILE).parent.mkdir()
    (tmp_path / EXIT_FILE).write_text(
        '{"code": null, "took_s": 0, "reason": "python could not be started"}'
    )
    result = read_run_output(tmp_path)
    assert (result.status, result.error) == ("failed", "python could not be started")


@pytest.mark.parametrize("text", ["", "[]", "{", '{"status": 3'])
def test_a_broken_run_json_is_a_failed_run(tmp_path, text):
    (tmp_path / LOG_FILE).parent.mkdir()
    (tmp_path / "run.json").write_text(text)
    result = read_run_output(tmp_path)
    assert result.status == "failed" and "run.json" in (result.error or "")


def test_a_failed_run_has_no_statistics_that_could_be_compared(tmp_path):
    write_run_folder(tmp_path, PlannedRun(A, "fast", 0), status="failed", error="rank 1 was killed")
    stats = read_run_output(tmp_path).summarize()
    assert stats["error"] == "rank 1 was killed"
    assert [stats[name] for name in ("steps_per_s", "final_top1", "wall_s", "waited_s")] == [
        None
    ] * 4


# The target


def runs_of(comparison, **of_label):
    return {
        planned: of_label.get(planned.entry.label, {})
        for condition in comparison.conditions
        for seed in comparison.seeds
        for planned in comparison.runs(seed, condition)
    }


def test_the_default_target_is_a_fraction_of_the_references_mean_in_each_condition(tmp_path):
    comparison = plan("a,b", conditions=("fast", "slow"), seeds=(0, 1), reference="b")
    outcomes = runs_of(comparison)
    for planned in outcomes:
        top1 = 0.8 if planned.condition == "fast" else 0.6 if planned.seed == 0 else 0.4
        outcomes[planned] = {"top1": (0.1, top1)}
    result = write_comparison(tmp_path, comparison, outcomes)
    assert result["target"]["top1"] == {"fast": pytest.approx(0.76), "slow": pytest.approx(0.475)}
    assert result["target"]["rule"] == "0.95 of the mean final top-1 of b under the same condition"


def test_a_given_target_is_the_same_everywhere(tmp_path):
    comparison = plan("a,b", conditions=("fast", "slow"), target=0.7)
    result = write_comparison(tmp_path, comparison, runs_of(comparison))
    assert result["target"]["top1"] == {"fast": 0.7, "slow": 0.7}
    assert {run["seconds_to_target"] for run in result["runs"]} == {7.5}
    assert {run["samples_to_target"] for run in result["runs"]} == {750}


def test_without_a_finished_reference_there_is_no_target(tmp_path):
    comparison = plan("a,b", reference="b")
    result = write_comparison(
        tmp_path, comparison, runs_of(comparison, b={"status": "failed", "error": "x"})
    )
    assert result["target"]["top1"] == {"fast": None}
    assert result["runs"][0]["seconds_to_target"] is None


# results.json


def test_every_run_that_was_asked_for_has_an_entry(tmp_path):
    comparison = plan("a,b", conditions=("fast", "slow"), seeds=(0, 1))
    result = write_comparison(
        tmp_path, comparison, {PlannedRun(comparison.entries[0], "fast", 0): {}}
    )
    assert len(result["runs"]) == 8
    assert [run["status"] for run in result["runs"]].count("missing") == 7
    needed = {
        "algorithm",
        "condition",
        "seed",
        "status",
        "steps_per_s",
        "retention",
        "seconds_to_target",
    }
    assert (
        needed | {"samples_to_target", "final_top1", "waited_s", "lr", "folder"}
        <= result["runs"][0].keys()
    )


def test_retention_is_against_the_baseline_of_the_same_condition_and_seed(tmp_path):
    comparison = plan("a", seeds=(0, 1))
    outcomes = runs_of(comparison)
    for planned in outcomes:
        outcomes[planned] = {
            "wall_s": 5.0 if planned.entry.is_baseline and planned.seed == 1 else 10.0
        }
    result = write_comparison(tmp_path, comparison, outcomes)
    assert [run["retention"] for run in result["runs"]] == [pytest.approx(1.0), pytest.approx(0.5)]


def test_a_failed_baseline_takes_only_the_retention_away(tmp_path):
    comparison = plan("a")
    result = write_comparison(
        tmp_path, comparison, runs_of(comparison, independent={"status": "failed", "error": "x"})
    )
    [run] = result["runs"]
    assert run["retention"] is None and run["steps_per_s"] and run["status"] == "finished"


def test_nan_is_null_so_that_anybody_can_read_it(tmp_path):
    comparison = plan("a")
    result = write_comparison(
        tmp_path, comparison, runs_of(comparison, a={"loss": None, "top1": (0.1, math.nan)})
    )
    assert result["runs"][0]["final_loss"] is None
    json.loads(
        (tmp_path / "results.json").read_text(), parse_constant=lambda name: pytest.fail(name)
    )


# The grid


def tuned(tmp_path, **losses):
    """A comparison of entry `a` with a trial for each `lr_<value>`; None: the run failed."""
    rates = {
        float(name.removeprefix("lr_").replace("_", ".")): loss for name, loss in losses.items()
    }
    comparison = plan("a", lr_grid=tuple(sorted(rates)))
    outcomes = {
        PlannedRun(comparison.entries[0], "fast", 0, lr): {"status": "failed", "error": "NaN"}
        if loss is None
        else {"loss": loss}
        for lr, loss in rates.items()
    }
    write_comparison(tmp_path, comparison, outcomes)
    return comparison, best_lr(
        comparison.lr_trials(comparison.entries[0], "fast"), RunOutputCache(tmp_path)
    )


def test_the_lowest_final_loss_wins(tmp_path):
    assert tuned(tmp_path, lr_0_1=0.5, lr_0_2=0.3, lr_0_4=0.4)[1] == 0.2


def test_the_lower_rate_of_two_equals_wins(tmp_path):
    assert tuned(tmp_path, lr_0_1=0.5, lr_0_2=0.5)[1] == 0.1


def test_a_failed_trial_is_the_worst(tmp_path):
    assert tuned(tmp_path, lr_0_1=9.0, lr_0_2=None)[1] == 0.1


def test_a_grid_that_failed_altogether_chooses_nothing(tmp_path):
    assert tuned(tmp_path, lr_0_1=None, lr_0_2=None)[1] is None


def test_the_edges_of_a_grid_are_reported(tmp_path):
    assert is_at_edge(0.1, (0.1, 0.2, 0.4)) and is_at_edge(0.4, (0.1, 0.2, 0.4))
    assert not is_at_edge(0.2, (0.1, 0.2, 0.4))
    assert not is_at_edge(0.1, (0.1,))


def test_results_give_what_was_tried_and_what_was_chosen(tmp_path):
    comparison, chosen = tuned(tmp_path, lr_0_1=0.5, lr_0_2=0.3)
    result = compute_results(
        comparison.with_chosen_lr("fast", "a", chosen), RunOutputCache(tmp_path)
    )
    assert [
        (t["lr"], t["final_loss"], t["chosen"], t["at_edge"]) for t in result["grid"]["tried"]
    ] == [
        (0.1, 0.5, False, False),
        (0.2, 0.3, True, True),
    ]
    assert [(run["lr"], run["final_loss"]) for run in result["runs"]] == [(0.2, 0.3)]


def test_a_run_without_a_chosen_rate_reports_so(tmp_path):
    comparison, _ = tuned(tmp_path, lr_0_1=None)
    [run] = compute_results(comparison, RunOutputCache(tmp_path))["runs"]
    assert run["status"] == "missing" and "no learning rate of the grid" in run["error"]

"""Which runs a comparison consists of, in which order, and what may be added to it."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from pydantic import ValidationError

from compare_folders import SHARED, plan
from lasgd.commands.app import app
from lasgd.commands.compare import parse_entries
from lasgd.emulation.cluster.spec import parse_condition
from lasgd.lab.compare.plan import (
    BASELINE,
    PLAN_FILE,
    ComparisonEntry,
    PlannedRun,
    resume_plan,
    save_plan,
    simulate_command,
    to_cli_options,
    train_command,
)
from lasgd.library.common.errors import ConfigurationError
from lasgd.recipe.settings import TrainSettings


def names(runs) -> list[str]:
    return [run.entry.label for run in runs]


def test_an_entry_with_faults_of_its_own_can_be_stored_and_read_again():
    [entry] = parse_entries(["lasgd:faults=nan=1@9s"], SHARED)
    found = json.loads(json.dumps(entry.to_dict()))
    again = ComparisonEntry(found["label"], found["algorithm"], found["own"])
    assert again.settings(SHARED, "fast", 0) == entry.settings(SHARED, "fast", 0)
    assert found["own"] == {"faults": "nan=1@9s"}


def test_each_seed_begins_with_another_entry():
    comparison = plan("a,b,c", seeds=(0, 1, 2))
    assert names(comparison.runs(0, "fast")) == ["a", "b", "c", "independent"]
    assert names(comparison.runs(1, "fast")) == ["b", "c", "independent", "a"]
    assert names(comparison.runs(2, "fast")) == ["c", "independent", "a", "b"]


def test_the_baseline_runs_once_where_it_is_an_entry():
    comparison = plan("independent,a")
    assert names(comparison.runs(0, "fast")) == ["independent", "a"]


def test_a_baseline_with_settings_of_its_own_is_none():
    own = ComparisonEntry("independent:momentum=0", "independent", {"momentum": 0.0})
    comparison = replace(plan("a"), entries=(own,))
    assert names(comparison.runs(0, "fast")) == ["independent:momentum=0", "independent"]


def test_the_grid_is_tried_value_by_value_and_entries_take_turns():
    comparison = plan("a,b", lr_grid=(0.1, 0.2))
    tried = [(run.entry.label, run.lr) for run in comparison.tuning_runs("fast")]
    assert tried == [("a", 0.1), ("b", 0.1), ("independent", None), ("b", 0.2), ("a", 0.2)]


def test_an_entry_that_fixes_its_learning_rate_is_not_tuned():
    comparison = replace(
        plan("a", lr_grid=(0.1, 0.2)), entries=(ComparisonEntry("a:lr=0.3", "a", {"lr": 0.3}),)
    )
    assert [(run.entry.label, run.lr) for run in comparison.tuning_runs("fast")] == [
        ("a:lr=0.3", None),
        ("independent", None),
    ]


def test_nothing_is_tried_again_once_the_rate_is_chosen():
    comparison = plan("a,b", lr_grid=(0.1, 0.2)).with_chosen_lr("fast", "a", 0.2)
    assert {run.entry.label for run in comparison.tuning_runs("fast") if run.lr} == {"b"}
    [first, *_] = comparison.runs(0, "fast")
    assert (first.entry.label, first.lr) == ("a", 0.2)


def test_the_trial_with_the_chosen_rate_is_the_first_seeds_run():
    comparison = plan("a", lr_grid=(0.1, 0.2)).with_chosen_lr("fast", "a", 0.2)
    tried = [run.folder for run in plan("a", lr_grid=(0.1, 0.2)).tuning_runs("fast")]
    assert next(iter(comparison.runs(0, "fast"))).folder in tried


def test_virtual_trials_lie_apart_and_are_no_runs():
    [tried, *_] = plan("a", lr_grid=(0.1, 0.2), tune="virtual").tuning_runs("fast")
    assert tried.is_virtual and tried.folder.parts[0] == "tuning"


def test_what_cannot_be_simulated_is_tuned_in_real_runs():
    peer = ComparisonEntry("peer", "peer", can_be_simulated=False)
    comparison = replace(plan("a", lr_grid=(0.1, 0.2), tune="virtual"), entries=(peer,))
    assert [run.is_virtual for run in comparison.tuning_runs("fast")] == [False, False]


def test_folders_report_condition_entry_seed_and_rate():
    run = PlannedRun(
        ComparisonEntry("local_sgd:steps-per-round=5 (2)", "local_sgd"),
        "straggler=last:4x+stall=1s@1%",
        3,
        0.05,
    )
    assert run.folder.as_posix() == (
        "runs/straggler=last-4x+stall=1s-1-/local_sgd-steps-per-round=5-2/seed-3-lr-0.05"
    )


def test_entries_that_would_share_a_folder_are_refused():
    with pytest.raises(ConfigurationError, match="share the folder"):
        replace(plan("a"), entries=(ComparisonEntry("a (2)", "a"), ComparisonEntry("a-2", "a")))


def test_a_run_gets_what_all_share_and_what_is_its_own():
    entry = ComparisonEntry("local_sgd:steps-per-round=5", "local_sgd", {"steps_per_round": 5.0})
    settings = entry.settings(SHARED, "slow", 7, 0.3)
    wanted = {
        "algorithm": "local_sgd",
        "steps_per_round": 5.0,
        "condition": parse_condition("slow"),
        "seed": 7,
        "lr": 0.3,
    }
    assert settings == SHARED.model_copy(update=wanted)


def test_settings_that_do_not_go_together_are_refused():
    with pytest.raises(ValidationError):
        ComparisonEntry("a", "a", {"epochs": 2.0}).settings(SHARED, "fast", 0)


def test_options_report_what_was_given_and_nothing_else():
    assert to_cli_options(TrainSettings(lr=0.2, samples=10, image_size=None)) == [
        "--samples",
        "10",
        "--lr",
        "0.2",
    ]


def test_a_switch_that_is_off_is_reported_too():
    settings = TrainSettings(staleness_aware=False)
    assert to_cli_options(settings) == ["--staleness-aware=false"]
    _, bound, _ = app.parse_args(
        ["train", *to_cli_options(settings)], exit_on_error=False, print_error=False
    )
    assert bound.kwargs["settings"] == settings
    assert to_cli_options(TrainSettings(staleness_aware=True)) == ["--staleness-aware"]


def test_the_command_is_lasgd_train_with_the_run_folder(tmp_path):
    argv = train_command(ComparisonEntry("a", "a").settings(SHARED, "slow", 1), tmp_path)
    assert argv[1:5] == ["-P", "-m", "lasgd", "train"]
    assert argv[-2:] == ["--out", str(tmp_path)]
    assert argv[argv.index("--condition") + 1] == "slow"


def test_a_condition_without_a_step_time_is_simulated_with_a_measured_one(tmp_path):
    entry = ComparisonEntry("lasgd", "lasgd")
    assert "measured" in simulate_command(entry.settings(SHARED, "fast", 0), tmp_path)
    assert "measured" not in simulate_command(entry.settings(SHARED, "slow", 0), tmp_path)


def test_the_baseline_is_not_evaluated_on_the_way():
    assert BASELINE.settings(SHARED, "fast", 0).evaluations == 0


# Going on in a folder


def test_a_new_folder_changes_nothing(tmp_path):
    assert resume_plan(plan(), tmp_path) == plan()


def test_other_shared_settings_are_refused_and_named(tmp_path):
    save_plan(plan(lr_grid=(0.1,)), tmp_path)
    other = plan(
        shared=SHARED.model_copy(update={"samples": 2000, "image_size": 16}), lr_grid=(0.1, 0.2)
    )
    with pytest.raises(ConfigurationError) as refused:
        resume_plan(other, tmp_path)
    message = str(refused.value)
    assert "--samples: 1,000 in the folder, 2,000 now" in message
    assert "--image-size: not given in the folder, 16 now" in message
    assert "--lr-grid: 0.1 in the folder, 0.1,0.2 now" in message
    assert "--batch-size" not in message


def test_timeouts_may_change(tmp_path):
    save_plan(plan(), tmp_path)
    resume_plan(plan(shared=SHARED.model_copy(update={"timeout_s": 5.0})), tmp_path)


def test_a_setting_that_the_stored_plan_did_not_know_counts_as_its_default(tmp_path):
    save_plan(plan(), tmp_path)
    stored = json.loads((tmp_path / PLAN_FILE).read_text())
    del stored["shared"]["norm"]
    (tmp_path / PLAN_FILE).write_text(json.dumps(stored))
    resume_plan(plan(), tmp_path)
    with pytest.raises(ConfigurationError, match="--norm: group in the folder, batch now"):
        resume_plan(plan(shared=SHARED.model_copy(update={"norm": "batch"})), tmp_path)


def test_an_entry_of_the_same_name_with_other_settings_is_refused(tmp_path):
    save_plan(replace(plan("a"), entries=(ComparisonEntry("peer", "peer", {"lr": 0.1}),)), tmp_path)
    with pytest.raises(ConfigurationError, match="'peer' has other settings"):
        resume_plan(
            replace(plan("a"), entries=(ComparisonEntry("peer", "peer", {"lr": 0.2}),)), tmp_path
        )


def test_choices_and_the_tuning_seed_are_kept_and_earlier_calls_remembered(tmp_path):
    save_plan(plan("a", lr_grid=(0.1, 0.2)).with_chosen_lr("fast", "a", 0.2), tmp_path)
    later = resume_plan(plan("a,b", lr_grid=(0.1, 0.2), seeds=(1,), tuning_seed=1), tmp_path)
    assert later.chosen_lr(later.entries[0], "fast") == 0.2
    assert later.tuning_seed == 0
    assert [call["seeds"] for call in later.earlier_invocations] == [[0]]


def test_a_file_that_is_no_plan_is_refused(tmp_path):
    (tmp_path / PLAN_FILE).write_text("[]")
    with pytest.raises(ConfigurationError, match="not the plan of a comparison"):
        resume_plan(plan(), tmp_path)


# Learning rates from elsewhere


def tuned(name: str, **changes) -> ComparisonEntry:
    return ComparisonEntry(name, name, **changes)


def test_what_does_not_depend_on_the_condition_is_tuned_under_the_first():
    comparison = replace(
        plan("b", lr_grid=(0.1, 0.2)), entries=(tuned("a", is_tuned_once=True), tuned("b"))
    )
    comparison = comparison.with_chosen_lr("fast", "a", 0.2).with_chosen_lr("fast", "b", 0.1)
    assert {run.entry.label for run in comparison.tuning_runs("slow") if run.lr} == {"b"}
    assert comparison.inherited_lr(comparison.entries[0], "slow") == 0.2
    assert comparison.inherited_lr(comparison.entries[1], "slow") is None


def test_an_entry_takes_the_rate_of_the_one_that_computes_the_same_and_waits_for_it():
    same, own = tuned("same", tuned_as="own"), tuned("own")
    comparison = replace(plan("own", lr_grid=(0.1, 0.2)), entries=(same, own))
    assert {run.entry.label for run in comparison.tuning_runs("fast") if run.lr} == {"own"}
    assert comparison.with_chosen_lr("fast", "own", 0.1).inherited_lr(same, "fast") == 0.1


def test_it_tries_the_grid_itself_where_the_other_is_not_compared():
    comparison = replace(plan("a", lr_grid=(0.1, 0.2)), entries=(tuned("same", tuned_as="own"),))
    assert [run.lr for run in comparison.tuning_runs("fast") if run.entry.label == "same"] == [
        0.1,
        0.2,
    ]


@pytest.mark.parametrize(("budget", "once"), [({"samples": 100}, True), ({"seconds": 5.0}, False)])
def test_synchronous_algorithms_are_tuned_once_where_the_budget_is_in_samples(budget, once):
    shared = TrainSettings(data="digits", **budget)
    found = {
        entry.label: entry.is_tuned_once
        for entry in parse_entries(["sync_sgd,d_psgd,lasgd,ad_psgd"], shared)
    }
    assert found == {"sync_sgd": once, "d_psgd": once, "lasgd": False, "ad_psgd": False}

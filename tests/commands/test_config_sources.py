"""Settings from the resumed run and the command line."""

import json

import pytest

from lasgd.commands.options import (
    check_keys,
    combine_settings,
    read_resumed_settings,
    validate_settings,
)
from lasgd.errors import ConfigurationError
from lasgd.lab.emulation.cluster.spec import parse_condition
from lasgd.lab.recipe.settings import SimulationSettings, TrainSettings


def test_two_budgets_are_refused():
    with pytest.raises(ConfigurationError, match="give one of --samples, --epochs and --seconds"):
        combine_settings({"samples": 5, "epochs": 1.0})


def test_keys_are_spelt_like_options_or_like_fields():
    values = check_keys({"batch-size": 64, "weight_decay": 0.1}, "setting")
    assert values == {"batch_size": 64, "weight_decay": 0.1}


def test_an_unknown_key_is_named_with_the_nearest():
    with pytest.raises(
        ConfigurationError, match=r"setting 'batchsize' .* Did you mean 'batch-size'"
    ):
        check_keys({"batchsize": 64}, "setting")


def test_a_key_given_in_both_spellings_is_refused():
    with pytest.raises(ConfigurationError, match="setting 'batch-size' is given twice"):
        check_keys({"batch-size": 64, "batch_size": 32}, "setting")


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ({"lr": True}, "--lr: must be a valid number, got True"),
        ({"batch_size": "32"}, "--batch-size: must be a valid integer, got 32"),
        ({"batch_size": 32.0}, "--batch-size: must be a valid integer, got 32.0"),
        ({"fragments": True}, "--fragments: must be 'auto' or a valid integer, got True"),
        ({"data": 3}, "--data: must be a valid string, got 3"),
        ({"condition": 3}, "--condition: must be a valid string, got 3"),
    ],
)
def test_a_value_of_another_type_is_refused(values, said):
    with pytest.raises(ConfigurationError) as caught:
        validate_settings(values)
    assert str(caught.value) == said


def test_a_condition_is_parsed_with_the_settings_and_written_as_it_was_given():
    settings = combine_settings({"condition": "slow"})
    assert settings.condition == parse_condition("link=20mbit+step=100ms")
    assert settings.model_dump(mode="json")["condition"] == "slow"
    assert TrainSettings.model_validate_json(settings.model_dump_json()) == settings
    assert (
        combine_settings({"condition": parse_condition("link=20mbit+step=100ms")}, stored=settings)
        == settings
    )


def test_integers_are_accepted_as_floats_and_as_fragments():
    for value in (5, "auto"):
        settings = validate_settings({"lr": 1, "epochs": 2, "fragments": value})
        assert (settings.lr, settings.epochs, settings.fragments) == (1.0, 2.0, value)


@pytest.mark.parametrize("name", ["timeout_s", "start_timeout_s"])
@pytest.mark.parametrize(
    ("value", "said"), [(1e-9, "greater than or equal to 0.001"), (1e15, "less than or equal to")]
)
def test_a_timeout_out_of_range_is_refused(name, value, said):
    with pytest.raises(ConfigurationError, match=f"must be {said}"):
        validate_settings({name: value})
    for possible in (0.001, 30 * 86400):
        assert getattr(validate_settings({name: possible}), name) == possible


def test_more_than_a_million_steps_per_round_are_refused():
    with pytest.raises(
        ConfigurationError, match=r"--steps-per-round: must be 'auto' or less than .* 1000000"
    ):
        validate_settings({"steps_per_round": 1e7})


def test_each_problem_is_one_line_with_its_option():
    with pytest.raises(ConfigurationError) as caught:
        validate_settings({"lr": -0.1, "batch_size": "many", "norm": "none", "fragments": "some"})
    assert str(caught.value).splitlines() == [
        "--norm: must be 'group' or 'batch', got none",
        "--fragments: must be 'auto' or a valid integer, got some",
        "--batch-size: must be a valid integer, got many",
        "--lr: must be greater than 0, got -0.1",
    ]


def stored_run(tmp_path, settings: TrainSettings):
    (tmp_path / "settings.json").write_text(settings.model_dump_json())
    return tmp_path


def test_a_resumed_run_keeps_its_settings(tmp_path):
    settings = TrainSettings(lr=0.3, epochs=2, ranks=4, fragments=3)
    stored = read_resumed_settings(stored_run(tmp_path, settings))
    assert combine_settings({}, stored) == settings
    assert combine_settings({"lr": 0.3, "epochs": 2.0}, stored) == settings


def test_another_value_for_a_resumed_run_is_refused_with_both(tmp_path):
    stored = read_resumed_settings(stored_run(tmp_path, TrainSettings(lr=0.3)))
    with pytest.raises(ConfigurationError, match=r"--lr: 0\.2 differs from the resumed run's 0\.3"):
        combine_settings({"lr": 0.2}, stored)
    with pytest.raises(ConfigurationError, match="--seed: 5 differs from the resumed run's 0"):
        combine_settings({"seed": 5}, stored)


def test_per_rank_settings_may_change_when_resuming(tmp_path):
    stored = read_resumed_settings(stored_run(tmp_path, TrainSettings(lr=0.3, workers=1)))
    settings = combine_settings({"workers": 3, "timeout_s": 9.0}, stored)
    assert (settings.workers, settings.timeout_s, settings.lr) == (3, 9.0, 0.3)


def test_resuming_what_is_no_run_says_so(tmp_path):
    with pytest.raises(ConfigurationError, match=r"settings\.json cannot be read"):
        read_resumed_settings(tmp_path / "missing")
    with pytest.raises(ConfigurationError, match=r"cannot be read"):
        read_resumed_settings(tmp_path)
    (tmp_path / "settings.json").write_text(json.dumps({"learning_rate": 1}))
    with pytest.raises(ConfigurationError, match=r"settings\.json is not from this version"):
        read_resumed_settings(tmp_path)
    (tmp_path / "settings.json").write_text("[]")
    with pytest.raises(ConfigurationError, match=r"is not the settings\.json of a run"):
        read_resumed_settings(tmp_path)


def test_resuming_a_simulated_run_is_refused(tmp_path):
    stored = SimulationSettings(network="20mbit").model_dump(mode="json")
    (tmp_path / "settings.json").write_text(json.dumps(stored))
    with pytest.raises(ConfigurationError, match=r"is not from this version of lasgd train"):
        read_resumed_settings(tmp_path)

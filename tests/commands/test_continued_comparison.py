"""A comparison is continued with the settings with which its finished runs were trained."""

import json
from unittest import mock

import pytest

from lasgd.commands import compare
from lasgd.errors import ConfigurationError


def plan_continued(folder, monkeypatch, **stored):
    """Returns the shared settings that `lasgd compare --out folder` would train with."""
    (folder / "compare.json").write_text(json.dumps(stored))
    monkeypatch.setattr(compare, "ComparisonRunner", mock.Mock(side_effect=StopIteration))
    with pytest.raises(StopIteration):
        compare.compare(out=folder)
    return compare.ComparisonRunner.call_args.args[0].shared  # type: ignore[attr-defined]


@pytest.mark.parametrize("mirror", [False, True])
def test_the_same_command_keeps_the_stored_mirroring(tmp_path, monkeypatch, mirror):
    assert plan_continued(tmp_path, monkeypatch, mirror=mirror, boost=None).mirror == mirror


def test_runs_with_a_removed_option_are_not_compared_with_runs_without_it(tmp_path, monkeypatch):
    with pytest.raises(ConfigurationError, match="--boost 2"):
        plan_continued(tmp_path, monkeypatch, boost=2.0)

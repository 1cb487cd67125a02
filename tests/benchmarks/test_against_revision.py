"""Tests how against_revision.py judges a checkout."""

from __future__ import annotations

import pytest

from overhead.against_revision import bars, export_source

EARLIER = [{"loss": 1.46, "retention": 0.98}, {"loss": 1.48, "retention": 0.99}]


@pytest.mark.parametrize(
    ("losses", "retentions", "verdicts"),
    [
        ((1.45, 1.49), (0.97, 1.0), [True, True]),
        ((1.48, 1.49), (0.99, 0.99), [False, True]),
        ((1.40, 1.40), (0.97, 0.98), [True, False]),
    ],
)
def test_the_mean_must_be_as_good_as_the_worst_seed_of_the_revision(losses, retentions, verdicts):
    current = [
        {"loss": loss, "retention": retention}
        for loss, retention in zip(losses, retentions, strict=True)
    ]
    assert [bar.holds for bar in bars("D = 10", current, EARLIER)] == verdicts


@pytest.mark.processes
def test_an_unknown_revision_is_named_in_one_error(tmp_path):
    with pytest.raises(SystemExit, match="cannot export 'no-such-revision'"):
        export_source("no-such-revision", tmp_path)

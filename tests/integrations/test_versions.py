"""A library whose version does not fit is named, with what to install."""

from __future__ import annotations

from importlib import metadata

import pytest

from lasgd.extras import TESTED_VERSIONS, incompatible_framework_error, require_attributes


@pytest.mark.slow
def test_the_versions_that_are_named_are_those_that_the_tests_run_with():
    assert {framework: metadata.version(framework) for framework in TESTED_VERSIONS} == TESTED_VERSIONS


def test_an_error_says_what_is_installed_and_what_fits(monkeypatch):
    monkeypatch.setattr(metadata, "version", lambda framework: "1.2.3")
    with pytest.raises(ImportError, match=r"str has no _run_epoch") as missing:
        require_attributes(str, "upper", "_run_epoch")
    said = str(incompatible_framework_error("lightning", missing.value))
    assert f"such as {TESTED_VERSIONS['lightning']}, and version 1.2.3 is installed" in said
    assert said.endswith("pip install 'lasgd[lightning]'")


def test_an_error_says_that_a_library_is_not_installed(monkeypatch):
    monkeypatch.setitem(TESTED_VERSIONS, "nothing", "1.0")
    assert "and it is not installed" in str(incompatible_framework_error("nothing", ImportError("no module")))

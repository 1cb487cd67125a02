"""Fixtures that several tests of the recipe use."""

import pytest

from fake_ranks import Fakes


@pytest.fixture
def fakes(tmp_path, monkeypatch):
    fakes = Fakes(tmp_path, monkeypatch)
    yield fakes
    fakes.close()

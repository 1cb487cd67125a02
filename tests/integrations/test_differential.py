"""Each scenario gives DDP's result or is refused with the remedy, and the compatibility table lists them all."""

from __future__ import annotations

import functools

import differential
import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

FRAMEWORKS = differential.frameworks()
SCENARIOS = [(framework, name) for framework in FRAMEWORKS for name in differential.scenario_names(framework)]


@pytest.fixture(scope="session")
def server():
    started = []

    @functools.cache
    def server(framework):
        started.append(differential.Server(framework))
        return started[-1]

    yield server
    for each in started:
        each.close()


@pytest.mark.parametrize(("framework", "name"), SCENARIOS)
def test_a_script_gives_the_result_of_ddp_or_is_refused(server, framework, name, tmp_path):
    if failures := server(framework).call(differential.failures, name, tmp_path):
        pytest.fail("\n".join([f"logs: {tmp_path}", *failures]), pytrace=False)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_every_stock_class_has_a_row(server, framework):
    assert server(framework).call(differential.names_without_row) == []


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_compatibility_table_is_current(server, framework):
    page, section = differential.PAGE.read_text(), server(framework).call(differential.section)
    assert page.startswith(differential.INTRODUCTION)
    assert f"{section}\n## " in f"{page}\n## ", "run `python tests/integrations/differential.py`"

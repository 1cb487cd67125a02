"""Tests that the stored results are current, and that the documentation shows them."""

import functools
import json

import pytest

import figures
import render
from shared.drawing import IMAGES, data_fingerprint
from shared.reporting import FOLDER, commits, git, read_results

RESULTS = read_results()


FINGERPRINTS = "tests/same_results.json"
"""test_nothing_computed_changes.py holds the whole algorithm to these, with SGD."""
RULE_BLOCK = "<!-- begin: update_rule -->"
"""The table that is generated from the rule, for each family of optimizers."""


def find_changes(earlier, current):
    return [name for name, value in earlier.items() if current.get(name) != value]


def read_behavior(fingerprints, page):
    """Returns what a tree computes, by name. Unlike its code, that survives any restructuring."""
    runs = {name: each["model"] for name, each in json.loads(fingerprints).items()}
    rows = page.partition(RULE_BLOCK)[2].partition("<!-- end")[0].strip().splitlines()
    assert runs and rows
    return runs | dict.fromkeys(rows, "a row of the rule's table")


@functools.cache
def changes_of_the_rule_since(commit):
    """Returns the runs and the rows of the rule's table that are no longer as at `commit`."""
    earlier_page = git("grep", "-l", "--full-name", RULE_BLOCK, commit, "--", ":/docs")
    earlier = read_behavior(git("show", f"{commit}:{FINGERPRINTS}"), git("show", earlier_page))
    pages = "".join(path.read_text(encoding="utf-8") for path in render.PAGES)
    current = read_behavior((FOLDER.parent / FINGERPRINTS).read_text(encoding="utf-8"), pages)
    return find_changes(earlier, current)


@functools.cache
def has_history():
    """Returns False for an archive, a shallow clone, or a copy in a repository of its own."""
    if git("rev-parse", "--is-shallow-repository") != "false":
        return False
    return int(git("rev-list", "--count", "HEAD", "--", "results") or 0) > 1


def test_another_fingerprint_or_rule_counts_as_a_change_and_a_further_run_does_not():
    def behavior(factor, **runs):
        fingerprints = json.dumps({name: {"model": each} for name, each in runs.items()})
        return read_behavior(fingerprints, f"{RULE_BLOCK}\n| lr x {factor} |\n<!-- end")

    earlier = behavior(0.5, lasgd="a")
    assert find_changes(earlier, behavior(0.5, lasgd="a", further="b")) == []
    assert find_changes(earlier, behavior(0.25, lasgd="b")) == ["lasgd", "| lr x 0.5 |"]


@pytest.mark.parametrize("name", RESULTS)
def test_a_stored_result_comes_from_a_tree_without_changes(name):
    assert [commit for commit in commits(RESULTS[name]) if not commit.isalnum()] == []
    assert "None" not in commits(RESULTS[name])


@pytest.mark.parametrize("name", RESULTS)
def test_a_stored_result_has_the_current_update_rule_or_is_marked(name):
    if not has_history():
        pytest.skip("needs a clone with the whole history")
    for commit in commits(RESULTS[name]):
        changes = changes_of_the_rule_since(commit)
        remedy = f"measure {name}.json again, or remove its tables, or add it to EARLIER_RULE"
        assert bool(changes) == (commit in render.EARLIER_RULE), f"{commit}: {changes}: {remedy}"


def test_only_commits_of_stored_results_are_marked():
    assert {each for result in RESULTS.values() for each in commits(result)} >= render.EARLIER_RULE


def figure_data(name):
    figure = figures.FIGURES[name]
    return figure.select(RESULTS[figure.result]["figures"])


@pytest.mark.parametrize("name", sorted(path.stem for path in IMAGES.glob("*.svg")))
def test_a_figure_shows_the_stored_figures(name):
    shown = (IMAGES / f"{name}.svg").read_text(encoding="utf-8")
    assert data_fingerprint(figure_data(name)) in shown, "run python benchmarks/figures.py"


def test_the_tables_show_the_stored_results():
    for path in render.PAGES:
        page = path.read_text(encoding="utf-8")
        assert render.render(page, RESULTS) == page, "run python benchmarks/render.py"


def test_every_block_stands_on_one_page():
    pages = "".join(path.read_text(encoding="utf-8") for path in render.PAGES)
    assert [name for name in render.BLOCKS if pages.count(f"<!-- begin: {name} -->") != 1] == []


def test_every_stored_result_names_a_script_that_exists():
    scripts = {result["card"]["command"].split()[1] for result in RESULTS.values()}
    assert {script for script in scripts if not (FOLDER.parent / script).exists()} == set()

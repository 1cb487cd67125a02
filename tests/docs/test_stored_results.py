"""Tests that the stored results are current, and that the documentation shows them."""

import ast
import functools
import re

import pytest

import figures
import render
from shared.drawing import IMAGES, data_fingerprint
from shared.reporting import FOLDER, commits, git, read_results

RESULTS = read_results()
SOURCE = FOLDER.parent / "src" / "lasgd"
UPDATE_RULE = re.compile(r".*/(update_rule/\w+|lasgd|codec\w*|controller|fragment_state)\.py")
"""The modules that decide what is learned: the rule, the algorithm, and their arithmetic."""


def code_of(source):
    """Returns the syntax trees of a module's statements, without what cannot change a number."""

    class Stripper(ast.NodeTransformer):
        def visit(self, node):
            is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
            if is_docstring or isinstance(node, ast.Import | ast.ImportFrom):
                return None
            if isinstance(node, ast.arg):
                node.annotation = None
            return self.generic_visit(node)

    return {ast.dump(each) for each in Stripper().visit(ast.parse(source)).body}


@functools.cache
def changes_of_the_rule_since(commit):
    """Returns the modules of the update rule at `commit` whose code is no longer all there."""
    current = set()
    for path in (SOURCE / "averaging").rglob("*.py"):
        current |= code_of(path.read_text(encoding="utf-8"))
    files = git("ls-tree", "-r", "--name-only", "--full-tree", commit, "src/lasgd").split()
    # The table of the codecs only finds their classes.
    rule = [name for name in files if UPDATE_RULE.fullmatch(name)]
    rule = [name for name in rule if not name.endswith("collectives/codecs.py")]
    assert rule
    return [name for name in rule if not code_of(git("show", f"{commit}:{name}")) <= current]


@functools.cache
def has_history():
    """Returns False for an archive, a shallow clone, or a copy in a repository of its own."""
    if git("rev-parse", "--is-shallow-repository") != "false":
        return False
    return int(git("rev-list", "--count", "HEAD", "--", "results") or 0) > 1


def test_only_a_change_of_code_counts_as_a_change_of_the_rule():
    code = code_of("DRIFT = 0.5")
    assert code_of('import math\nDRIFT = 0.5  # a comment\n"""A docstring."""') == code
    assert code_of("DRIFT = 0.25") != code


@pytest.mark.parametrize("name", RESULTS)
def test_a_stored_result_comes_from_a_tree_without_changes(name):
    assert [commit for commit in commits(RESULTS[name]) if not commit.isalnum()] == []
    assert "None" not in commits(RESULTS[name])


@pytest.mark.parametrize("name", RESULTS)
def test_a_stored_result_has_the_current_update_rule(name):
    if not has_history():
        pytest.skip("needs a clone with the whole history")
    for commit in commits(RESULTS[name]):
        remedy = f"delete {name}.json, and measure it again or remove its tables"
        assert changes_of_the_rule_since(commit) == [], f"changed since {commit}: {remedy}"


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
